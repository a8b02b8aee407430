//! `RollingLog`.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_format::Offset;
use kseg_io_backends::{Backend, Call, Loss, Metered, OpenHow, PowerLoss};
use kseg_segment::{Error, FileKind, Result, RollingLog};

use crate::support::{DIR, config, contents, len, memory, overwrite, path, sized};

/// Opens a log with two batches in each segment.
fn open(backend: Arc<dyn Backend>) -> Result<RollingLog> {
    RollingLog::open(backend, Path::new(DIR), config(100, 120), 500)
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
fn a_torn_tail_and_a_missing_segment_are_reported() {
    let backend = five_batches();
    overwrite(&*backend, 4, FileKind::Log, &contents(&*backend, 4, FileKind::Log)[..150]);
    backend.names().remove(&path(2, FileKind::Log)).unwrap();

    let log = open(backend).unwrap();
    assert_eq!(log.cut().unwrap().len, 150);
    assert!(log.read(Offset::new(2)).unwrap_err().to_string().contains("no segment contains offset 2"));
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
    assert!(error().contains("04.log is missing"), "{}", error());

    for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
        backend.names().remove(&path(4, kind)).unwrap();
    }
    assert!(error().contains("04.log is missing"), "{}", error());
    backend.names().remove(&Path::new(DIR).join("kseg-rolling-checkpoint")).unwrap();
    assert_eq!(count(&open(backend.clone()).unwrap()), 4);

    overwrite(&*backend, 3, FileKind::Log, b"");
    assert!(error().contains("continues until offset 4"), "{}", error());
}

#[test]
fn a_raised_base_offset_is_damage() {
    let backend = five_batches();
    for base in [2, 4] {
        let mut bytes = contents(&*backend, base, FileKind::Log).to_vec();
        bytes[7] += 1;
        overwrite(&*backend, base, FileKind::Log, &bytes);
    }

    let mut log = open(backend).unwrap();
    assert_eq!(log.cut().unwrap().len, 200);
    assert_eq!(log.append(batch()).unwrap(), Offset::new(4));
    assert_eq!(log.read(Offset::new(4)).unwrap(), Some(sized(4, 1, 1000, 200)));
    assert!(log.read(Offset::new(2)).is_err());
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
    for at in [0, 3, 4, 10].into_iter().flat_map(|batch| fields.map(|field| 200 * batch + field)) {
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

            for end in [13, 14] {
                let log = open_large(backend.clone(), 1);
                assert_eq!(log.offsets().end.get(), end, "byte {at}");
                for offset in 0..end {
                    let is_intact =
                        log.read(Offset::new(offset)).ok().flatten() == Some(sized(offset, 1, 1000, 200));
                    let damaged = at as i64 / 200;
                    let hidden = match at % 200 {
                        18 | 40 | 150 => damaged..damaged + 1,
                        // Only the index leads past a wrong length.
                        9 | 11 => damaged..12,
                        _ => damaged..(damaged + 4).min(12),
                    };
                    assert!(
                        is_intact || hidden.contains(&offset),
                        "byte {at}, offset {offset}, index: {has_index}"
                    );
                }
                log.close().unwrap();
            }
            assert!(contents(&*backend, 0, FileKind::Log).starts_with(&bytes));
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
    disk.fail_sync(1);
    log.truncate_to(Offset::new(1)).unwrap_err();
    log.append(batch()).unwrap_err();
    drop(log);

    assert_eq!(count(&open_large(disk.clone(), 0)), 1);
    assert_eq!(count(&open_large(Arc::new(disk.after(Loss::Everything)), 0)), 1);
}
