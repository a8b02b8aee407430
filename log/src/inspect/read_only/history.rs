//! Detection of truncation by comparing the batches already read with the current log.
//!
//! File names and sizes are not enough: a writer can truncate and append the same number of bytes between two reads.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_format::{BatchHeader, Offset};

use super::cursor::Cursor;
use super::event::{ReadError, Result};
use super::layout::{Layout, SegmentFile};
use super::partition::Partition;
use crate::sync::park_timeout;

/// The pause before a truncation is checked a second time and reported.
const CONFIRM_PAUSE: Duration = Duration::from_millis(50);

/// The maximum number of headers kept. When it is reached, every second header in the older half is dropped.
const CAPACITY: usize = 512;

/// A bounded sample of the batches before a reader's position.
#[derive(Debug, Default)]
pub(super) struct History {
    headers: Vec<BatchHeader>,
    /// The file and byte position of the newest header, while that batch is unchanged.
    location: Option<(Arc<Path>, u64)>,
}

impl History {
    /// Creates the history for a reader that starts at `offset`, from the preceding batch and the first one in its segment.
    pub(super) fn before(partition: &Partition, layout: &Layout, offset: Offset) -> Result<Self> {
        let mut history = Self::default();
        let previous = Offset::new(offset.get().saturating_sub(1));
        let Some(segment) = layout.segment_of(previous) else { return Ok(history) };
        for target in [segment.base, previous] {
            let mut cursor = Cursor::open(partition, segment, target)?;
            if let Some(header) = cursor.skip_to(target)?.filter(|header| header.last_offset() < offset) {
                history.push(header, &cursor);
            }
        }
        Ok(history)
    }

    /// Records the batch at the position of `cursor`.
    pub(super) fn push(&mut self, header: BatchHeader, cursor: &Cursor) {
        if self.headers.len() == CAPACITY {
            let (older, newer) = self.headers.split_at(CAPACITY / 2);
            self.headers = older.iter().step_by(2).chain(newer).copied().collect();
        }
        self.headers.push(header);
        self.locate(cursor);
    }

    fn locate(&mut self, cursor: &Cursor) {
        self.location = Some((cursor.scanner.file.path.clone(), cursor.scanner.position));
    }

    /// Opens `segment` at or before the batch that holds `next`. Reads no index if that batch follows the newest one.
    pub(super) fn open(&self, partition: &Partition, segment: &SegmentFile, next: Offset) -> Result<Cursor> {
        let is_adjacent = self.headers.last().is_some_and(|newest| newest.next_offset() == next)
            && self.location.as_ref().is_some_and(|(path, _)| **path == *segment.path);

        let mut cursor = Cursor::open(partition, segment, if is_adjacent { segment.base } else { next })?;

        // Move past the newest batch if the file holds it. This avoids a rescan when there is no index.
        if let (Some(header), Some((path, position))) = (self.headers.last(), &self.location)
            && **path == *cursor.segment.path
            && *position >= cursor.scanner.position
        {
            cursor.scanner.seek(*position);
            if cursor.scanner.header()? != Some(*header) {
                return Err(cursor.changed());
            }
            cursor.advance(header);
        }
        Ok(cursor)
    }

    /// Returns whether the newest batch has disappeared from its recorded location.
    pub(super) fn has_moved(&self, partition: &Partition) -> Result<bool> {
        let Some((path, position)) = &self.location else { return Ok(false) };
        let mut scanner = match partition.scan(path) {
            Err(ReadError::Changed { .. }) => return Ok(true),
            other => other?,
        };
        scanner.seek(*position);
        Ok(scanner.header()?.as_ref() != self.headers.last())
    }

    /// Forgets batches that were truncated. Returns the offset to resume at if there were any.
    pub(super) fn rewind(&mut self, partition: &Partition, layout: &Layout) -> Result<Option<Offset>> {
        if self.location.is_some() && !self.has_moved(partition)? {
            return Ok(None);
        }
        let newest = self.location.take();
        let mut kept = self.headers.len();
        while kept > 0 && self.was_truncated(partition, layout, self.headers[kept - 1])? {
            kept -= 1;
        }
        if kept == self.headers.len() {
            return Ok(None);
        }
        // Copying a longer version over a file empties it briefly. That should not repeat records.
        let surviving = std::mem::replace(&mut self.location, newest);
        park_timeout(CONFIRM_PAUSE);
        if self.location.is_some() && !self.has_moved(partition)? {
            return Ok(None);
        }
        self.location = surviving;
        self.headers.truncate(kept);
        Ok(Some(self.headers.last().map_or(layout.start(), BatchHeader::next_offset)))
    }

    /// Returns whether `old` changed in a way that retention and compaction cannot explain. Records its location if unchanged.
    fn was_truncated(&mut self, partition: &Partition, layout: &Layout, old: BatchHeader) -> Result<bool> {
        let Some(segment) = layout.segment_of(old.last_offset()) else {
            return Ok(layout.segments.is_empty());
        };
        let mut cursor = Cursor::open(partition, segment, old.last_offset())?;
        let new = cursor.skip_to(old.last_offset())?;
        if new == Some(old) {
            self.locate(&cursor);
            return Ok(false);
        }
        if !cursor.is_active() {
            return Ok(new.is_some_and(|new| !is_compaction(&old, &new)));
        }
        // The active segment is never compacted, but it may have been sealed since the directory was listed.
        if layout.reload(partition)?.segments.last().is_some_and(|last| last.base != segment.base) {
            return Err(cursor.changed());
        }
        Ok(true)
    }
}

/// Returns whether compaction can leave `new` as the first batch that reaches the last offset of `old`.
fn is_compaction(old: &BatchHeader, new: &BatchHeader) -> bool {
    // A compressed legacy batch has no base offset in its header.
    let removed = new.base_offset().is_none_or(|base| base > old.last_offset());
    let identity = |header: &BatchHeader| (header.base_offset(), header.last_offset(), header.leader_epoch());
    let rewritten = new.records_count() < old.records_count() || new.delete_horizon() != old.delete_horizon();
    // One empty batch stands for a run of removed ones.
    let is_emptied = new.records_count() == Some(0);
    // Without replicas, a batch also takes the offsets of the removed ones after it.
    let has_spare_offsets = new.records_count().is_some_and(|count| count <= new.last_offset_delta());
    let is_wider = new.base_offset() < old.base_offset()
        || (new.base_offset() == old.base_offset() && new.last_offset() > old.last_offset());
    removed || is_emptied || (is_wider && has_spare_offsets) || (identity(new) == identity(old) && rewritten)
}
