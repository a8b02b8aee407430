//! Preallocation, and files that are longer than their contents.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, OpenHow, Verdict, appender, open};

use crate::fixtures;
use crate::sample::size;

/// Returns the disk space allocated to a file.
fn allocated(path: &Path) -> u64 {
    fs::metadata(path).unwrap().blocks() * 512
}

#[test]
fn unused_preallocation_is_released_on_seal_or_drop() {
    for kind in ["ext4", "xfs"] {
        let Some(disk) = fixtures::on_loop(kind, 512, 320 << 20) else { continue };
        for (index, spec) in fixtures::SPECS.iter().enumerate() {
            let Some(backend) = fixtures::backend(spec, disk.path()) else { continue };
            for sealed in [true, false] {
                let what = format!("{spec} on {kind}, sealed: {sealed}");
                let path = disk.path().join(format!("{index}-{sealed}.log"));
                let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
                log.append(Bytes::from(vec![1; 100_000]).into()).unwrap();
                log.flush().unwrap();
                let preallocated = allocated(&path);
                if sealed {
                    log.seal().unwrap();
                    log.flush().unwrap();
                } else {
                    drop(log);
                }
                assert_eq!(fs::metadata(&path).unwrap().len(), 100_000, "{what}");
                let left = allocated(&path);
                assert!(left < 140_000, "{what}: {left} of {preallocated}");
            }
        }
    }
}

/// Writes 20 MiB in appends of 64 KiB and flushes after every `flushed` appends.
fn appended(backend: &dyn Backend, path: &Path, flushed: usize) -> Arc<dyn Appender> {
    let log = appender(backend.open(path, OpenHow::CreateNew).unwrap(), 0).unwrap();
    for index in 1..=320 {
        log.append(Bytes::from(vec![1; 64 << 10]).into()).unwrap();
        if index % flushed == 0 {
            log.flush().unwrap();
        }
    }
    log
}

#[test]
fn preallocation_is_proportional_and_off_with_frequent_flushes() {
    const LEN: u64 = 20 << 20;
    let Some(disk) = fixtures::on_loop("ext4", 512, 320 << 20) else { return };
    let path = disk.path().join("0.log");
    // Allow for the blocks of the extent tree.
    let bare = LEN..LEN + (64 << 10);
    let cases = [
        ("std", 1000, true),
        // Sixteen steps between two flushes are 1 MiB; a step is more than that.
        ("std", 16, false),
        ("std", 1, false),
        ("std,preallocate=0", 1000, false),
        ("std,dsync=on", 1000, false),
        ("std+dontcache", 1000, true),
        // `inline` makes the 64 KiB appends synchronous.
        ("uring,inline=1m", 1000, true),
        ("uring,inline=1m", 1, false),
        ("uring,inline=1m,preallocate=0", 1000, false),
    ];
    for (spec, flushed, preallocated) in cases.into_iter().take(size(2, usize::MAX)) {
        let what = format!("{spec}, flushed after {flushed}");
        let Some(backend) = fixtures::backend(spec, disk.path()) else { continue };
        let log = appended(&*backend, &path, flushed);
        assert_eq!(fs::metadata(&path).unwrap().len(), LEN, "{what}");
        log.flush().unwrap();
        let held = allocated(&path);
        if preallocated {
            assert!(held > LEN + (256 << 10) && held <= LEN + LEN / 4 + (64 << 10), "{what}: {held}");
        } else {
            assert!(bare.contains(&held), "{what}: {held}");
        }
        // Truncation releases preallocated space. Preallocation resumes from the new end.
        log.truncate(LEN / 2).unwrap();
        assert!(allocated(&path) <= LEN / 2 + (64 << 10), "{what}");
        for _ in 0..160 {
            log.append(Bytes::from(vec![2; 64 << 10]).into()).unwrap();
        }
        log.seal().unwrap();
        log.flush().unwrap();
        assert!(bare.contains(&allocated(&path)), "{what}: {} when sealed", allocated(&path));
        drop(log);
        fs::remove_file(&path).unwrap();
    }
    // Dropped without being sealed.
    drop(appended(&*open("std").unwrap(), &path, 1000));
    fs::File::open(&path).unwrap().sync_all().unwrap();
    assert!(bare.contains(&allocated(&path)), "{} when closed", allocated(&path));
}

#[test]
fn preallocation_does_not_reduce_usable_disk_space() {
    let Some(disk) = fixtures::on_loop("ext4", 512, 64 << 20) else { return };
    let path = disk.path().join("0.log");
    // The number of bytes that fit on the disk, with and without preallocation.
    let filled = ["std", "std,preallocate=0"].map(|spec| {
        let backend = fixtures::backend(spec, disk.path()).unwrap();
        let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
        let refused = loop {
            if let Err(error) = log.append(Bytes::from(vec![4; 64 << 10]).into()) {
                break error;
            }
        };
        assert_eq!(refused.verdict(), Verdict::NoSpace, "{spec}: {refused}");
        let accepted = log.marks().accepted();
        assert_eq!(log.flush().unwrap(), accepted);
        drop(log);
        assert!(fs::read(&path).unwrap() == vec![4; accepted as usize], "{spec}");
        fixtures::remove_and_free(&path);
        accepted
    });
    assert!(filled[0] >= filled[1] - (256 << 10) && filled[1] > 32 << 20, "{filled:?}");
}

#[test]
fn tmpfs_files_are_not_preallocated() {
    let Some(dir) = fixtures::on_tmpfs() else { return };
    let path = dir.path().join("0.log");
    let log = appended(&*open("std").unwrap(), &path, 1000);
    assert_eq!(allocated(&path), log.marks().accepted());
}

