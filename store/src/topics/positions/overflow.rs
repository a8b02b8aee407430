//! Positions that were saved while the internal topic could not grow. They take precedence over the topic.
//!
//! The whole table is written in place to two files, one after the other. Any number of saves needs no new space, and a torn
//! or damaged file leaves the other one. `docs/on-disk-format.md` describes the files.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::Kind;
use kseg_io_backends::{IoError, OpenHow};
use kseg_log::internal::own_files::POSITIONS_SNAPSHOT;

use super::encoding::{FILE_LIMIT, parse, print};
use crate::space::reserve::Permit;
use crate::sync::Mutex;

use crate::write::save::Table;
use crate::{Backend, Error, Result};

/// The size up to which the table takes new consumers. The rest of the reserve is needed to open the store and to delete records.
const TABLE_BYTES: usize = 64 << 10;
/// The additional size for each partition, with which the reserve grows too.
const PARTITION_BYTES: usize = 256;

const FILE_NAMES: [&str; 2] = ["kseg-positions.0", "kseg-positions.1"];

/// The bytes of a file and the table in them.
type Contents = (Vec<u8>, Table);

pub(crate) struct Overflow {
    /// Held during a write, but never while waiting for an append.
    files: Mutex<Files>,
    /// The durable table. Never held across I/O.
    table: Mutex<Durable>,
    /// Held during a drain and a save. A busy consumer would otherwise keep its position here for ever.
    changing: Mutex<()>,
}

struct Durable {
    table: Table,
    /// Whether a write has failed, so that a file may hold another table. The next write replaces that file.
    in_doubt: bool,
}

struct Files {
    /// Whether the store has given up its lock.
    closed: bool,
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    /// The number of the last durable write, or 0 if there is none. Its parity selects the file.
    sequence: u64,
    /// The length to which files are padded, because a shorter file would give up blocks.
    len: usize,
    /// The number of files whose name is known to be durable.
    named: u8,
    /// Whether each file existed when the store was opened.
    existed: [bool; 2],
}

impl Overflow {
    pub(crate) fn load(backend: Arc<dyn Backend>, dir: &Path) -> Result<Arc<Overflow>> {
        let (files, newest) = Files::read(backend, dir)?;
        if let Some((bytes, _)) = &newest {
            // After a crash the newest table may be only in the page cache, and the next save overwrites the other one.
            let names = files.backend.names();
            let written = names.write(&files.path(files.sequence), bytes, true);
            written.and_then(|()| names.sync_dir(dir)).map_err(Error::storage)?;
        }

        let table = newest.map(|(_, table)| table).unwrap_or_default();
        Ok(Arc::new(Overflow {
            files: Mutex::new(files),
            table: Mutex::new(Durable { table, in_doubt: false }),
            changing: Mutex::new(()),
        }))
    }

    /// Returns the table in `dir` without changing any file.
    pub(crate) fn read(backend: Arc<dyn Backend>, dir: &Path) -> Result<Table> {
        Ok(Files::read(backend, dir)?.1.map(|(_, table)| table).unwrap_or_default())
    }

    /// Returns the names and contents of the files of a closed store with this `table`.
    pub(crate) fn files(table: &Table) -> [(&'static str, Vec<u8>); 2] {
        let contents = if table.is_empty() { Vec::new() } else { print(1, table).into_bytes() };
        [(FILE_NAMES[0], Vec::new()), (FILE_NAMES[1], contents)]
    }

    pub(crate) fn get(&self, key: &str) -> Option<u64> {
        self.table.lock().table.get(key).copied()
    }

    /// Returns whether the files could replace a position that is saved in the topic under `key`.
    pub(crate) fn overrides(&self, key: &str) -> bool {
        let durable = self.table.lock();
        durable.in_doubt || durable.table.contains_key(key)
    }

    pub(crate) fn table(&self) -> Table {
        self.table.lock().table.clone()
    }

    /// Returns the size that any reserve of a store with this number of `partitions` covers.
    pub(super) fn size_max(partitions: usize) -> usize {
        TABLE_BYTES + partitions * PARTITION_BYTES
    }

    /// Saves a position. Fails as a full disk if a further key takes the table beyond `size_max`.
    pub(super) fn save(&self, key: String, offset: u64, size_max: usize) -> Result<()> {
        let _changing = self.changing.lock();
        let mut table = self.table();
        let is_new = table.insert(key.clone(), offset).is_none();
        if is_new && print(0, &table).len() > size_max {
            let path = self.files.lock().path(0);
            return Err(Error::storage(IoError::new("write", path, ErrorKind::StorageFull.into())));
        }

        self.update(|table| table.extend([(key, offset)]))
    }

    /// Saves a position if the table still [overrides](Self::overrides) it after any running drain. Returns whether it did.
    pub(crate) fn save_if_overriding(&self, key: &str, offset: u64) -> Result<bool> {
        let _changing = self.changing.lock();
        if !self.overrides(key) {
            return Ok(false);
        }
        self.update(|table| table.extend([(key.to_owned(), offset)])).map(|()| true)
    }

    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) -> Result<()> {
        self.update(|table| table.retain(|key, _| keep(key)))
    }

