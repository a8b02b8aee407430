//! Warnings and errors about the records that a store has left only in its archive.

use std::ops::Range;
use std::path::Path;

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::Backend;

use super::event::{ReadError, ReadWarning};
use super::partition::Partition;
use crate::error::{Error, Result};
use crate::partition::offloaded::Offloaded;

/// Returns the warning for a reader of `folder` that starts at its first local offset.
pub fn offloaded_warning(backend: &dyn Backend, folder: &Path, local_start: Offset) -> Option<ReadWarning> {
    warning(Offloaded::below(backend, folder, local_start), Offset::ZERO..local_start)
}

fn read(partition: &Partition, local_start: Offset) -> Result<Option<Offloaded>> {
    if partition.is_file {
        Ok(None)
    } else {
        Offloaded::below(&*partition.backend, &partition.dir, local_start)
    }
}

fn warning(offloaded: Result<Option<Offloaded>>, skipped: Range<Offset>) -> Option<ReadWarning> {
    match offloaded {
        Ok(offloaded) => offloaded.map(|Offloaded { start, archive, .. }| ReadWarning::Offloaded {
            offsets: start.max(skipped.start)..skipped.end,
            archive,
        }),
        Err(error) => Some(ReadWarning::UnknownLogStart { cause: error.to_string() }),
    }
}

/// Checks the `skipped` offsets before the first local one, in which a search would look for records from `time` on.
pub(super) fn check(
    partition: &Partition,
    skipped: Range<Offset>,
    time: Option<Timestamp>,
) -> Option<ReadWarning> {
    if skipped.is_empty() {
        return None;
    }
    let may_match = |offloaded: &Offloaded| time.is_none_or(|time| offloaded.newest_ms >= time.get());
    warning(read(partition, skipped.end).map(|offloaded| offloaded.filter(may_match)), skipped)
}

/// Returns the warnings for a reader that the first local offset has overtaken.
pub(super) fn overtaken(
    partition: &Partition,
    skipped: Range<Offset>,
) -> impl Iterator<Item = ReadWarning> + use<> {
    let warning = check(partition, skipped.clone(), None);
    let deleted = match &warning {
        Some(ReadWarning::Offloaded { offsets, .. }) => skipped.start..offsets.start,
        _ => skipped,
    };
    (!deleted.is_empty()).then_some(ReadWarning::Deleted(deleted)).into_iter().chain(warning)
}

/// Returns the error for a seek to `offset`, which is outside the `local` offsets.
pub(super) fn out_of_range(partition: &Partition, offset: Offset, local: Range<Offset>) -> ReadError {
    let dir = partition.dir.clone();
    match read(partition, local.start) {
        Ok(Some(Offloaded { start, archive, .. })) if (start..local.start).contains(&offset) => {
            ReadError::Offloaded { dir, offsets: start..local.start, archive }
        }
        Err(error) if offset < local.start => ReadError::Log(error),
        offloaded => {
            let log_start = offloaded.ok().flatten().map_or(local.start, |offloaded| offloaded.start);
            ReadError::Log(Error::OffsetOutOfRange { dir, offset, log_start, log_end: local.end })
        }
    }
}
