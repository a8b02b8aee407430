//! Examines the part of a segment after its first invalid batch, and collects the facts for the verdicts of recovery.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::internal::header_positions::{ATTRIBUTES, CRC};
use kseg_format::{BATCH_OVERHEAD, Offset};
use kseg_io_backends::{Backend, IoError};

use super::file::{BufferedFile, field};
use super::journal::{Coverage, PendingFile, Summary};
use super::scanner::Scanner;
use crate::sync::Mutex;

/// The unit in which a power loss drops writes.
const SECTOR: u64 = 512;
/// The number of final zeros that mark a sector as unwritten.
const ZEROS_MIN: u64 = 64;
/// The largest range that is searched for a changed bit. In a larger one, other damage too often looks the same.
const BIT_SEARCH_MAX: u64 = 1 << 20;

/// The part of a segment from its first invalid batch on.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Remains {
    /// The offset after the last intact batch.
    pub(crate) end: Offset,
    /// Whether the journal's records start after the invalid batch. A batch is journalled only if all earlier ones are
    /// journalled or durable.
    pub(crate) precedes_journal: bool,
    /// The pattern of the invalid bytes, if intact batches that the journal lacks follow them.
    pub(crate) pattern: Option<Pattern>,
    /// Whether a replay restores the invalid batch and all later ones.
    pub(crate) is_journalled: bool,
    /// The size without preallocated space.
    pub(crate) len: u64,
}

/// The causes that can explain invalid bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pattern {
    /// A sector ends in zeros, as after a lost write.
    LostSector,
    /// So does one here, but one changed bit also explains the checksum. A torn batch of 1 MB has that chance in 540.
    LostSectorOrBit,
    /// No write is missing.
    Changed,
}

/// A search for intact batches after damage, in the logs of one data directory. It also reads the journal.
pub(crate) struct Inspector {
    backend: Arc<dyn Backend>,
    root: PathBuf,
    /// Read at the first damage.
    journal: Mutex<Option<Summary>>,
}

impl Inspector {
    pub(crate) fn new(backend: Arc<dyn Backend>, root: &Path) -> Self {
        Inspector { backend, root: root.to_owned(), journal: Mutex::new(None) }
    }

    fn coverage(&self, folder: &Path) -> Result<Coverage, IoError> {
        if let Some(pending) = PendingFile::read(&*self.backend, folder)? {
            return Ok(pending.coverage);
        }

        let mut journal = self.journal.lock();
        let summary = match &mut *journal {
            Some(summary) => summary,
            none => none.insert(Summary::scan(&*self.backend, &self.root)?),
        };
        Ok(summary.coverage(&*self.backend, folder)?.cloned().unwrap_or_default())
    }

    /// Returns the offset from which the journal has all records of `folder`, or 0 if it has none.
    pub(crate) fn replay_start(&self, folder: &Path) -> Result<Offset, IoError> {
        Ok(self.coverage(folder)?.last_run().start)
    }

    /// Examines `segment` from the invalid batch at `position`, which should start at `offset`.
    pub(crate) fn inspect(&self, segment: &Path, position: u64, offset: Offset) -> Result<Remains, IoError> {
        let coverage = self.coverage(segment.parent().unwrap_or(segment))?;
        let mut scanner = Scanner::new(BufferedFile::open(&*self.backend, segment)?);
        scanner.seek(position);
        examine(&mut scanner, offset, &coverage)
    }

    /// Returns whether an intact batch follows the seemingly incomplete one at `position`. Does not read the journal.
    pub(crate) fn hides_batch(&self, segment: &Path, position: u64, offset: Offset) -> Result<bool, IoError> {
        let mut scanner = Scanner::new(BufferedFile::open(&*self.backend, segment)?);
        scanner.seek(position);
        Ok(scanner.file.header(position)?.is_some()
            && examine(&mut scanner, offset, &Coverage::default())?.may_be_damage())
    }
}

