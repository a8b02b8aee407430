//! Opens index files and validates them against the `.log` file.
//!
//! An open checks only the end of an index, so its cost does not grow with the segment. A lookup checks the entry that it uses.

use kseg_format::Offset;

use crate::error::{Error, Result};
use crate::file_names::FileKind;
use crate::indexes::Indexes;
use crate::indexes::file::LazyIndex;
use crate::indexes::file::view::Kind;
use crate::indexes::foreign::set_aside_if_foreign;
use crate::scan::Headers;
use crate::segment::Segment;
use crate::sync::Ordering;

/// The bytes after the last entry, in addition to one interval, from which a short offset index is rebuilt.
const UNINDEXED_MAX: u64 = 16 << 20;

impl Segment {
    pub(crate) fn open_offset_index(&self, indexes: &mut Indexes) -> Result<()> {
        if indexes.closed {
            return Err(Error::Closed { path: self.path() });
        }
        if indexes.offset.is_ready() {
            return Ok(());
        }

        self.admit_indexes();
        if !indexes.offset.is_open() {
            let existed = self.open_own(&mut indexes.offset, FileKind::OffsetIndex)?;
            // An index that could not be checked must not be used.
            self.rebuild_unless_sound(indexes, existed, indexes.active, Self::offset_index_is_sound)
                .inspect_err(|_| if existed { indexes.offset.release() } else { indexes.offset.discard() })?;
        }
        indexes.offset.map_for_lookups();
        Ok(())
    }

    /// Opens the offset index if it needs no rebuild, and returns whether it is open.
    pub(crate) fn open_offset_index_if_sound(&self) -> Result<bool> {
        let mut indexes = self.indexes_mut();
        if indexes.offset.is_open() || indexes.closed || !indexes.offset.open_existing()? {
            return Ok(indexes.offset.is_open());
        }
        self.admit_indexes();

        let is_sound = match self.offset_index_is_sound(&indexes) {
            Err(Error::Index { .. }) => Ok(false),
            is_sound => is_sound,
        };
        if !matches!(is_sound, Ok(true)) {
            indexes.offset.release();
        }
        is_sound
    }

    pub(crate) fn open_time_index(&self, indexes: &mut Indexes) -> Result<()> {
        if indexes.closed {
            return Err(Error::Closed { path: self.path() });
        }
        if indexes.time.is_ready() {
            return Ok(());
        }

        self.admit_indexes();
        if !indexes.time.is_open() {
            if self.size() > 0 {
                self.open_offset_index(indexes)?;
            }
            let is_deferred = indexes.time.is_deferred();
            let existed = self.open_own(&mut indexes.time, FileKind::TimeIndex)?;
            self.rebuild_unless_sound(
                indexes,
                existed,
                indexes.active && !is_deferred,
                Self::time_index_is_sound,
            )
            .inspect_err(|_| if existed { indexes.time.release() } else { indexes.time.discard() })?;
            if is_deferred {
                indexes.time.set_capacity(self.config.index_size_max)?;
                indexes.time.set_deferred(false);
            }
        }
        indexes.time.map_for_lookups();
        Ok(())
    }

    /// Opens or creates `index`, and returns whether it existed. An empty segment does not take over another program's file.
    fn open_own<K: Kind>(&self, index: &mut LazyIndex<K>, kind: FileKind) -> Result<bool> {
        let existed = index.open(self.config.index_size_max)?;
        if !existed || self.size() > 0 {
            return Ok(existed);
        }

        index.release();
        set_aside_if_foreign(&*self.backend, index.path(), kind)?;
        index.open(self.config.index_size_max)
    }

