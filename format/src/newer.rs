//! Recognizes data that a newer Kafka probably wrote.
//!
//! An unknown value under a valid checksum is never damage. No checksum covers a batch's magic or a side file's version, so
//! those need more evidence: a consistent layout that differs from the known one, or the same version twice in a row.

use std::fmt;
use std::path::Path;

use crate::batch::Batch;
use crate::batch::header::{BatchHeader, HEADER_UP_TO_MAGIC, LOG_OVERHEAD, i32_at};
use crate::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS,
};
use crate::checkpoint::{Lines, parse_epochs, parse_offsets};
use crate::codec::Magic;
use crate::control::{ControlKey, ControlType};
use crate::crc::crc32c;
use crate::error::{DecodeError, debug_as_message};
use crate::header_positions::{ATTRIBUTES, CRC, LENGTH, MAGIC};
use crate::metadata_files::{MetaProperties, PartitionMetadata, parse_properties};
use crate::producer_snapshot::{SnapshotEntry, decode_snapshot};
use crate::transaction_index::AbortedTransaction;

/// The highest plausible magic or file version.
const VERSION_MAX: u8 = 15;
/// The size limit for a batch that is read or decompressed to classify it.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// A value that this release does not know, and that a newer Kafka probably wrote.
///
/// ```
/// use kseg_format::NewerFormat;
///
/// let newer = NewerFormat::of_file("leader-epoch-checkpoint", b"1\n1\n0 0 1700000000000\n").unwrap();
/// assert_eq!((newer.field, newer.value, newer.is_ambiguous), ("checkpoint version", 1, false));
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewerFormat {
    /// The name of the field.
    pub field: &'static str,
    /// The unknown value.
    pub value: i64,
    /// Whether damage to this field explains the data just as well.
    pub is_ambiguous: bool,
}

debug_as_message!(NewerFormat);

impl NewerFormat {
    /// Describes an unknown value that a valid checksum covers.
    #[doc(hidden)]
    pub fn new(field: &'static str, value: impl Into<i64>) -> NewerFormat {
        NewerFormat { field, value: value.into(), is_ambiguous: false }
    }

    /// Returns `self` unless it [is ambiguous](Self::is_ambiguous).
    #[doc(hidden)]
    pub fn unambiguous(self) -> Option<NewerFormat> {
        (!self.is_ambiguous).then_some(self)
    }

    /// Returns the unknown codec or attribute bit of a batch whose checksum is valid.
    #[inline]
    #[doc(hidden)]
    pub fn of_header(header: &BatchHeader) -> Option<NewerFormat> {
        let attributes = header.attributes();
        if header.codec().is_err() {
            return Some(NewerFormat::new("codec", attributes.codec_id()));
        }

        let unused = attributes.unused_bits();
        (unused != 0 && header.magic() == Magic::V2)
            .then(|| NewerFormat::new("attribute bit", unused.trailing_zeros()))
    }

