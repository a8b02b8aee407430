//! Examines the part of a segment after its first invalid batch, to distinguish damage from an interrupted write.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::header_positions::{ATTRIBUTES, CRC};
use kseg_format::{BATCH_OVERHEAD, Offset};
use kseg_io_backends::{Backend, IoError};

use super::file::{BufferedFile, field};
use super::journal::{Coverage, PendingFile, Summary};
use super::scanner::Scanner;
use crate::kafka::dir_shared::policy::{InspectDamage, Remains};
use crate::sync::Mutex;

/// The unit in which a power loss drops writes.
const SECTOR: u64 = 512;
/// The number of final zeros that mark a sector as unwritten.
const ZEROS_MIN: u64 = 64;
/// The largest range that is searched for a changed bit. In a larger one, other damage too often looks the same.
const BIT_SEARCH_MAX: u64 = 1 << 20;

/// The inspector for the logs of one data directory.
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
}

impl InspectDamage for Inspector {
    fn deleted_before(&self, folder: &Path) -> crate::Result<Offset> {
        super::offloaded::deleted_before(&*self.backend, folder)
    }

    fn replay_start(&self, folder: &Path) -> Result<Offset, IoError> {
        Ok(self.coverage(folder)?.last_run().start)
    }

    fn inspect(&self, segment: &Path, position: u64, offset: Offset) -> Result<Remains, IoError> {
        let coverage = self.coverage(segment.parent().unwrap_or(segment))?;
        let mut scanner = Scanner::new(BufferedFile::open(&*self.backend, segment)?);
        scanner.seek(position);
        examine(&mut scanner, offset, &coverage)
    }

    fn hides_batch(&self, segment: &Path, position: u64, offset: Offset) -> Result<bool, IoError> {
        let mut scanner = Scanner::new(BufferedFile::open(&*self.backend, segment)?);
        scanner.seek(position);
        Ok(scanner.file.header(position)?.is_some()
            && examine(&mut scanner, offset, &Coverage::default())?.is_durable)
    }
}

/// Examines the rest of the file. The scanner is at an invalid batch, which should start at `offset`.
pub(super) fn examine(scanner: &mut Scanner, offset: Offset, journal: &Coverage) -> Result<Remains, IoError> {
    let start = scanner.position();
    let mut first_intact = None;
    let mut end = offset;

    scanner.floor = offset.get();
    while scanner.position() < scanner.file.data_end()?
        && let Some(position) = scanner.skip_damage()?
    {
        first_intact.get_or_insert(position);
        end = scanner.skip_valid(end, Offset::new(i64::MAX))?;
        scanner.floor = end.get();
    }

    // A batch is journalled only if all earlier ones are journalled or durable.
    let replayed = journal.last_run();
    let is_durable = match first_intact {
        _ if offset < replayed.start => true,
        Some(intact) if end > replayed.end => !is_torn(&mut scanner.file, start..intact, offset)?,
        _ => false,
    };
    let is_journalled = replayed.contains(&offset) && end <= replayed.end;
    let len = scanner.file.data_end()?.saturating_sub(start);
    Ok(Remains { end, is_durable, is_journalled, len })
}

/// Returns whether a power loss explains the invalid `bytes`, which should start with the base offset `offset`.
pub(super) fn is_torn(file: &mut BufferedFile, bytes: Range<u64>, offset: Offset) -> Result<bool, IoError> {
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
        return Ok(from == bytes.start || !is_nearly_valid(file, bytes)?);
    }
    Ok(false)
}

/// Returns whether `bytes` are a batch that matches its checksum, except for at most one bit.
fn is_nearly_valid(file: &mut BufferedFile, bytes: Range<u64>) -> Result<bool, IoError> {
    let len = bytes.end - bytes.start;
    if len > BIT_SEARCH_MAX {
        return Ok(false);
    }

    let batch = file.bytes(bytes.start, len as usize)?;
    let covered = batch.get(ATTRIBUTES..).unwrap_or_default();
    let difference = u32::from_be_bytes(field(batch, CRC)) ^ crc32c::crc32c(covered);
    Ok(difference.count_ones() <= 1 || kseg_journal::changed_bit(difference, covered.len() as u64).is_some())
}
