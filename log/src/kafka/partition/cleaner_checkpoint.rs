//! A log's own entries in Kafka's checkpoints. A log outside a data directory has only that of the cleaner, in its own folder.
//!
//! The one in `cleaner-offset-checkpoint` explains gaps to readers. A Kafka broker and the tool trust all of them, so a truncation
//! must lower them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::checkpoint::print_offsets;

use crate::error::Result;
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::kafka::partition::Inner;
use crate::sync::Mutex;
use crate::sync::env::ProcessLocal;

type Turn = Mutex<()>;

/// A lock for each directory whose checkpoint is being changed. Standalone logs share nothing else.
static TURNS: ProcessLocal<Mutex<BTreeMap<PathBuf, Weak<Turn>>>> = ProcessLocal::new(Mutex::default);

/// Runs `change` while no other thread changes the cleaner checkpoint of `dir`.
pub fn with_cleaner_checkpoint<T>(dir: &Path, change: impl FnOnce() -> T) -> T {
    // Two logs can spell the same directory differently.
    let dir = std::path::absolute(dir.join(".")).unwrap_or_else(|_| dir.to_owned());

    let turns = TURNS.get();
    let mut turns = turns.lock();
    turns.retain(|_, turn| turn.strong_count() > 0);
    let turn = turns.get(&dir).and_then(Weak::upgrade).unwrap_or_default();
    turns.insert(dir, Arc::downgrade(&turn));
    drop(turns);

    let _turn = turn.lock();
    change()
}

impl Inner {
    /// Returns the directory whose checkpoints have the log's entries.
    pub(crate) fn checkpoint_dir(&self) -> &Path {
        self.data_dir.as_deref().unwrap_or(&self.dir)
    }

    /// Replaces the log's entry with the result of `change`, if that is another offset.
    pub(super) fn change_parent_checkpoint(
        &self,
        name: &str,
        change: impl FnOnce(Option<Offset>) -> Option<Offset>,
    ) -> Result<()> {
        // The entry does not belong to a future or stray copy of the partition.
        if self.data_dir.is_some() && !self.dir.ends_with(self.partition.to_string()) {
            return Ok(());
        }
        let (names, parent) = (self.backend.names(), self.checkpoint_dir());

        with_cleaner_checkpoint(parent, || {
            let mut file = OffsetCheckpoint::new(parent.join(name));
            let mut offsets = file.read(names)?;
            let stored = offsets.get(&self.partition).copied();
            let Some(offset) = change(stored).filter(|&offset| Some(offset) != stored) else { return Ok(()) };

            offsets.insert(self.partition.clone(), offset);
            let entries = offsets.iter().map(|(partition, &offset)| (partition, offset));
            if self.shared.is_some() || self.data_dir.is_none() || file.damage().is_some() {
                return file.write(names, entries);
            }

            // Another process can have another standalone log of this directory, so the temporary name is the log's own.
            let checksum = crc32c::crc32c(self.partition.to_string().as_bytes());
            let temporary = file.path.with_extension(format!("{checksum:08x}.tmp"));
            names.write(&temporary, &print_offsets(entries), true)?;
            names.rename(&temporary, &file.path)?;
            Ok(names.sync_dir(parent)?)
        })
    }

    /// Lowers the entries that a data directory has left for a log that is now standalone, and is being truncated to `end`.
    pub(super) fn lower_parent_checkpoints(&self, end: Offset) -> Result<()> {
        if self.shared.is_some() || !self.recorder.has_state() || self.data_dir.is_none() {
            return Ok(());
        }
        for name in [RECOVERY_POINTS, HIGH_WATERMARKS, LOG_STARTS] {
            self.change_parent_checkpoint(name, |stored| stored.min(Some(end)))?;
        }
        Ok(())
    }

    /// Lowers the entry of a compacted log after a truncation of sealed segments. kseg's own cleaner is safe without that.
    pub(super) fn lower_cleaner_checkpoint(&self, active_base: Offset) {
        if self.config().cleanup_policy.compact {
            self.reset_cleaner_checkpoint(active_base);
        }
    }

    /// Lowers the entry to `offset`, if there is one.
    pub(super) fn reset_cleaner_checkpoint(&self, offset: Offset) {
        let lowered = self.change_parent_checkpoint(CLEANER_OFFSETS, |stored| stored.min(Some(offset)));
        self.background_errors.note("cleaner-checkpoint", lowered);
    }
}
