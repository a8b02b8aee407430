//! Opens index files and validates them against the `.log` file.

use kseg_format::Offset;

use crate::error::{Error, Result};
use crate::indexes::Indexes;
use crate::scan::Headers;
use crate::segment::Segment;

impl Segment {
    pub(crate) fn open_offset_index(&self, indexes: &mut Indexes) -> Result<()> {
        if indexes.closed {
            return Err(Error::Closed { path: self.path() });
        }
        if indexes.offset.get().is_some() {
            return Ok(());
        }
        self.admit_indexes();
        indexes.offset.unpark(self.base)?;
        if indexes.offset.get().is_some() {
            return Ok(());
        }
        // An index that could not be checked must not be used.
        self.load_offset_index(indexes).inspect_err(|_| indexes.offset.release())
    }

    fn load_offset_index(&self, indexes: &mut Indexes) -> Result<()> {
        let existed = indexes.offset.open(self.base, self.config.index_size_max)?;
        let missing = !existed && self.size() > 0;
        if missing || (existed && !self.offset_index_is_sound(indexes)?) {
            self.rebuild_into(indexes)?;
        }
        Ok(())
    }

    pub(crate) fn open_time_index(&self, indexes: &mut Indexes) -> Result<()> {
        if indexes.closed {
            return Err(Error::Closed { path: self.path() });
        }
        if indexes.time.get().is_some() {
            return Ok(());
        }
        self.admit_indexes();
        indexes.time.unpark(self.base)?;
        if indexes.time.get().is_some() {
            return Ok(());
        }
        self.load_time_index(indexes).inspect_err(|_| indexes.time.release())
    }

    fn load_time_index(&self, indexes: &mut Indexes) -> Result<()> {
        let existed = indexes.time.open(self.base, self.config.index_size_max)?;
        let missing = !existed && self.size() > 0;
        if missing || (existed && !self.time_index_is_sound(indexes)?) {
            self.open_offset_index(indexes)?;
            self.rebuild_into(indexes)?;
        }
        Ok(())
    }

    /// Checks that the entries are complete and ordered, and that the last one matches its batch.
    fn offset_index_is_sound(&self, indexes: &Indexes) -> Result<bool> {
        let Some(index) = indexes.offset.get() else { return Ok(true) };
        if !indexes.offset.is_whole() || index.check_against(self.size()).is_err() {
            return Ok(false);
        }
        if index.entries() == 0 {
            // Valid: the interval restarts on every open, so a frequently reopened segment may have no
            // entries.
            return Ok(true);
        }
        let last = index.lookup(index.last_offset());
        let file = self.log.open()?;
        let mut walk = Headers::new(&*file, u64::from(last.position), self.size());
        match walk.next() {
            Ok(Some((_, header))) => Ok((self.base..=last.offset).contains(&header.last_offset())),
            Ok(None) | Err(Error::Corrupt { .. }) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Checks that the entries are complete and ordered, that the last one matches its batch, and that none of the
    /// last batches is newer.
    fn time_index_is_sound(&self, indexes: &mut Indexes) -> Result<bool> {
        let Some(index) = indexes.time.get() else { return Ok(true) };
        let last = index.last_entry();
        let beyond = Offset::new(self.base.get().saturating_add(i64::from(i32::MAX)).saturating_add(1));
        if !indexes.time.is_whole() || index.check_against(beyond).is_err() {
            return Ok(false);
        }
        if index.entries() == 0 {
            // Valid only if no batch has a timestamp. Checking the first batch is almost always enough.
            let file = self.log.open()?;
            return match Headers::new(&*file, 0, self.size()).next() {
                Err(e @ Error::Io(_)) => Err(e),
                Ok(Some((_, header))) => Ok(header.max_timestamp().is_none()),
                _ => {
                    self.has_stopped_early.store(self.size() > 0, crate::sync::Ordering::Relaxed);
                    Ok(true)
                }
            };
        }
        self.open_offset_index(indexes)?;
        let Some(index) = indexes.offset.get() else { return Ok(true) };
        let entry = index.lookup(last.offset);
        let file = self.log.open()?;
        let mut walk = Headers::new(&*file, u64::from(entry.position), self.size());
        let mut headers = std::iter::from_fn(|| Some(walk.next().ok()??.1));
        let indexed = headers.find(|header| header.last_offset() >= last.offset);
        if !indexed.is_some_and(|h| h.last_offset() == last.offset && h.max_timestamp() == last.timestamp) {
            return Ok(false);
        }
        // An index that missed its last writes is valid, but ends early.
        let tail = u64::from(index.lookup(index.last_offset()).position);
        Ok(self.largest_from(tail, last)? == last)
    }
}
