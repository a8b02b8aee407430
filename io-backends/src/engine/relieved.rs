//! A wrapper that applies a [`Relief`] to every call that takes space.
//!
//! An appender [unwraps](RawFile::without_relief) its file and applies the relief itself. An append that succeeds therefore does
//! not pass through the wrapper, and a queued write that fails late is covered too.

use std::path::Path;
use std::sync::Arc;

use crate::backend::relief::Relief;
use crate::backend::{Backend, OpenHow, RawFile};
use crate::error::IoError;
use crate::op::{Done, Gather, Op, Through};
use crate::ticket::Ticket;
use crate::wrapper::Wrapper;
use crate::wrapper::backend::Wrapped;
use crate::wrapper::file::WrappedFile;
use crate::wrapper::request::{Call, Request};

impl Relief {
    /// Returns a backend that frees space when the disk is full, and then repeats the call.
    ///
    /// Removals and syncs are never repeated.
    pub fn wrap(&self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        if self.is_none() { backend } else { Arc::new(Wrapped::new(backend, Relieved(self.clone()))) }
    }
}

#[derive(Debug, Clone)]
struct Relieved(Relief);

impl Wrapper for Relieved {
    const CHANGES_BYTES: bool = false;
    // `open` wraps only the files that can take space.
    const WRAPS_FILES: bool = false;

    fn around<T>(
        &self,
        request: &Request<'_>,
        mut call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let takes_space = match request.call {
            Call::Open => !request.is_read_only,
            Call::CreateDir | Call::Rename | Call::WriteFile | Call::Replace | Call::Lock | Call::Map => true,
            _ => false,
        };
        if takes_space { self.0.retry(call) } else { call() }
    }

    fn open(&self, backend: &dyn Backend, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let file = backend.open(path, how)?;
        Ok(if how == OpenHow::Read { file } else { Arc::new(WrappedFile::new(file, self.clone())) })
    }

    fn submit(&self, file: &dyn RawFile, op: Op, forward: impl Fn(Op) -> Ticket) -> Ticket {
        if !matches!(op, Op::Write { .. } | Op::Reserve { .. } | Op::SetLen { .. }) {
            return forward(op);
        }

        let result = self.0.retry(|| file.submit(op.clone()).wait().result);
        Ticket::ready(match op {
            Op::Write { data, .. } => Done::written(result, data),
            _ => Done::new(result),
        })
    }

    #[inline]
    fn write_at(&self, file: &dyn RawFile, at: u64, data: Gather, through: Through) -> Done {
        let write = |data| file.write(at, data, through);
        let done = write(data);
        if done.result.is_ok() { done } else { self.0.rewrite(done, write) }
    }

    fn relief(&self) -> Option<Relief> {
        Some(self.0.clone())
    }
}
