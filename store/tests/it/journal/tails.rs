//! Records that are acknowledged from the journal and reach their segments later.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kseg_format::Batches;
use kseg_io_backends::custom::{Request, Wrapped, Wrapper};
use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_repair::{Problem, Verifier};
use kseg_store::{
    Ack, Codec, Durability, ErrorKind, Partition, ReadOnlyPartition, Record, Result, StoredRecord,
    TopicConfig,
};

use super::{ROOT, SMALL, cut_files, has_frames, losses};
use crate::read::{offsets, open, open_with};
use crate::real_files;
use crate::sample::{is_full, size};
use crate::scratch::scratch;
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{builder, memory, simulated, with_fixed_schedule};

const SEGMENT: &str = "/data/t-0/00000000000000000000.log";

/// Returns a JSON event whose timestamp is its offset in seconds. Every third one has a header.
fn event(offset: u64) -> Record<'static> {
    let json = format!(
        r#"{{"type":"order_placed","order":{offset},"customer":{},"status":"pending"}}"#,
        offset * 7919 % 100_003
    );
    let record = Record::new(json).timestamp(UNIX_EPOCH + Duration::from_secs(offset));
    if offset.is_multiple_of(3) { record.header("trace", offset.to_string()) } else { record }
}

/// Appends `count` events and waits for each.
fn append(partition: &Partition, count: u64) -> Result<()> {
    (partition.end_offset()..)
        .take(count as usize)
        .try_for_each(|offset| partition.append(event(offset))?.wait().map(drop))
}

/// Returns the records that an undisturbed store has after `count` appends.
fn expected(count: u64) -> Vec<StoredRecord> {
    let (_store, partition) = open_with(builder(memory()).journal_size(0), TopicConfig::new());
    append(&partition, count).unwrap();
    all(partition.read_all())
}

fn all(reader: Result<impl Iterator<Item = Result<StoredRecord>>>) -> Vec<StoredRecord> {
    reader.unwrap().map(Result::unwrap).collect()
}

/// Returns the size of each batch in the first segment.
fn batch_sizes(disk: &dyn Backend) -> Vec<usize> {
    let bytes = disk.names().read(SEGMENT.as_ref(), 1 << 30).unwrap().unwrap();
    Batches::new(&bytes).map(|batch| batch.unwrap().size()).collect()
}

fn view(disk: Arc<dyn Backend>, root: &Path) -> ReadOnlyPartition {
    builder(disk).open_read_only(root).unwrap().topic("t").unwrap().partition(0).unwrap()
}

#[test]
fn single_appends_reach_their_segment_in_few_writes_of_larger_batches() {
    with_fixed_schedule(|| {
        let disk = Arc::new(Metered::new(memory()));
        let (store, partition) = open(disk.clone(), TopicConfig::new());
        append(&partition, 500).unwrap();
        assert_eq!(all(partition.read_all()), expected(500));
        store.close().unwrap();
        let sizes = batch_sizes(&*disk);
        assert!(disk.calls(Call::Write, "log").calls <= 3, "{:?}", disk.calls(Call::Write, "log"));
        assert!(sizes.len() <= 50 && sizes.iter().all(|&size| size < 1200), "{sizes:?}");
        assert_eq!(all(open(disk, TopicConfig::new()).1.read_all()), expected(500));
    });
}

#[test]
fn single_appends_compress_almost_as_well_as_a_stream() {
    with_fixed_schedule(|| {
        let [each, together] = [true, false].map(|waits| {
            let disk = memory();
            let (store, partition) = open(disk.clone(), TopicConfig::new().codec(Codec::Zstd));
            for offset in 0..2000 {
                let ack = partition.append(event(offset)).unwrap();
                waits.then(|| ack.wait().unwrap());
            }
            store.close().unwrap();
            assert_eq!(all(open(disk.clone(), TopicConfig::new()).1.read_all()), expected(2000));
            batch_sizes(&*disk).iter().sum::<usize>()
        });
        assert!(each * 2 <= together * 3, "{each} and {together} bytes");
    });
}

