//! Short runs of a closed store, whose journal keeps its frames.

use std::sync::Arc;

use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::{Log, OpenOptions};
use kseg_repair::{Repair, Verifier};
use kseg_store::{Durability, ErrorKind, Partition, Record, Result, Store, StoreBuilder, TopicConfig};

use super::{ROOT, has_frames};
use crate::shutdown::is_closed;
use crate::sweep::{simulated_disk, sweep_copies};
use crate::topics::{builder, first, offsets, open, with_fixed_schedule};

const SEGMENT: &str = "/data/t-0/00000000000000000000.log";
const JOURNAL: [&str; 2] = ["/data/kseg-journal.0", "/data/kseg-journal.1"];

fn partition(store: &Store) -> Result<Partition> {
    store.topic("t")?.partition(0)
}

fn append_in_short_run(disk: &Arc<PowerLoss>, value: &str) {
    let store = open(disk.clone());
    partition(&store).unwrap().append(Record::new(value)).unwrap().wait().unwrap();
    store.close().unwrap();
}

/// Returns a closed store whose topic `t` has three records. The journal still has the last two.
fn closed(config: TopicConfig) -> Arc<PowerLoss> {
    let disk = Arc::new(simulated_disk());
    let store = open(disk.clone());
    first(&store, "t", config).append(Record::new("first")).unwrap().wait().unwrap();
    store.close().unwrap();

    for value in ["secret", "last"] {
        append_in_short_run(&disk, value);
    }
    disk
}

fn read(disk: &dyn Backend, path: &str) -> Vec<u8> {
    disk.names().read(path.as_ref(), u64::MAX).unwrap().unwrap()
}

/// Cuts the power in a run that appends `len` bytes. A store that then looks closed must have none or all of them.
fn cut_append(config: TopicConfig, configure: fn(StoreBuilder) -> StoreBuilder, len: usize) {
    let original = closed(config);
    let before = read(&*original, SEGMENT);

    sweep_copies(&original, 1, |disk, call| {
        disk.cut_at(disk.calls() + call);
        let mut is_flushed = false;
        let result = configure(builder(disk.clone())).open(ROOT).and_then(|store| {
            partition(&store)?.append(Record::new(vec![7; len]))?.wait()?;
            store.flush()?;
            is_flushed = true;
            store.close()
        });

        for loss in [Loss::Nothing, Loss::Everything, Loss::Bytes].into_iter().chain((0..6).map(Loss::Random))
        {
            let case = format!("{loss:?} at call {call}");
            let after = Arc::new(disk.after(loss));
            if is_closed(&*after, ROOT) {
                assert!(is_flushed || read(&*after, SEGMENT) == before, "{case}");
                let report = Verifier::new(&*after).directory(ROOT.as_ref()).unwrap();
                assert!(report.is_healthy(), "{case}: {:?}", report.findings);
            }

            let found = offsets(&partition(&open(after)).unwrap());
            assert!(found == [0, 1, 2, 3] || (!is_flushed && found == [0, 1, 2]), "{case}: {found:?}");
        }
        assert!(disk.is_off() || result.is_ok());
        disk.is_off()
    });
}

#[test]
fn a_store_looks_open_before_its_first_append_changes_a_segment() {
    with_fixed_schedule(|| {
        cut_append(TopicConfig::new(), |builder| builder, 1000);
        cut_append(TopicConfig::new(), |builder| builder, 500_000);
        cut_append(TopicConfig::new(), |builder| builder.journal_size(0), 1000);
        cut_append(TopicConfig::new().durability(Durability::Buffered), |builder| builder, 1000);
    });
}

#[test]
fn the_frames_restore_a_segment_until_the_close_is_durable() {
    with_fixed_schedule(|| {
        let disk = Arc::new(closed(TopicConfig::new()).after(Loss::Everything));
        let bytes = read(&*disk, SEGMENT);
        disk.names().write(SEGMENT.as_ref(), &bytes[..bytes.len() - 1], true).unwrap();

        let store = open(disk);

        assert!(!store.recovery().clean_shutdown);
        assert_eq!(offsets(&partition(&store).unwrap()), [0, 1, 2]);
    });
}

