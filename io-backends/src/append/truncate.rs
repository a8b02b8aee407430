//! The locking and order of steps for truncating and sealing, shared by both appenders.

use std::io;

use crate::append::group_commit::SyncTarget;
use crate::error::IoError;
use crate::sync::Mutex;

/// The steps that differ between appenders. Those that take the writer run under the sync and writer locks.
pub(super) trait Truncate: SyncTarget {
    /// The state guarded by the writer lock.
    type Writer;

    /// Returns the writer lock.
    fn writer(&self) -> &Mutex<Self::Writer>;

    /// Returns the writer's copy of the accepted mark.
    fn accepted(writer: &Self::Writer) -> u64;

    /// Finishes pending writes and returns how many of the first `len` bytes are in the file.
    fn finish_writes(&self, writer: &mut Self::Writer, len: u64) -> Result<u64, IoError>;

    /// Truncates the file to `stable` bytes, and the writer and its buffers to `len` bytes.
    fn shrink(&self, writer: &mut Self::Writer, len: u64, stable: u64) -> Result<(), IoError>;

    /// Waits for the writes and the preallocation in flight, and starts no others.
    fn quiesce(&self, writer: &mut Self::Writer);

    /// Makes the file hold exactly the `len` accepted bytes.
    fn trim(&self, writer: &mut Self::Writer, len: u64) -> Result<(), IoError>;
}

/// Implements [`Appender::truncate`](crate::Appender::truncate).
pub(super) fn truncate<A: Truncate>(appender: &A, len: u64) -> Result<(), IoError> {
    let state = appender.state();
    let mut syncer = state.sync.lock();
    let mut writer = appender.writer().lock();
    state.check("truncate")?;
    let accepted = A::accepted(&writer);
    if len > accepted {
        let why = format!("cannot truncate to {len}: the file ends at {accepted}");
        return Err(IoError::because("truncate", state.file.path(), io::ErrorKind::InvalidInput, why));
    }
    let stable = appender.finish_writes(&mut writer, len)?;
    let guard = state.marks.begin_truncate();
    appender.shrink(&mut writer, len, stable)?;
    syncer.durable = syncer.durable.min(stable);
    state.marks.cut(len, stable, syncer.durable);
    drop(guard);
    drop((writer, syncer));
    state.committer.wake_all();
    Ok(())
}

/// Implements [`Appender::seal`](crate::Appender::seal).
pub(super) fn seal<A: Truncate>(appender: &A) -> Result<u64, IoError> {
    let state = appender.state();
    let _syncer = state.sync.lock();
    let mut writer = appender.writer().lock();
    // The caller may be about to pass the file to another writer.
    state.check("seal").inspect_err(|_| appender.quiesce(&mut writer))?;
    let len = A::accepted(&writer);
    appender.trim(&mut writer, len)?;
    Ok(len)
}
