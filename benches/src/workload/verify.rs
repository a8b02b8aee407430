//! Reads segment files back and checks them against what producers appended.

use std::path::{Path, PathBuf};

use kseg_format::{Batch, LOG_OVERHEAD};
use kseg_io_backends::{Backend, OpenHow};

use super::source::stored_crc;
use super::spec::MAX_BATCH_BYTES;
use crate::error::{BenchError, expect};

const READ_BYTES: usize = 512 << 10;

/// Totals over a set of batches, independent of their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) batches: u64,
    pub(super) bytes: u64,
    pub(super) crc_sum: u32,
}

impl Totals {
    pub(super) fn add(&mut self, batch: &[u8]) {
        self.merge(Totals { batches: 1, bytes: batch.len() as u64, crc_sum: stored_crc(batch) });
    }

    pub(super) fn merge(&mut self, other: Totals) {
        self.batches += other.batches;
        self.bytes += other.bytes;
        self.crc_sum = self.crc_sum.wrapping_add(other.crc_sum);
    }
}

/// Checks that the partitions in `dirs` hold exactly the `appended` batches, intact and at consecutive offsets.
pub(super) fn verify(backend: &dyn Backend, dirs: &[PathBuf], appended: Totals) -> Result<(), BenchError> {
    let name = backend.name();
    let offsets = format!("the base offset of a batch written by {name}");
    let mut found = Totals::default();
    let mut buffer = Vec::new();
    for dir in dirs {
        let mut next_offset = 0;
        for (path, _) in segment_files(backend, dir)? {
            for_each_batch(backend, &path, &mut buffer, |batch| {
                let header = batch.header();
                expect(&offsets, next_offset, header.base_offset().map_or(u64::MAX, crate::filled::number))?;
                next_offset = crate::filled::number(header.next_offset());
                found.add(batch.as_bytes());
                Ok(true)
            })?;
        }
    }
    expect(&format!("the number of batches stored by {name}"), appended.batches, found.batches)?;
    expect(&format!("the number of bytes stored by {name}"), appended.bytes, found.bytes)?;
    expect(
        &format!("the sum of the checksums stored by {name}"),
        appended.crc_sum.into(),
        found.crc_sum.into(),
    )
}

/// Returns the `.log` files in `dir` with their sizes, in offset order.
pub(super) fn segment_files(backend: &dyn Backend, dir: &Path) -> Result<Vec<(PathBuf, u64)>, BenchError> {
    let entries = backend.names().list(dir)?.into_iter().map(|entry| (dir.join(entry.name), entry.len));
    let mut files: Vec<_> = entries.filter(|(path, _)| path.extension() == Some("log".as_ref())).collect();
    files.sort();
    Ok(files)
}

/// Verifies each batch of a file and passes it to `visit`, until that returns `false`.
///
/// Stops without an error at preallocated zeros and at an incomplete last batch.
pub(super) fn for_each_batch(
    backend: &dyn Backend,
    path: &Path,
    buffer: &mut Vec<u8>,
    mut visit: impl FnMut(Batch<'_>) -> Result<bool, BenchError>,
) -> Result<(), BenchError> {
    let file = backend.open(path, OpenHow::Read)?;
    let invalid = |position, cause| BenchError::InvalidBatch { path: path.to_owned(), position, cause };

    // Unlike `resize`, this does not touch the pages that a small file leaves unused.
    if buffer.len() < READ_BYTES {
        *buffer = vec![0; READ_BYTES];
    }

    let (mut position, mut filled, mut needed) = (0, 0, READ_BYTES);
    loop {
        buffer.resize(buffer.len().max(needed), 0);
        match file.read_at(&mut buffer[filled..], position + filled as u64)? {
            0 => return Ok(()),
            count => filled += count,
        }
        let mut rest = &buffer[..filled];
        while let Some(&prefix @ [.., a, b, c, d]) = rest.first_chunk::<LOG_OVERHEAD>() {
            if prefix == [0; LOG_OVERHEAD] {
                return Ok(());
            }
            needed = LOG_OVERHEAD.saturating_add(u32::from_be_bytes([a, b, c, d]) as usize);
            if needed > 2 * MAX_BATCH_BYTES {
                return Err(invalid(
                    position,
                    format!("its size of {needed} bytes exceeds the limit of 32 MiB"),
                ));
            }
            let Some((bytes, after)) = rest.split_at_checked(needed) else { break };
            let batch = Batch::parse(bytes).and_then(|batch| batch.verify().map(|_| batch));
            if !visit(batch.map_err(|error| invalid(position, error.to_string()))?)? {
                return Ok(());
            }
            position += needed as u64;
            rest = after;
        }
        let left = rest.len();
        buffer.copy_within(filled - left..filled, 0);
        filled = left;
    }
}
