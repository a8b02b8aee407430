//! Copies of a batch's records, a bounded amount at a time.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::mem;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use kseg_format::{Batch, BatchHeader, OwnedRecord};

use crate::error::{Error, Result};
use crate::memory;
use crate::source::Located;

/// The memory at which a page is full.
const PAGE_BYTES: usize = 8 << 20;

/// A record with the header of its batch.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) record: OwnedRecord,
    pub(super) batch: BatchHeader,
}

pub(super) type Page = VecDeque<Entry>;

/// Copies the records of a batch to the empty `page`. If they do not fit, it stays empty and the result provides them.
pub(super) fn read(found: &Located<'_>, scratch: &mut Vec<u8>, page: &mut Page) -> Result<Option<Pages>> {
    if copy(found, scratch, page, |_| false)? {
        return Ok(None);
    }

    *page = Page::new();
    *scratch = Vec::new();
    Pages::start(found).map(Some)
}

/// Copies records while `turn` empties each full page and returns `true`. Returns whether all were copied.
fn copy(
    found: &Located<'_>,
    scratch: &mut Vec<u8>,
    page: &mut Page,
    turn: impl Fn(&mut Page) -> bool,
) -> Result<bool> {
    let mut used = 0;
    let stopped = found.each(scratch, |record| {
        if used >= PAGE_BYTES {
            if !turn(page) {
                return Ok(Break(()));
            }
            used = 0;
        }

        memory::check_copy(record)?;
        used += size_of::<Entry>() + memory::owned_size(record);
        page.push_back(Entry { record: (*record).into(), batch: *found.batch.header() });
        Ok(Continue(()))
    })?;
    Ok(stopped.is_none())
}

/// The pages of a large batch.
///
/// A decompressor borrows its batch, so a thread holds both between pages. The thread runs only while the caller waits,
/// which keeps the memory checks valid. It ends when this value is dropped.
pub(super) struct Pages {
    requests: Sender<()>,
    full_pages: Receiver<Page>,
    /// The thread, which returns the last page.
    reader: JoinHandle<Result<Page>>,
}

impl Pages {
    fn start(found: &Located<'_>) -> Result<Pages> {
        let Located { batch, from, path, position } = *found;
        let mut bytes = Vec::new();
        bytes
            .try_reserve_exact(batch.size())
            .map_err(|_| Error::io(path, "read", ErrorKind::OutOfMemory.into()))?;
        bytes.extend_from_slice(batch.as_bytes());

        let path = path.to_owned();
        let (requests, requested) = mpsc::channel();
        let (sender, full_pages) = mpsc::channel();
        let read = move || {
            let batch = Batch::parse(&bytes).map_err(|error| Error::batch(&path, position, None, &error))?;
            let batch = batch.skip_checksum().into();
            let turn = |page: &mut Page| sender.send(mem::take(page)).is_ok() && requested.recv().is_ok();
            let mut page = Page::new();
            if requested.recv().is_ok() {
                copy(&Located { batch, from, path: &path, position }, &mut Vec::new(), &mut page, turn)?;
            }
            Ok(page)
        };

        let reader = thread::Builder::new()
            .spawn(read)
            .map_err(|error| Error::io(found.path, "start a thread", error))?;
        Ok(Pages { requests, full_pages, reader })
    }

    /// Replaces `page` with the next one. Returns the remaining pages, if any.
    pub(super) fn next_into(self, page: &mut Page) -> Result<Option<Pages>> {
        if self.requests.send(()).is_ok()
            && let Ok(full) = self.full_pages.recv()
        {
            *page = full;
            return Ok(Some(self));
        }

        *page = self.reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(None)
    }
}
