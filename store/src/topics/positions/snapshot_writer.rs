//! Writing the [`Snapshot`] at a cost that follows the changes.

use std::collections::BTreeSet;
use std::mem;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kseg_io_backends::{IoError, Op, OpenHow, write_all};
use kseg_log::internal::own_files::POSITIONS_SNAPSHOT;

use super::Doubts;
use super::encoding::FILE_LIMIT;
use super::encoding::print;
use super::snapshot::{Snapshot, end_offset, print_doubts, print_length, print_start, print_update};
use crate::sync::{Mutex, OnceLock};
use crate::topics::catalog::Catalog;
use crate::write::queue::Queue;
use crate::write::save::{Saved, Table};
use crate::{Error, Result};

/// An update replaces the file if it would exceed twice its initial length by this much.
const SLACK_BYTES: u64 = 4096;

/// A notice on its way to the file.
pub(super) struct Announcement {
    /// The encoded notice, which its saves must hold until they finish.
    pub(super) notice: Arc<String>,
    pub(super) result: OnceLock<Result<()>>,
}

impl Announcement {
    pub(super) fn new(queue: &Queue, table: &Table) -> Arc<Self> {
        Arc::new(Announcement { notice: Arc::new(print(end_offset(queue), table)), result: OnceLock::new() })
    }
}

/// The writer of the file.
#[derive(Default)]
pub(crate) struct SnapshotWriter {
    /// The length of the valid contents, if there are any.
    len: Option<u64>,
    /// The position of the length field, if the file can take updates.
    length_at: Option<u64>,
    /// The length of the file when it was last replaced.
    initial_len: u64,
    has_updates: bool,
    /// Whether the file must be replaced before the next notice.
    is_stale: bool,
    doubts: Arc<Mutex<Doubts>>,
    /// Whether the file has the doubts of this open. No doubt is added later.
    has_doubts: bool,
    /// The topic's end offset, if the file has exactly the positions at that offset.
    current_at: Option<u64>,
    /// The encoded notices. Each lives as long as one of its saves is unfinished, and each update repeats it until then.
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

        self.len = Some(found.len);
        self.is_stale = !is_current && saved.is_ok();
        self.has_doubts = found.doubts == self.doubts.lock().positions;

