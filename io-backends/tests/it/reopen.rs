//! Continuing a file with `open_appender`.

use kseg_io_backends::open_appender;

use crate::fixtures::{with_all, with_each};

#[test]
fn open_appender_continues_at_the_end() {
    with_each(|name, backend, dir| {
        let path = dir.join("wal");
        for entry in ["first run, ", "second"] {
            let file = open_appender(&*backend, &path).unwrap();
            file.append(entry.as_bytes().into()).unwrap();
            file.seal().unwrap();
            file.flush().unwrap();
        }

        let stored = backend.names().read(&path, 1 << 20).unwrap().unwrap();
        assert_eq!(stored, b"first run, second", "{name}");
    });
}

#[cfg(feature = "testing")]
#[test]
fn a_file_from_open_appender_survives_a_power_loss() {
    use kseg_io_backends::{Backend, Loss, PowerLoss};

    let disk = PowerLoss::new();
    let path = std::path::Path::new("/wal");
    let file = open_appender(&disk, path).unwrap();
    file.append("entry".as_bytes().into()).unwrap();
    file.flush().unwrap();

    let stored = disk.after(Loss::Everything).names().read(path, 100).unwrap();
    assert_eq!(stored.unwrap(), b"entry");
}

#[test]
fn a_dropped_or_replaced_appender_leaves_no_zeros() {
    with_all(|name, backend, dir| {
        let path = dir.join("wal");
        let run = || {
            let file = open_appender(&*backend, &path).unwrap();
            for _ in 0..10 {
                file.append("line".as_bytes().into()).unwrap();
                file.flush().unwrap();
            }
            file.append("line".as_bytes().into()).unwrap();
            file
        };

        let replaced = run();
        let handle = run().durability(88);
        assert!(replaced.append("late".as_bytes().into()).is_err(), "{name}");
        drop(replaced);

        assert_eq!(handle.wait().unwrap(), 88, "{name}");
        assert_eq!(backend.names().read(&path, 1 << 24).unwrap().unwrap(), b"line".repeat(22), "{name}");
    });
}

#[test]
fn a_drop_keeps_the_bytes_of_another_program() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("wal");
    let file = open_appender(&*kseg_io_backends::open("std").unwrap(), &path).unwrap();

    std::fs::write(&path, "foreign").unwrap();
    drop(file);

    assert_eq!(std::fs::read(&path).unwrap(), b"foreign");
}

#[cfg(not(portable))]
#[test]
fn a_second_process_is_refused() {
    const VARIABLE: &str = "KSEG_TEST_OPEN_FILE";
    let backend = kseg_io_backends::open("std").unwrap();
    if let Some(path) = std::env::var_os(VARIABLE) {
        return println!(
            "result: {:?}",
            open_appender(&*backend, path.as_ref()).err().map(|error| error.kind())
        );
    }

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("wal");
    let child = || {
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        command.args(["reopen::a_second_process_is_refused", "--nocapture"]).env(VARIABLE, &path);
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };

    let file = open_appender(&*backend, &path).unwrap();
    assert!(child().contains("result: Some(WouldBlock)"));
    drop(file);
    assert!(child().contains("result: None"));
}

#[cfg(feature = "testing")]
#[test]
fn a_reopened_appender_rewrites_what_a_failed_sync_missed() {
    use kseg_io_backends::{Backend, Loss, PowerLoss};

    for spec in ["std", "default", "std,zeroed=64k", "mmap", "uring", "std+direct", "uring+direct"] {
        let disk = PowerLoss::imitating(spec.parse().unwrap(), 0);
        let path = std::path::Path::new("/wal");
        let file = open_appender(&disk, path).unwrap();
        file.append([1; 8000][..].into()).unwrap();
        disk.fail_sync(1);
        file.flush().unwrap_err();
        drop(file);

        let file = open_appender(&disk, path).unwrap();
        file.append([2; 8000][..].into()).unwrap();
        assert_eq!(file.flush().unwrap(), 16_000, "{spec}");
        drop(file);

        let stored = disk.after(Loss::Everything).names().read(path, 1 << 20).unwrap().unwrap();
        assert!(stored == [[1; 8000], [2; 8000]].concat(), "{spec}");
    }
}

#[test]
fn dropping_a_sealed_appender_keeps_the_bytes_of_another_writer() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pack");
    let file = kseg_io_backends::open_appender(&*kseg_io_backends::open("std").unwrap(), &path).unwrap();
    file.append(b"abc"[..].into()).unwrap();
    file.seal().unwrap();

    std::fs::write(&path, b"abc\x07\0\0\0").unwrap();
    drop(file);
    assert_eq!(std::fs::read(&path).unwrap().len(), 7);
}

#[test]
fn a_kill_between_appends_leaves_no_zeros() {
    with_all(|name, backend, dir| {
        if name.contains("zeroed=") && !name.contains("zeroed=auto") {
            return;
        }

        // A kill leaves the file as it is now.
        let path = dir.join("wal");
        let stored = || backend.names().read(&path, 8 << 20).unwrap().unwrap();
        let file = open_appender(&*backend, &path).unwrap();
        for _ in 0..20 {
            file.append("entry".as_bytes().into()).unwrap();
            file.flush().unwrap();
        }
        assert_eq!(stored(), b"entry".repeat(20), "{name}");

        for size in [[100; 400].as_slice(), &[300_000; 4]].concat() {
            file.append(vec![1; size].as_slice().into()).unwrap();
        }
        file.write_out().unwrap();
        assert_eq!(stored().len() as u64, file.marks().accepted(), "{name}");
    });
}