    /// Rebuilds the indexes unless all entries are in order. Only the first call reads them.
    pub(crate) fn check_all_entries(&self) -> Result<()> {
        if !self.has_checked_entries.load(Ordering::Relaxed) {
            self.with_offset_index(|index| index.check_against(self.size()))?;
            self.with_time_index(|index| index.check_against(self.offset_limit()))?;
            self.has_checked_entries.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the first offset that the segment cannot hold.
    pub(crate) fn offset_limit(&self) -> Offset {
        Offset::new(self.base.get().saturating_add(i64::from(i32::MAX) + 1))
    }

    /// Rebuilds the open indexes if the one that was just opened is incomplete or invalid.
    fn rebuild_unless_sound(
        &self,
        indexes: &mut Indexes,
        existed: bool,
        was_written: bool,
        check: fn(&Segment, &Indexes) -> Result<bool>,
    ) -> Result<()> {
        let is_sound = match (existed, was_written) {
            (false, _) => Ok(self.size() == 0),
            // An error has closed the index, and its last entries were only in memory.
            (true, true) => Ok(false),
            (true, false) => check(self, indexes),
        };

        match is_sound {
            Ok(true) => Ok(()),
            Ok(false) | Err(Error::Index { .. }) => self.rebuild_into(indexes),
            Err(error) => Err(error),
        }
    }

    /// Checks that the last entries are complete and ordered, and that the last one matches its batch.
    fn offset_index_is_sound(&self, indexes: &Indexes) -> Result<bool> {
        if !indexes.offset.is_whole() {
            return Ok(false);
        }
        let first = indexes.offset.first_checked_entry();
        indexes.offset.read(&|| self.limit_cache(), |index| index.check_from(first, self.size()))?;

        let last = indexes.last_offset_entry()?;
        let unindexed = self.size() - u64::from(last.position);
        let is_short = |last_batch: usize| {
            unindexed > UNINDEXED_MAX + last_batch as u64 + u64::from(self.config.index_interval_bytes)
        };
        // The interval restarts on every open, so a frequently reopened segment may have no entries.
        let is_empty = indexes.offset.used() == 0;
        if is_empty && !is_short(0) {
            return Ok(true);
        }

        let file = self.log.open_end()?;
        let mut walk = Headers::new(&file, u64::from(last.position), self.size());
        match walk.next() {
            Ok(Some((_, header))) if is_short(header.size()) => Ok(false),
            Ok(Some((_, header))) => {
                Ok(is_empty || (self.base..=last.offset).contains(&header.last_offset()))
            }
            Ok(None) | Err(Error::Corrupt { .. }) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Checks that the last entries are complete and ordered, that the last one matches its batch, and that none of the
    /// last batches is newer.
    fn time_index_is_sound(&self, indexes: &Indexes) -> Result<bool> {
        let is_empty = indexes.time.used() == 0;
        if !indexes.time.is_whole() || (self.size() == 0 && !is_empty) {
            return Ok(false);
        }
        let first = indexes.time.first_checked_entry();
        indexes.time.read(&|| self.limit_cache(), |index| index.check_from(first, self.offset_limit()))?;

        let file = self.log.open_end()?;
        if is_empty {
            // Valid only if no batch has a timestamp. Checking the first batch is almost always enough.
            return match Headers::new(&file, 0, self.size()).next() {
                Err(e @ Error::Io(_)) => Err(e),
                Ok(Some((_, header))) => Ok(header.max_timestamp().is_none()),
                _ => {
                    self.has_stopped_early.store(self.size() > 0, Ordering::Relaxed);
                    Ok(true)
                }
            };
        }

        let last = indexes.time.at_end(|index| Ok(index.last_entry()))?;
        let entry = indexes.offset.read(&|| self.limit_cache(), |index| Ok(index.lookup(last.offset)))?;
        let mut walk = Headers::of_tail(&file, u64::from(entry.position), self.size());
        let mut headers = std::iter::from_fn(|| Some(walk.next().ok()??.1));
        let indexed = headers.find(|header| header.last_offset() >= last.offset);
        if !indexed.is_some_and(|h| h.last_offset() == last.offset && h.max_timestamp() == last.timestamp) {
            return Ok(false);
        }

        // An index that missed its last writes is valid, but ends early.
        let tail = u64::from(indexes.last_offset_entry()?.position);
        Ok(self.largest_among(tail..self.size(), last)? == last)
    }
}