#[test]
fn combined_batches_keep_append_times_and_the_size_limit() {
    simulated(|| {
        for codec in [Codec::None, Codec::Snappy] {
            let config = TopicConfig::new().codec(codec).set("max.message.bytes", 700);
            let disk = memory();
            let (store, partition) =
                open(disk.clone(), config.set("message.timestamp.type", "LogAppendTime"));
            for _ in 0..5 {
                append(&partition, 40).unwrap();
                env::sleep(Duration::from_millis(2));
            }
            let before = all(partition.read_all());
            assert!(before[0].timestamp() > UNIX_EPOCH + Duration::from_secs(1 << 30));
            store.close().unwrap();
            assert!(batch_sizes(&*disk).iter().all(|&size| size <= 700));
            assert_eq!(all(open(disk, TopicConfig::new()).1.read_all()), before);
        }
    });
}

#[test]
fn a_reader_meets_no_record_twice_and_none_after_its_end() {
    with_fixed_schedule(|| {
        for codec in [Codec::None, Codec::Lz4] {
            let disk = memory();
            let (_store, partition) = open(disk.clone(), TopicConfig::new().codec(codec));
            let other = view(disk, ROOT.as_ref());
            append(&partition, 5).unwrap();
            let mut readers = [partition.read_all().unwrap(), other.read_all().unwrap()];
            let mut tails = [partition.tail_from(0).unwrap(), other.tail_from(0).unwrap()];
            let unread = [partition.read_from(1).unwrap(), other.read_from(1).unwrap()];
            for offset in 0..5 {
                readers
                    .iter_mut()
                    .take(2 * usize::from(offset < 2))
                    .for_each(|reader| assert_eq!(offsets(reader.take(1)), [offset]));
                tails.iter_mut().for_each(|tail| assert_eq!(offsets(tail.take(1)), [offset]));
            }
            // All ten records now share a batch.
            append(&partition, 5).unwrap();
            partition.flush_to_segments().unwrap();
            append(&partition, 1).unwrap();
            assert_eq!(readers.map(offsets), [[2, 3, 4]; 2]);
            assert_eq!(unread.map(offsets), [[1, 2, 3, 4]; 2]);
            assert_eq!(tails.map(|tail| offsets(tail.take(6))), [[5, 6, 7, 8, 9, 10]; 2]);
        }
    });
}

#[test]
fn every_kind_of_read_finds_the_records_that_are_only_in_the_journal() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let (_store, partition) = open(disk.clone(), TopicConfig::new());
        append(&partition, 4).unwrap();
        partition.flush_to_segments().unwrap();
        append(&partition, 4).unwrap();
        // The copies come first, because an idle store soon moves the records to their segment.
        let killed = Arc::new(disk.after(Loss::Nothing));
        let disks: [Arc<dyn Backend>; 3] =
            [disk.clone(), killed.clone(), Arc::new(disk.after(Loss::Everything))];

        let (expected, time) = (expected(8), |offset| UNIX_EPOCH + Duration::from_secs(offset));
        let views = disks.map(|disk| view(disk, ROOT.as_ref()));
        for offset in 0..=8 {
            let (before, rest) = expected.split_at(offset as usize);
            assert_eq!(
                [all(partition.read_from(offset)), all(partition.read_since(time(offset)))],
                [rest; 2]
            );
            assert_eq!(partition.get(offset).unwrap().as_ref(), rest.first());
            assert!(all(partition.read_backward(offset)).iter().eq(before.iter().rev()));
            for view in &views {
                assert_eq!([all(view.read_from(offset)), all(view.read_since(time(offset)))], [rest; 2]);
                assert_eq!(
                    (view.get(offset).unwrap().as_ref(), view.end_offset().unwrap()),
                    (rest.first(), 8)
                );
            }
        }
        let report = Verifier::new(&*killed).directory(ROOT.as_ref()).unwrap();
        let found =
            Vec::from_iter(report.findings.iter().map(|finding| (finding.problem, finding.offsets.clone())));
        assert_eq!(
            found,
            [(Problem::ReplayNeeded, Some(kseg_log::Offset::new(4)..kseg_log::Offset::new(8)))]
        );
    });
}

