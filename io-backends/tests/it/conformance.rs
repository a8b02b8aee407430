//! Every engine passes the suite, and so does a wrapper that changes nothing.

mod careless;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, MemoryBackend, Metered, Overlay, conformance};

use crate::fixtures;
use crate::sample::{points, share, size};

/// Runs the suite for the available backends among one of every `stride`, and returns their number.
fn run_in(dir: &Path, stride: u64) -> u64 {
    let count = Cell::new(0);
    let run = |spec: &str| {
        let Some(backend) = fixtures::backend(spec, dir) else { return false };
        conformance::run_suite(&|| {
            count.set(count.get() + 1);
            let case = dir.join(count.get().to_string());
            std::fs::create_dir(&case).unwrap();
            (Arc::clone(&backend), case)
        });
        true
    };
    // The first specifications need no special feature, so a quick run always has a backend.
    let count = size(5, fixtures::SPECS.len() as u64);
    points(0..count, stride).filter(|&n| run(fixtures::SPECS[n as usize])).count() as u64
}

#[test]
fn every_backend_passes_the_suite_on_the_disk() {
    assert!(run_in(fixtures::on_disk().path(), 1) >= size(1, 5), "the std engine is always available");
}

#[test]
fn every_backend_passes_the_suite_on_tmpfs() {
    if let Some(dir) = fixtures::on_tmpfs() {
        assert!(run_in(dir.path(), 1) >= size(1, 5));
    }
}

#[test]
fn every_backend_passes_the_suite_on_xfs() {
    if let Some(xfs) = fixtures::on_loop("xfs", 512, 400 << 20) {
        assert!(run_in(xfs.path(), 4) >= size(1, share(5, 4)));
    }
}

#[test]
fn every_backend_passes_the_suite_on_ext4_with_large_sectors() {
    if let Some(ext4) = fixtures::on_loop("ext4", 4096, 400 << 20) {
        assert!(run_in(ext4.path(), 4) >= size(1, share(5, 4)));
    }
}

#[test]
fn direct_io_passes_the_suite_on_btrfs() {
    let Some(btrfs) = fixtures::on_loop("btrfs", 512, 400 << 20) else { return };
    let backend = kseg_io_backends::open("std+direct").unwrap();
    conformance::run_suite(&|| (Arc::clone(&backend), tempfile::tempdir_in(btrfs.path()).unwrap().keep()));
}

fn memory(wrap: impl Fn(Arc<dyn Backend>) -> Arc<dyn Backend>) -> impl Fn() -> (Arc<dyn Backend>, PathBuf) {
    move || {
        let memory = MemoryBackend::new();
        memory.names().create_dir_all("a/case".as_ref()).unwrap();
        (wrap(Arc::new(memory)), PathBuf::from("/a/case"))
    }
}

#[test]
fn memory_passes_the_suite() {
    conformance::run_suite(&memory(|memory| memory));
}

#[test]
fn an_overlay_passes_the_suite() {
    conformance::run_suite(&memory(|memory| Arc::new(Overlay::new(memory))));
}

#[test]
fn wrappers_that_change_nothing_pass_the_suite() {
    conformance::run_suite(&memory(|memory| Arc::new(Metered::new(Arc::new(Faulty::new(memory))))));
}

#[test]
fn wrappers_that_forward_syncs_are_durable() {
    conformance::run_durability(&|disk| disk);
    conformance::run_durability(&|disk| Arc::new(Metered::new(Arc::new(Faulty::new(disk)))));
}

#[test]
fn the_durability_check_names_each_ignored_sync() {
    for (call, nth, operation) in [
        (Call::Flush, 1, "Op::Flush { metadata: false }"),
        (Call::Flush, 2, "Op::Flush { metadata: true }"),
        (Call::Flush, 3, "Op::Flush after a truncation"),
        (Call::Flush, 4, "RawFile::start with Op::Flush"),
        (Call::Flush, 5, "Appender::flush"),
        (Call::Flush, 6, "flush_all"),
        (Call::Flush, 7, "Appender::durability"),
        (Call::SyncDir, 1, "sync_dir after a creation"),
        (Call::SyncDir, 2, "sync_dir after a creation"),
        (Call::SyncDir, 3, "sync_dir after a rename"),
        (Call::SyncDir, 4, "sync_dir after a removal"),
        (Call::SyncDir, 5, "start_sync of a directory"),
        (Call::SyncFile, 1, "start_sync of a file"),
        (Call::SyncFile, 2, "sync_file"),
    ] {
        let result = std::panic::catch_unwind(|| {
            conformance::run_durability(&|disk| {
                let faulty = Faulty::new(disk);
                faulty.inject(Fault::on(call).nth(nth).lost());
                Arc::new(faulty)
            });
        });
        let message = result.expect_err(operation).downcast::<String>().unwrap();
        assert_eq!(
            message.lines().next().unwrap(),
            format!("{operation} is not durable: a power loss undid it")
        );
    }
}
