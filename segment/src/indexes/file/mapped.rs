//! Keeps an index in a memory map, as Kafka does, if the backend [selects that](kseg_io_backends::FileCaps::mapped_indexes).
//!
//! Only lookups and appends use the map. Every other operation unmaps the index first. An index that cannot be mapped, for
//! example on a full disk, works without a map.

use kseg_index::internal::round_down;
use kseg_io_backends::internal::page_size;
use kseg_io_backends::{MapAccess, MappedRegion, Op, OpenHow, Reserve, Verdict};

use super::view::Kind;
use super::write::set_len;
use super::{LazyIndex, OpenIndex, Storage, last_block};
use crate::error::Result;
use crate::indexes::blocks::Blocks;

impl<K: Kind> LazyIndex<K> {
    /// Makes a valid, open index [ready](Self::is_ready).
    pub(crate) fn map_for_lookups(&mut self) {
        if self.is_ready() {
            return;
        }

        let used = self.used();
        let map = || -> Result<MappedRegion> {
            self.write()?;
            Ok(self.reopen(OpenHow::Read, used)?.0.map(used, MapAccess::Read)?)
        };
        self.use_map((used > 0 && !self.is_unsaved()).then(map).and_then(Result::ok));
    }

    /// Maps the entries and space for `more` of them. Returns `false` if the index has no map afterwards.
    pub(super) fn map_for_appends(&mut self, more: usize) -> bool {
        self.unmap();
        let Some(open) = self.open.as_ref().filter(|open| open.prefers_map && !open.is_unsaved) else {
            return false;
        };

        // A store raises `SIGBUS` unless its whole folio has disk space. Folios are aligned to their size, a power of two.
        let len = Self::size_with(open, more).next_power_of_two().max(page_size() as usize);
        let map = self.allocate_and_map(open, round_down(len, K::ENTRY_LEN).min(open.capacity));
        self.use_map(map.ok())
    }

    fn allocate_and_map(&self, open: &OpenIndex, len: usize) -> Result<MappedRegion> {
        self.write()?;
        let mut state = open.file.lock();
        let file = self.open_for_change(&mut state)?;

        let reserve = |start: usize, how| {
            file.submit(Op::Reserve { range: start as u64..len as u64, how }).wait().result
        };
        match reserve(0, Reserve::Blocks) {
            Err(error) if error.verdict() == Verdict::Unsupported => reserve(state.written, Reserve::Zeroed)?,
            reserved => reserved?,
        };
        state.has_slot = true;

        if state.len < len as u64 {
            set_len(&*file, len as u64)?;
            state.len = len as u64;
        }
        Ok(file.map(len, MapAccess::Write)?)
    }

    /// Ends an attempt to map the index, and returns whether it has succeeded.
    fn use_map(&mut self, map: Option<MappedRegion>) -> bool {
        let Some(open) = &mut self.open else { return false };
        open.is_map_due = false;

        let Some(map) = map else { return false };
        open.room = map.len();
        open.storage = Storage::Mapped(map);
        true
    }

    /// Replaces the map, if there is one, with a copy of its last block.
    pub(super) fn unmap(&mut self) {
        let Some(open) = self.open.as_mut().filter(|open| matches!(open.storage, Storage::Mapped(_))) else {
            return;
        };

        let used = open.used();
        let blocks = Blocks::new(used);
        if used > 0 {
            blocks.insert(used - 1, &open.copy(last_block(used)));
        }

        open.storage = Storage::Blocks(blocks);
        open.room = used;
        open.is_map_due = true;
        open.file.lock().written = used;
    }
}
