//! A stand-in for the kernel's background writeback.
//!
//! In a long run, the disk writes while producers append. A short slice never reaches the kernel's threshold for that. Without
//! this thread, a backend that leaves writeback to the kernel would write only in its syncs, and look slower than it is.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::Scope;
use std::time::Duration;

use kseg_io_backends::{Advice, Backend, IoError, Op, OpenHow, StdBackend};

use super::threads::spawn;
use crate::error::BenchError;

/// The time between two visits of a partition. A default slice has about ten.
pub(super) const WRITEBACK_INTERVAL: Duration = Duration::from_millis(20);
/// Only whole steps are written, so that no append waits for a page under writeback.
const STEP_BYTES: u64 = 256 << 10;

/// A thread that starts the writeback of each partition's last segment. Dropping this ends it.
pub(super) struct Writeback {
    _running: Sender<()>,
}

impl Writeback {
    pub(super) fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        dirs: Vec<PathBuf>,
    ) -> Result<Writeback, BenchError> {
        let (running, ended) = mpsc::channel();
        let run = move || {
            let backend = StdBackend::default();
            let mut started = vec![None; dirs.len()];

            while ended.recv_timeout(WRITEBACK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for (dir, started) in dirs.iter().zip(&mut started) {
                    let due = due_bytes(dir);
                    if let Some((path, bytes)) = &due
                        && due != *started
                    {
                        // This is only a hint. The next sync covers what it misses, and reports errors.
                        let _ = write_back(&backend, path, *bytes);
                    }
                    *started = due;
                }
            }
        };

        spawn(scope, run)?;
        Ok(Writeback { _running: running })
    }
}

/// Returns the last segment in `dir` and the size of its whole steps, if it has any.
fn due_bytes(dir: &Path) -> Option<(PathBuf, u64)> {
    let paths = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    let last = paths.filter(|path| path.extension() == Some("log".as_ref())).max()?;
    let whole = fs::metadata(&last).ok()?.len() / STEP_BYTES * STEP_BYTES;
    (whole > 0).then_some((last, whole))
}

fn write_back(backend: &StdBackend, path: &Path, bytes: u64) -> Result<(), IoError> {
    let file = backend.open(path, OpenHow::Read)?;
    file.submit(Op::Advise { range: 0..bytes, how: Advice::WriteBack }).wait().result?;
    Ok(())
}