    /// Returns the unknown magic of a batch that has a valid CRC-32C in the usual place, and at most 64 MiB.
    ///
    /// `prefix` and `remaining` are the arguments that [`frame`](crate::frame) has rejected. `read` fills a buffer from the
    /// start of the batch, and returns the number of bytes.
    ///
    /// # Errors
    /// Returns the error of `read`.
    #[cold]
    #[doc(hidden)]
    pub fn of_magic<E>(
        prefix: &[u8],
        remaining: u64,
        read: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<Option<NewerFormat>, E> {
        let Some(&magic @ 3..=VERSION_MAX) = prefix.get(MAGIC) else { return Ok(None) };
        let size = usize::try_from(i32_at(prefix, LENGTH)).map_or(0, |length| LOG_OVERHEAD + length);
        if size <= ATTRIBUTES || size > BATCH_BYTES_MAX || size as u64 > remaining {
            return Ok(None);
        }

        let mut bytes = vec![0; remaining.min((size + HEADER_UP_TO_MAGIC) as u64) as usize];
        if read(&mut bytes)? < size || !starts_with_checksum(&bytes[CRC..size]) {
            return Ok(None);
        }

        let is_repeated = bytes.get(size + MAGIC) == Some(&magic);
        bytes[MAGIC] = 2;
        let is_ambiguous = !is_repeated
            && decode_records(&bytes[..size])
                .err()
                .is_none_or(|error| error.is_limit() || matches!(error, DecodeError::CodecDisabled { .. }));
        Ok(version("batch magic", magic, is_ambiguous))
    }

    /// Returns the unknown version of a producer snapshot, transaction index, checkpoint, `partition.metadata` or
    /// `meta.properties`. The end of `path` selects the format.
    #[doc(hidden)]
    pub fn of_file(path: impl AsRef<Path>, bytes: &[u8]) -> Option<NewerFormat> {
        match path.as_ref().file_name()?.to_str()? {
            LEADER_EPOCHS => checkpoint(bytes, |bytes| parse_epochs(bytes).is_ok()),
            RECOVERY_POINTS | LOG_STARTS | HIGH_WATERMARKS | CLEANER_OFFSETS => {
                checkpoint(bytes, |bytes| parse_offsets(bytes).is_ok())
            }
            PartitionMetadata::FILE_NAME => partition_metadata(bytes),
            MetaProperties::FILE_NAME => meta_properties(bytes),
            name if name.ends_with(".snapshot") => producer_snapshot(bytes),
            name if name.ends_with(".txnindex") => transaction_index(bytes),
            _ => None,
        }
    }
}

impl Batch<'_> {
    /// Checks that this release knows the codec, attributes and control type of a batch whose checksum is valid.
    ///
    /// # Errors
    /// [`DecodeError::Newer`] with the unknown value.
    #[inline]
    #[doc(hidden)]
    pub fn check_known(&self) -> Result<(), DecodeError> {
        let newer = match NewerFormat::of_header(self) {
            None if self.is_control() => control_type(self),
            found => found,
        };
        newer.map_or(Ok(()), |newer| Err(DecodeError::Newer(newer)))
    }
}

impl fmt::Display for NewerFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unknown {} {}, probably from a newer Kafka", self.field, self.value)
    }
}

impl std::error::Error for NewerFormat {}

fn version(field: &'static str, value: u8, is_ambiguous: bool) -> Option<NewerFormat> {
    (1..=VERSION_MAX).contains(&value).then_some(NewerFormat { field, value: value.into(), is_ambiguous })
}

/// Returns whether `bytes` start with the CRC-32C of the rest. An empty rest proves nothing.
fn starts_with_checksum(bytes: &[u8]) -> bool {
    bytes
        .split_first_chunk()
        .is_some_and(|(stored, rest)| !rest.is_empty() && u32::from_be_bytes(*stored) == crc32c(rest))
}

fn decode_records(bytes: &[u8]) -> Result<(), DecodeError> {
    Batch::parse(bytes)?
        .skip_checksum()
        .records(&mut Vec::new(), BATCH_BYTES_MAX)?
        .try_for_each(|record| record.map(drop))
}

fn control_type(batch: &Batch<'_>) -> Option<NewerFormat> {
    let mut scratch = Vec::new();
    let record = batch.skip_checksum().records(&mut scratch, BATCH_BYTES_MAX).ok()?.next()?.ok()?;
    match ControlKey::parse(record.key()?).ok()?.kind {
        ControlType::Unknown(id @ 0..) => Some(NewerFormat::new("control record type", id)),
        _ => None,
    }
}

fn checkpoint(bytes: &[u8], parses: fn(&[u8]) -> bool) -> Option<NewerFormat> {
    let (first, rest) = std::str::from_utf8(bytes).ok()?.split_once('\n')?;
    let found = first.trim_end().parse().ok().filter(|found| *found > 0)?;

    let mut lines = Lines::new(rest);
    let count = lines.next().and_then(|line| line.parse().ok());
    let is_ambiguous = count != Some(lines.count()) || parses(format!("0\n{rest}").as_bytes());
    version("checkpoint version", found, is_ambiguous)
}

