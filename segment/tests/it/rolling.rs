//! `RollingLog`.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_format::{Batch, Offset};
use kseg_io_backends::{Backend, Call, Loss, Metered, OpenHow, PowerLoss};
use kseg_segment::{Error, FileKind, Result, RollingLog};

use crate::support::{DIR, config, contents, len, memory, overwrite, path, sized};

/// Opens a log with two batches in each segment.
fn open(backend: Arc<dyn Backend>) -> Result<RollingLog> {
    RollingLog::open(backend, Path::new(DIR), config(100, 120), 500)
}

/// Returns the name and the contents of each file of the log.
pub(crate) fn files(backend: &dyn Backend) -> Vec<(String, Vec<u8>)> {
    let (names, dir) = (backend.names(), Path::new(DIR));
    let read = |name: String| (name.clone(), names.read(&dir.join(name), 1 << 30).unwrap().unwrap());
    let entries = names.list(dir).unwrap_or_default().into_iter();

    let mut files = Vec::from_iter(entries.map(|entry| read(entry.name.into_string().unwrap())));
    files.sort();
    files
}

/// Checks that an open fails with a remedy and changes nothing. Returns the message.
fn refusal(backend: &Arc<dyn Backend>) -> String {
    let before = files(&**backend);
    let error = open(backend.clone()).unwrap_err();

    assert!(matches!(error, Error::Lost { .. }) && error.to_string().contains("kseg repair"), "{error}");
    assert!(files(&**backend) == before, "{error}");
    error.to_string()
}

fn remove_segment(backend: &dyn Backend, base: i64) {
    for kind in FileKind::OF_SEGMENT {
        backend.names().remove(&path(base, kind)).unwrap();
    }
}

/// Returns the files of a log with six flushed batches after `loss`.
fn crashed(loss: Loss) -> Arc<dyn Backend> {
    let disk = Arc::new(PowerLoss::new());
    let mut log = open(disk.clone()).unwrap();
    for _ in 0..6 {
        log.append(batch()).unwrap();
        log.flush().unwrap();
    }
    Arc::new(disk.after(loss))
}

fn batch() -> BytesMut {
    sized(0, 1, 1000, 200).into()
}

/// Checks every batch, and returns their number.
fn count(log: &RollingLog) -> i64 {
    let end = log.offsets().end;
    for offset in 0..end.get() {
        assert_eq!(log.read(Offset::new(offset)).unwrap(), Some(sized(offset, 1, 1000, 200)));
    }

    assert_eq!(log.read(end).unwrap(), None);
    end.get()
}

fn five_batches() -> Arc<dyn Backend> {
    let backend = memory();
    let mut log = open(backend.clone()).unwrap();
    for _ in 0..5 {
        log.append(batch()).unwrap();
    }

    log.close().unwrap();
    backend
}

#[test]
fn a_log_rolls_and_continues_with_or_without_a_close() {
    for name in ["std", "std,zeroed=64k"] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("events");
        let open = || RollingLog::open(kseg_io_backends::open(name).unwrap(), &dir, config(100, 120), 500);

        for run in 0..5 {
            let mut log = open().unwrap();
            assert!(matches!(open(), Err(Error::Io(_))), "a second writer");
            assert_eq!(log.append(batch()).unwrap(), Offset::new(run));
            assert_eq!(count(&log), run + 1);
            if run % 3 == 0 { log.close().unwrap() } else { log.flush().unwrap() }
        }

        assert_eq!(dir.join("00000000000000000002.log").metadata().unwrap().len(), 400);
    }
}

#[test]
fn flushed_batches_survive_a_power_loss_at_any_call() {
    for call in 0.. {
        let disk = Arc::new(PowerLoss::new());
        disk.cut_at(call);
        let mut durable = 0;
        let finished = open(disk.clone()).and_then(|mut log| {
            for batches in [1, 4] {
                for _ in 0..batches {
                    log.append(batch())?;
                }
                log.flush()?;
                durable += batches;
            }
            Ok(())
        });

        for loss in [Loss::Everything, Loss::Names, Loss::Bytes, Loss::Random(call)] {
            let mut log = open(Arc::new(disk.after(loss))).unwrap();
            log.append(batch()).unwrap();
            assert!(count(&log) > durable, "call {call}, {loss:?}");
        }
        if !disk.is_off() {
            return finished.unwrap();
        }
    }
}

