//! Checks of the files that can be judged without the log.

use std::path::Path;

use kseg_format::Offset;
use kseg_format::checkpoint::{CheckpointError, EpochEntry, parse_epochs};
use kseg_format::metadata_files::{PartitionMetadata, SmallFileError};
use kseg_format::producer_snapshot::{SnapshotEntry, decode_snapshot};
use kseg_io_backends::Backend;
use kseg_log::Error;
use kseg_log::internal::files::{file_limits, folder_settings};
use kseg_log::internal::inspect::{BufferedFile, Result, field};

use super::problem::Problem;
use super::report::{Finding, Report};

/// The line of the first entry in a checkpoint file.
pub const FIRST_ENTRY_LINE: usize = 3;
/// Larger snapshots are checksummed without decoding their entries.
const SNAPSHOT_DECODE_MAX: u64 = 256 * 1024;

fn read(backend: &dyn Backend, path: &Path, report: &mut Report) -> Option<Vec<u8>> {
    report.readable(file_limits::CHECKPOINT.read(backend.names(), path))?
}

fn invalid(path: &Path, line: usize, expected: &str, found: &str) -> Finding {
    Finding::new(Problem::Content, path, format!("expected {expected}, found {found}")).on_line(line)
}

/// Returns the finding for a segment, index or snapshot file that is not named after an offset.
pub fn misnamed(path: &Path) -> Finding {
    let message = "the name is not an offset, so a broker cannot load the partition; move the file elsewhere";
    Finding::new(Problem::FileName, path, message)
}

/// Returns whether a checkpoint ends after its version. A broker reads it as empty, but never writes it.
pub(crate) fn lacks_count(checkpoint: &[u8]) -> bool {
    checkpoint.trim_ascii_end() == b"0"
}

/// Parses `partition.metadata` and also checks the field names, which a broker ignores.
pub fn partition_metadata(bytes: &[u8]) -> std::result::Result<PartitionMetadata, SmallFileError> {
    let metadata = PartitionMetadata::parse(bytes)?;
    for ((line, expected), text) in
        (1..).zip(["version: 0", "topic_id:"]).zip(bytes.split(|byte| *byte == b'\n'))
    {
        if !text.starts_with(expected.as_bytes()) {
            let found = text[..text.len().min(expected.len())].escape_ascii().to_string();
            // The error type has no constructor, so this adapts the error for an empty file.
            return PartitionMetadata::parse(b"").map_err(|mut error| {
                (error.line, error.expected, error.found) = (line, expected, found);
                error
            });
        }
    }
    Ok(metadata)
}

/// Parses a checkpoint file. Returns `None` if it is absent or invalid.
pub fn checkpoint<T>(
    backend: &dyn Backend,
    path: &Path,
    parse: fn(&[u8]) -> std::result::Result<T, CheckpointError>,
    report: &mut Report,
) -> Option<T> {
    let bytes = read(backend, path, report)?;
    if lacks_count(&bytes) {
        report.add(invalid(path, 2, "the number of entries", "the end of the file"));
        return None;
    }
    parse(&bytes)
        .map_err(|error| report.add(invalid(path, error.line(), error.expected(), error.found())))
        .ok()
}

/// Parses a metadata file. Returns `None` if it is absent or invalid.
pub fn metadata<T>(
    backend: &dyn Backend,
    path: &Path,
    parse: fn(&[u8]) -> std::result::Result<T, SmallFileError>,
    report: &mut Report,
) -> Option<T> {
    parse(&read(backend, path, report)?)
        .map_err(|error| report.add(invalid(path, error.line, error.expected, &error.found)))
        .ok()
}

/// Checks the settings that a log has saved in its folder `dir`.
pub(super) fn settings(backend: &dyn Backend, dir: &Path, report: &mut Report) {
    match folder_settings::read(backend, dir) {
        Ok(_) => {}
        Err(Error::Metadata { path, cause }) => report.add(Finding::new(Problem::Content, &path, cause)),
        Err(Error::Io(error)) => report.readable(Err(error)).unwrap_or(()),
        Err(error) => report.add(Finding::new(Problem::Unreadable, dir, error.to_string())),
    }
}

/// Returns the leader epochs, which are empty if the file is absent, or `None` if it is invalid.
pub(super) fn epochs(backend: &dyn Backend, path: &Path, report: &mut Report) -> Option<Vec<EpochEntry>> {
    let errors = report.errors;
    let entries = epoch_entries(backend, path, report);
    (report.errors == errors).then_some(entries)
}

/// Parses a leader epoch checkpoint and checks its order. Returns the entries even if they are out of order.
pub fn epoch_entries(backend: &dyn Backend, path: &Path, report: &mut Report) -> Vec<EpochEntry> {
    let entries = checkpoint(backend, path, parse_epochs, report).unwrap_or_default();
    let mut before = (-1, 0);
    for (line, entry) in (FIRST_ENTRY_LINE..).zip(&entries) {
        let (epoch, start) = (entry.epoch.get(), entry.start_offset.get());
        let damage = epoch <= before.0 || start < before.1;
        // An equal start offset only means that the previous epoch has no records.
        if damage || (start == before.1 && line > FIRST_ENTRY_LINE) {
            let message = format!(
                "expected an epoch above {} that starts after offset {}, found epoch {epoch} from offset {start}",
                before.0, before.1
            );
            report.add(Finding::new(Problem::EpochOrder, path, message).on_line(line).error_if(damage));
        }
        before = (epoch, start);
    }
    entries
}

/// Checks a producer snapshot that is named after offset `end`.
pub(super) fn snapshot(backend: &dyn Backend, path: &Path, end: Offset, report: &mut Report) -> Result<()> {
    let mut file = BufferedFile::open(backend, path)?;
    let size = file.size;
    if size > SNAPSHOT_DECODE_MAX {
        let (header, mut crc) = (field::<6>(file.bytes(0, 6)?, 0), 0);
        file.stream(6..size, |piece| crc = crc32c::crc32c_append(crc, piece))?;
        if header[..2] != [0, 1] || header[2..] != crc.to_be_bytes() {
            let message = "the producer snapshot has a wrong version or checksum";
            report.add(Finding::new(Problem::Snapshot, path, message).at(0..size));
        }
        return Ok(());
    }
    producers(path, file.bytes(0, size as usize)?, end, report);
    Ok(())
}

/// Decodes and checks the contents of a producer snapshot. Returns no entries if it cannot be decoded.
pub fn producers(path: &Path, bytes: &[u8], end: Offset, report: &mut Report) -> Vec<SnapshotEntry> {
    let producers = decode_snapshot(bytes).unwrap_or_else(|error| {
        report.add(Finding::new(Problem::Snapshot, path, error.to_string()).at(0..bytes.len() as u64));
        Vec::new()
    });
    for (index, producer) in producers.iter().enumerate() {
        let newest = producer.last_batch.map(|batch| batch.last_offset).max(producer.transaction_start);
        if let Some(offset) = newest.filter(|offset| *offset >= end) {
            let message =
                format!("expected offsets of producer {} below {end}, found {offset}", producer.producer_id);
            let bytes = SnapshotEntry::position(index) as u64..SnapshotEntry::position(index + 1) as u64;
            report.add(Finding::new(Problem::SnapshotOffset, path, message).at(bytes));
        }
    }
    producers
}
