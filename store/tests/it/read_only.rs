//! Reading a store next to its writer.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Moment, PowerLoss, Watched};
use kseg_store::{Durability, Error, ReadOnlyPartition, Record, Store, TopicConfig};

use crate::losses::remove_evidence;
use crate::read::{
    append, append_segments, memory, offsets, open, open_unbatched, open_with, small_segments,
};
use crate::real_store;
use crate::sample::{points, some};
use crate::sweep::sweep;
use crate::topics::builder;

fn view(backend: Arc<dyn Backend>) -> ReadOnlyPartition {
    let store = Store::builder().custom_backend(backend).open_read_only("/data").unwrap();
    store.topic("t").unwrap().partition(0).unwrap()
}

#[test]
fn lists_reads_and_follows_across_a_restart_of_the_writer() {
    let dir = tempfile::tempdir().unwrap();
    let open = || real_store::open(dir.path()).unwrap().topic("t").unwrap().partition(0).unwrap();
    let writer = open();
    append(&writer, 0..3, 1);
    writer.save_position("consumer", 1).unwrap();

    assert!(matches!(real_store::open_read_only(dir.path().join("none")), Err(Error::InvalidInput { .. })));
    let store = real_store::open_read_only(dir.path()).unwrap();
    assert_eq!(store.topics().unwrap(), ["t"]);
    assert!(store.topic("none").is_err() && store.topic("t").unwrap().partition(1).is_err());
    let view = store.topic("t").unwrap().partition(0).unwrap();
    assert_eq!((view.start_offset().unwrap(), view.end_offset().unwrap()), (0, 3));
    assert_eq!(offsets(view.read_from(1).unwrap()), [1, 2]);
    assert_eq!(offsets(view.read_since(UNIX_EPOCH + Duration::from_secs(2)).unwrap()), [2]);
    assert_eq!(view.get(1).unwrap(), writer.get(1).unwrap());
    assert!(matches!(view.read_from(4), Err(Error::OffsetOutOfRange { resume_from: 3, .. })));

    let mut tail = view.tail_from(3).unwrap();
    assert_eq!(tail.next_timeout(Duration::from_millis(2)).unwrap(), None);
    let follower = thread::spawn(|| offsets(tail.take(2)));
    append(&writer, 3..4, 1);
    drop(writer);
    append(&open(), 4..5, 1);
    assert_eq!(follower.join().unwrap(), [3, 4]);
}

#[test]
fn a_returned_record_survives_a_power_loss() {
    let disk = Arc::new(PowerLoss::new());
    let (_store, writer) = open(disk.clone(), small_segments().durability(Durability::Buffered));
    let surviving = || open(Arc::new(disk.after(Loss::Everything)), TopicConfig::new()).1.end_offset();
    append(&writer, 0..1, 600_000);
    assert_eq!(surviving(), 0);
    let mut tail = view(disk.clone()).tail_from(1).unwrap();
    for (n, size) in [(1, 600_000), (2, 1), (3, 600_000), (4, 1)] {
        append(&writer, n..n + 1, size);
        assert_eq!(tail.next().unwrap().unwrap().offset(), n);
        assert_eq!(surviving(), n + 1);
    }
}

#[test]
fn a_failed_call_skips_nothing() {
    let backend = memory();
    let (_store, writer) = open(backend.clone(), TopicConfig::new());
    (0..3).for_each(|n| append(&writer, n..n + 1, 1));
    sweep(1.., 1, |nth| {
        let faulty = Arc::new(Faulty::new(backend.clone()));
        let mut reader = view(faulty.clone()).read_all().unwrap();
        faulty.inject(Fault::on_any().nth(nth).error(5));
        let seen: Vec<_> = (0..5).filter_map(|_| Some(reader.next_ref().ok()??.offset())).collect();
        assert_eq!(seen, [0, 1, 2], "call {nth}");
        if faulty.fired() == 0 {
            assert!(nth > 3);
            return false;
        }
        true
    });
}