#[test]
fn the_next_append_finishes_a_failed_roll() {
    let backend = five_batches();
    let mut log = open(backend.clone()).unwrap();
    overwrite(&*backend, 5, FileKind::Log, b"");
    log.append(sized(0, 1, 1000, 400).into()).unwrap_err();

    backend.names().remove(&path(5, FileKind::Log)).unwrap();
    log.append(batch()).unwrap();
    assert_eq!(count(&log), 6);
    assert_eq!(len(&*backend, 5, FileKind::Log), Some(200));
}

#[test]
fn only_a_batch_that_was_not_flushed_is_truncated() {
    let backend = five_batches();
    let bytes = [&contents(&*backend, 4, FileKind::Log)[..], &sized(5, 1, 1000, 200)[..150]].concat();
    overwrite(&*backend, 4, FileKind::Log, &bytes);

    let log = open(backend.clone()).unwrap();
    assert_eq!((log.cut().unwrap().len, count(&log)), (150, 5));
    drop(log);

    overwrite(&*backend, 4, FileKind::Log, &bytes[..150]);
    assert!(refusal(&backend).contains("offsets 4..5 are damaged"));
}

#[test]
fn any_lost_or_shortened_segment_fails_the_open() {
    for base in [0, 2, 4] {
        for loss in [Loss::Nothing, Loss::Everything] {
            let backend = crashed(loss);
            remove_segment(&*backend, base);
            refusal(&backend);
        }

        let backend = crashed(Loss::Nothing);
        overwrite(&*backend, base, FileKind::Log, &contents(&*backend, base, FileKind::Log)[..200]);
        assert!(refusal(&backend).contains(&format!("offsets {}..{} are missing", base + 1, base + 2)));
    }
}

#[test]
fn no_changed_bit_in_a_killed_log_costs_a_record_without_an_error() {
    // Bytes 12 to 15 are the leader epoch.
    let fields = [0, 7, 9, 11, 16, 18, 26, 40, 150];
    for (damaged, at) in (0..6).flat_map(|offset| fields.map(|at| (offset, at))) {
        for mask in [1, 2, 0x40] {
            let backend = crashed(Loss::Nothing);
            let base = damaged / 2 * 2;
            let mut bytes = contents(&*backend, base, FileKind::Log);
            bytes[damaged as usize % 2 * 200 + at] ^= mask;
            overwrite(&*backend, base, FileKind::Log, &bytes);
            if base == 4 {
                refusal(&backend);
                continue;
            }

            let log = open(backend).unwrap();
            assert_eq!(log.offsets(), Offset::ZERO..Offset::new(6));
            for offset in (0..6).rev() {
                let read = log.read(Offset::new(offset)).ok().map(Option::unwrap);
                match read.filter(|bytes| Batch::parse(bytes).and_then(Batch::verify).is_ok()) {
                    Some(bytes) => assert_eq!(bytes, sized(offset, 1, 1000, 200), "byte {at} of {damaged}"),
                    None => assert_eq!(offset / 2, damaged / 2, "byte {at} of {damaged}"),
                }
            }
        }
    }
}

#[test]
fn a_flush_takes_one_sync() {
    let backend = Arc::new(Metered::new(memory()));
    let mut log = open_large(backend.clone(), 1);
    log.flush().unwrap();
    backend.reset();

    log.append(batch()).unwrap();
    log.flush().unwrap();

    let syncs =
        backend.tallies().into_iter().filter(|((call, _), _)| matches!(call, Call::Flush | Call::SyncDir));
    assert_eq!(syncs.map(|(_, tally)| tally.calls).sum::<u64>(), 1);
    assert_eq!(RollingLog::checkpointed_end(&*backend, Path::new(DIR)).unwrap(), Some(Offset::new(2)));
}

