//! The rules that decide which files survive an interrupted swap. Recovery applies them, and read-only readers predict them.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::{Backend, IoError, OpenHow};
use kseg_segment::{FileKind, FileName, Headers, Suffix};

use super::SwapList;
use crate::error::{Error, Result};
use crate::file_limits;

/// The outcome of the swap that was in progress in a partition folder, if any.
pub(crate) enum SwapOutcome {
    /// A committed swap with a manifest.
    Listed(SwapList),
    /// A swap by Kafka, which writes no manifest, or one that is rolled back.
    Unlisted {
        /// The lowest base offset at which `.swap` files are incomplete.
        incomplete_from: Option<Offset>,
        /// The offsets that the complete `.swap` files cover.
        replaced: Range<Offset>,
    },
}

impl SwapOutcome {
    /// Determines the outcome from the names of the segment `files` and the manifests in `dir`.
    pub(crate) fn read<'a>(
        backend: &dyn Backend,
        dir: &Path,
        files: impl Iterator<Item = (&'a str, FileName)> + Clone,
        lists: impl Iterator<Item = (&'a str, Suffix)>,
    ) -> Result<Self> {
        // A replacement is incomplete while any part of it is still `.cleaned`.
        let mut incomplete_from =
            files.clone().filter(|file| file.1.suffix == Suffix::Cleaned).map(|file| file.1.offset).min();
        for (name, suffix) in lists {
            if suffix == Suffix::Cleaned {
                incomplete_from = Some(Offset::ZERO);
            } else if suffix == Suffix::Swap {
                let (path, absent) = (dir.join(name), ErrorKind::NotFound.into());
                let bytes = file_limits::SWAP_LIST.read(backend.names(), &path)?;
                if let Some(list) = SwapList::parse(&bytes.ok_or_else(|| IoError::new("read", path, absent))?)
                {
                    return Ok(Self::Listed(list));
                }
            }
        }
        let mut replaced = None::<Range<Offset>>;
        for (name, file) in
            files.filter(|(_, file)| (file.kind, file.suffix) == (FileKind::Log, Suffix::Swap))
        {
            if incomplete_from.is_none_or(|first| file.offset < first) {
                let end = next_offset(backend, dir, name)?.unwrap_or(file.offset);
                let earlier = replaced.unwrap_or(file.offset..end);
                replaced = Some(earlier.start.min(file.offset)..earlier.end.max(end));
            }
        }
        Ok(Self::Unlisted { incomplete_from, replaced: replaced.unwrap_or_default() })
    }

    /// Returns whether `file` is kept. A kept `.swap` file loses its suffix, and overwrites the file with that name.
    pub(crate) fn keeps(&self, file: FileName) -> bool {
        match (file.suffix, self) {
            (Suffix::Deleted | Suffix::Cleaned, _) => false,
            (Suffix::Swap, Self::Listed(list)) => list.new.contains_key(&file.offset),
            (Suffix::Swap, Self::Unlisted { incomplete_from, .. }) => {
                incomplete_from.is_none_or(|first| file.offset < first)
            }
            // A file of the old segment may have no counterpart in the new one.
            (Suffix::None, Self::Listed(list)) if self.adds(file.offset) => {
                file.kind == FileKind::Snapshot || list.new[&file.offset].contains(&file.kind)
            }
            (Suffix::None, _) => !self.removes(file.offset),
        }
    }

    /// Returns whether the manifest lists a new segment at `base`, whose files may already have their final names.
    pub(crate) fn adds(&self, base: Offset) -> bool {
        matches!(self, Self::Listed(list) if list.new.contains_key(&base))
    }

    /// Returns whether all files at `base` without a suffix belong to an old segment.
    pub(crate) fn removes(&self, base: Offset) -> bool {
        match self {
            Self::Listed(list) => list.old.contains(&base) && !self.adds(base),
            Self::Unlisted { replaced, .. } => replaced.contains(&base),
        }
    }
}

/// Scans the batch headers of a `.log.swap` file and returns the offset after its last batch.
fn next_offset(backend: &dyn Backend, dir: &Path, name: &str) -> Result<Option<Offset>> {
    let file = backend.open(&dir.join(name), OpenHow::Read)?;
    let (mut headers, mut next) = (Headers::new(&*file, 0, file.len()?), None);
    loop {
        match headers.next() {
            Ok(Some((_, header))) => next = Some(header.next_offset()),
            // Trailing bytes, such as preallocated space in a split segment, do not extend the range.
            Ok(None) | Err(kseg_segment::Error::Corrupt { .. }) => return Ok(next),
            Err(source) => return Err(Error::Segment { dir: dir.to_owned(), source }),
        }
    }
}
