//! Batches for filling logs.

use bytes::{Bytes, BytesMut};

use crate::error::BenchError;
use crate::payload;

/// An endless cycle of batches of one size.
#[derive(Clone, Debug)]
pub(crate) struct Supply {
    templates: Vec<Bytes>,
    next: usize,
    records: usize,
}

impl Supply {
    /// Generates deterministic batches of about `batch_bytes` with values of `value_len` bytes.
    pub(crate) fn new(batch_bytes: usize, value_len: usize) -> Result<Supply, BenchError> {
        let templates = payload::batches(
            batch_bytes as u64,
            payload::distinct_batches(batch_bytes),
            batch_bytes,
            value_len,
        )?;
        Ok(Supply { templates, next: 0, records: payload::records_for(batch_bytes, value_len) })
    }

    /// Returns a copy of the next batch, with offsets from 0.
    pub(crate) fn one(&mut self) -> BytesMut {
        let template = &self.templates[self.next];
        self.next = (self.next + 1) % self.templates.len();
        BytesMut::from(&template[..])
    }

    /// Restarts at the first batch.
    pub(crate) fn restart(&mut self) {
        self.next = 0;
    }

    /// Returns the number of distinct batches.
    pub(crate) fn different(&self) -> usize {
        self.templates.len()
    }

    /// Returns the most recent batch.
    pub(crate) fn last(&self) -> &Bytes {
        &self.templates[(self.next + self.templates.len() - 1) % self.templates.len()]
    }

    /// Returns the size of each batch.
    pub(crate) fn batch_len(&self) -> usize {
        self.templates[0].len()
    }

    /// Returns the number of records in each batch.
    pub(crate) fn records(&self) -> usize {
        self.records
    }
}

/// Adds a batch to a hash, except for the fields that a log assigns: the base offset and the leader epoch.
pub(crate) fn hash(hash: u64, batch: &[u8]) -> u64 {
    let hash = crc32c::crc32c_append(hash as u32, &batch[8..12]);
    crc32c::crc32c_append(hash, &batch[16..]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_supply_gives_the_same_batches_again() {
        let mut supply = Supply::new(128 << 10, 1024).unwrap();
        let first = supply.one();
        assert_eq!(supply.last()[..], first[..]);
        supply.one();
        supply.restart();
        assert_eq!(supply.one(), first);
    }

    #[test]
    fn the_hash_ignores_base_offset_and_leader_epoch() {
        let mut supply = Supply::new(1 << 10, 100).unwrap();
        let mut batch = supply.one();
        let before = hash(0, &batch);
        batch[..8].copy_from_slice(&77i64.to_be_bytes());
        batch[12..16].copy_from_slice(&3i32.to_be_bytes());
        assert_eq!(hash(0, &batch), before);
        batch[100] ^= 1;
        assert_ne!(hash(0, &batch), before);
    }
}
