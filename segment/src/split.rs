//! Splits a segment whose relative offsets overflow the 31 bits of an index entry.
//!
//! Only compaction in old Kafka versions produced such segments (KAFKA-6264). The batches are copied
//! unchanged to `.cleaned` files, which are then renamed to `.swap` from last to first. Opening the log
//! discards them all if any is still `.cleaned`, and otherwise completes the swap. The indexes are rebuilt
//! from the batches.
//!
//! The first new segment keeps the old base offset, even if that leaves it empty. After a crash at any point,
//! the names alone therefore identify the files being replaced. Kafka uses the first batch's base offset
//! instead.
//!
//! Source: Kafka `UnifiedLog.splitOverflowedSegment`.

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use kseg_format::Offset;
use kseg_io_backends::{Gather, OpenHow, appender, write_all};

use crate::error::{Error, Result};
use crate::file_names::{FileKind, Suffix, file_name};
use crate::scan::Headers;
use crate::segment::Segment;

/// A range of batches that becomes a separate segment in [`Segment::split`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The base offset of the new segment.
    pub base: Offset,
    /// The byte range of the batches in the original `.log` file.
    pub range: Range<u64>,
}

/// Bytes copied at once.
const CHUNK: u64 = 1024 * 1024;

impl Segment {
    /// Plans how to split a segment with offsets more than `i32::MAX` above its base offset. Returns no parts
    /// if no split is needed.
    ///
    /// Only headers are read. Everything from the first malformed batch onward goes into the last part.
    ///
    /// `limit` is the base offset of the next segment. Offsets at or above it count as corrupt and do not
    /// cause a split.
    ///
    /// For the last segment, pass `None`. A split then requires two out-of-range batches, or one that starts
    /// in range and ends out of range. A single out-of-range base offset may be corruption, because no
    /// checksum covers it.
    ///
    /// # Errors
    /// [`Error::Io`] if the file cannot be read.
    #[doc(hidden)]
    pub fn overflow(&self, limit: Option<Offset>) -> Result<Vec<Part>> {
        let file = self.log.open()?;
        let size = self.size();
        let mut parts = vec![Part { base: self.base, range: 0..0 }];
        let (mut too_far, mut surely) = (0, false);
        let mut next = self.base;
        let mut walk = Headers::new(&*file, 0, size);
        loop {
            let (position, header) = match walk.next() {
                Ok(Some(batch)) => batch,
                Ok(None) | Err(Error::Corrupt { .. }) => break,
                Err(e) => return Err(e),
            };
            let last = header.last_offset();
            let in_order = last >= next && limit.is_none_or(|limit| last < limit);
            if in_order && !self.can_hold(last) {
                too_far += 1;
                // The checksum covers the last offset delta, but not the base offset.
                surely |= limit.is_some() || header.base_offset().is_some_and(|base| self.can_hold(base));
            }
            let fits = parts.last().is_some_and(|part| last.relative_to(part.base).is_some());
            if in_order && !fits {
                // A compressed legacy batch has no base offset in its header, so use a lower bound that fits.
                let far = Offset::new(last.get().saturating_sub(i64::from(i32::MAX)));
                let base = header.base_offset().unwrap_or(far.max(next));
                parts.push(Part { base, range: position..position });
            }
            if in_order {
                next = last.next();
            }
            let end = position + header.size() as u64;
            if let Some(part) = parts.last_mut() {
                part.range.end = end;
            }
        }
        if !surely && too_far < 2 {
            return Ok(Vec::new());
        }
        if let Some(part) = parts.last_mut() {
            part.range.end = size;
        }
        Ok(parts)
    }

    /// Durably writes each part as a new segment with the suffix `.swap`.
    ///
    /// Each aborted transaction is copied to the part that contains its marker. The original files are
    /// unchanged, and the caller completes the swap.
    ///
    /// # Errors
    /// [`Error::Io`] if a file operation fails, or [`Error::Aborted`] if the transaction index is invalid.
    /// Leftover files are cleaned up the next time the log is opened.
    pub fn split(&self, parts: &[Part]) -> Result<()> {
        let names = self.backend.names();
        let file = self.log.open()?;
        let modified = names.stat(&self.path())?.map(|stat| stat.modified);
        let aborted = self.aborted()?;
        for (n, part) in parts.iter().enumerate() {
            let log = self.part_path(part, FileKind::Log, Suffix::Cleaned);
            names.remove(&log)?;
            let out = appender(self.backend.open(&log, OpenHow::CreateNew)?, 0)?;
            let mut at = part.range.start;
            while at < part.range.end {
                let mut chunk = vec![0; (part.range.end - at).min(CHUNK) as usize];
                let got = file.read_at(&mut chunk, at)?;
                if got == 0 {
                    return Err(Error::Io(kseg_io_backends::IoError::new(
                        "read",
                        self.path(),
                        std::io::ErrorKind::UnexpectedEof.into(),
                    )));
                }
                chunk.truncate(got);
                out.append(Gather::from(Bytes::from(chunk)))?;
                at += got as u64;
            }
            out.flush()?;
            // Retention may depend on the modification time.
            if let Some(modified) = modified {
                names.set_modified(&log, modified)?;
            }
            let end = parts.get(n + 1).map_or(Offset::new(i64::MAX), |next| next.base);
            let own: Vec<u8> = aborted
                .iter()
                .filter(|t| t.last_offset >= part.base && t.last_offset < end)
                .flat_map(|t| t.encode())
                .collect();
            if !own.is_empty() {
                let path = self.part_path(part, FileKind::TxnIndex, Suffix::Cleaned);
                names.remove(&path)?;
                let out = self.backend.open(&path, OpenHow::CreateNew)?;
                write_all(&*out, 0, Bytes::from(own).into())?;
                names.sync_file(&path)?;
            }
        }
        names.sync_dir(&self.dir())?;
        for part in parts.iter().rev() {
            for kind in [FileKind::Log, FileKind::TxnIndex] {
                let from = self.part_path(part, kind, Suffix::Cleaned);
                if names.stat(&from)?.is_some() {
                    names.rename(&from, &self.part_path(part, kind, Suffix::Swap))?;
                }
            }
        }
        names.sync_dir(&self.dir())?;
        Ok(())
    }

    fn part_path(&self, part: &Part, kind: FileKind, suffix: Suffix) -> PathBuf {
        self.dir().join(file_name(part.base, kind, suffix))
    }
}