#[test]
fn every_backend_records_each_flush_and_notices_a_removed_segment() {
    for name in ["memory", "default", "std", "mmap", "std+direct", "uring", "uring+direct"] {
        let Ok(backend) = kseg_io_backends::open(name) else { continue };
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("events");
        let mut log = RollingLog::open(backend.clone(), &dir, config(100, 120), 1 << 20).unwrap();
        for end in 1..4 {
            log.append(batch()).unwrap();
            log.flush().unwrap();
            assert_eq!(
                RollingLog::checkpointed_end(&*backend, &dir).unwrap(),
                Some(Offset::new(end)),
                "{name}"
            );
        }

        backend.names().remove(&dir.join("00000000000000000000.log")).unwrap();
        log.append(batch()).unwrap();
        assert!(log.flush().unwrap_err().to_string().contains("another program has removed"), "{name}");
    }
}

#[test]
fn the_checkpoint_of_an_earlier_release_stays_valid_after_a_deletion() {
    let backend = memory();
    let segment =
        kseg_segment::Segment::create(backend.clone(), Path::new(DIR), Offset::ZERO, config(100, 120), 0)
            .unwrap();
    segment.append(Offset::ZERO, sized(0, 1, 1000, 200)).unwrap();
    let point = segment.resume_point().unwrap().unwrap().to_bytes();
    let checkpoint = [&point[..], &kseg_format::crc32c_append(0, &point).to_be_bytes()].concat();
    let downgrade = |backend: &dyn Backend| {
        backend.names().write(&Path::new(DIR).join("kseg-rolling-checkpoint"), &checkpoint, true).unwrap();
    };
    segment.close().unwrap();

    downgrade(&*backend);
    overwrite(&*backend, 0, FileKind::Log, b"");
    assert!(refusal(&backend).contains("offsets 0..1 are missing"));

    // Such a release did not update the file before a crash.
    let backend = crashed(Loss::Everything);
    downgrade(&*backend);
    remove_segment(&*backend, 0);
    assert_eq!(open(backend.clone()).unwrap().offsets(), Offset::new(2)..Offset::new(6));

    remove_segment(&*backend, 2);
    assert!(refusal(&backend).contains("offsets 2..4 are missing"));
}

#[test]
fn an_append_takes_one_valid_batch_of_any_size() {
    let mut log = open(memory()).unwrap();
    let mut damaged = batch();
    damaged[150] ^= 1;

    for bytes in [BytesMut::new(), damaged, batch().repeat(2)[..].into()] {
        assert!(matches!(log.append(bytes), Err(Error::InvalidArgument { .. })));
    }

    assert_eq!(log.append(sized(7, 3, 1000, 1000).into()).unwrap(), Offset::ZERO);
    assert_eq!(log.append(batch()).unwrap(), Offset::new(3));
    assert_eq!(log.read(Offset::new(1)).unwrap(), Some(sized(0, 3, 1000, 1000)));
}

#[test]
fn a_partition_with_transactions_is_refused() {
    let backend = five_batches();
    overwrite(&*backend, 4, FileKind::TxnIndex, &[0; 34]);

    assert!(open(backend.clone()).unwrap_err().to_string().contains("open it with kseg-log"));
    assert_eq!(len(&*backend, 4, FileKind::TxnIndex), Some(34));
}

#[test]
fn a_stray_file_does_not_replace_a_segment() {
    let backend = five_batches();
    for name in ["4.log", "20270101.log", "5.snapshot", "1.log.deleted"] {
        backend.open(&Path::new(DIR).join(name), OpenHow::CreateNew).unwrap();
    }

    assert_eq!(count(&open(backend).unwrap()), 5);
}

#[test]
fn offsets_are_not_reused_after_a_lost_or_overlapping_last_segment() {
    let backend = five_batches();
    let error = || open(backend.clone()).unwrap_err().to_string();
    backend.names().remove(&path(4, FileKind::Log)).unwrap();
    assert!(error().contains("04.log: the segment is missing"), "{}", error());

    for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
        backend.names().remove(&path(4, kind)).unwrap();
    }
    assert!(error().contains("04.log: the segment is missing"), "{}", error());
    backend.names().remove(&Path::new(DIR).join("kseg-rolling-checkpoint")).unwrap();
    assert_eq!(count(&open(backend.clone()).unwrap()), 4);

    overwrite(&*backend, 3, FileKind::Log, b"");
    assert!(error().contains("continues until offset 4"), "{}", error());
}

