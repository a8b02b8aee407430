//! The unflushed end of a file, as another process sees it.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use bytes::Bytes;
use kseg_io_backends::{OpenHow, appender};

use crate::fixtures::{self, pattern};

const QUEUED: [&str; 4] = ["std+direct", "uring+direct", "uring", "std+direct,zeroed=64k"];

/// Waits until the file starts with `len` bytes of the pattern. The deadline only ends a test that would hang.
pub(crate) fn await_contents(path: &Path, len: usize) {
    let start = Instant::now();
    while !fs::read(path).unwrap().starts_with(&pattern(0, len)) {
        assert!(start.elapsed() < Duration::from_secs(120), "{} lacks some of {len} bytes", path.display());
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn the_tails_of_idle_files_are_written_without_a_flush() {
    for spec in QUEUED {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let paths = Vec::from_iter((0..40).map(|index| dir.path().join(index.to_string())));
        let logs = Vec::from_iter(
            paths.iter().map(|path| appender(backend.open(path, OpenHow::CreateNew).unwrap(), 0).unwrap()),
        );

        let mut len = 0;
        for size in [100, 5000, 100_000, 1] {
            for log in &logs {
                log.append(Bytes::from(pattern(len, size)).into()).unwrap();
            }
            len += size;
            paths.iter().for_each(|path| await_contents(path, len));
        }
    }
}

#[cfg(all(feature = "simulation", feature = "testing"))]
#[test]
fn each_append_reaches_the_file_within_100_simulated_ms() {
    use kseg_io_backends::internal::env;
    use kseg_io_backends::internal::env::simulation;
    use kseg_io_backends::{Backend, PowerLoss};

    for (spec, pause_ms) in QUEUED.into_iter().flat_map(|spec| [1, 29, 31, 59].map(|pause| (spec, pause))) {
        simulation::run(1, move || {
            let disk = PowerLoss::imitating(spec.parse().unwrap(), 1);
            let log = appender(disk.open(Path::new("0.log"), OpenHow::CreateNew).unwrap(), 0).unwrap();
            let append = || log.append(Bytes::from_static(b"record").into()).unwrap().end;

            // After such a flush, `uring` collects small appends too. The timer is still running.
            append();
            append();
            log.flush().unwrap();
            env::sleep(Duration::from_millis(pause_ms));

            let end = append();
            env::sleep(Duration::from_millis(100));
            assert_eq!(log.marks().stable(), end, "{spec} after a pause of {pause_ms} ms");
        });
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_reader_sees_how_far_a_running_appender_has_flushed() {
    use kseg_io_backends::internal::unflushed_from;

    for spec in QUEUED {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let path = dir.path().join("0.log");
        let file = backend.open(&path, OpenHow::CreateNew).unwrap();
        let log = appender(file.clone(), 0).unwrap();
        let reader = backend.open(&path, OpenHow::Read).unwrap();

        log.append(Bytes::from(pattern(0, 1000)).into()).unwrap();
        assert_eq!(unflushed_from(&*reader), Some(0), "{spec}");
        log.flush().unwrap();
        assert_eq!(unflushed_from(&*reader), Some(1000), "{spec}");
        log.truncate(300).unwrap();
        assert_eq!(unflushed_from(&*reader), Some(300), "{spec}");
        drop(log);
        assert_eq!(unflushed_from(&*reader), None, "{spec}");
    }
}