/// A wrapper that reads another partition whenever it opens a segment, as a concurrent thread can.
#[derive(Debug)]
struct Interleaved(ReadOnlyPartition);

impl Wrapper for Interleaved {
    const CHANGES_BYTES: bool = false;

    fn before(&self, request: &Request<'_>) {
        if request.call == Call::Open && request.path() == Path::new(SEGMENT) {
            assert_eq!(all(self.0.read_all()).len(), 6);
        }
    }
}

#[test]
fn readers_of_one_path_in_two_backends_do_not_disturb_each_other() {
    with_fixed_schedule(|| {
        let [disk, unrelated] = [(); 2].map(|()| Arc::new(PowerLoss::new()));
        let (_store, partition) = open(disk.clone(), TopicConfig::new());
        append(&partition, 4).unwrap();
        let shorter = disk.after(Loss::Nothing);
        append(&partition, 2).unwrap();
        let (_store, partition) = open(unrelated.clone(), TopicConfig::new());
        append(&partition, 6).unwrap();

        for other in [unrelated, disk] {
            let other = view(Arc::new(other.after(Loss::Nothing)), ROOT.as_ref());
            let interleaved = Wrapped::new(Arc::new(shorter.after(Loss::Nothing)), Interleaved(other));

            assert_eq!(all(view(Arc::new(interleaved), ROOT.as_ref()).read_all()), expected(4));
        }
    });
}

#[test]
fn a_reader_of_the_files_sees_each_record_once_through_many_checkpoints() {
    let (dir, disk) = (scratch(), real_files::backend());
    // The journal holds six commits.
    let store = builder(disk.clone()).journal_size(SMALL).open(dir.path()).unwrap();
    let partition =
        store.topic_with("t", TopicConfig::new().segment_bytes(1 << 20)).unwrap().partition(0).unwrap();
    let (count, view) = (if is_full() { 30_000 } else { size(500, 2000) }, view(disk, dir.path()));
    // Some records bypass the journal.
    let value = |offset: u64| offset.to_string().repeat(if offset % 97 == 50 { 40_000 } else { 9 });
    let mut tail = view.tail_from(0).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for offset in 0..count {
                partition.append(Record::new(value(offset))).and_then(Ack::wait).unwrap();
                if offset % 16 == 0 {
                    assert_eq!(view.get(offset).unwrap().map(|record| record.offset()), Some(offset));
                }
            }
        });
        for offset in 0..count {
            let record = tail.next_timeout(Duration::from_secs(60)).unwrap().unwrap();
            assert_eq!((record.offset(), record.value()), (offset, Some(value(offset).as_bytes())));
        }
    });
}

#[test]
fn the_write_buffer_has_one_limit_for_all_partitions() {
    with_fixed_schedule(|| {
        const LIMIT: usize = 256 << 10;
        let store = builder(memory()).write_buffer_size(LIMIT).open(ROOT).unwrap();
        let partitions = store.topic_with("t", TopicConfig::new().partitions(40)).unwrap().partitions();
        let mut most = 0;
        for _ in 0..60 {
            let acks =
                Vec::from_iter(partitions.iter().map(|one| one.append(Record::new([7; 1000])).unwrap()));
            acks.into_iter().for_each(|ack| _ = ack.wait().unwrap());
            most = most.max(store.stats().write_buffer_bytes as usize);
        }
        assert!((LIMIT / 4..=LIMIT).contains(&most), "{most}");
        assert!(
            partitions.iter().all(|one| one.flush_to_segments().is_ok() && all(one.read_all()).len() == 60)
        );
        assert_eq!(store.stats().write_buffer_bytes, 0);
    });
}