#[test]
fn the_close_is_durable_if_the_last_records_have_skipped_the_journal() {
    with_fixed_schedule(|| {
        let buffered = TopicConfig::new().durability(Durability::Buffered);
        for (config, journal_size, len) in
            [(TopicConfig::new(), 0, 10), (TopicConfig::new(), 1 << 20, 500_000), (buffered, 1 << 20, 10)]
        {
            let disk = closed(config);
            let store = builder(disk.clone()).journal_size(journal_size).open(ROOT).unwrap();
            partition(&store).unwrap().append(Record::new(vec![7; len])).unwrap().wait().unwrap();
            store.close().unwrap();

            let disk = Arc::new(disk.after(Loss::Everything));
            let bytes = read(&*disk, SEGMENT);
            disk.names().write(SEGMENT.as_ref(), &bytes[..bytes.len() - 1], true).unwrap();

            // The record is restored, or its loss is reported.
            match builder(disk).open(ROOT).and_then(|store| partition(&store)) {
                Ok(partition) => assert_eq!(offsets(&partition), [0, 1, 2, 3], "{len} bytes"),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Corrupt),
            }
        }
    });
}

#[test]
fn the_kept_frames_bring_back_no_deleted_topic() {
    with_fixed_schedule(|| {
        sweep_copies(&closed(TopicConfig::new()), 1, |disk, call| {
            disk.cut_at(disk.calls() + call);
            let mut is_deleted = false;
            let result = builder(disk.clone()).open(ROOT).and_then(|store| {
                store.delete_topic("t")?;
                is_deleted = true;
                partition(&store)?;
                store.close()
            });

            for loss in [Loss::Nothing, Loss::Everything, Loss::Random(call)] {
                let found = offsets(&partition(&open(Arc::new(disk.after(loss)))).unwrap());
                assert!(found.is_empty() || (!is_deleted && found == [0, 1, 2]), "{loss:?} at call {call}");
            }
            assert!(disk.is_off() || result.is_ok());
            disk.is_off()
        });
    });
}

#[test]
fn deleted_records_leave_the_journal_at_the_close() {
    with_fixed_schedule(|| {
        let deletions: [fn(&Store) -> Result<()>; 2] =
            [|store| store.delete_topic("t"), |store| partition(store)?.delete_before(2)];
        for delete in deletions {
            let disk = closed(TopicConfig::new());
            let has_secret =
                || JOURNAL.iter().any(|path| read(&*disk, path).windows(6).any(|at| at == b"secret"));
            assert!(has_secret());

            let store = open(disk.clone());
            delete(&store).unwrap();
            store.close().unwrap();

            assert!(!has_secret() && !has_frames(&*disk));
        }
    });
}

#[test]
fn many_short_runs_keep_the_journal_small() {
    with_fixed_schedule(|| {
        let disk = closed(TopicConfig::new());
        let mut emptied = 0;
        for _ in 0..150 {
            append_in_short_run(&disk, "value");
            emptied += usize::from(!has_frames(&*disk));
            assert!(JOURNAL.iter().all(|path| read(&*disk, path).len() <= 1 << 20));
        }

        let store = open(Arc::new(disk.after(Loss::Everything)));
        assert_eq!((emptied, offsets(&partition(&store).unwrap())), (2, Vec::from_iter(0..153)));
    });
}

#[test]
fn a_closed_store_that_has_lost_its_journal_needs_a_repair() {
    with_fixed_schedule(|| {
        for lost in [&JOURNAL[..1], &JOURNAL[1..], &JOURNAL] {
            let disk = closed(TopicConfig::new());
            for path in lost {
                assert!(disk.names().remove(path.as_ref()).unwrap());
            }
            assert_eq!(builder(disk.clone()).open(ROOT).unwrap_err().kind(), ErrorKind::Corrupt);

            Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();

            let store = open(disk);
            let partition = partition(&store).unwrap();
            assert_eq!((offsets(&partition), partition.end_offset()), (vec![0, 1, 2], 3));
        }
    });
}

#[test]
fn the_kept_frames_do_not_undo_the_truncation_of_a_standalone_log() {
    with_fixed_schedule(|| {
        let disk = closed(TopicConfig::new());
        let log = Log::open_unreplicated("/data/t-0", OpenOptions::new(disk.clone())).unwrap();
        log.truncate_to(kseg_format::Offset::new(1)).unwrap();
        log.close().unwrap();

        let read_only = builder(disk.clone()).open_read_only(ROOT).unwrap();
        assert_eq!(read_only.topic("t").unwrap().partition(0).unwrap().read_all().unwrap().count(), 1);

        let store = open(Arc::new(disk.after(Loss::Everything)));

        assert_eq!(offsets(&partition(&store).unwrap()), [0]);
    });
}
