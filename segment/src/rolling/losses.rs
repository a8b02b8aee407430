//! Compares the files of a log with the evidence of what they held. Nothing here changes a file.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::{BatchHeader, Offset};
use kseg_io_backends::{Backend, OpenHow};

use super::checkpoint::{self, Claim, Sealed};
use super::directory::Listing;
use crate::log_file::open_file;
use crate::{BatchReader, Error, FileKind, Headers, Result, Suffix, file_name};

/// Fails with [`Error::Lost`] if records that were durable are missing, or are damaged in the last segment.
pub(super) fn check(
    backend: &dyn Backend,
    dir: &Path,
    listing: &Listing,
    claim: Option<&Claim>,
) -> Result<()> {
    let files = Files { backend, dir, listing };
    files.check_first_and_last(claim)?;

    let unchanged = claim.and_then(|claim| files.unchanged(claim)).unwrap_or_default();
    for pair in listing.segments.windows(2) {
        let [(base, size), (next_base, _)] = [pair[0], pair[1]];
        if !unchanged.contains(&base) {
            files.check_sealed(base..next_base, size)?;
        }
    }
    claim.map_or(Ok(()), |claim| files.check_durable_end(claim))
}

struct Files<'a> {
    backend: &'a dyn Backend,
    dir: &'a Path,
    listing: &'a Listing,
}

impl Files<'_> {
    /// Checks the ends of the log, where the offsets of the other segments show no gap.
    fn check_first_and_last(&self, claim: Option<&Claim>) -> Result<()> {
        let segments = &self.listing.segments;
        let last = segments.last().map(|&(base, _)| base);
        let last_known = self.listing.indexed.last().copied().max(claim.map(|claim| claim.base));
        if let Some(base) = last_known.filter(|&base| Some(base) > last) {
            return Err(self.lost(self.path(base), "the segment is missing"));
        }

        let Some(&(first, _)) = segments.first() else {
            // Even a checkpoint that is damaged, or that a repair has emptied, shows that there was a segment.
            let lost = || self.lost(self.dir.to_owned(), "all segments are missing");
            return if self.listing.has_checkpoint { Err(lost()) } else { Ok(()) };
        };
        match claim.and_then(|claim| claim.sealed) {
            Some(Sealed { start, .. }) if start < first => {
                Err(self.lost(self.path(start), &format!("offsets {start}..{first} are missing")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the offsets of the claimed sealed segments, if they and the next one still have their names and sizes.
    fn unchanged(&self, claim: &Claim) -> Option<Range<Offset>> {
        let sealed = claim.sealed?;
        self.size(claim.base)?;

        let offsets = sealed.start..claim.base;
        let files = self.listing.segments.iter().copied().filter(|(base, _)| offsets.contains(base));
        (Sealed::of(files, claim.base) == sealed).then_some(offsets)
    }

    /// Checks that the batch headers of a sealed segment have exactly `offsets`.
    fn check_sealed(&self, offsets: Range<Offset>, size: u64) -> Result<()> {
        let end = end_of(self.backend, self.dir, offsets.start, size)?;

        let next = self.path(offsets.end);
        if end > offsets.end || (end < offsets.end && self.is_foreign(offsets.end)?) {
            let cause =
                format!("the previous segment continues until offset {end}; move this file out of the log");
            return Err(Error::Lost { path: next, cause });
        }
        if end < offsets.end {
            let what = format!("offsets {end}..{} are missing or damaged", offsets.end);
            return Err(self.lost(self.path(offsets.start), &what));
        }
        Ok(())
    }

    /// Returns whether the file at `base` follows every index, and does not start with a batch of that offset.
    fn is_foreign(&self, base: Offset) -> Result<bool> {
        if Some(base) <= self.listing.indexed.last().copied() {
            return Ok(false);
        }

        let file = open_file(self.backend, &self.path(base), OpenHow::Read)?;
        let first = unless_corrupt(Headers::new(&*file, 0, file.len()?).next())?;
        Ok(!first.is_some_and(|(_, header)| continues(&header, base)))
    }

    /// Verifies the claimed batches of the last segment, which recovery would otherwise truncate at the first invalid one.
    fn check_durable_end(&self, claim: &Claim) -> Result<()> {
        let Some(&(base, size)) = self.listing.segments.last().filter(|(base, _)| *base == claim.base) else {
            return Ok(());
        };

        let file = open_file(self.backend, &self.path(base), OpenHow::Read)?;
        let mut batches = BatchReader::new(&*file, 0, size.min(claim.position));
        let (mut position, mut end) = (0, base);
        while let Some((_, batch)) = unless_corrupt(batches.next())?
            && continues(&batch, end)
            && batch.verify().is_ok()
        {
            position += batch.size() as u64;
            end = batch.next_offset();
        }

        if end < claim.end {
            let state = if position == size { "missing" } else { "damaged" };
            let what =
                format!("the durable offsets {end}..{} are {state} from position {position}", claim.end);
            return Err(self.lost(self.path(base), &what));
        }
        Ok(())
    }

    fn size(&self, base: Offset) -> Option<u64> {
        self.listing.segments.iter().find(|segment| segment.0 == base).map(|&(_, size)| size)
    }

    fn path(&self, base: Offset) -> PathBuf {
        self.dir.join(file_name(base, FileKind::Log, Suffix::None))
    }

    fn lost(&self, path: PathBuf, what: &str) -> Error {
        // Without that file, a repair takes a gap for the result of compaction.
        let first_step = match self.listing.has_checkpoint {
            true => String::new(),
            false => format!("create an empty file {} in its folder and ", checkpoint::NAME),
        };
        let cause = format!(
            "{what}; restore the log from a copy, or {first_step}run `kseg repair {}` to accept the loss",
            self.dir.display()
        );
        Error::Lost { path, cause }
    }
}

/// Returns the offset after the consecutive batch headers of the segment at `base`.
pub(super) fn end_of(backend: &dyn Backend, dir: &Path, base: Offset, size: u64) -> Result<Offset> {
    let file = open_file(backend, &dir.join(file_name(base, FileKind::Log, Suffix::None)), OpenHow::Read)?;
    let mut headers = Headers::new(&*file, 0, size);

    let mut end = base;
    while let Some((_, header)) = unless_corrupt(headers.next())?
        && continues(&header, end)
    {
        end = header.next_offset();
    }
    Ok(end)
}

/// Returns whether a batch starts at `offset`. No checksum covers a base offset.
fn continues(header: &BatchHeader, offset: Offset) -> bool {
    header.base_offset().is_none_or(|base| base == offset)
}

/// Ends a scan at a malformed batch.
pub(super) fn unless_corrupt<T>(next: Result<Option<T>>) -> Result<Option<T>> {
    match next {
        Err(Error::Corrupt { .. }) => Ok(None),
        next => next,
    }
}
