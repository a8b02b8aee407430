//! A second copy of the positions, outside the internal topic.
//!
//! The file starts with all positions at an offset of the topic. Before a later save adds, lowers or deletes a position, it
//! appends a [`Notice`]. Any other lost save has only raised a position, so an older value skips no record.
//! A notice takes one more sync.

use std::path::Path;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kseg_io_backends::{IoError, Op, OpenHow, write_all};
use kseg_log::Isolation;
use kseg_log::own_files::POSITIONS_SNAPSHOT;
use kseg_log::store_api::StoreLog;

use super::Doubts;
use super::encoding::{SIZE_MAX, parse, print};
use crate::sync::Mutex;
use crate::topics::catalog::Catalog;
use crate::write::queue::Queue;
use crate::write::save::{Saved, Table};
use crate::{Backend, Error, Result};

/// The number of a table that has [doubts](Doubts::positions). It is no valid offset.
const DOUBTS: u64 = u64::MAX;

/// The valid contents of the file.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    /// The offset of the internal topic below which `table` includes all saves.
    pub(crate) end: u64,
    pub(crate) table: Table,
    pub(crate) notices: Vec<Notice>,
    pub(crate) doubts: Table,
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
        let mut doubts = Table::new();
        while let Some((from, table, after)) = parse(rest) {
            match from {
                DOUBTS => doubts = table,
                _ => notices.push(Notice { from, table }),
            }
            rest = after;
        }
        Ok(Some(Snapshot { end, table, notices, doubts, len: (bytes.len() - rest.len()) as u64 }))
    }

    /// Returns the part that applies to a copy of the topic up to `end`, or `None` if the table is newer.
    pub(crate) fn until(mut self, end: u64) -> Option<Snapshot> {
        self.notices.retain(|notice| notice.from < end);
        (self.end <= end).then_some(self)
    }

    /// Returns the name and contents of the file.
    pub(crate) fn into_file(self) -> (&'static str, Vec<u8>) {
        let mut text = print(self.end, &self.table) + &print_doubts(&self.doubts);
        text.extend(self.notices.iter().map(|notice| print(notice.from, &notice.table)));
        (POSITIONS_SNAPSHOT, text.into_bytes())
    }
}

/// The writer of the file.
#[derive(Default)]
pub(crate) struct SnapshotWriter {
    /// The length of the valid contents, if there are any.
    len: Option<u64>,
    /// Whether the file must be replaced before the next notice.
    is_stale: bool,
    doubts: Arc<Mutex<Doubts>>,
    /// The doubts in the file.
    written_doubts: Table,
    /// The topic's end offset, if the file has exactly the positions at that offset.
    current_at: Option<u64>,
    /// The encoded notices. Each lives as long as one of its saves is unfinished, and a new file must repeat it until then.
    notices: Vec<Weak<String>>,
    pub(crate) is_closed: bool,
}

impl SnapshotWriter {
    pub(super) fn new(doubts: &Arc<Mutex<Doubts>>) -> Self {
        SnapshotWriter { doubts: Arc::clone(doubts), ..SnapshotWriter::default() }
    }

    /// Continues the file that has `found`. The store has loaded `saved` from a topic that ends at `end`.
    pub(crate) fn resume(&mut self, found: &Snapshot, saved: &Result<Table>, end: u64) {
        let is_same = saved.as_ref().is_ok_and(|table| *table == found.table);
        let is_current = is_same && found.end == end && found.notices.is_empty();

        self.current_at = is_current.then_some(end);
        self.len = Some(found.len);
        self.is_stale = !is_current && saved.is_ok();
        self.written_doubts.clone_from(&found.doubts);
    }

