//! Holds back the background maintenance of a backup that is opened only to be read.
//!
//! Retention would otherwise delete the records of an old backup a second after it is opened for a check.

use std::fmt;
use std::sync::{Arc, Weak};

use kseg_log::directory::parse_dir_name;
use kseg_log::runtime::{Scheduler, Task};

use super::manifest::BackupManifest;
use crate::sync::Mutex;
use crate::topics::catalog::Catalog;
use crate::topics::positions::{self, Positions};
use crate::write::save::Table;

/// A scheduler that postpones its tasks while the store is an unchanged backup.
pub(crate) struct Standby {
    this: Weak<Standby>,
    inner: Arc<dyn Scheduler>,
    backup: Arc<Mutex<Option<Backup>>>,
}

/// An open store, and its state as a backup.
struct Backup {
    catalog: Arc<Catalog>,
    positions: Arc<Positions>,
    manifest: BackupManifest,
    saved: Table,
}

impl Standby {
    pub(crate) fn new(inner: Arc<dyn Scheduler>) -> Arc<Standby> {
        Arc::new_cyclic(|this| Standby { this: this.clone(), inner, backup: Arc::new(Mutex::new(None)) })
    }

    pub(crate) fn is_postponing(&self) -> bool {
        self.backup.lock().as_ref().is_some_and(Backup::is_unchanged)
    }

    /// Starts to postpone tasks if the recovered store is a backup.
    pub(crate) fn watch(&self, catalog: &Arc<Catalog>, positions: &Arc<Positions>) {
        // No backup can update a directory with an unreadable manifest, so it is an ordinary store.
        let Ok(Some(manifest)) = BackupManifest::read(&*catalog.backend, catalog.dir.path()) else { return };
        let saved = positions.all();
        *self.backup.lock() =
            Some(Backup { catalog: catalog.clone(), positions: positions.clone(), manifest, saved });
    }
}

impl Scheduler for Standby {
    fn schedule(&self, name: &'static str, delay_ms: u64, task: Task) {
        let (this, backup) = (self.this.clone(), self.backup.clone());
        let gated = move || {
            let mut backup = backup.lock();
            backup.take_if(|backup| !backup.is_unchanged());
            let is_due = backup.is_none();
            drop(backup);

            if is_due {
                task();
            } else if let Some(this) = this.upgrade() {
                this.schedule(name, delay_ms.max(1), task);
            }
        };
        self.inner.schedule(name, delay_ms, Box::new(gated));
    }
}

impl fmt::Debug for Standby {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Standby").field(&self.inner).finish()
    }
}

impl Backup {
    /// Returns whether the topics, their settings and ends, and the positions are those of the backup. Does no I/O.
    fn is_unchanged(&self) -> bool {
        let Backup { catalog, manifest, .. } = self;
        let is_public = |name: &&String| *name != positions::TOPIC;
        if !catalog.names().iter().filter(is_public).eq(manifest.topics.keys().filter(is_public)) {
            return false;
        }

        let has_settings = manifest.topics.iter().all(|(name, entry)| {
            catalog.get(name).is_none_or(|topic| *topic.settings.lock() == entry.config)
        });
        let has_ends = manifest.partitions.iter().all(|(folder, copy)| {
            let Ok((partition, _)) = parse_dir_name(folder) else { return false };
            let end = catalog.end_offset(
                &partition.topic,
                &copy.id.to_string(),
                partition.partition.unsigned_abs(),
            );
            partition.topic == positions::TOPIC || end == Some(copy.end.unsigned_abs())
        });
        has_settings && has_ends && self.positions.all() == self.saved
    }
}
