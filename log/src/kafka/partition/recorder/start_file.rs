//! Changing the [file](crate::files::start_file) that stores the log start offset.

use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Verdict;

use crate::error::Result;
use crate::files::start_file::{StartFile, Stored, print};
use crate::kafka::partition::Inner;
use crate::own_files::LOG_START;

impl StartFile {
    /// Makes the file durable with at least `offset`. After a crash or a failed sync, it may be only in the page cache.
    pub(super) fn raise(&self, log: &Inner, offset: Offset) -> Result<()> {
        let mut stored = self.stored.lock();
        let mut lines = stored.lines;
        if Some(offset) > stored.offset() {
            lines[usize::from(lines[0] > lines[1])] = Some(offset);
        } else if stored.synced {
            return Ok(());
        }

        let (names, path) = (log.backend.names(), log.dir.join(LOG_START));
        stored.is_in_doubt = true;
        if let Err(error) = names.write(&path, lines.map(print).concat().as_bytes(), true) {
            // An empty file would look damaged.
            if error.verdict() == Verdict::NoSpace && stored.offset().is_none() {
                drop(names.remove(&path));
            }
            return Err(error.into());
        }
        if !stored.synced {
            names.sync_dir(&log.dir)?;
        }
        *stored = Stored { lines, synced: true, is_in_doubt: false };
        Ok(())
    }

    /// Works like [`raise`](Self::raise) with the disk space of the obsolete file `spare`.
    pub(super) fn raise_in(&self, log: &Inner, spare: &Path, offset: Offset) -> Result<()> {
        let mut stored = self.stored.lock();
        let lines = [stored.offset().max(Some(offset)), None];

        log.recycle(spare, &log.dir.join(LOG_START), lines.map(print).concat().as_bytes())?;
        *stored = Stored { lines, synced: true, is_in_doubt: false };
        Ok(())
    }

    /// Takes back the offset that a failed call may have written.
    pub(super) fn settle(&self, log: &Inner) -> Result<()> {
        let stored = self.stored.lock();
        if !stored.is_in_doubt {
            return Ok(());
        }

        let (names, path) = (log.backend.names(), log.dir.join(LOG_START));
        let restored = match stored.offset() {
            Some(_) => names.write(&path, stored.lines.map(print).concat().as_bytes(), true),
            None => names.remove(&path).and_then(|_| names.sync_dir(&log.dir)),
        };
        Ok(restored?)
    }

    /// Lowers the stored offset to the log start.
    pub(super) fn lower(&self, log: &Inner) -> Result<()> {
        let mut stored = self.stored.lock();
        let start = log.marks().log_start;
        if stored.offset() > Some(start) {
            StartFile::create(&*log.backend, &log.dir, start)?;
            *stored = Stored { lines: [Some(start), None], synced: true, is_in_doubt: false };
            log.deleted.forget();
        }
        Ok(())
    }
}
