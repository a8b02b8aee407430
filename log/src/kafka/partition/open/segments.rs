//! Loading segments, rebuilding missing indexes and splitting segments with offset overflow.
//!
//! # Indexes
//!
//! The recovery point and the clean shutdown marker pass a sealed segment only after its indexes and the producer snapshot of its roll are
//! synced. If its batches are already durable, the roll syncs the indexes before it creates the next segment. Without replicas, those of small
//! segments can [wait](sealed_indexes).
//!
//! | Condition | Action |
//! |---|---|
//! | `.index` or `.timeindex` is missing | Both are rebuilt. If `.index` is missing, producer state is also replayed from that segment on, and a missing `.txnindex` is rebuilt |
//! | An index does not match the batches | It is rebuilt: on open for the active segment, on first use for a sealed segment, or when it rejects the entry for an appended batch. Unreadable batches, and batches whose offsets conflict with their neighbours, are not indexed |
//! | `.timeindex` is valid but ends early | Both are rebuilt if a batch after the last offset index entry is newer. Before retention deletes a segment by time, or a reader of records skips a sealed one by time, every batch after the last time index entry is checked, unless the index is stamped as complete |
//! | `.txnindex` is invalid | It is rebuilt from the segment's transaction markers. The log file is not modified |
//! | `.txnindex` is empty, after truncation or corruption | It is rebuilt if the segment has a marker that ends an aborted transaction |
//! | Only `.txnindex` is missing, or it has lost whole entries | The first committed read that needs them rebuilds it |
//!
//! A `.txnindex` is invalid if it has a partial entry, an unsupported version or entries out of order. It is also invalid if a transaction
//! ends outside the segment, starts below offset 0, or has a last stable offset past the segment.
//!
//! # Offset overflow
//!
//! Compaction in old Kafka versions could produce a segment with offsets more than 2147483647 above its base offset. When such a segment
//! has to be scanned, after a crash or because its index is missing, it is first split into segments that can index its batches.
//!
//! - The split uses `.cleaned` and `.swap` files, so the next open finishes or rolls back an interrupted split.
//! - The first new segment keeps the old base offset. It is deleted if no batch fits in it.
//! - An offset at or above the next segment's base offset is treated as corruption.
//! - The last segment is split if two batches overflow, or if one batch overflows only at its last offset. A single batch that overflows
//!   entirely may have a corrupt base offset, so it is saved to `<name>.cut` and truncated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kseg_format::Offset;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_segment::{FileKind, Suffix, file_name, parse_file_name};

use super::{Loading, SegmentFile};
use crate::embedded::hooks;
use crate::error::Result;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::{Writer, sealed_indexes};

