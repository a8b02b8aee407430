//! Tests of the code for platforms other than Linux. On Linux, build with `KSEG_PORTABLE=1`.
#![cfg(all(portable, feature = "testing", not(loom)))]

use std::fs::{self, File};
use std::io::ErrorKind::WouldBlock;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kseg_io_backends::{Backend, BackendSpec, StdBackend, conformance, open};
use rustix::fs::{FlockOperation, fcntl_lock};

#[test]
fn std_and_memory_pass_the_suite() {
    for spec in [
        "memory",
        "std",
        "std,preallocate=1m,writebehind=64k",
        "std,zeroed=64k,dsync=on",
        "std,zeroed=auto,dirty=1m",
    ] {
        let (root, backend) = (tempfile::tempdir().unwrap(), open(spec).unwrap());
        let count = std::cell::Cell::new(0);
        conformance::run_suite(&|| {
            let dir = root.path().join(count.replace(count.get() + 1).to_string());
            backend.names().create_dir_all(&dir).unwrap();
            (backend.clone(), dir)
        });
    }
}

#[test]
fn other_backends_are_unavailable_and_auto_selects_std() {
    let dir = tempfile::tempdir().unwrap();
    let open = |spec: &str| spec.parse::<BackendSpec>().unwrap().open_in(dir.path());
    for (spec, what) in [("uring", "io_uring"), ("std+direct", "direct"), ("std+dontcache", "dontcache")] {
        assert_eq!(open(spec).unwrap_err().unavailable().unwrap().what, what);
    }
    assert_eq!(open("auto").unwrap().got.to_string(), "std");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// The body of a [`Holder`] process.
fn hold_lock(kind: &str) {
    let hold = |taken| {
        eprintln!("{taken}");
        std::io::stdin().read_line(&mut String::new()).unwrap();
    };
    match kind {
        "broker" => {
            let file = File::create(".lock").unwrap();
            hold(fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).is_ok());
        }
        _ => hold(StdBackend::new().names().lock(".lock".as_ref()).is_ok()),
    }
}

/// Another process that holds a directory's lock until it is dropped.
struct Holder(Child);

impl Holder {
    /// Takes the lock as `"broker"` or `"kseg"` would. Returns `None` on a conflict.
    fn start(kind: &str, dir: &Path) -> Option<Holder> {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["locks_exclude_brokers", "--nocapture"]).env("KSEG_TEST_HOLDER", kind);
        command.current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut holder = Holder(command.spawn().unwrap());
        let taken = BufReader::new(holder.0.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        taken.parse::<bool>().unwrap().then_some(holder)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // This closes the child's input first.
        self.0.wait().unwrap();
    }
}

#[test]
fn locks_exclude_brokers_and_other_processes_in_both_orders() {
    if let Ok(kind) = std::env::var("KSEG_TEST_HOLDER") {
        return hold_lock(&kind);
    }
    for kind in ["broker", "kseg"] {
        let (dir, backend) = (tempfile::tempdir().unwrap(), StdBackend::new());
        let other = || Holder::start(kind, dir.path());
        let exclusive = || backend.names().lock(&dir.path().join(".lock"));
        let shared = |name| {
            fs::create_dir_all(dir.path().join(name)).unwrap();
            backend.names().lock_subdir(&dir.path().join(name), ".lock")
        };
        let conflicts = || [exclusive(), shared("t-0")].map(|lock| lock.unwrap_err().kind());

        let held = other().unwrap();
        assert_eq!(conflicts(), [WouldBlock; 2]);
        drop(held);

        let held = exclusive().unwrap();
        assert_eq!(conflicts(), [WouldBlock; 2]);
        assert!(other().is_none(), "{kind}: a failed attempt released the lock");
        drop(held);

        let [first, second] = ["t-0", "t-1"].map(|name| shared(name).unwrap());
        assert_eq!(conflicts(), [WouldBlock; 2]);
        drop(first);
        assert!(other().is_none(), "{kind}: one of two holders released the lock");
        drop(second);
        assert!(other().is_some());
    }
}

#[test]
fn reading_the_lock_file_does_not_admit_another_kseg_process() {
    let dir = tempfile::tempdir().unwrap();
    let _held = StdBackend::new().names().lock(&dir.path().join(".lock")).unwrap();
    fs::read(dir.path().join(".lock")).unwrap();
    assert!(Holder::start("kseg", dir.path()).is_none());
}