#[test]
fn retention_reports_where_to_resume() {
    let backend = memory();
    let (store, writer) = open(backend.clone(), small_segments().retention_bytes(500_000));
    let tails = [writer.tail_from(0).unwrap(), view(backend).tail_from(0).unwrap()];
    append_segments(&writer, 3);
    store.run_maintenance().unwrap();
    for tail in tails {
        let items: Vec<_> = tail.take(2).collect();
        assert!(matches!(items[..], [Err(Error::OffsetOutOfRange { offset: 0, resume_from: 2, .. })]));
    }
}

#[test]
fn compaction_gaps_are_skipped() {
    let backend = memory();
    let (store, writer) = open(backend.clone(), small_segments().compacted(true));
    append_segments(&writer, 4);
    let readers = [writer.read_all().unwrap(), view(backend).read_all().unwrap()];
    store.run_maintenance().unwrap();
    assert_eq!(readers.map(offsets), [[2, 3]; 2]);
    assert_eq!(writer.get(1).unwrap(), None);
}

#[test]
fn damage_is_an_error_and_a_torn_append_is_not() {
    let backend = memory();
    let (store, writer) = open_unbatched(backend.clone(), TopicConfig::new());
    (0..3).for_each(|n| append(&writer, n..n + 1, 1));
    store.close().unwrap();
    let path = Path::new("/data/t-0/00000000000000000000.log");
    let good = backend.names().read(path, 1 << 20).unwrap().unwrap();
    let read = |bytes: &[u8]| {
        backend.names().write(path, bytes, false).unwrap();
        view(backend.clone()).read_all().unwrap().map(|record| record.is_ok()).collect::<Vec<_>>()
    };
    // The length, magic and checksum of the second batch.
    for field in [10, 16, 18] {
        let mut bytes = good.clone();
        bytes[good.len() / 3 + field] ^= 0x40;
        assert_eq!(read(&bytes), [true, false], "byte {field}");
    }
    assert_eq!(read(&good[..good.len() - 1]), [true, true, false], "a checkpointed record is lost");
    assert_eq!(read(&[&good, &good[..30]].concat()), [true; 3]);
    backend.names().write(&path.with_file_name("00000000000000000003.log"), &good[..30], false).unwrap();
    assert_eq!(read(&good), [true; 3]);
}

#[test]
fn compaction_during_a_read_hides_no_key() {
    // The removed record is a whole batch or the end of one.
    for (keys, close) in [(&["k"][..], false), (&["other", "k"], false), (&["other", "k"], true)] {
        let backend = memory();
        let (store, writer) = open(backend.clone(), small_segments().compacted(true));
        writer.append_all(keys.iter().map(|&key| Record::new("old").key(key))).unwrap().wait().unwrap();
        let readers = [writer.read_all().unwrap(), view(backend).read_all().unwrap()];
        for key in ["k", "filler"] {
            writer.append(Record::new(vec![0; 600_000]).key(key)).unwrap().wait().unwrap();
        }
        store.run_maintenance().unwrap();
        assert_eq!(writer.get(keys.len() as u64 - 1).unwrap(), None);
        if close {
            store.close().unwrap();
        }
        for reader in readers {
            let values = reader.map(Result::unwrap).filter(|record| record.key() == Some(b"k"));
            assert_eq!(values.map(|record| record.value().unwrap().len()).collect::<Vec<_>>(), [600_000]);
        }
    }
}

#[test]
fn a_gap_in_an_uncompacted_topic_is_an_error() {
    for damage in ["removed", "emptied", "renumbered"] {
        let backend = memory();
        let (store, writer) = open(backend.clone(), small_segments().compacted(false));
        for (n, size) in [(0, 600_000), (1, 600_000), (2, 1), (3, 600_000)] {
            append(&writer, n..n + 1, size);
        }
        store.close().unwrap();
        let (names, path) = (backend.names(), Path::new("/data/t-0/00000000000000000001.log"));
        let mut bytes = names.read(path, 1 << 20).unwrap().unwrap();
        bytes[7] += 1;
        match damage {
            "removed" => _ = names.remove(path).unwrap(),
            "emptied" => names.write(path, &[], false).unwrap(),
            _ => names.write(path, &bytes, false).unwrap(),
        }
        remove_evidence(&*backend, "/data");
        let (_store, writer) = open(backend.clone(), small_segments());
        let in_view = if damage == "renumbered" { "below those of the next batch" } else { "offsets 1 to" };
        for (reader, message) in [(writer.read_all(), "offsets 1 to"), (view(backend).read_all(), in_view)] {
            let items: Vec<_> = reader.unwrap().map(|record| record.map(|record| record.offset())).collect();
            let [Ok(0), Err(error)] = &items[..] else { panic!("{damage}: {items:?}") };
            assert!(error.to_string().contains(message), "{error}");
        }
        assert!(writer.get(1).is_err());
        assert_eq!(offsets(writer.read_from(3).unwrap()), [3]);
    }
}