/// Examines the rest of the file. The scanner is at an invalid batch, which should start at `offset`.
pub(super) fn examine(scanner: &mut Scanner, offset: Offset, journal: &Coverage) -> Result<Remains, IoError> {
    let start = scanner.position;
    let mut first_intact = None;
    let mut end = offset;

    scanner.floor = offset.get();
    while scanner.position < scanner.file.data_end()?
        && let Some(position) = scanner.skip_damage()?
    {
        first_intact.get_or_insert(position);
        end = scanner.skip_valid(end, Offset::new(i64::MAX))?;
        scanner.floor = end.get();
    }

    let replayed = journal.last_run();
    let precedes_journal = offset < replayed.start;
    let pattern = match first_intact {
        Some(intact) if end > replayed.end => Some(find_pattern(&mut scanner.file, start..intact, offset)?),
        _ => None,
    };
    let is_journalled = replayed.contains(&offset) && end <= replayed.end;
    let len = scanner.file.data_end()?.saturating_sub(start);
    Ok(Remains { end, precedes_journal, pattern, is_journalled, len })
}

/// Returns the pattern of the invalid `bytes`, which should start with the base offset `offset`.
pub(super) fn find_pattern(
    file: &mut BufferedFile,
    bytes: Range<u64>,
    offset: Offset,
) -> Result<Pattern, IoError> {
    let sector_ends = ((bytes.start + 1).next_multiple_of(SECTOR)..=bytes.end).step_by(SECTOR as usize);
    // The batch may also lack its part of a sector that it shares with the next one.
    let size = file.header(bytes.start)?.map_or(BATCH_OVERHEAD, |header| header.size());
    let batch_end = bytes.end.min(bytes.start + size as u64);

    for boundary in sector_ends.chain([batch_end]) {
        let sector_start = (boundary - 1) / SECTOR * SECTOR;
        let from = boundary.saturating_sub(ZEROS_MIN).max(sector_start).max(bytes.start);
        let found = file.bytes(from, (boundary - from) as usize)?;
        let is_expected = from == bytes.start && offset.get().to_be_bytes().starts_with(found);
        if is_expected || found.iter().any(|&byte| byte != 0) {
            continue;
        }

        // Records can contain zeros, but a header cannot consist of them.
        let len = bytes.end - bytes.start;
        if from == bytes.start || len > BIT_SEARCH_MAX {
            return Ok(Pattern::LostSector);
        }
        return Ok(pattern_of_checksum(file.bytes(bytes.start, len as usize)?));
    }
    Ok(Pattern::Changed)
}

/// Returns the pattern of a `batch` in which a sector ends in zeros.
fn pattern_of_checksum(batch: &[u8]) -> Pattern {
    let covered = batch.get(ATTRIBUTES..).unwrap_or_default();
    let difference = u32::from_be_bytes(field(batch, CRC)) ^ crc32c::crc32c(covered);

    if difference == 0 {
        Pattern::Changed
    } else if difference.is_power_of_two()
        || kseg_journal::internal::changed_bit(difference, covered.len() as u64).is_some()
    {
        Pattern::LostSectorOrBit
    } else {
        Pattern::LostSector
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_format::testing;
    use kseg_io_backends::MemoryBackend;

    use super::*;

    /// Returns the pattern of a batch whose value repeats `fill`, after `damage`.
    fn pattern_after(fill: u8, damage: fn(&mut [u8])) -> Pattern {
        let mut batch = testing::batch(testing::stored(0, 0), 0, None, [vec![fill; 2000]]);
        damage(&mut batch);

        let backend = MemoryBackend::new();
        let path = Path::new("/0.log");
        backend.names().write(path, &batch, false).unwrap();
        let mut file = BufferedFile::open(&backend, path).unwrap();
        find_pattern(&mut file, 0..batch.len() as u64, Offset::ZERO).unwrap()
    }

    #[test]
    fn only_a_sector_of_zeros_suggests_a_lost_write() {
        assert_eq!(pattern_after(7, |batch| batch[512..1024].fill(0)), Pattern::LostSector);
        assert_eq!(pattern_after(7, |batch| batch[..512].fill(0)), Pattern::LostSector);
        assert_eq!(pattern_after(7, |batch| batch[600..700].fill(0)), Pattern::Changed);
        assert_eq!(pattern_after(7, |batch| batch[600] ^= 1), Pattern::Changed);
    }

    #[test]
    fn the_checksum_decides_about_a_record_of_zeros() {
        assert_eq!(pattern_after(0, |batch| batch[600] ^= 1), Pattern::LostSectorOrBit);
        assert_eq!(pattern_after(0, |batch| batch[CRC] ^= 1), Pattern::LostSectorOrBit);
        assert_eq!(pattern_after(0, |batch| batch[600] ^= 3), Pattern::LostSector);
        assert_eq!(pattern_after(0, |batch| batch[0] ^= 1), Pattern::Changed);
    }
}
