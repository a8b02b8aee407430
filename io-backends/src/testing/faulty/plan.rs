//! The effect of a fault on one call.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::backend::{RawFile, write_all};
use crate::error::{IoError, Verdict};
use crate::op::{Gather, Op};
use crate::sync::sleep;
use crate::wrapper::request::{Call, Outcome};

/// The action to take on an intercepted call.
#[derive(Debug)]
pub(super) enum Plan {
    /// Run the call normally.
    Go,
    /// Transfer at most this many bytes and succeed.
    Short(u64),
    /// Transfer the first `first` bytes, then fail.
    Fail { first: u64, error: io::Error },
    /// Run the call after a delay.
    Late(Duration),
    /// Skip the call and report success. Calls that return data still run.
    Lose,
}

impl Plan {
    /// Applies the plan to a call of `size` bytes. `run` receives the number that it may transfer.
    pub(super) fn execute<T: Outcome>(
        self,
        call: Call,
        path: &Path,
        size: u64,
        run: impl FnOnce(u64) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        match self {
            Plan::Go => run(size),
            Plan::Lose => T::skipped().map_or_else(|| run(size), Ok),
            Plan::Late(delay) => {
                sleep(delay);
                run(size)
            }
            Plan::Short(first) => run(first.min(size)),
            Plan::Fail { first: 0, error } => Err(failed(call, path, error)),
            Plan::Fail { first, error } => run(first.min(size)).and(Err(failed(call, path, error))),
        }
    }
}

/// Returns the error that an engine reports if `call` fails with `error`.
pub(super) fn failed(call: Call, path: &Path, error: io::Error) -> IoError {
    let error = IoError::new(call.name(), path, error);
    match call {
        // These open the path first. Only that step can run out of descriptors.
        Call::SyncFile | Call::SyncDir if error.is_descriptor_limit() => error,
        Call::Flush | Call::SyncFile | Call::SyncDir => error.with_verdict(Verdict::Damaged),
        _ => error,
    }
}

/// Writes only the first `first` bytes of `op`.
pub(super) fn write_first(file: &dyn RawFile, op: &Op, first: u64) -> Result<u64, IoError> {
    let Op::Write { at, data, .. } = op else { return Ok(0) };

    let mut parts = Vec::new();
    let mut left = first;
    for part in data.parts() {
        let count = left.min(part.len() as u64);
        parts.push(part.slice(..count as usize));
        left -= count;
    }
    write_all(file, *at, Gather::from(parts)).map(|_| first)
}