#[test]
fn a_tail_reports_that_its_topic_was_deleted() {
    let backend = memory();
    let (store, _writer) = open(backend.clone(), TopicConfig::new());
    let mut tail = view(backend).tail_from(0).unwrap();
    store.delete_topic("t").unwrap();
    assert!(tail.next().unwrap().unwrap_err().to_string().contains("topic was deleted"));
}

/// Shifts each batch of a sealed segment, and starts every kind of read at every offset.
#[test]
fn a_damaged_base_offset_never_misnumbers_a_record() {
    for (batch, shift) in points(0..16, 6).map(|case| (case as usize % 4, [-2, 1, 3, 4][case as usize / 4])) {
        // Compaction would explain a gap, so the readers have only the neighbouring batches to compare.
        let (backend, config) = (memory(), || TopicConfig::new().compacted(true).set("segment.ms", 12_000));
        let (store, writer) = open_with(builder(backend.clone()).journal_size(0), config());
        (0..8).for_each(|n| append(&writer, n * 3..n * 3 + 3, 200));
        store.close().unwrap();
        let path = Path::new("/data/t-0/00000000000000000000.log");
        let mut bytes = backend.names().read(path, 1 << 20).unwrap().unwrap();
        let at = bytes.len() / 5 * (batch + 1);
        assert_eq!(usize::from(bytes[at + 7]), 3 * (batch + 1));
        bytes[at + 7] = bytes[at + 7].wrapping_add_signed(shift);
        backend.names().write(path, &bytes, false).unwrap();

        let ((_store, writer), view) = (open(backend.clone(), config()), view(backend));
        // A read may rebuild the index from the damaged header, so a second pass can take another path.
        for from in some(8, (0..24).chain(0..24)) {
            let scanned = [writer.read_from(from), view.read_from(from)].into_iter().flatten().flatten();
            for record in scanned.chain(writer.get(from).transpose()).flatten() {
                let time = UNIX_EPOCH + Duration::from_secs(record.offset());
                assert_eq!(record.timestamp(), time, "batch {batch}, shift {shift}, from {from}");
            }
        }
        assert!(writer.read_all().unwrap().any(|record| record.is_err()), "batch {batch}, shift {shift}");
        assert_eq!(offsets(writer.read_from(21).unwrap()), [21, 22, 23]);
    }
}

#[test]
fn every_step_of_repeated_compaction_is_readable() {
    let (backend, (results, seen)) = (memory(), mpsc::channel());
    let watched = Watched::new(backend.clone(), move |moment, call, path| {
        if (moment, call) == (Moment::Done, Call::Rename) && path.to_string_lossy().contains("t-0/0") {
            let read = view(backend.clone()).read_all().and_then(Iterator::collect::<Result<Vec<_>, _>>);
            results.send(read.map(drop).map_err(|error| format!("{}: {error}", path.display()))).unwrap();
        }
    });
    // The files that one round replaces are still there during the next.
    let config = small_segments().compacted(true).set("file.delete.delay.ms", 3_600_000);
    let (store, writer) = open(Arc::new(watched), config.set("min.cleanable.dirty.ratio", 0));
    for n in 0..5 {
        append(&writer, n..n + 1, 600_000);
        store.run_maintenance().unwrap();
    }
    assert!(seen.try_iter().map(Result::unwrap).collect::<Vec<()>>().len() > 30);
}