#[test]
#[cfg(feature = "testing")]
fn optional_preallocation_ignores_enospc_but_not_eio() {
    use kseg_io_backends::{Call, Fault, Faulty};

    let Some(disk) = fixtures::on_loop("ext4", 512, 320 << 20) else { return };
    for (errno, fails) in [(Fault::ENOSPC, false), (Fault::EIO, true)] {
        let path = disk.path().join(format!("{errno}.log"));
        let faulty = Faulty::new(open("std").unwrap());
        faulty.inject(Fault::on(Call::Reserve).error(errno));
        let log = appender(faulty.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
        let append = || log.append(Bytes::from(vec![3; 1 << 20]).into());
        for _ in 0..8 {
            append().unwrap();
        }
        if fails {
            let error = append().unwrap_err();
            assert_eq!(error.verdict(), Verdict::Damaged, "{error}");
            assert!(log.marks().fenced());
        } else {
            for _ in 8..20 {
                append().unwrap();
            }
            assert_eq!(log.flush().unwrap(), 20 << 20);
        }
        assert_eq!(faulty.fired(), 1, "{errno}");
    }
}

#[test]
#[cfg(feature = "testing")]
fn a_panic_while_zeroing_in_the_background_fails_the_writer() {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use kseg_io_backends::{Call, Watched};

    const TIMEOUT: Duration = Duration::from_secs(120);
    let dir = fixtures::on_disk();
    let (panicking, panicked) = mpsc::channel();
    let writer = thread::current().id();
    let backend = Watched::new(open("std,zeroed=1m").unwrap(), move |_, call, _| {
        if call == Call::Reserve && thread::current().id() != writer {
            panicking.send(()).unwrap();
            std::panic::resume_unwind(Box::new("a bug in the backend"));
        }
    });
    let log = appender(backend.open(&dir.path().join("0.log"), OpenHow::CreateNew).unwrap(), 0).unwrap();

    // The second append uses more than half of the zeroed space.
    for size in [10, 600_000] {
        log.append(Bytes::from(vec![3; size]).into()).unwrap();
    }
    panicked.recv_timeout(TIMEOUT).unwrap();
    let (sender, appended) = mpsc::channel();
    thread::spawn(move || sender.send(log.append(Bytes::from(vec![3; 600_000]).into())));

    let error = appended.recv_timeout(TIMEOUT).expect("the writer does not hang").unwrap_err();
    assert!(error.to_string().contains("the backend panicked"), "{error}");
}

#[test]
fn flushing_an_append_truncates_stale_trailing_bytes() {
    // Preallocated zeros remain. With synchronous writes, existing bytes remain until the file is sealed.
    let applies =
        |spec: &str| !spec.contains("zeroed") && (spec.contains("direct") || spec.contains("uring"));
    fixtures::with_each_of(applies, |spec, backend, dir| {
        let path = dir.join("0.log");
        let reopened = |len| {
            fs::write(&path, [7; 20_000]).unwrap();
            appender(backend.open(&path, OpenHow::Write).unwrap(), len).unwrap()
        };
        let len = || fs::metadata(&path).unwrap().len();
        for end in [0, 4096, 5000] {
            let log = reopened(end);
            log.append(Bytes::from_static(&[1; 100]).into()).unwrap();
            log.flush().unwrap();
            assert_eq!(len(), end + 100, "{spec}");
            let log = reopened(end);
            log.append(Bytes::from_static(&[1; 100]).into()).unwrap();
            drop(log);
            assert_eq!(len(), end + 100, "{spec}");
        }
        // Opening without appending changes nothing.
        let log = reopened(5000);
        log.flush().unwrap();
        drop(log);
        assert_eq!(len(), 20_000, "{spec}");
    });
}

#[test]
fn a_failed_open_removes_only_a_file_that_it_created() {
    let Some(dir) = fixtures::on_tmpfs() else { return };
    let path = dir.path().join("0.log");
    let direct = open("std+direct").unwrap();
    for _ in 0..2 {
        let error = direct.open(&path, OpenHow::CreateNew).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::Unsupported, "{error}");
        assert!(!path.exists());
    }
    // An existing file is kept.
    fs::write(&path, b"theirs").unwrap();
    direct.open(&path, OpenHow::Create).unwrap_err();
    direct.open(&path, OpenHow::CreateNew).unwrap_err();
    assert_eq!(fs::read(&path).unwrap(), b"theirs");
}

#[test]
#[cfg(feature = "testing")]
fn the_stable_mark_never_exceeds_the_accepted_mark() {
    use std::sync::{Arc, Mutex};

    use kseg_io_backends::{Appender, Backend, Call, Moment, Watched};

    fixtures::with_each(|spec, backend, dir| {
        let log: Arc<Mutex<Option<Arc<dyn Appender>>>> = Arc::default();
        let shared = Arc::clone(&log);
        let of = spec.to_owned();
        let watched = Watched::new(backend, move |moment, call, _| {
            let log = shared.lock().unwrap().clone();
            if let (Moment::Before, Call::Write, Some(log)) = (moment, call, log) {
                // Read `accepted` last, because both marks can advance in between.
                let (stable, accepted) = (log.marks().stable(), log.marks().accepted());
                assert!(stable <= accepted, "{of}: {stable} and {accepted}");
            }
        });
        let on = appender(watched.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap(), 0).unwrap();
        *log.lock().unwrap() = Some(Arc::clone(&on));
        // This takes many writes, and the first complete before the last start.
        on.append(Bytes::from(vec![1; 20 << 20]).into()).unwrap();
        on.flush().unwrap();
        *log.lock().unwrap() = None;
    });
}
