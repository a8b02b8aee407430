//! Continuing a file with `open_appender`.

use kseg_io_backends::open_appender;

use crate::fixtures::with_each;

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
