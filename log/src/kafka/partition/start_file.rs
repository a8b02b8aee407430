//! Changing the [file](crate::files::start_file) that stores the log start offset.

use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Verdict;

use crate::error::Result;
use crate::files::start_file::{StartFile, Stored, print};
use crate::kafka::partition::Inner;
use crate::own_files::LOG_START;

impl Inner {
    pub(crate) fn raise_start_file(&self, offset: Offset) -> Result<()> {
        if Some(offset) > self.start_file.offset() {
            self.withdraw_close()?;
        }

        let (mut stored, names) = (self.start_file.stored.lock(), self.backend.names());
        let mut lines = stored.lines;
        if Some(offset) > stored.offset() {
            lines[usize::from(lines[0] > lines[1])] = Some(offset);
        } else if stored.synced {
            return Ok(());
        }

        let path = self.dir.join(LOG_START);
        stored.is_in_doubt = true;
        if let Err(error) = names.write(&path, lines.map(print).concat().as_bytes(), true) {
            // An empty file would look damaged.
            if error.verdict() == Verdict::NoSpace && stored.offset().is_none() {
                drop(names.remove(&path));
            }
            return Err(error.into());
        }
        if !stored.synced {
            names.sync_dir(&self.dir)?;
        }
        *stored = Stored { lines, synced: true, is_in_doubt: false };
        Ok(())
    }

    /// Works like [`raise_start_file`](Self::raise_start_file) with the disk space of the obsolete file `spare`.
    pub(super) fn raise_start_file_in(&self, spare: &Path, offset: Offset) -> Result<()> {
        let mut stored = self.start_file.stored.lock();
        let lines = [stored.offset().max(Some(offset)), None];

        self.recycle(spare, &self.dir.join(LOG_START), lines.map(print).concat().as_bytes())?;
        *stored = Stored { lines, synced: true, is_in_doubt: false };
        Ok(())
    }

    /// Makes the stored offset durable. After a crash or a failed sync, it may be only in the page cache.
    pub(crate) fn persist_start_file(&self) -> Result<()> {
        self.start_file.offset().map_or(Ok(()), |offset| self.raise_start_file(offset))
    }

    /// Takes back the offset of a failed deletion, which the record of the close would not vouch for.
    pub(super) fn settle_start_file(&self) -> Result<()> {
        let stored = self.start_file.stored.lock();
        if !stored.is_in_doubt {
            return Ok(());
        }

        let names = self.backend.names();
        let path = self.dir.join(LOG_START);
        let restored = match stored.offset() {
            Some(_) => names.write(&path, stored.lines.map(print).concat().as_bytes(), true),
            None => names.remove(&path).and_then(|_| names.sync_dir(&self.dir)),
        };
        self.tolerate_full_disk(restored.map_err(Into::into))
    }

    /// Lowers the stored offset if the log ends below it. Any other offset above the log start is a deletion in progress.
    pub(crate) fn limit_start_file(&self) -> Result<()> {
        if self.start_file.offset() > Some(self.log_end()) { self.lower_start_file() } else { Ok(()) }
    }

    /// Lowers the stored offset after a truncation. This must succeed before the next append reuses offsets.
    pub(crate) fn lower_start_file(&self) -> Result<()> {
        let (mut stored, start) = (self.start_file.stored.lock(), self.marks().log_start);
        if stored.offset() > Some(start) {
            StartFile::create(&*self.backend, &self.dir, start)?;
            *stored = Stored { lines: [Some(start), None], synced: true, is_in_doubt: false };
            self.deleted.forget();
        }
        Ok(())
    }
}