fn partition_metadata(bytes: &[u8]) -> Option<NewerFormat> {
    let mut lines = Lines::new(std::str::from_utf8(bytes).ok()?);
    let found = lines.next()?.strip_prefix("version: ")?.parse().ok()?;
    let has_new_field = lines.skip(1).any(|line| line.contains(": "));
    version("partition.metadata version", found, !has_new_field)
}

fn meta_properties(bytes: &[u8]) -> Option<NewerFormat> {
    let properties = parse_properties(bytes);
    let found = properties.get("version")?.parse().ok().filter(|found| *found > 1)?;
    // No flipped bit turns 1 into 2, and version 0 has no node.id.
    version("meta.properties version", found, found != 2 || !properties.contains_key("node.id"))
}

fn producer_snapshot(bytes: &[u8]) -> Option<NewerFormat> {
    let (&[0, found @ 2..=VERSION_MAX], rest) = bytes.split_first_chunk::<2>()? else { return None };
    if !starts_with_checksum(rest) {
        return None;
    }

    let as_known = decode_snapshot(&[&[0, 1], rest].concat());
    let has_known_layout =
        as_known.is_ok_and(|entries| SnapshotEntry::position(entries.len()) == bytes.len());
    // No flipped bit turns 1 into 2.
    version("producer snapshot version", found, found != 2 && has_known_layout)
}

fn transaction_index(bytes: &[u8]) -> Option<NewerFormat> {
    const LEN: usize = AbortedTransaction::LEN;

    // The index of a segment that was active during the upgrade starts with entries of version 0.
    let known = bytes.chunks_exact(LEN).take_while(|entry| entry.starts_with(&[0, 0])).count();
    let (earlier, rest) = bytes.split_at(known * LEN);
    let &[0, found, ..] = rest else { return None };

    let has_entries_of =
        |len| rest.chunks(len).all(|entry| entry.len() == len && entry.starts_with(&[0, found]));
    let is_consistent = rest.len() > LEN && (LEN..=LEN + 16).any(has_entries_of);

    // The length of a single entry proves little, because stray bytes can have it too.
    let is_convincing = is_consistent && (rest.len() >= 2 * LEN || can_follow(earlier, rest));
    version("transaction index version", found, !is_convincing)
}

/// Returns whether the known fields of `entry` describe an abort that can follow the `earlier` entries in one segment.
fn can_follow(earlier: &[u8], entry: &[u8]) -> bool {
    let Ok(aborted) = AbortedTransaction::decode(entry, 0) else { return false };
    let last = aborted.last_offset.get();
    let is_valid = aborted.producer_id.get() >= 0
        && (0..=last).contains(&aborted.first_offset.get())
        && (0..=last.saturating_add(1)).contains(&aborted.last_stable_offset.get());

    let previous = AbortedTransaction::decode_all(earlier).map_while(Result::ok).last();
    let distance = previous.map(|previous| last.saturating_sub(previous.last_offset.get()));
    is_valid && distance.is_none_or(|distance| (1..=i64::from(i32::MAX)).contains(&distance))
}

#[cfg(test)]
mod tests {
    use super::transaction_index;

    /// Encodes the producer id and the first, last and last stable offsets. A newer entry has two more bytes.
    fn entry(version: u8, fields: [i64; 4]) -> Vec<u8> {
        let added: &[u8] = if version == 0 { &[] } else { &[0, 0] };
        [&[0, version], fields.map(i64::to_be_bytes).as_flattened(), added].concat()
    }

    #[test]
    fn a_single_newer_abort_needs_offsets_in_order() {
        let is_ambiguous = |newer: Vec<u8>| {
            let index = [entry(0, [1, 5, 9, 10]), newer].concat();
            transaction_index(&index).expect("a version").is_ambiguous
        };
        assert!(!is_ambiguous(entry(1, [1, 10, 12, 13])));

        for stray in [[-1, 10, 12, 13], [1, 13, 12, 13], [1, 10, 12, 14], [1, 5, 9, 10], [1, 10, 1 << 40, 13]]
        {
            assert!(is_ambiguous(entry(1, stray)), "{stray:?}");
            assert!(!is_ambiguous(entry(1, stray).repeat(2)), "{stray:?}");
        }
    }
}
