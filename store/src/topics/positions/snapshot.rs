//! A second copy of the positions, outside the internal topic.
//!
//! The file starts with all positions at an offset of the topic. Before a later save adds, lowers or deletes a position, it
//! appends a [`Notice`]. Any other lost save has only raised a position, so an older value skips no record.

use std::path::Path;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kseg_io_backends::{Op, OpenHow, write_all};
use kseg_log::Isolation;
use kseg_log::own_files::POSITIONS_SNAPSHOT;
use kseg_log::store_api::StoreLog;

use super::encoding::{SIZE_MAX, parse, print};
use crate::topics::catalog::Catalog;
use crate::write::queue::Queue;
use crate::write::save::{Saved, Table};
use crate::{Backend, Error, Result};

/// The valid contents of the file.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    /// The offset of the internal topic below which `table` includes all saves.
    pub(crate) end: u64,
    pub(crate) table: Table,
    pub(crate) notices: Vec<Notice>,
    len: u64,
}

/// Saves that were about to be queued. They may have failed.
#[derive(Clone, Debug)]
pub(crate) struct Notice {
    /// A lower bound for their offsets in the internal topic.
    pub(crate) from: u64,
    /// A deletion has the position 0.
    pub(crate) table: Table,
}

impl Snapshot {
    /// Reads the file in `dir`. Returns `None` if it is missing or its table is damaged.
    pub(crate) fn read(backend: &dyn Backend, dir: &Path) -> Result<Option<Snapshot>> {
        let bytes = backend.names().read(&dir.join(POSITIONS_SNAPSHOT), SIZE_MAX).map_err(Error::storage)?;
        let bytes = bytes.unwrap_or_default();
        let Some((end, table, mut rest)) = parse(&bytes) else { return Ok(None) };

        let mut notices = Vec::new();
        while let Some((from, table, after)) = parse(rest) {
            notices.push(Notice { from, table });
            rest = after;
        }
        Ok(Some(Snapshot { end, table, notices, len: (bytes.len() - rest.len()) as u64 }))
    }

    /// Returns the part that applies to a copy of the topic up to `end`, or `None` if the table is newer.
    pub(crate) fn until(mut self, end: u64) -> Option<Snapshot> {
        self.notices.retain(|notice| notice.from < end);
        (self.end <= end).then_some(self)
    }

    /// Returns the name and contents of the file.
    pub(crate) fn into_file(self) -> (&'static str, Vec<u8>) {
        let mut text = print(self.end, &self.table);
        text.extend(self.notices.iter().map(|notice| print(notice.from, &notice.table)));
        (POSITIONS_SNAPSHOT, text.into_bytes())
    }
}

/// The writer of the file.
#[derive(Default)]
pub(crate) struct SnapshotWriter {
    /// The length of the valid contents, or `None` if the file must be replaced before the next notice.
    len: Option<u64>,
    /// The topic's end offset, if the file has exactly the positions at that offset.
    current_at: Option<u64>,
    /// The encoded notices. Each lives as long as one of its saves is unfinished, and a new file must repeat it until then.
    notices: Vec<Weak<String>>,
    pub(crate) is_closed: bool,
}

impl SnapshotWriter {
    /// Continues the file that has `found`. The store has loaded `saved` from a topic that ends at `end`.
    pub(crate) fn resume(&mut self, found: &Snapshot, saved: &Result<Table>, end: u64) {
        let is_same = saved.as_ref().is_ok_and(|table| *table == found.table);
        let is_current = is_same && found.end == end && found.notices.is_empty();

        self.current_at = is_current.then_some(end);
        self.len = (is_current || saved.is_err()).then_some(found.len);
    }

    /// Replaces the file, unless it is up to date or the positions are unreadable.
    pub(crate) fn update(&mut self, catalog: &Catalog, queue: &Arc<Queue>, saved: &Saved) -> Result<()> {
        // A save that finishes during these steps is in the notices, in the table, or in both.
        let notices: Vec<_> = self.notices.iter().filter_map(Weak::upgrade).collect();
        let end = end_offset(queue);
        if self.current_at == Some(end) {
            return Ok(());
        }
        self.check_writable(catalog)?;

        // A record is visible shortly before its save takes effect.
        queue.commit_queued();
        let Ok(table) = saved.lock().clone() else { return Ok(()) };
        let mut text = print(end, &table);
        text.extend(notices.iter().map(|notice| notice.as_str()));

        self.len = None;
        self.current_at = None;
        let path = catalog.dir.path().join(POSITIONS_SNAPSHOT);
        catalog.backend.names().replace(&path, text.as_bytes()).map_err(Error::storage)?;

        self.len = Some(text.len() as u64);
        self.current_at = notices.is_empty().then_some(end);
        Ok(())
    }

    /// Works like [`update`](Self::update) without trusting the file.
    pub(crate) fn rewrite(&mut self, catalog: &Catalog, queue: &Arc<Queue>, saved: &Saved) -> Result<()> {
        self.current_at = None;
        self.update(catalog, queue, saved)
    }

    /// Durably adds a notice of the saves in `table`, which must hold the result until they finish.
    pub(crate) fn announce(
        &mut self,
        catalog: &Catalog,
        queue: &Arc<Queue>,
        saved: &Saved,
        table: &Table,
    ) -> Result<Arc<String>> {
        self.check_writable(catalog)?;
        let notice = Arc::new(print(end_offset(queue), table));
        self.notices.retain(|notice| notice.strong_count() > 0);
        self.notices.push(Arc::downgrade(&notice));
        self.current_at = None;

        let Some(len) = self.len else { return self.update(catalog, queue, saved).map(|()| notice) };
        match append(catalog, len, &notice) {
            Ok(true) => self.len = Some(len + notice.len() as u64),
            Ok(false) => self.update(catalog, queue, saved)?,
            // The next notice overwrites this one.
            Err(error) => return Err(Error::storage(error)),
        }
        Ok(notice)
    }

    fn check_writable(&self, catalog: &Catalog) -> Result<()> {
        if self.is_closed {
            return Err(catalog.closed_error());
        }
        if let Some(cause) = catalog.dir.offline() {
            return Err(kseg_log::Error::Offline { dir: catalog.dir.path().to_owned(), cause }.into());
        }

        // The reserve takes precedence, as it does over records.
        match catalog.reserve.refill().map_err(Error::storage) {
            Err(error) if error.is_disk_full() => Err(error),
            _ => Ok(()),
        }
    }
}

/// Durably writes `text` after the first `len` bytes of the file. Returns `false` if those are missing.
fn append(catalog: &Catalog, len: u64, text: &str) -> Result<bool, kseg_io_backends::IoError> {
    let path = catalog.dir.path().join(POSITIONS_SNAPSHOT);
    if catalog.backend.names().stat(&path)?.is_none_or(|stat| stat.len < len) {
        return Ok(false);
    }

    let file = catalog.backend.open(&path, OpenHow::Write)?;
    write_all(&*file, len, Bytes::copy_from_slice(text.as_bytes()).into())?;
    file.submit(Op::Flush { metadata: false }).wait().result?;
    Ok(true)
}

/// Returns the offset after the committed saves, including those that only the journal has.
pub(crate) fn end_offset(queue: &Queue) -> u64 {
    queue.log().readable_end(Isolation::Committed).get().unsigned_abs()
}
