//! A stand-in for the kernel's background writeback.
//!
//! A broker's dirty data stays at the kernel's threshold, so the disk writes while producers append. A short slice never
//! reaches that threshold. Without this thread, a backend that leaves writeback to the kernel would write only in the final sync.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::Scope;
use std::time::Duration;

use kseg_io_backends::{Advice, Backend, IoError, Op, OpenHow, StdBackend};

use super::consumers::spawn;
use super::feed::Feed;
use crate::error::BenchError;
use crate::filled::segment_file;

/// The time between two visits of all segments. A default slice has about ten.
pub(in crate::workload) const WRITEBACK_INTERVAL: Duration = Duration::from_millis(20);
/// Only whole steps are written, so that no append waits for a page under writeback.
const STEP_BYTES: u64 = 256 << 10;

/// A thread that starts the writeback of each partition's first segment. Dropping this ends it.
pub(in crate::workload) struct Writeback {
    _running: Sender<()>,
}

impl Writeback {
    pub(in crate::workload) fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        feed: &'scope Feed,
        dirs: Vec<PathBuf>,
    ) -> Result<Writeback, BenchError> {
        let (running, ended) = mpsc::channel();
        spawn(scope, move || {
            let backend = StdBackend::default();
            let mut started = vec![0; dirs.len()];

            while ended.recv_timeout(WRITEBACK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for ((dir, started), end) in dirs.iter().zip(&mut started).zip(feed.ends()) {
                    let whole = end.position / STEP_BYTES * STEP_BYTES;
                    if whole > *started {
                        // This is only a hint. The final sync covers what it misses, and reports errors.
                        let _ = write_back(&backend, dir, 0..whole);
                        *started = whole;
                    }
                }
            }
        })?;
        Ok(Writeback { _running: running })
    }
}

fn write_back(backend: &StdBackend, dir: &Path, range: Range<u64>) -> Result<(), IoError> {
    let file = backend.open(&segment_file(dir, 0, "log"), OpenHow::Read)?;
    file.submit(Op::Advise { range, how: Advice::WriteBack }).wait().result?;
    Ok(())
}
