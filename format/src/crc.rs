//! The two checksums and the bytes they cover.

mod joint;

pub use self::joint::verified_len;
use crate::batch::header::{ATTRIBUTES, BatchHeader, MAGIC};
use crate::batch::wrong_checksum;
use crate::codec::Magic;
use crate::error::DecodeError;

/// Computes the checksum of a complete batch: CRC-32C starting at the attributes for magic 2, otherwise
/// CRC-32 starting at the magic byte.
#[inline]
pub(crate) fn of_batch(magic: Magic, batch: &[u8]) -> u32 {
    match magic {
        Magic::V2 => crc32c(&batch[ATTRIBUTES..]),
        _ => crc32fast::hash(&batch[MAGIC..]),
    }
}

/// Computes CRC-32C with the implementation selected by the Cargo features.
// Not `#[inline]`, which would compile the large kernels of `crc-fast` again in every crate that checks a batch.
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    // Above the size of its path for small inputs, `crc-fast` takes longer to start.
    #[cfg(feature = "crc-fast")]
    if !(257..512).contains(&bytes.len()) {
        return crc_fast::crc32_iscsi(bytes);
    }
    crc32c::crc32c(bytes)
}

/// Extends the CRC-32C value `crc` with `bytes`.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(not(feature = "crc-fast"))]
    return crc32c::crc32c_append(crc, bytes);
    #[cfg(feature = "crc-fast")]
    {
        let algorithm = crc_fast::CrcAlgorithm::Crc32Iscsi;
        // The digest expects the state before the final inversion.
        let mut digest = crc_fast::Digest::new_with_init_state(algorithm, u64::from(!crc));
        digest.update(bytes);
        digest.finalize() as u32
    }
}

/// An incremental checksum verifier for a batch that is read in chunks.
///
/// Use it to verify a batch before allocating memory based on its untrusted length field.
#[derive(Clone, Debug)]
pub struct BatchChecksum {
    header: BatchHeader,
    state: State,
    left: usize,
}

#[derive(Clone, Debug)]
enum State {
    Crc32c(u32),
    Crc32(crc32fast::Hasher),
}

impl BatchChecksum {
    /// Starts a checksum with the first chunk of a batch, which must contain the whole header.
    ///
    /// # Errors
    /// See [`BatchHeader::read`].
    pub fn begin(first: &[u8]) -> Result<BatchChecksum, DecodeError> {
        let header = BatchHeader::read(first)?;
        let (from, state) = match header.magic() {
            Magic::V2 => (ATTRIBUTES, State::Crc32c(0)),
            _ => (MAGIC, State::Crc32(crc32fast::Hasher::new())),
        };
        let mut checksum = BatchChecksum { header, state, left: header.size() - from };
        checksum.add(&first[from..]);
        Ok(checksum)
    }

    /// Adds the next chunk to the checksum. Bytes past the end of the batch are ignored.
    pub fn add(&mut self, part: &[u8]) {
        let part = &part[..part.len().min(self.left)];
        self.left -= part.len();
        match &mut self.state {
            State::Crc32c(crc) => *crc = crc32c_append(*crc, part),
            State::Crc32(hasher) => hasher.update(part),
        }
    }

    /// Compares the computed checksum with the one stored in the header.
    ///
    /// # Errors
    /// [`DecodeError::Checksum`] if they differ.
    pub fn verify(self) -> Result<(), DecodeError> {
        let computed = match self.state {
            State::Crc32c(crc) => crc,
            State::Crc32(hasher) => hasher.finalize(),
        };
        if computed == self.header.crc() { Ok(()) } else { Err(wrong_checksum(&self.header, computed)) }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::BatchChecksum;
    use crate::legacy::{LegacyOptions, LegacyRecord, encode};
    use crate::{Batch, BatchOptions, DecodeError, Magic, Offset, RecordBatchBuilder, Timestamp};

    #[test]
    fn incremental_checksum_matches_the_one_shot_checksum() {
        let key_and_value = (Some(&b"key"[..]), Some(&[7; 300][..]));
        for magic in [Magic::V0, Magic::V1, Magic::V2] {
            let mut bytes = BytesMut::new();
            if magic == Magic::V2 {
                let mut builder = RecordBatchBuilder::new(BatchOptions::default());
                let (key, value) = key_and_value;
                builder.append(Some(Timestamp::new(1)), key, value, &[]).unwrap();
                builder.finish(&mut bytes).unwrap();
            } else {
                let (key, value) = key_and_value;
                let timestamp = (magic == Magic::V1).then_some(Timestamp::new(1));
                let record = LegacyRecord { offset: Offset::ZERO, timestamp, key, value };
                let options = LegacyOptions { magic, ..LegacyOptions::default() };
                encode(&options, &[record], &mut bytes).unwrap();
            }
            let size = bytes.len();
            bytes.extend_from_slice(b"what follows");
            for step in [1, 7, 1000] {
                let parts = |bytes: &[u8]| {
                    let mut checksum = BatchChecksum::begin(&bytes[..61]).unwrap();
                    bytes[61..].chunks(step).for_each(|part| checksum.add(part));
                    checksum.verify()
                };
                assert_eq!(parts(&bytes), Ok(()));
                let mut damaged = bytes.clone();
                damaged[size - 1] ^= 1;
                let whole = Batch::parse(&damaged).unwrap().verify().unwrap_err();
                assert!(matches!(whole, DecodeError::Checksum { .. }));
                assert_eq!(parts(&damaged), Err(whole));
            }
        }
    }

    #[test]
    fn crc32_and_crc32c_match_their_check_values() {
        assert_eq!(super::crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32fast::hash(b"123456789"), 0xcbf4_3926);
    }
}