        if is_current && self.has_doubts && !found.has_updates && found.length_at.is_some() {
            self.current_at = Some(end);
            self.length_at = found.length_at;
            self.initial_len = found.len;
        }
    }

    /// Makes the next update leave a file that has all positions in its first table.
    pub(crate) fn end_updates(&mut self) {
        self.length_at = None;
        if self.has_updates {
            self.current_at = None;
        }
    }

    /// Durably adds the doubts to the file. They cannot be computed again once the topic is restored.
    pub(crate) fn add_doubts(&mut self, catalog: &Catalog, queue: &Arc<Queue>, saved: &Saved) -> Result<()> {
        let doubts = self.doubts.lock().positions.clone();
        if doubts.is_empty() || self.has_doubts {
            return Ok(());
        }
        self.check_writable(catalog)?;

        if !self.append(catalog, &print_doubts(&doubts)).map_err(Error::storage)? {
            return self.rewrite(catalog, queue, saved);
        }
        self.has_doubts = true;
        Ok(())
    }

    /// Brings the file up to date, unless the positions are unreadable.
    pub(crate) fn update(&mut self, catalog: &Catalog, queue: &Arc<Queue>, saved: &Saved) -> Result<()> {
        // A save that finishes during these steps is in the notices, in the table, or in both.
        self.notices.retain(|notice| notice.strong_count() > 0);
        let notices: Vec<_> = self.notices.iter().filter_map(Weak::upgrade).collect();
        let end = end_offset(queue);
        let is_unchanged = saved.changed.lock().is_empty();
        if self.current_at == Some(end)
            && is_unchanged
            && self.intact_len(catalog).map_err(Error::storage)?.is_some()
        {
            return Ok(());
        }
        self.check_writable(catalog)?;

        // A record is visible shortly before its save takes effect.
        queue.commit_queued();
        let notices: String = notices.iter().map(|notice| notice.as_str()).collect();
        let changed = mem::take(&mut *saved.changed.lock());
        self.current_at = None;

        let written = match self.append_update(catalog, saved, end, &changed, &notices) {
            Ok(true) => Ok(()),
            Ok(false) => self.replace(catalog, saved, end, &notices),
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Err(error),
            Err(error) => {
                tracing::warn!(%error, "cannot extend the second copy of the consumer positions; rebuilding it");
                self.replace(catalog, saved, end, &notices)
            }
        };
        if let Err(error) = written {
            saved.changed.lock().extend(changed);
            return Err(Error::storage(error));
        }

        self.current_at = notices.is_empty().then_some(end);
        Ok(())
    }

    /// Durably appends the `changed` positions and the unfinished `notices`. Returns `false` if the file must be replaced.
    fn append_update(
        &mut self,
        catalog: &Catalog,
        saved: &Saved,
        end: u64,
        changed: &BTreeSet<String>,
        notices: &str,
    ) -> Result<bool, IoError> {
        let Some(length_at) = self.length_at else { return Ok(false) };
        let Some(len) = self.len else { return Ok(false) };
        debug_assert!(self.has_doubts && !self.is_stale, "the file lacks only the changed keys");

        let text = {
            let Ok(table) = &*saved.lock() else { return Ok(false) };
            let doubts = &mut self.doubts.lock().positions;
            for key in changed {
                if doubts.get(key) != table.get(key) {
                    doubts.remove(key);
                }
            }
            print_update(end, changed, table, doubts) + notices
        };

        let valid_len = len + text.len() as u64;
        if valid_len > 2 * self.initial_len + SLACK_BYTES || !self.append(catalog, &text)? {
            return Ok(false);
        }

        // A reader stops at an update beyond the length, so no notice may follow one.
        self.len = None;
        if !write_at(catalog, length_at, &print_length(valid_len))? {
            return Ok(false);
        }

        self.len = Some(valid_len);
        self.has_updates = true;
        Ok(true)
    }

    /// Replaces the file with all positions and the unfinished `notices`.
    fn replace(&mut self, catalog: &Catalog, saved: &Saved, end: u64, notices: &str) -> Result<(), IoError> {
        let Ok(table) = saved.lock().clone() else { return Ok(()) };
        self.doubts.lock().positions.retain(|key, position| table.get(key) == Some(position));
        let doubts = print_doubts(&self.doubts.lock().positions);
        let (start, length_at) = print_start(end, table);
        let text = start + &doubts + notices;

        self.len = None;
        FILE_LIMIT.replace(
            catalog.backend.names(),
            &catalog.dir.path().join(POSITIONS_SNAPSHOT),
            text.as_bytes(),
        )?;

        self.len = Some(text.len() as u64);
        self.length_at = Some(length_at);
        self.initial_len = text.len() as u64;
        self.has_updates = false;
        self.is_stale = false;
        self.has_doubts = true;
        self.fit_reserve(catalog);
        Ok(())
    }

    /// Works like [`update`](Self::update) without trusting the file.
    pub(crate) fn rewrite(&mut self, catalog: &Catalog, queue: &Arc<Queue>, saved: &Saved) -> Result<()> {
        self.current_at = None;
        self.length_at = None;
        self.update(catalog, queue, saved)
    }

    /// Durably adds the notices of `group` with one sync.
    pub(super) fn announce(
        &mut self,
        catalog: &Catalog,
        queue: &Arc<Queue>,
        saved: &Saved,
        group: &[Arc<Announcement>],
    ) -> Result<()> {
        self.check_writable(catalog)?;
        self.notices.retain(|notice| notice.strong_count() > 0);
        self.notices.extend(group.iter().map(|announcement| Arc::downgrade(&announcement.notice)));
        self.current_at = None;

        let text: String = group.iter().map(|announcement| announcement.notice.as_str()).collect();
        if self.is_stale || !self.append(catalog, &text).map_err(Error::storage)? {
            self.rewrite(catalog, queue, saved)?;
        }
        Ok(())
    }

    /// Durably writes `text` after the valid contents, or returns `false` if they are missing. The next call overwrites a
    /// failed write.
    fn append(&mut self, catalog: &Catalog, text: &str) -> Result<bool, IoError> {
        let Some(len) = self.intact_len(catalog)? else { return Ok(false) };
        if !write_at(catalog, len, text)? {
            return Ok(false);
        }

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

/// Durably writes `text` at `position`, or returns `false` if the file is missing.
fn write_at(catalog: &Catalog, position: u64, text: &str) -> Result<bool, IoError> {
    let file = match catalog.backend.open(&catalog.dir.path().join(POSITIONS_SNAPSHOT), OpenHow::Write) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        file => file?,
    };
    write_all(&*file, position, Bytes::copy_from_slice(text.as_bytes()).into())?;
    file.submit(Op::Flush { metadata: false }).wait().result?;
    Ok(true)
}
