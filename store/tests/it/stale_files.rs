//! Stores whose files are older than their checkpoints: copies of a running store, and stale indexes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_store::{Partition, Record, Result, Store, TopicConfig};

const DAY: Duration = Duration::from_secs(86_400);

fn open(disk: &Arc<PowerLoss>) -> Result<(Store, Partition)> {
    let store = crate::topics::builder(disk.clone()).journal_size(0).open("/store")?;
    let config = TopicConfig::new().set("segment.index.bytes", 1200).segment_bytes(1 << 20);
    let partition = store.topic_with("t", config)?.partition(0)?;
    Ok((store, partition))
}

fn first_segment(extension: &str) -> PathBuf {
    format!("/store/t-0/{:020}.{extension}", 0).into()
}

fn edit(disk: &PowerLoss, extension: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = disk.names().read(&first_segment(extension), 2 << 20).unwrap().unwrap();
    change(&mut bytes);
    disk.names().write(&first_segment(extension), &bytes, true).unwrap();
}

/// The size of each batch written by [`crashed_store`].
const BATCH: usize = 170;

/// Returns a disk with ten checkpointed records, followed by zero padding.
fn crashed_store() -> PowerLoss {
    let disk = Arc::new(PowerLoss::new());
    let (store, partition) = open(&disk).unwrap();
    for _ in 0..10 {
        partition.append(Record::new([b'x'; 100].as_slice())).unwrap().wait().unwrap();
    }
    store.run_maintenance().unwrap();
    let copy = disk.after(Loss::Nothing);
    edit(&copy, "log", |bytes| {
        assert_eq!(bytes.len(), 10 * BATCH);
        bytes.resize(4096, 0);
    });
    copy
}

#[test]
fn a_copy_with_an_unwritten_tail_opens_once_the_loss_is_accepted() {
    let store = crashed_store();
    for (written, len) in
        [0, 5, 40, 61, 100].into_iter().flat_map(|part| [(part, 4096), (part, 8 * BATCH + part)])
    {
        let copy = Arc::new(store.after(Loss::Nothing));
        edit(&copy, "log", |bytes| {
            bytes.truncate(8 * BATCH + written);
            bytes.resize(len, 0);
        });
        let error = open(&copy).unwrap_err().to_string();
        assert!(error.contains("offsets 8 to 9 are lost"), "{written} of {len}: {error}");

        let store = Store::builder().custom_backend(copy).self_repair(true).open("/store").unwrap();
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        assert_eq!((partition.read_all().unwrap().count(), partition.end_offset()), (8, 10));
    }
}

#[test]
fn a_torn_batch_that_cannot_be_saved_does_not_block_opening() {
    let disk = Arc::new(crashed_store());
    edit(&disk, "log", |bytes| {
        bytes.copy_within(..100, 10 * BATCH);
        bytes[10 * BATCH + 7] = 10;
    });
    let faulty = Arc::new(Faulty::new(disk));
    faulty.inject(Fault::on(Call::Write).role("cut").error(Fault::ENOSPC).always());
    let store = crate::topics::builder(faulty).open("/store").unwrap();
    assert_eq!(store.topic("t").unwrap().partition(0).unwrap().end_offset(), 10);
    assert!(store.recovery().to_string().ends_with("the last batch is incomplete\n"), "{}", store.recovery());
}

#[test]
fn other_damage_to_durable_records_is_refused() {
    let store = crashed_store();
    type Damage = fn(&mut Vec<u8>);
    let damages: [(&str, Damage); 5] = [
        ("a value in the last batch", |bytes| bytes[9 * BATCH + 100] ^= 1),
        ("the length of the last batch", |bytes| bytes[9 * BATCH + 10] ^= 1),
        ("the length of an earlier batch", |bytes| bytes[5 * BATCH + 9] ^= 1),
        ("a zeroed batch", |bytes| bytes[5 * BATCH..6 * BATCH].fill(0)),
        ("a partly zeroed batch", |bytes| bytes[8 * BATCH + 80..9 * BATCH].fill(0)),
    ];
    for (what, damage) in damages {
        let copy = Arc::new(store.after(Loss::Nothing));
        edit(&copy, "log", damage);
        let error = open(&copy).map(drop).expect_err(what).to_string();
        assert!(error.contains("00000000000000000000.log") && error.contains("repair"), "{what}: {error}");
    }
}

#[test]
fn a_stale_time_index_neither_hides_nor_expires_records() {
    let now = SystemTime::now();
    // The stale index misses the fresh records, which are either at the end or in the middle of the segment.
    for (fresh, stale_offset_index) in [(10..100, true), (10..100, false), (10..20, false)] {
        let disk = Arc::new(PowerLoss::new());
        let (store, partition) = open(&disk).unwrap();
        for offset in 0..110 {
            let time = if fresh.contains(&offset) { now } else { now - 3 * DAY };
            partition.append(Record::new(vec![1; 10_400]).timestamp(time)).unwrap().wait().unwrap();
        }
        store.close().unwrap();
        edit(&disk, "timeindex", |bytes| bytes.truncate(12));
        if stale_offset_index {
            edit(&disk, "index", |bytes| bytes.truncate(9 * 8));
        }
        let (store, partition) = open(&disk).unwrap();
        let first_fresh =
            || partition.read_since(now - DAY).unwrap().next().map(|record| record.unwrap().offset());
        if fresh.end == 100 {
            assert_eq!(first_fresh(), Some(10));
        }
        store.topic_with("t", TopicConfig::new().retention(2 * DAY)).unwrap();
        store.run_maintenance().unwrap();
        assert_eq!((partition.read_all().unwrap().count(), first_fresh()), (110, Some(10)), "{fresh:?}");
    }
}