    /// Removes a position after `remove_older` has removed the one that it overrides.
    pub(crate) fn remove(&self, key: &str, remove_older: impl FnOnce() -> Result<()>) -> Result<()> {
        let _changing = self.changing.lock();
        remove_older()?;
        self.update(|table| _ = table.remove(key))
    }

    /// Passes the positions to `store`, and then removes them.
    pub(crate) fn drain(&self, store: impl FnOnce(Table) -> Result<()>) -> Result<()> {
        let _changing = self.changing.lock();
        Some(self.table()).filter(|table| !table.is_empty()).map_or(Ok(()), store)?;
        self.update(Table::clear)
    }

    /// Waits for a running write and rejects later ones.
    ///
    /// # Errors
    /// Fails if a file of positions cannot be created, unless the disk is full.
    pub(crate) fn close(&self) -> Result<()> {
        // If this fails too, a failed save may take effect. No later save of any position has succeeded.
        let _ = self.update(|_| {});

        let mut files = self.files.lock();
        let was_closed = std::mem::replace(&mut files.closed, true);
        if was_closed { Ok(()) } else { files.create_missing() }
    }

    /// Changes the table durably. After an error it is unchanged.
    fn update(&self, change: impl FnOnce(&mut Table)) -> Result<()> {
        let mut files = self.files.lock();
        if files.closed {
            return Err(Error::Closed { path: files.dir.clone() });
        }
        let mut table = self.table();
        change(&mut table);
        let durable = self.table.lock();
        if table == durable.table && !durable.in_doubt {
            return Ok(());
        }
        drop(durable);
        files.write(&table).inspect_err(|_| self.table.lock().in_doubt = true)?;
        if !table.is_empty()
            && let Err(error) = files.write(&table)
        {
            tracing::warn!(%error, "cannot write the second copy of the consumer positions");
        }

        *self.table.lock() = Durable { table, in_doubt: false };
        Ok(())
    }
}

impl Files {
    fn read(backend: Arc<dyn Backend>, dir: &Path) -> Result<(Files, Option<Contents>)> {
        let mut this = Files {
            closed: false,
            backend,
            dir: dir.to_owned(),
            sequence: 0,
            len: 0,
            named: 0,
            existed: [false; 2],
        };
        let mut newest = None;
        for slot in 0..2 {
            // Both files are usually empty.
            let (names, path) = (this.backend.names(), this.path(slot));
            let bytes = match names.stat(&path).map_err(Error::storage)? {
                Some(stat) if stat.len > 0 || stat.kind != Kind::File => {
                    FILE_LIMIT.read(names, &path).map_err(Error::storage)?
                }
                stat => stat.map(|_| Vec::new()),
            };
            this.existed[slot as usize] = bytes.is_some();
            let bytes = bytes.unwrap_or_default();
            this.len = this.len.max(bytes.len());
            if let Some((sequence, table, _)) = parse(&bytes)
                && sequence > this.sequence
            {
                (this.sequence, newest) = (sequence, Some((bytes, table)));
            }
        }
        Ok((this, newest))
    }

    fn write(&mut self, table: &Table) -> Result<()> {
        let (backend, _permit) = (self.backend.clone(), Permit::new());
        let (names, next) = (backend.names(), self.sequence.wrapping_add(1));
        if table.is_empty() {
            // Empty the older table first, so that it cannot become the newest. The files stay, because a second copy of
            // the store would not remove those of the first.
            for path in [next, self.sequence].map(|sequence| self.path(sequence)) {
                if names.stat(&path).map_err(Error::storage)?.is_some() {
                    names.write(&path, &[], true).map_err(Error::storage)?;
                }
            }

            self.named = 0;
            (self.sequence, self.len) = (0, 0);
            return Ok(());
        }
        let mut bytes = print(next, table).into_bytes();
        self.len = self.len.max(bytes.len());
        bytes.resize(self.len, 0);
        names.write(&self.path(next), &bytes, true).map_err(Error::storage)?;
        if self.named < 2 {
            names.sync_dir(&self.dir).map_err(Error::storage)?;
            self.named += 1;
        }
        self.sequence = next;
        Ok(())
    }

    /// Creates all files of positions in a store that is closing, so that a copy of it replaces any later positions.
    fn create_missing(&self) -> Result<()> {
        if self.existed == [true; 2] {
            return Ok(());
        }

        // After an error, the next close misses the last file and starts again.
        for name in [POSITIONS_SNAPSHOT].into_iter().chain(FILE_NAMES) {
            match self.backend.open(&self.dir.join(name), OpenHow::Create).map_err(Error::storage) {
                Err(error) if error.is_disk_full() => break,
                opened => drop(opened?),
            }
        }
        Ok(())
    }

    fn path(&self, sequence: u64) -> PathBuf {
        self.dir.join(FILE_NAMES[(sequence % 2) as usize])
    }
}
