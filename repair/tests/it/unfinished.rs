//! Readers and the verifier next to a writer whose writes have not completed.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::SystemTime;

use kseg_format::{LeaderEpoch, Origin};
use kseg_io_backends::open;
use kseg_log::read::ReadEvent;
use kseg_log::{Log, OpenOptions};
use kseg_repair::Verifier;

use crate::backends;
use crate::support::{batch, name};

/// The size of a batch. `uring` writes it before the append returns.
const SIZE: u64 = 10_000;

/// An open log with one flushed batch and three unflushed ones.
struct Running {
    log: Log,
    folder: PathBuf,
    segment: File,
    _dir: tempfile::TempDir,
}

impl Running {
    fn new(spec: &str) -> Option<Running> {
        let dir = tempfile::tempdir().unwrap();
        let backend = backends::backend(spec, dir.path())?;
        let folder = dir.path().join("t-0");
        let log = Log::open_replica(&folder, OpenOptions::new(backend)).unwrap();

        for index in 0..4 {
            log.append_as_leader(batch(1, 1, SIZE as usize), LeaderEpoch::new(0), Origin::Client).unwrap();
            if index == 0 {
                log.flush(false).unwrap();
            }
        }

        let segment = File::options().write(true).open(folder.join(name(0, "log"))).unwrap();
        Some(Running { log, folder, segment, _dir: dir })
    }

    /// Returns the number of readable batches, or `None` for damage. The reader and the verifier must agree.
    fn readable(&self) -> Option<u64> {
        self.segment.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let count = self.read();

        let report = Verifier::new(&*open("std").unwrap()).partition(&self.folder).unwrap();
        assert_eq!(report.is_healthy(), count.is_some(), "{report:?}");
        count
    }

    fn read(&self) -> Option<u64> {
        let mut reader = Log::open_read_only(&self.folder, open("std").unwrap()).unwrap();
        let mut count = 0;
        while let Some(event) = reader.next_event().ok()? {
            assert!(matches!(event, ReadEvent::Batch { .. }), "{event:?}");
            count += 1;
        }

        reader.check_tail().ok()?;
        Some(count)
    }
}

#[test]
fn a_hole_is_the_end_until_the_writer_flushes_or_dies() {
    for position in [SIZE, 12_288, 16_384] {
        for dies in [false, true] {
            let Some(running) = Running::new("uring") else { return };
            running.segment.write_all_at(&[0; 4096], position).unwrap();
            assert_eq!(running.readable(), Some(1), "{position}");

            if dies {
                running.log.abandon();
            } else {
                running.log.flush(false).unwrap();
            }
            assert_eq!(running.readable(), None, "{position} {dies}");
        }
    }
}

#[test]
fn damage_next_to_a_running_writer_is_reported() {
    for (case, spec, position, bytes) in [
        ("a hole in a flushed batch", "uring", 4096, &[0; 4096][..]),
        ("changed bytes", "uring", 12_288, b"changed"),
        ("a size beyond the file", "uring", SIZE + 9, &[0x40]),
        ("a hole between ordered writes", "std", 12_288, &[0; 4096]),
    ] {
        let Some(running) = Running::new(spec) else { continue };
        running.segment.write_all_at(bytes, position).unwrap();
        assert_eq!(running.readable(), None, "{case}");
    }
}

#[test]
fn an_incomplete_last_batch_of_a_running_writer_is_the_end() {
    for running in ["std", "uring"].into_iter().filter_map(Running::new) {
        running.segment.set_len(3 * SIZE + 5000).unwrap();
        assert_eq!(running.readable(), Some(3));
    }
}

#[test]
fn indexes_may_be_ahead_of_the_unwritten_batches() {
    let Some(running) = Running::new("uring") else { return };
    running.segment.set_len(SIZE).unwrap();
    assert_eq!(running.readable(), Some(1));
}

#[test]
fn a_part_of_an_entry_in_an_active_index_is_not_damage() {
    let running = Running::new("std").unwrap();
    running.log.write_indexes();

    let index = File::options().write(true).open(running.folder.join(name(0, "timeindex"))).unwrap();
    index.set_len(4096).unwrap();
    assert_eq!(running.readable(), Some(4));
}
