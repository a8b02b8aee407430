//! The threads of the backends. This is a separate program with one test, because it forks and sets limits.
#![cfg(all(uring, feature = "testing", not(loom)))]
#![allow(unsafe_code, reason = "forks")]

#[path = "support/skip.rs"]
mod skip;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, RwLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::executor::block_on;
use kseg_io_backends::internal::{SerialTimers, Timers};
use kseg_io_backends::{Advice, Backend, Call, Op, OpenHow, Watched, appender, flush_all, open};
use rustix::process::{Pid, Resource, Rlimit, WaitOptions, geteuid, getrlimit, setrlimit, waitpid};

/// Runs `work` with a new directory in a forked child, and checks that it neither fails nor hangs.
fn in_child(what: &str, work: impl FnOnce(&Path)) {
    let dir = tempfile::tempdir().unwrap();
    // SAFETY: the only other threads are the harness, which waits for this test, and those of the backends.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: the call takes no pointers.
        unsafe { libc::alarm(60) };
        let failed = catch_unwind(AssertUnwindSafe(|| work(dir.path()))).is_err();
        // SAFETY: the call takes no pointers.
        unsafe { libc::_exit(failed.into()) };
    }

    let (_, status) = waitpid(Pid::from_raw(child), WaitOptions::empty()).unwrap().unwrap();
    assert_eq!(status.exit_status(), Some(0), "{what}: {status:?}");
}

/// Appends to a few files and flushes them together.
fn commit(backend: &dyn Backend, dir: &Path) {
    let create = |name| appender(backend.open(&dir.join(name), OpenHow::Create).unwrap(), 0).unwrap();
    let logs = ["a", "b", "c"].map(create);
    for log in &logs {
        log.append(Bytes::from(vec![7; 100_000]).into()).unwrap();
    }

    for flushed in flush_all(&logs) {
        assert_eq!(flushed.unwrap(), 100_000);
    }
    assert!(fs::read(dir.join("a")).unwrap() == [7; 100_000]);
}

fn await_timer(timers: &Timers) {
    let (sender, fired) = mpsc::channel();
    timers.schedule(Duration::from_millis(1), Box::new(move || sender.send(()).unwrap())).unwrap();
    fired.recv().unwrap();
}

fn commit_at_the_thread_limit(spec: &str, dir: &Path) {
    // The limit does not apply to root.
    const NOBODY: u32 = 65_534;
    std::env::set_current_dir(dir).unwrap();
    if geteuid().is_root() {
        if let Err(error) = std::os::unix::fs::chown(dir, Some(NOBODY), None) {
            return skip::skip("rlimit", error);
        }
        // SAFETY: the call takes no pointers.
        assert_eq!(unsafe { libc::setuid(NOBODY) }, 0);
    }
    let backend = open(spec).unwrap();
    let timers = SerialTimers::start("serial").unwrap();
    let await_job = || {
        let (sender, fired) = mpsc::channel();
        timers.schedule(Duration::ZERO, Box::new(move || sender.send(()).unwrap()));
        fired.recv().unwrap();
    };

    let limit = getrlimit(Resource::Nproc);
    setrlimit(Resource::Nproc, Rlimit { current: Some(1), ..limit }).unwrap();
    assert!(std::thread::Builder::new().spawn(|| ()).is_err());
    commit(&*backend, Path::new("."));
    await_job();

    setrlimit(Resource::Nproc, limit).unwrap();
    commit(&*backend, Path::new("."));
    await_job();
}

fn read_while_syncs_take_all_their_threads(spec: &str, dir: &Path) {
    let backend = open(spec).unwrap();
    backend.names().write(&dir.join("cold"), &[7; 1 << 16], true).unwrap();
    let cold = backend.open(&dir.join("cold"), OpenHow::Read).unwrap();
    cold.submit(Op::Advise { range: 0..1 << 16, how: Advice::DontNeed }).wait().result.unwrap();

    static GATE: RwLock<()> = RwLock::new(());
    let closed = GATE.write().unwrap();
    let stalled = Watched::new(open("std").unwrap(), |_, call, _| {
        if call == Call::Flush {
            drop(GATE.read());
        }
    });
    let mut handles = Vec::new();
    for index in 0..8 {
        let log = appender(stalled.open(&dir.join(index.to_string()), OpenHow::Create).unwrap(), 0).unwrap();
        let (_, mut handle) = log.append_durable(Bytes::from_static(b"a batch").into()).unwrap();
        assert!((&mut handle).now_or_never().is_none());
        handles.push(handle);
    }

    assert_eq!(block_on(Arc::clone(&cold).start_read(0, 4096)).into_bytes().unwrap(), &[7; 4096][..]);
    drop(closed);
}

#[test]
fn backends_work_after_a_fork_and_without_free_threads() {
    for spec in ["std", "uring"] {
        let backend = match open(spec) {
            Ok(backend) => backend,
            Err(error) => {
                return skip::skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, &error);
            }
        };
        // The parent then has idle threads.
        commit(&*backend, tempfile::tempdir().unwrap().path());

        in_child("a new backend", |dir| {
            commit(&*open(spec).unwrap(), dir);
            in_child("a second fork", |dir| commit(&*open(spec).unwrap(), dir));
        });
        in_child("an inherited backend", move |dir| commit(&*backend, dir));
        let timers = Timers::default();
        await_timer(&timers);
        in_child("inherited timers", move |_| await_timer(&timers));
        in_child("a thread limit", |dir| commit_at_the_thread_limit(spec, dir));
        in_child("stalled syncs", |dir| read_while_syncs_take_all_their_threads(spec, dir));
    }
}