#[test]
fn a_raised_base_offset_after_the_durable_end_is_truncated() {
    let backend = five_batches();
    overwrite(&*backend, 4, FileKind::Log, &[sized(4, 1, 1000, 200), sized(6, 1, 1000, 200)].concat());

    let mut log = open(backend).unwrap();
    assert_eq!(log.cut().unwrap().len, 200);
    assert_eq!(log.append(batch()).unwrap(), Offset::new(5));
    assert_eq!(count(&log), 6);
}

#[test]
fn a_read_refuses_a_batch_that_overlaps_the_next_one() {
    let backend = five_batches();
    overwrite(&*backend, 2, FileKind::Log, &[sized(2, 2, 1000, 200), sized(3, 1, 1000, 200)].concat());

    assert!(matches!(open(backend).unwrap().read(Offset::new(2)), Err(Error::Corrupt { position: 0, .. })));
}

fn open_large(backend: Arc<dyn Backend>, batches: usize) -> RollingLog {
    let mut log = RollingLog::open(backend, Path::new(DIR), config(500, 12_000), 1 << 20).unwrap();
    for _ in 0..batches {
        log.append(batch()).unwrap();
    }
    log
}

#[test]
fn a_changed_bit_does_not_cut_a_closed_or_flushed_log() {
    let fields = [0, 7, 9, 11, 16, 18, 26, 40, 150];
    for at in [0, 3, 4, 11].into_iter().flat_map(|batch| fields.map(|field| 200 * batch + field)) {
        for has_index in [true, false] {
            let backend = memory();
            let mut log = open_large(backend.clone(), 12);
            log.flush().unwrap();
            if at % 2 == 0 {
                log.close().unwrap()
            } else {
                drop(log)
            }

            let mut bytes = contents(&*backend, 0, FileKind::Log);
            bytes[at] ^= 0x40;
            overwrite(&*backend, 0, FileKind::Log, &bytes);
            if !has_index {
                backend.names().remove(&path(0, FileKind::OffsetIndex)).unwrap();
            }

            assert!(
                refusal(&backend).contains(&format!("offsets {}..12 are damaged", at / 200)),
                "byte {at}"
            );
        }
    }
}

#[test]
fn missing_last_batches_and_a_foreign_last_segment_are_refused() {
    let backend = five_batches();
    overwrite(&*backend, 20_270_101, FileKind::Log, &b"the job has started".repeat(10));
    assert!(open(backend).unwrap_err().to_string().contains("continues until offset 5"));

    let backend = five_batches();
    overwrite(&*backend, 4, FileKind::Log, b"");
    assert!(open(backend).unwrap_err().to_string().contains("offsets 4..5 are missing"));
}

#[test]
fn alternating_scans_read_each_byte_once() {
    let backend = Arc::new(Metered::new(memory()));
    let log = open_large(backend.clone(), 1000);
    backend.reset();

    for offset in (0..1000).flat_map(|offset| [offset, (offset + 500) % 1000]) {
        assert_eq!(log.read(Offset::new(offset)).unwrap(), Some(sized(offset, 1, 1000, 200)));
    }

    // The last scan reads ahead of the place at which it stops.
    let reads = backend.calls(Call::Read, "log");
    assert!(reads.bytes < 460_000 && reads.calls < 40, "{reads:?}");
}

#[test]
fn old_segments_are_deleted_and_the_end_is_truncated() {
    let backend = five_batches();
    let mut log = open(backend.clone()).unwrap();
    assert_eq!(log.delete_before(Offset::new(3)).unwrap(), Offset::new(2));
    log.truncate_to(Offset::new(3)).unwrap();
    drop(log);

    for kind in FileKind::OF_SEGMENT {
        assert_eq!([0, 4].map(|base| len(&*backend, base, kind)), [None; 2]);
    }
    assert_eq!(open(backend).unwrap().offsets(), Offset::new(2)..Offset::new(3));
}

#[test]
fn a_reopen_makes_an_unsynced_truncation_durable() {
    let disk = Arc::new(PowerLoss::new());
    let mut log = open_large(disk.clone(), 2);
    log.flush().unwrap();
    // The first sync is that of the checkpoint.
    disk.fail_sync(2);
    log.truncate_to(Offset::new(1)).unwrap_err();
    log.append(batch()).unwrap_err();
    drop(log);

    assert_eq!(count(&open_large(disk.clone(), 0)), 1);
    assert_eq!(count(&open_large(Arc::new(disk.after(Loss::Everything)), 0)), 1);
}
