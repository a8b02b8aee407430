//! The file that records how much of the last segment is durable: a [`ResumePoint`] and its CRC-32C.
//!
//! The segment alone cannot show whether an invalid batch is damage or the remains of a crash, because a power loss can also
//! leave valid batches after it. Appends keep the point true. It is removed before a truncation.

use std::io::ErrorKind;
use std::path::Path;

use kseg_format::crc32c_append;
use kseg_io_backends::Namespace;

use crate::{Result, ResumePoint};

pub(super) const NAME: &str = "kseg-rolling-checkpoint";

fn encode(point: &ResumePoint) -> Vec<u8> {
    let bytes = point.to_bytes();
    [&bytes[..], &crc32c_append(0, &bytes).to_be_bytes()].concat()
}

/// Returns the point, unless the file is missing or damaged.
pub(super) fn read(names: &dyn Namespace, dir: &Path) -> Result<Option<ResumePoint>> {
    let bytes = match names.read(&dir.join(NAME), 4096) {
        Err(error) if error.kind() == ErrorKind::FileTooLarge => return Ok(None),
        bytes => bytes?.unwrap_or_default(),
    };
    Ok(bytes.first_chunk().map(ResumePoint::from_bytes).filter(|point| encode(point) == bytes))
}

pub(super) fn write(names: &dyn Namespace, dir: &Path, point: &ResumePoint) -> Result<()> {
    Ok(names.replace(&dir.join(NAME), &encode(point))?)
}

pub(super) fn remove(names: &dyn Namespace, dir: &Path) -> Result<()> {
    names.remove(&dir.join(NAME))?;
    Ok(names.sync_dir(dir)?)
}
