//! The files for the models of the cache of written bytes.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::custom::{Space, Wrapper};
use kseg_io_backends::internal::{WrappedFile, page_size};
use kseg_io_backends::{Align, Appender, Backend, FileCaps, MemoryBackend, OpenHow, RawFile, appender, open};
use loom::thread;

use super::{BLOCK, append};

/// A file in memory that belongs to a backend with direct I/O.
#[derive(Debug)]
struct Cached {
    caps: FileCaps,
}

impl Wrapper for Cached {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn align(&self, _: &dyn RawFile) -> Align {
        let block = BLOCK.try_into().unwrap();
        Align::new(block, block, block)
    }

    fn caps(&self, _: &dyn RawFile) -> FileCaps {
        self.caps
    }
}

/// Returns two appenders whose cache holds one block. The first has `abcdefgh`, of which the second half is cached.
pub(super) fn two_logs() -> [Arc<dyn Appender>; 2] {
    // Only a file of a built-in backend refers to a cache. Reading needs no support for direct I/O.
    let backend = open(&format!("std+direct,cache={}", page_size())).unwrap();
    let mut caps = backend.open(Path::new("Cargo.toml"), OpenHow::Read).unwrap().caps();
    caps.plan.space = Space::None;
    caps.plan.chunk = BLOCK;
    caps.plan.unaligned = BLOCK;

    let logs = ["0.log", "1.log"].map(|name| {
        let file = MemoryBackend::new().open(Path::new(name), OpenHow::Create).unwrap();
        appender(Arc::new(WrappedFile::new(file, Cached { caps })), 0).unwrap()
    });
    append(&*logs[0], b"abcd");
    assert_eq!(contents(&*logs[0]), "abcd");
    append(&*logs[0], b"efgh");
    assert!(is_cached(&*logs[0]));
    logs
}

pub(super) fn contents(log: &dyn Appender) -> String {
    let mut bytes = vec![0; 16];
    let count = log.read_at(&mut bytes, 0).unwrap();
    bytes.truncate(count);
    String::from_utf8(bytes).unwrap()
}

pub(super) fn is_cached(log: &dyn Appender) -> bool {
    log.buffered(0..16).is_some()
}

pub(super) fn replace_end(log: &Arc<dyn Appender>) -> thread::JoinHandle<()> {
    let log = Arc::clone(log);
    thread::spawn(move || {
        log.truncate(6).unwrap();
        append(&*log, b"XY");
    })
}
