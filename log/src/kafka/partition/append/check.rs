//! Step 1 of an append: the checks that need no lock.

use kseg_format::validate::{ScanError, ScanRules, scan_append};
use kseg_format::{Batches, LeaderEpoch, Origin};

use super::Analysis;
use crate::error::{Error, Result};
use crate::kafka::partition::Inner;

impl Inner {
    /// Validates framing, checksums, sizes and offset order. Returns `None` if there is no complete batch.
    #[inline(always)]
    pub(super) fn check_batches(
        &self,
        batches: &[u8],
        origin: Origin,
        leader_epoch: LeaderEpoch,
    ) -> Result<Option<Analysis>> {
        let now_ms = self.clock.now_ms();
        let batch_size_max = self.batch_size_max();
        let scanned = scan_append(batches, &ScanRules { origin, leader_epoch, batch_size_max })
            .map_err(|error| self.scan_error(error))?;
        Ok(scanned.map(|scanned| Analysis {
            first_offset: scanned.first_offset,
            first_batch_last: scanned.first_batch_last,
            last_offset: scanned.last_offset,
            max_timestamp: scanned.max_timestamp,
            valid_bytes: scanned.valid_bytes,
            source_codec: scanned.source_codec,
            leader_epoch: scanned.leader_epoch,
            any_producer: scanned.any_producer,
            origin,
            now_ms,
            ..Analysis::default()
        }))
    }

    /// Checks `max.message.bytes` again, because re-encoding can make a batch larger.
    #[inline(never)]
    pub(super) fn check_sizes(&self, batches: &[u8]) -> Result<()> {
        for batch in Batches::new(batches) {
            let batch =
                batch.map_err(|source| Error::Decode { dir: self.dir.clone(), position: 0, source })?;
            let size = batch.header().size();
            if size as u64 > self.batch_size_max() {
                return Err(self.too_large(size));
            }
        }
        Ok(())
    }

    /// Converts a batch scan error to a log error.
    #[cold]
    fn scan_error(&self, error: ScanError) -> Error {
        let dir = self.dir.clone();
        let invalid =
            |expected: String, found: String| Error::InvalidRecord { dir: self.dir.clone(), expected, found };
        match error {
            ScanError::Decode { position, source } => Error::Decode { dir, position, source },
            ScanError::LeaderEpoch { expected, found, .. } => {
                let found = format!("a batch of leader epoch {}", LeaderEpoch::to_raw(found));
                invalid(format!("epoch {expected}"), found)
            }
            ScanError::BaseOffset { found, .. } => {
                invalid("base offset 0".into(), format!("base offset {found}"))
            }
            ScanError::LastOffset { found, .. } => {
                let expected = "a last offset at or above the base offset";
                invalid(expected.into(), format!("last offset {found}"))
            }
            ScanError::TooLarge { size, limit, .. } => {
                Error::RecordTooLarge { dir, size, limit: i32::try_from(limit).unwrap_or(i32::MAX) }
            }
            ScanError::OutOfOrder { position, last_offset, .. } => {
                Error::OffsetsOutOfOrder { dir, position, last_offset }
            }
            // `ScanError` is non-exhaustive. Use its own message for other variants.
            other => invalid("valid record batches".into(), other.to_string()),
        }
    }

    #[cold]
    pub(crate) fn incomplete(&self, batches: &[u8], position: usize) -> Error {
        Error::InvalidRecord {
            dir: self.dir.clone(),
            expected: "a complete record batch (build one with RecordBatchBuilder or BatchWriter)".to_owned(),
            found: format!("{} other bytes at position {position}", batches.len() - position),
        }
    }

    #[cold]
    pub(crate) fn set_too_large(&self, size: usize, limit: u64) -> Error {
        Error::RecordSetTooLarge { dir: self.dir.clone(), size, limit }
    }

    #[cold]
    pub(crate) fn too_large(&self, size: usize) -> Error {
        let limit = i32::try_from(self.batch_size_max()).unwrap_or(i32::MAX);
        Error::RecordTooLarge { dir: self.dir.clone(), size, limit }
    }
}
