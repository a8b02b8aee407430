//! Verifying consecutive batches with one checksum. Starting one for each batch costs as much as 4 KiB of data.
//!
//! The bytes between two covered ranges are replaced with ones that take the CRC register from the value that it must have after
//! the first batch to its initial value. A CRC is linear, so a mismatch in any batch reaches the final value. Mismatches in
//! several batches cancel as rarely as damage to one batch passes its own checksum.

use super::crc32c;
use crate::batch::Batch;
use crate::batch::header::ATTRIBUTES;

/// The most batches in one checksum.
const GROUP_MAX: usize = 64;
/// The bytes that take the register from zero to its initial value of all ones.
const RESTART: [u8; 4] = [0x54, 0x64, 0x1f, 0x64];

/// Returns a length of `bytes` up to which they are whole magic 2 batches with correct checksums.
///
/// For small batches, this is faster than [`Batch::verify`]. It can stop up to 64 batches before an invalid one, so verify the
/// rest one by one. `bytes` is changed only during the call.
pub fn verified_len(bytes: &mut [u8]) -> usize {
    let mut len = 0;
    while let Some(more) = verify_group(&mut bytes[len..]) {
        len += more;
    }
    len
}

/// Returns the size of the leading batches, if there are some and all are valid.
#[expect(clippy::little_endian_bytes, reason = "the register takes its low byte first")]
fn verify_group(bytes: &mut [u8]) -> Option<usize> {
    let frame = |bytes: &[u8]| Batch::parse_v2(bytes).map(|batch| (batch.size(), batch.crc()));
    let (mut end, mut expected) = frame(bytes)?;

    let mut replaced = [(0, [0; ATTRIBUTES]); GROUP_MAX - 1];
    let mut count = 0;
    while count < replaced.len()
        && let Some((size, crc)) = frame(&bytes[end..])
    {
        let uncovered = bytes[end..].first_chunk_mut().expect("a whole batch has a header");
        replaced[count] = (end, std::mem::take(uncovered));
        uncovered[..4].copy_from_slice(&(!expected).to_le_bytes());
        uncovered[ATTRIBUTES - 4..].copy_from_slice(&RESTART);

        count += 1;
        end += size;
        expected = crc;
    }

    let computed = crc32c(&bytes[ATTRIBUTES..end]);
    for (at, original) in &replaced[..count] {
        bytes[*at..][..ATTRIBUTES].copy_from_slice(original);
    }
    (computed == expected).then_some(end)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{BatchOptions, Batches, RecordBatchBuilder};

    #[test]
    fn a_changed_bit_ends_the_length_exactly_if_it_fails_its_batch() {
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        let mut bytes = BytesMut::new();
        for n in 0..GROUP_MAX + 3 {
            builder.append(None, None, Some(&b"value"[n % 5..]), &[]).unwrap();
            builder.finish(&mut bytes).unwrap();
        }
        assert_eq!(verified_len(&mut bytes), bytes.len());

        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            let valid: usize =
                Batches::new(&changed).map_while(|batch| Some(batch.ok()?.verify().ok()?.size())).sum();

            let len = verified_len(&mut changed);
            assert!(len <= valid && (len == bytes.len()) == (valid == bytes.len()), "{at}: {len}, {valid}");
            changed[at] = bytes[at];
            assert_eq!(changed, bytes);
        }
    }
}