    /// Durably adds the doubts to the file. They cannot be computed again once the topic is restored.
    pub(crate) fn add_doubts(&mut self, catalog: &Catalog, queue: &Arc<Queue>, saved: &Saved) -> Result<()> {
        let doubts = self.doubts.lock().positions.clone();
        if doubts.is_empty() || doubts == self.written_doubts {
            return Ok(());
        }
        self.check_writable(catalog)?;

        if !self.append(catalog, &print_doubts(&doubts)).map_err(Error::storage)? {
            return self.rewrite(catalog, queue, saved);
        }
        self.written_doubts = doubts;
        Ok(())
    }

    /// Replaces the file, unless it is up to date or the positions are unreadable.
    pub(crate) fn update(&mut self, catalog: &Catalog, queue: &Arc<Queue>, saved: &Saved) -> Result<()> {
        // A save that finishes during these steps is in the notices, in the table, or in both.
        let notices: Vec<_> = self.notices.iter().filter_map(Weak::upgrade).collect();
        let end = end_offset(queue);
        let has_doubts = self.written_doubts == self.doubts.lock().positions;
        if self.current_at == Some(end)
            && has_doubts
            && self.intact_len(catalog).map_err(Error::storage)?.is_some()
        {
            return Ok(());
        }
        self.check_writable(catalog)?;

        // A record is visible shortly before its save takes effect.
        queue.commit_queued();
        let Ok(table) = saved.lock().clone() else { return Ok(()) };
        self.doubts.lock().positions.retain(|key, position| table.get(key) == Some(position));
        let doubts = self.doubts.lock().positions.clone();
        let mut text = print(end, &table) + &print_doubts(&doubts);
        text.extend(notices.iter().map(|notice| notice.as_str()));

        self.len = None;
        self.current_at = None;
        let path = catalog.dir.path().join(POSITIONS_SNAPSHOT);
        catalog.backend.names().replace(&path, text.as_bytes()).map_err(Error::storage)?;

        self.len = Some(text.len() as u64);
        self.is_stale = false;
        self.written_doubts = doubts;
        self.current_at = notices.is_empty().then_some(end);
        self.fit_reserve(catalog);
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

        if self.is_stale || !self.append(catalog, &notice).map_err(Error::storage)? {
            self.update(catalog, queue, saved)?;
        }
        Ok(notice)
    }

    /// Durably writes `text` after the valid contents, or returns `false` if they are missing. The next call overwrites a
    /// failed write.
    fn append(&mut self, catalog: &Catalog, text: &str) -> Result<bool, IoError> {
        let Some(len) = self.intact_len(catalog)? else { return Ok(false) };

        let file = match catalog.backend.open(&catalog.dir.path().join(POSITIONS_SNAPSHOT), OpenHow::Write) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            file => file?,
        };
        write_all(&*file, len, Bytes::copy_from_slice(text.as_bytes()).into())?;
        file.submit(Op::Flush { metadata: false }).wait().result?;

        self.len = Some(len + text.len() as u64);
        self.fit_reserve(catalog);
        Ok(true)
    }

    /// Returns the length of the valid contents, unless the file has been removed or shortened.
    fn intact_len(&self, catalog: &Catalog) -> Result<Option<u64>, IoError> {
        let Some(len) = self.len else { return Ok(None) };
        let stat = catalog.backend.names().stat(&catalog.dir.path().join(POSITIONS_SNAPSHOT))?;
        Ok(stat.is_some_and(|stat| stat.len >= len).then_some(len))
    }

    /// Reserves space for all positions, each of which is in the file. An append reports it if the reserve stays short.
    pub(crate) fn fit_reserve(&self, catalog: &Catalog) {
        let _ = catalog.reserve.cover_positions(self.len.unwrap_or(0));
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

fn print_doubts(doubts: &Table) -> String {
    if doubts.is_empty() { String::new() } else { print(DOUBTS, doubts) }
}

/// Returns the offset after the committed saves, including those that only the journal has.
pub(crate) fn end_offset(queue: &Queue) -> u64 {
    queue.log().readable_end(Isolation::Committed).get().unsigned_abs()
}