#[test]
fn records_that_do_not_fit_in_their_segment_stay_readable_until_they_do() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let (store, partition) = open(faulty.clone(), TopicConfig::new());
        append(&partition, 20).unwrap();
        faulty.inject(Fault::on(Call::Write).under(SEGMENT).always().error(Fault::ENOSPC));
        partition.flush_to_segments().unwrap_err();
        partition.flush().unwrap();
        assert_eq!(append(&partition, 1).unwrap_err().kind(), ErrorKind::DiskFull);
        store.backup("/backup").unwrap();
        assert_eq!(all(view(faulty.clone(), "/backup".as_ref()).read_all()), expected(20));
        store.close().unwrap();
        drop((store, partition));
        for has_space in [false, false, true] {
            assert!(has_frames(&*disk));
            let (store, partition) = open(faulty.clone(), TopicConfig::new());
            assert_eq!(all(partition.read_all()), expected(20));
            assert_eq!(append(&partition, 1).unwrap_err().kind(), ErrorKind::DiskFull);
            store.topic("other").unwrap().append(event(0)).and_then(Ack::wait).unwrap();
            if has_space {
                faulty.clear();
                append(&partition, 1).unwrap();
            }
            let recovered = open(Arc::new(disk.after(Loss::Everything)), TopicConfig::new()).1;
            assert_eq!(all(recovered.read_all()), expected(20 + u64::from(has_space)));
            store.close().unwrap();
        }
        assert!(!has_frames(&*disk));
    });
}

#[test]
fn a_topic_that_stops_being_durable_keeps_the_order_of_its_records() {
    let disk = Arc::new(PowerLoss::new());
    let (store, partition) = open(disk.clone(), TopicConfig::new());
    for durability in [Durability::Buffered, Durability::Sync, Durability::Buffered] {
        append(&partition, 3).unwrap();
        let mut transaction = store.transaction();
        transaction.append(&partition, event(partition.end_offset())).unwrap();
        transaction.commit().and_then(Ack::wait).unwrap();
        let recovered = open(Arc::new(disk.after(Loss::Everything)), TopicConfig::new()).1;
        assert_eq!(all(recovered.read_all()), expected(partition.end_offset()));
        store.topic_with("t", TopicConfig::new().durability(durability)).unwrap();
    }
}

#[test]
fn power_loss_while_batches_are_combined_loses_and_repeats_nothing() {
    let (config, expected) = (|| TopicConfig::new().codec(Codec::Zstd), expected(16));
    let template = Arc::new(simulated_disk());
    open(template.clone(), config()).0.close().unwrap();
    sweep(0.., 3, |call| {
        let disk = Arc::new(template.after(Loss::Nothing));
        let (store, partition) = open_with(builder(disk.clone()).journal_size(2 * SMALL), config());
        disk.cut_at(disk.calls() + call);
        let written = append(&partition, 4)
            .and_then(|()| partition.flush_to_segments())
            .and_then(|()| append(&partition, 12));
        let (acknowledged, closed) = (partition.end_offset() as usize, store.close());
        for loss in losses(call).into_iter().chain([Loss::Nothing]) {
            let (disk, case) = (Arc::new(disk.after(loss)), format!("{loss:?} at call {call}"));
            let seen = all(view(disk.clone(), ROOT.as_ref()).read_all());
            let found = all(open(disk.clone(), config()).1.read_all());
            assert!(seen.len() >= acknowledged && expected.starts_with(&found) && seen == found, "{case}");
            assert!(cut_files(&*disk, ROOT.as_ref()).iter().all(|name| !name.contains("journal")), "{case}");
        }
        assert!(disk.is_off() || (written.is_ok() && closed.is_ok()));
        disk.is_off()
    });
}

#[test]
fn backups_next_to_a_writer_continue_when_their_last_records_are_combined() {
    with_fixed_schedule(|| {
        let disk = memory();
        let (_store, partition) = open(disk.clone(), TopicConfig::new());
        for round in 1..=6 {
            append(&partition, 3).unwrap();
            builder(disk.clone()).open_read_only(ROOT).unwrap().backup("/backup", |_, _| {}).unwrap();
            assert_eq!(
                all(view(disk.clone(), "/backup".as_ref()).read_all()),
                expected(partition.end_offset())
            );
            append(&partition, 2).unwrap();
            if round % 2 == 0 {
                partition.flush_to_segments().unwrap();
            }
        }
    });
}
