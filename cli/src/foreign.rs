//! Explains an error about the files of Redpanda, which speaks Kafka's protocol but has its own format.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use kseg_format::BatchHeader;
use kseg_repair::internal::single_file::is_redpanda_name;

use crate::error::{Error, Result};
use crate::ui;

/// The depth of a segment below Redpanda's data directory: `kafka/TOPIC/PARTITION/SEGMENT`.
const DEPTH_MAX: usize = 4;
/// The number of names that a search reads in each folder, and of the folders among them that it enters.
const NAMES_MAX: usize = 64;
const FOLDERS_MAX: usize = 8;

/// Refuses a segment of Redpanda. Its first bytes could otherwise pass for the empty end of a Kafka segment.
pub(crate) fn refuse_file(path: &Path) -> Result<()> {
    if !has_segment_name(path) {
        return Ok(());
    }

    let mut start = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(BatchHeader::MAX_LEN as u64).read_to_end(&mut start));
    read.map_err(|error| Error::io(path, "read", error))?;

    match BatchHeader::read(&start) {
        Ok(_) => Ok(()),
        Err(_) => Err(Error::invalid(path, "not a Kafka segment")),
    }
}

fn has_segment_name(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(is_redpanda_name)
}

/// Returns `error` with the real cause if its path is Redpanda's.
pub(crate) fn explain(mut error: Error) -> Error {
    if let Error::InvalidData(invalid) = &mut error
        && invalid.remedy.is_none()
        && let Some(segment) = find_segment(&invalid.path, DEPTH_MAX)
    {
        invalid.remedy = Some(format!(
            "{} is named like a segment of Redpanda, whose format kseg cannot read",
            ui::path(&segment)
        ));
    }
    error
}

fn find_segment(path: &Path, depth: usize) -> Option<PathBuf> {
    if has_segment_name(path) {
        return Some(path.to_owned());
    }

    let depth = depth.checked_sub(1)?;
    let mut entries =
        Vec::from_iter(path.read_dir().ok()?.flatten().take(NAMES_MAX).map(|entry| entry.path()));
    entries.sort();

    let segment = entries.iter().find(|entry| has_segment_name(entry)).cloned();
    let mut folders = entries.iter().filter(|entry| entry.is_dir()).take(FOLDERS_MAX);
    segment.or_else(|| folders.find_map(|folder| find_segment(folder, depth)))
}
