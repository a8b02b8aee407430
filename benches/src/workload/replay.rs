//! Loads a bounded sample of batches from an existing partition.

use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use kseg_format::Codec;
use kseg_io_backends::StdBackend;

use super::source::{ATTRIBUTES_AT, CRC_AT, LEADER_EPOCH_AT, Source};
use super::verify::{for_each_batch, segment_files};
use crate::error::BenchError;

/// The sample exceeds this size by at most one batch.
const SAMPLE_BYTES: u64 = 64 << 20;
/// The producer id, producer epoch and base sequence in a batch header.
const PRODUCER_FIELDS: Range<usize> = 43..57;
const TRANSACTIONAL_FLAG: u8 = 0x10;

/// Batches taken from a partition.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) source: Source,
    /// The most frequent codec.
    pub(super) codec: Codec,
    /// States what was taken and what was skipped.
    pub(super) description: String,
}

pub(super) fn load(dir: &Path) -> Result<Sample, BenchError> {
    load_at_most(dir, SAMPLE_BYTES)
}

/// Takes batches from the start of each segment, in proportion to the segment's size.
fn load_at_most(dir: &Path, limit: u64) -> Result<Sample, BenchError> {
    std::fs::read_dir(dir).map_err(BenchError::io("replay the partition directory", dir))?;
    let backend = StdBackend::new();
    let files = segment_files(&backend, dir)?;
    let total = files.iter().fold(0_u64, |sum, (_, len)| sum.saturating_add(*len));
    let share = (limit as f64 / total as f64).min(1.0);
    let (mut batches, mut buffer) = (Vec::new(), Vec::new());
    let mut codecs: Vec<(Codec, usize)> = Vec::new();
    let (mut taken, mut allowed, mut skipped) = (0, 0.0, 0_u64);
    for (path, len) in &files {
        allowed += *len as f64 * share;
        for_each_batch(&backend, path, &mut buffer, |batch| {
            let header = batch.header();
            if taken as f64 >= allowed {
                return Ok(false);
            } else if header.magic().is_legacy() || header.is_control() || header.last_offset_delta() < 0 {
                skipped += 1;
            } else {
                taken += batch.as_bytes().len();
                batches.push(without_producer(batch.as_bytes()));

                let codec = header.codec()?;
                match codecs.iter_mut().find(|(known, _)| *known == codec) {
                    Some((_, count)) => *count += 1,
                    None => codecs.push((codec, 1)),
                }
            }
            Ok(true)
        })?;
    }
    let source = Source::new(batches).ok_or_else(|| {
        let cause = if files.is_empty() {
            "it has no .log files; pass a partition directory such as data/orders-0"
        } else {
            "it has no data batches in format version 2"
        };
        BenchError::Asked(format!("cannot replay {}: {cause}", dir.display()))
    })?;
    let mut description =
        format!("{} batches from {} ({taken} of {total} bytes", source.len(), dir.display());
    if skipped > 0 {
        let _ = write!(description, "; {skipped} control or legacy batches skipped");
    }
    description.push(')');

    let codec = codecs.into_iter().max_by_key(|&(_, count)| count).map_or(Codec::None, |(codec, _)| codec);
    Ok(Sample { source, codec, description })
}

/// Copies a batch and clears its producer and leader epoch, so that a log accepts it any number of times.
fn without_producer(batch: &[u8]) -> Bytes {
    let mut copy = BytesMut::from(batch);
    copy[LEADER_EPOCH_AT..][..4].fill(0);
    copy[PRODUCER_FIELDS].fill(0xff);
    copy[ATTRIBUTES_AT + 1] &= !TRANSACTIONAL_FLAG;
    let crc = crate::reference::crc(&copy[ATTRIBUTES_AT..]);
    copy[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
    copy.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filled::segment_file;
    use crate::payload::batches;

    #[test]
    fn a_large_partition_is_sampled_from_every_segment() {
        let dir = tempfile::tempdir().unwrap();
        let all = batches(1, 40, 1024, 100).unwrap();
        for (base, segment) in (0..).zip(all.chunks(10)) {
            std::fs::write(segment_file(dir.path(), base, "log"), segment.concat()).unwrap();
        }
        let source = load_at_most(dir.path(), 4 * all[0].len() as u64 - 1).unwrap().source;
        assert_eq!(source.len(), 4);
        for index in 0..4 {
            assert_eq!(source.get(index)[CRC_AT..], all[10 * index][CRC_AT..]);
        }
        assert_eq!(load(dir.path()).unwrap().source.len(), 40);
    }

    #[test]
    fn damage_is_reported_with_its_position() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).unwrap_err().to_string().contains("no .log files"));
        let intact = batches(1, 2, 1024, 100).unwrap().concat();
        let second = intact.len() / 2;
        for field in [8, 200] {
            let mut bytes = intact.clone();
            bytes[second + field] ^= 0x7f;
            std::fs::write(segment_file(dir.path(), 0, "log"), bytes).unwrap();
            let error = load(dir.path()).unwrap_err();
            assert!(matches!(error, BenchError::InvalidBatch { position, .. } if position == second as u64));
        }
    }
}
