//! Recognizing the files of segments by their names.

use std::collections::BTreeSet;
use std::path::Path;

use kseg_format::BatchHeader;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::{Backend, Entry, IoError, Kind, OpenHow, Verdict};
use kseg_segment::{FileKind, FileName, Suffix, parse_file_name};

/// Parses a name whose offset has 20 digits, as in all files that Kafka and kseg create.
pub(crate) fn parse_padded_name(name: &str) -> Option<FileName> {
    const DIGITS: usize = 20;
    if name.find('.') == Some(DIGITS) { parse_file_name(name) } else { None }
}

use crate::own_files::{SETTINGS, STATE};

/// Parses the name of an entry of the partition folder `dir`, unless the file is another program's.
///
/// A number without padding, such as a date, counts only for a `.log` file that starts with a batch. Fails if that file is
/// unreadable, because it could be a segment.
pub(crate) fn parse_own_name(
    backend: &dyn Backend,
    dir: &Path,
    entry: &Entry,
) -> Result<Option<FileName>, IoError> {
    let Some(name) = entry.name.to_str() else { return Ok(None) };
    if let Some(parsed) = parse_padded_name(name) {
        return Ok(Some(parsed));
    }
    let Some(parsed) = parse_file_name(name) else { return Ok(None) };
    if entry.kind != Kind::File || parsed.kind != FileKind::Log || parsed.suffix != Suffix::None {
        return Ok(None);
    }

    let file = match backend.open(&dir.join(name), OpenHow::Read) {
        Err(error) if error.verdict() == Verdict::Absent => return Ok(None),
        file => file?,
    };
    let mut start = [0; BatchHeader::MAX_LEN];
    let len = file.read_at(&mut start, 0)?;
    let Ok(header) = BatchHeader::read(&start[..len]) else { return Ok(None) };
    Ok(header.last_offset().relative_to(parsed.offset).and(Some(parsed)))
}

/// Lists a partition's folder for an open. The files whose lengths no check uses have the length 0, which saves their queries.
pub(crate) fn list_folder(backend: &dyn Backend, dir: &Path) -> Result<Vec<Entry>, IoError> {
    let names = backend.names();
    let mut entries = names.list_names(dir)?;
    // The indexes come last, because only those of an empty or a missing segment can show a loss.
    entries.sort_by_key(|entry| entry.name.as_encoded_bytes().ends_with(b"index"));

    let mut filled = BTreeSet::new();
    let mut listed = Vec::with_capacity(entries.len());
    for mut entry in entries {
        let file = entry.name.to_str().and_then(parse_padded_name).filter(|file| file.suffix == Suffix::None);
        let needs_len = match file {
            Some(FileName { kind: FileKind::OffsetIndex | FileKind::TimeIndex, offset, .. }) => {
                !filled.contains(&offset)
            }
            _ => ![PartitionMetadata::FILE_NAME, STATE, SETTINGS].iter().any(|name| entry.name == *name),
        };
        if needs_len && entry.kind == Kind::File {
            let Some(stat) = names.stat(&dir.join(&entry.name))? else { continue };
            entry.len = stat.len;
        }

        if let Some(FileName { kind: FileKind::Log, offset, .. }) = file
            && entry.len > 0
        {
            filled.insert(offset);
        }
        listed.push(entry);
    }

    listed.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(listed)
}
