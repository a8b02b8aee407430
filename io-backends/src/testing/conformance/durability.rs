//! Conformance cases that cut the power after each operation that promises durability.

use std::sync::Arc;

use bytes::Bytes;

use super::{Failures, Fixture, one_write, pattern, read, submit, write};
use crate::append::appender;
use crate::backend::{Backend, Kind, OpenHow};
use crate::group::flush_all;
use crate::op::{Op, Through};
use crate::testing::faulty::{Fault, Faulty};
use crate::testing::power_loss::{Loss, PowerLoss};
use crate::wrapper::request::Call;

/// Checks that a backend that wraps another one keeps every durability promise, and forwards the free space and failed syncs.
/// Also checks that a file has the same bytes through `Namespace` and `RawFile`.
///
/// `wrap` receives a [`PowerLoss`] file system and returns your backend on top of it. After each kind of sync,
/// the check discards all unsynced changes, calls `wrap` on the result and reads the data back through it.
///
/// ```
/// use std::sync::Arc;
/// use kseg_io_backends::{Metered, conformance};
///
/// conformance::run_durability(&|disk| Arc::new(Metered::new(disk)));
/// ```
///
/// # Panics
/// Panics at the end, and names each operation whose effect is lost.
pub fn run_durability(wrap: &dyn Fn(Arc<dyn Backend>) -> Arc<dyn Backend>) {
    let failures = Failures::default();
    failures.run("free space", || require_free_space(wrap));
    failures.run("failed sync", || require_visible_failure(wrap));
    failures.run("same bytes", || require_same_bytes(wrap));
    failures.run("syncs", || require_syncs(wrap, &failures));
    failures.report();
}

fn require_syncs(wrap: &dyn Fn(Arc<dyn Backend>) -> Arc<dyn Backend>, failures: &Failures) {
    let disk = Arc::new(PowerLoss::new());
    let mount = |disk: Arc<PowerLoss>| Fixture { backend: wrap(disk), dir: "/case".into() };
    let fixture = mount(Arc::clone(&disk));
    let names = fixture.backend.names();
    // A file is read through the trait that wrote it, so that only a lost sync fails these checks.
    let survivor = |name: &str| {
        let restarted = mount(Arc::new(disk.after(Loss::Everything)));
        let path = fixture.path(name);
        if name.ends_with(".log") { restarted.file_contents(&path) } else { restarted.contents(&path) }
    };
    let require = |operation: &str, survived: bool| {
        if !survived {
            failures.add(format!("{operation} is not durable: a power loss undid it"));
        }
    };
    let data = pattern(0, 40_000);
    let equals = |name: &str, len: usize| survivor(name).is_some_and(|found| found == data[..len]);

    names.create_dir_all(&fixture.dir).unwrap();
    names.sync_dir("/".as_ref()).unwrap();
    let [file, log] = ["0.log", "1.log"].map(|name| fixture.open(name, OpenHow::CreateNew));
    names.write(&fixture.path("whole"), b"", false).unwrap();
    names.sync_dir(&fixture.dir).unwrap();
    require("sync_dir after a creation", survivor("0.log").is_some());

    for (at, metadata) in [(0, false), (5000, true)] {
        write(&file, at as u64, &data[at..at + 5000]);
        submit(&file, Op::Flush { metadata }).unwrap();
        require(&format!("Op::Flush {{ metadata: {metadata} }}"), equals("0.log", at + 5000));
    }
    submit(&file, Op::SetLen { len: 4096 }).unwrap();
    submit(&file, Op::Flush { metadata: true }).unwrap();
    require("Op::Flush after a truncation", equals("0.log", 4096));

    write(&file, 0, &data[1..4097]);
    Arc::clone(&file).start(Op::Flush { metadata: false }).wait().result.unwrap();
    require("RawFile::start with Op::Flush", survivor("0.log").is_some_and(|found| found == data[1..4097]));
    write(&file, 0, &data[..4096]);
    names.start_sync(&fixture.path("0.log"), Kind::File).wait().result.unwrap();
    require("start_sync of a file", equals("0.log", 4096));

    let mut end = 4096;
    end += one_write(&file, end as u64, &data[end..end + 4096], Through::Data).unwrap() as usize;
    require("Op::Write with Through::Data", equals("0.log", end));
    let next = Bytes::copy_from_slice(&data[end..end + 4096]);
    end += file.write(end as u64, next.into(), Through::Data).result.unwrap() as usize;
    require("RawFile::write with Through::Data", equals("0.log", end));

    // An appender may preallocate, so only the start of its file is compared.
    let starts_with = |len: usize| survivor("1.log").is_some_and(|found| found.starts_with(&data[..len]));
    let log = appender(log, 0).unwrap();
    log.append(Bytes::copy_from_slice(&data[..5000]).into()).unwrap();
    log.flush().unwrap();
    require("Appender::flush", starts_with(5000));
    log.append(Bytes::copy_from_slice(&data[5000..6000]).into()).unwrap();
    assert!(flush_all(&[Arc::clone(&log), Arc::clone(&log)]).iter().all(Result::is_ok));
    require("flush_all", starts_with(6000));
    log.append(Bytes::copy_from_slice(&data[6000..]).into()).unwrap();
    Arc::clone(&log).durability(data.len() as u64).wait().unwrap();
    require("Appender::durability", starts_with(data.len()));

    let whole = fixture.path("whole");
    names.write(&whole, &data[..100], true).unwrap();
    require("Namespace::write with sync", equals("whole", 100));
    names.write(&whole, &data[..200], false).unwrap();
    names.sync_file(&whole).unwrap();
    require("sync_file", equals("whole", 200));
    names.replace(&whole, &data[..300]).unwrap();
    require("replace", equals("whole", 300));

    names.rename(&whole, &fixture.path("renamed")).unwrap();
    names.sync_dir(&fixture.dir).unwrap();
    require("sync_dir after a rename", equals("renamed", 300) && survivor("whole").is_none());
    names.remove(&fixture.path("renamed")).unwrap();
    names.sync_dir(&fixture.dir).unwrap();
    require("sync_dir after a removal", survivor("renamed").is_none());
    names.remove(&fixture.path("0.log")).unwrap();
    names.start_sync(&fixture.dir, Kind::Dir).wait().result.unwrap();
    require("start_sync of a directory", survivor("0.log").is_none());
}

