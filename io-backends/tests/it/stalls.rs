//! A healthy disk next to a stalled one.

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::{Appender, Backend, OpenHow, appender, flush_all, spawn_blocking};

use crate::fixtures::{self, pattern};
use crate::tails::await_contents;

/// Only ends a test that would hang.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A file system whose writes block until this is dropped.
struct Frozen<'a>(&'a Path);

impl<'a> Frozen<'a> {
    fn new(mount: &'a Path) -> Self {
        assert!(Command::new("fsfreeze").arg("--freeze").arg(mount).status().unwrap().success());
        Frozen(mount)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        Command::new("fsfreeze").arg("--unfreeze").arg(self.0).status().unwrap();
    }
}

fn create_logs(backend: &dyn Backend, dir: &Path, count: u32) -> Vec<Arc<dyn Appender>> {
    let create = |index: u32| backend.open(&dir.join(index.to_string()), OpenHow::CreateNew).unwrap();
    (0..count).map(|index| appender(create(index), 0).unwrap()).collect()
}

fn append(log: &dyn Appender, size: usize) -> usize {
    let bytes = pattern(log.marks().accepted() as usize, size);
    log.append(Bytes::from(bytes).into()).unwrap().end as usize
}

#[test]
fn a_stalled_disk_stops_no_append_flush_or_tail_of_another() {
    let Some(disk) = fixtures::on_loop("ext4", 512, 256 << 20) else { return };
    for spec in [
        "std+direct,preallocate=1m",
        "uring+direct,entries=8,preallocate=1m",
        "uring,entries=8,preallocate=1m",
    ] {
        let (stalled_dir, dir) = (tempfile::tempdir_in(disk.path()).unwrap(), fixtures::on_disk());
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let stalled = create_logs(&*backend, stalled_dir.path(), 40);
        let healthy = create_logs(&*backend, dir.path(), 4);
        // Preallocation would otherwise block before any write.
        for log in &stalled {
            append(&**log, 1);
            log.write_out().unwrap();
        }

        let (done, ended) = mpsc::channel();
        thread::scope(|scope| {
            // Together, these exceed the memory limit, the threads of each pool and the slots of the ring.
            let _frozen = Frozen::new(disk.path());
            for log in &stalled {
                scope.spawn(|| append(&**log, 600_000));
            }

            scope.spawn(|| {
                while stalled.iter().any(|log| log.marks().accepted() == 1) {
                    thread::yield_now();
                }
                for log in healthy.iter().cycle().take(40) {
                    append(&**log, 100_000);
                }
                assert!(flush_all(&healthy).iter().all(Result::is_ok));

                await_contents(&dir.path().join("0"), append(&*healthy[0], 10));
                done.send(()).unwrap();
            });
            ended.recv_timeout(TIMEOUT).expect(spec);
        });
        await_contents(&stalled_dir.path().join("0"), 600_001);
    }
}

#[test]
fn the_blocking_jobs_of_one_disk_leave_threads_for_another() {
    let Some(disk) = fixtures::on_loop("ext4", 512, 16 << 20) else { return };
    let (dir, backend) = (fixtures::on_disk(), kseg_io_backends::open("std").unwrap());
    let [stalled, healthy] = [disk.path(), dir.path()].map(|dir| {
        DirAnchor::lock(&backend, dir, |anchored| anchored.names().lock(&dir.join(".lock"))).unwrap().0
    });

    let stall = Arc::new(Barrier::new(65));
    for stall in vec![stall.clone(); 64] {
        let job = move || {
            stall.wait();
            false
        };
        stalled.on_own_disk(|| spawn_blocking(job));
    }

    let (done, ended) = mpsc::channel();
    healthy.on_own_disk(|| spawn_blocking(move || done.send(()).is_err()));
    ended.recv_timeout(TIMEOUT).unwrap();
    stall.wait();
}