impl Loading<'_> {
    /// Opens each `.log` file as a segment, and deletes orphaned index files.
    pub(super) fn open_segments(&mut self, files: &[SegmentFile]) -> Result<()> {
        let present: BTreeSet<(Offset, FileKind)> = files.iter().map(|f| (f.1.offset, f.1.kind)).collect();
        self.report.missing_segments = self.missing_segments(files);

        let log = self.log;
        let config = log.writable_segment_config();
        let txn_indexes = files.iter().filter(|(_, file, _)| file.kind == FileKind::TxnIndex);
        let txn_index_sizes = BTreeMap::from_iter(txn_indexes.map(|(_, file, size)| (file.offset, *size)));
        let mut segments = Vec::new();
        for (name, parsed, size) in files {
            match parsed.kind {
                FileKind::Log => {
                    let canonical = file_name(parsed.offset, FileKind::Log, Suffix::None);
                    if *name != canonical && files.iter().any(|(other, ..)| *other == canonical) {
                        // Two files have the same base offset. Use the one with the canonical name.
                        self.report.unknown.push(self.path(name));
                        continue;
                    }
                    if *name != canonical {
                        log.backend.names().rename(&self.path(name), &self.path(&canonical))?;
                    }
                    let segment = log.open_segment(parsed.offset, *size, config.clone())?;
                    let txn_index_size = txn_index_sizes.get(&parsed.offset);
                    let aborted = txn_index_size.map_or(0, |size| size / AbortedTransaction::LEN as u64);
                    segments.push(Arc::new(segment.with_txn_index(txn_index_size.is_some(), aborted)));
                }
                FileKind::OffsetIndex | FileKind::TimeIndex | FileKind::TxnIndex
                    if !present.contains(&(parsed.offset, FileKind::Log)) =>
                {
                    self.folder().remove(name)?;
                }
                _ => {}
            }
        }
        self.present = present;
        let is_emptied = |(_, name, size): &&SegmentFile| name.kind == FileKind::TxnIndex && *size == 0;
        self.emptied = files.iter().filter(is_emptied).map(|(_, name, _)| name.offset).collect();
        *log.segments.write() = Arc::new(segments.into_iter().collect());
        Ok(())
    }

    /// Returns the sealed segments that have an index but no batches, unless a deletion or a swap explains that.
    pub(super) fn missing_segments(&self, files: &[SegmentFile]) -> BTreeSet<Offset> {
        // A store finds and reports its losses with its manifest, which may not have claimed its only segment yet.
        let has_segment = files.iter().any(|(_, file, _)| file.kind == FileKind::Log);
        if self.mode.repairer.is_some() && has_segment {
            return BTreeSet::new();
        }

        let removed =
            self.report.removed.iter().filter_map(|path| parse_file_name(path.file_name()?.to_str()?));
        let removed = BTreeSet::from_iter(removed.map(|file| (file.offset, file.kind)));
        let removed_bases = BTreeSet::from_iter(removed.iter().map(|&(base, _)| base));
        let logs = files.iter().filter(|(_, file, _)| file.kind == FileKind::Log);
        let log_sizes = BTreeMap::from_iter(logs.map(|(_, file, size)| (file.offset, *size)));
        let last = log_sizes.keys().next_back().copied();

        let mut missing = BTreeSet::new();
        let indexes =
            files.iter().filter(|(_, file, _)| !matches!(file.kind, FileKind::Log | FileKind::Snapshot));
        for (_, index, index_size) in indexes {
            let base = index.offset;
            let is_lost = match log_sizes.get(&base) {
                None => true,
                // Compaction empties the indexes too. A crash can empty a segment that was not flushed.
                Some(0) => *index_size > 0 && base < self.recovery_point,
                Some(_) => false,
            };
            // Without any `.log` file, no segment is the active one.
            let is_sealed = last.is_none_or(|last| base < last);
            let is_needed = if self.log.recorder.has_own_evidence() {
                let next = log_sizes.range(base.next()..).next();
                // If this index has a removed namesake, the removed files are those of an earlier segment.
                let is_removed = removed_bases.contains(&base) && !removed.contains(&(base, index.kind));
                next.is_none_or(|(&next, _)| next > self.log_start) && !is_removed
            } else {
                base >= self.log_start && is_sealed && !removed_bases.contains(&base)
            };
            if is_lost && is_needed {
                missing.insert(base);
            }
        }
        missing
    }

    /// Sets aside the inputs of a compaction that a plain copy of a store has next to its result.
    pub(super) fn set_aside_superseded(&mut self) -> Result<()> {
        let log = self.log;
        let Some(repairer) = self.mode.repairer else { return Ok(()) };
        let segments = log.segments();

        let sizes = Vec::from_iter(segments.as_slice().iter().map(|one| (one.base_offset(), one.size())));
        let claims = hooks::claimed_segments(log);
        let is_compacted = log.config().cleanup_policy.compact;
        let bases = repairer.superseded(
            &*log.reader_backend,
            &log.dir,
            &sizes,
            &claims.unwrap_or_default(),
            is_compacted,
        )?;

        self.set_aside(&Vec::from_iter(bases.into_iter().filter_map(|base| segments.get(base).cloned())))
    }

    /// Returns whether the segment's offset index or time index is missing.
    pub(super) fn lacks_index(&self, base: Offset) -> bool {
        [FileKind::OffsetIndex, FileKind::TimeIndex].iter().any(|&kind| !self.present.contains(&(base, kind)))
    }

    /// Rebuilds missing indexes, except for segments that will be recovered anyway.
    ///
    /// If the offset index is missing, the segment's producers are also replayed and later snapshots are
    /// discarded. A snapshot holds one batch per producer, whereas replay recovers five. This includes an
    /// empty segment left by a roll, whose producer state comes from earlier batches if there is no snapshot.
    ///
    /// Source: Kafka `LogLoader.loadSegmentFiles`, which recovers such a segment.
    pub(super) fn rebuild_missing(&mut self, writer: &mut Writer) -> Result<()> {
        let log = self.log;
        let segments = log.segments();
        for (n, segment) in segments.as_slice().iter().enumerate() {
            let base = segment.base_offset();
            let to_recover = self.is_to_recover(&segments, base);
            if !self.lacks_index(base) || to_recover {
                continue;
            }
            if segment.size() > 0 {
                segment.rebuild_indexes().map_err(|e| log.wrap(e))?;
                self.report.rebuilt.push(base);
            }
            if self.present.contains(&(base, FileKind::OffsetIndex)) {
                continue;
            }
            // The transaction index may have been lost too. Only a replay can show whether there was one.
            if !self.present.contains(&(base, FileKind::TxnIndex)) {
                let aborted = log.aborted_of(segment, self.log_start, &mut self.doubts)?;
                if !aborted.is_empty() {
                    segment.replace_aborted(&aborted).map_err(|e| log.wrap(e))?;
                    self.report.aborted_rebuilt.push(base);
                }
            }
            if !self.clean {
                continue;
            }
            let end = match segments.as_slice().get(n + 1) {
                Some(next) => next.base_offset(),
                None => segment.next_offset().map_err(|e| log.wrap(e))?,
            };
            if end <= self.log_start {
                // The segment is below the log start. Later snapshots may be the only record of its
                // producers.
                continue;
            }
            writer.producers = log.list_producers()?;
            let known = segments.without(|s| s.base_offset() >= base);
            log.rebuild_producers(&known, writer, self.log_start..base, &mut self.doubts)?;
            // Like recovery, scan the whole segment, including batches below the log start.
            log.scan_producers(&mut writer.producers, segment, base, end, &mut self.doubts)?;
            writer.producers.set_map_end(end.max(writer.producers.map_end()));
            log.take_snapshot_if_space(writer, true)?;
        }
        Ok(())
    }

    /// Rebuilds the indexes that may have been [waiting](sealed_indexes) for their sync, unless recovery has done so.
    pub(super) fn rebuild_unsynced_indexes(&self) -> Result<()> {
        let stored = [self.mode.indexed_end, self.checkpoint.map(|state| state.indexed_end)];
        let Some(from) = stored.into_iter().flatten().min() else { return Ok(()) };
        if self.clean {
            return Ok(());
        }

        let log = self.log;
        let segments = log.segments();
        for segment in segments.sealed_between(from, self.unflushed) {
            if sealed_indexes::may_wait(segment) && !self.lacks_index(segment.base_offset()) {
                segment.rebuild_indexes().map_err(|error| log.wrap(error))?;
                segment.release_file();
            }
        }
        Ok(())
    }

    /// Splits the first segment that needs a full scan and has offset overflow. Returns its base offset. The
    /// last segment is handled during recovery instead.
    ///
    /// Source: Kafka `LogLoader.retryOnOffsetOverflow`.
    pub(super) fn split_one(&mut self) -> Result<Option<Offset>> {
        let log = self.log;
        let segments = log.segments();
        for pair in segments.as_slice().windows(2) {
            let [segment, next] = pair else { continue };
            let (base, limit) = (segment.base_offset(), next.base_offset());
            let looked_at = self.lacks_index(base) || self.is_to_recover(&segments, base);
            let may_overflow = limit.get().saturating_sub(base.get()) > i64::from(i32::MAX) + 1;
            if !looked_at || !may_overflow {
                continue;
            }
            let parts = segment.overflow(Some(limit)).map_err(|e| log.wrap(e))?;
            if parts.is_empty() {
                continue;
            }
            log.recorder.withdraw_close(log)?;
            segment.split(&parts).map_err(|e| log.wrap(e))?;
            return Ok(Some(base));
        }
        Ok(None)
    }

    /// Replaces a split segment with its parts. The first part keeps the original base offset, which makes
    /// the swap crash-safe. It is deleted afterwards if it is empty.
    pub(super) fn finish_split(&mut self, base: Offset, deferred: &mut Deferred) -> Result<()> {
        self.report.split.push(base);
        self.log.segments().abandon();
        let files = self.folder().finish_replacements()?;
        self.open_segments(&files)?;
        let segments = self.log.segments();
        if let Some(first) = segments.get(base).filter(|first| first.size() == 0) {
            *self.log.segments.write() = Arc::new(segments.without(|s| s.base_offset() == base));
            self.log.delete_later(vec![first.clone()], deferred)?;
        }
        Ok(())
    }
}