/// Checks that a file has the same contents through both traits, and that its holes read as zeros.
fn require_same_bytes(wrap: &dyn Fn(Arc<dyn Backend>) -> Arc<dyn Backend>) {
    const REMEDY: &str =
        "a wrapper that changes the bytes must also wrap `read`, `write` and `replace` of `Namespace`";
    let fixture = Fixture { backend: wrap(Arc::new(PowerLoss::new())), dir: "/".into() };
    let names = fixture.backend.names();
    let data = pattern(0, 4096);

    let file = fixture.file("0.log", &data);
    names.write(&fixture.path("written"), &data, false).unwrap();
    names.replace(&fixture.path("replaced"), &data).unwrap();
    for name in ["0.log", "written", "replaced"] {
        let path = fixture.path(name);
        let is_same = fixture.contents(&path) == fixture.file_contents(&path);
        assert!(is_same, "Namespace::read and RawFile::read_at return different bytes; {REMEDY}");
    }

    submit(&file, Op::SetLen { len: 8192 }).unwrap();
    assert!(read(&file, 4096, 4096) == [0; 4096], "a hole does not read as zeros");
}

fn require_free_space(wrap: &dyn Fn(Arc<dyn Backend>) -> Arc<dyn Backend>) {
    let disk = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let space = |bytes| {
        disk.report_space(Some(bytes));
        wrap(disk.clone()).names().available_space("/".as_ref())
    };

    assert!(space(1 << 30) > Some(0), "Namespace::available_space is not forwarded");
    assert_eq!(space(0), Some(0), "Namespace::available_space hides a full disk");
}

/// Checks that the caller learns of a failed sync, and that recovery does not trust the bytes that it missed.
fn require_visible_failure(wrap: &dyn Fn(Arc<dyn Backend>) -> Arc<dyn Backend>) {
    const EIO: i32 = 5;
    let disk = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let fixture = Fixture { backend: wrap(disk.clone()), dir: "/".into() };
    let file = fixture.file("0.log", &pattern(0, 4096));

    disk.inject(Fault::on(Call::Flush).always().error(EIO));
    let synced = submit(&file, Op::Flush { metadata: false });

    // A wrapper that ignores the sync fails a later check.
    if disk.fired() > 0 {
        assert!(synced.is_err(), "the error of Op::Flush is not returned");
        assert!(file.may_be_cached(0..4096), "RawFile::may_be_cached is false after a failed sync");
    }
}
