//! Ends an appender's use of its file, so that another one can continue at the end.

use std::fmt::Debug;
use std::io;

use crate::append::truncate::Truncate;
use crate::backend::RawFile;
use crate::error::IoError;
use crate::op::Op;

pub(super) trait Retire: Debug + Send + Sync {
    /// Writes the buffered bytes, removes the zeros after them, and fences the appender, even on an error.
    ///
    /// If it still ends where it was `sealed_at`, the file stays as it is: later bytes belong to another writer.
    fn retire(&self, sealed_at: u64) -> Result<(), IoError>;
}

impl<A: Truncate + Debug> Retire for A {
    fn retire(&self, sealed_at: u64) -> Result<(), IoError> {
        let state = self.state();
        let _syncer = state.sync.lock();
        let mut writer = self.writer().lock();
        let is_sealed = A::accepted(&writer) == sealed_at && !state.marks.fenced();
        let trimmed = if is_sealed { Ok(()) } else { trim(self, &mut writer) };

        let why = "the file was opened again; use its new appender";
        drop(state.fence("append", IoError::because("append", state.file.path(), io::ErrorKind::Other, why)));
        trimmed
    }
}

fn trim<A: Truncate>(appender: &A, writer: &mut A::Writer) -> Result<(), IoError> {
    let state = appender.state();
    let file = &*state.file;
    let accepted = A::accepted(writer);
    appender.quiesce(writer);

    // Other bytes than zeros may belong to a writer that does not use this crate.
    let len = file.len()?;
    if len > accepted && !is_zero_at(file, len - 1)? {
        return Ok(());
    }

    if state.marks.fenced() || appender.trim(writer, accepted).is_err() {
        // The later bytes can have holes, and were never reported as durable.
        appender.quiesce(writer);
        let stable = state.marks.stable();
        if file.len()? > stable {
            file.submit(Op::SetLen { len: stable }).wait().result?;
        }
    }

    // A power loss would bring back zeros that were synced.
    if len > state.marks.stable() && state.marks.durable() > 0 {
        file.submit(Op::Flush { metadata: true }).wait().result?;
    }
    Ok(())
}

fn is_zero_at(file: &dyn RawFile, position: u64) -> Result<bool, IoError> {
    let mut byte = [0];
    file.read_at(&mut byte, position)?;
    Ok(byte == [0])
}
