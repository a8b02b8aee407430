//! The empty files that name the segments with known damage, so that the next open reads those segments again.
//!
//! A marker is only a hint, and needs no block.

use std::collections::BTreeSet;
use std::path::PathBuf;

use kseg_format::Offset;
use kseg_io_backends::OpenHow;
use kseg_log::internal::own_files::DAMAGED_PREFIX;
use kseg_log::internal::repair::RepairLog;
use kseg_log::{Log, Result};

/// The base offsets in the markers of one log.
#[derive(Debug, Default)]
pub(super) struct Markers {
    /// The markers that may exist.
    pub(super) possible: BTreeSet<Offset>,
    /// The markers that this run has made durable.
    durable: BTreeSet<Offset>,
}

impl Markers {
    /// Leaves markers for exactly the `damaged` segments. Does no I/O if they are unchanged.
    pub(super) fn set(&mut self, log: &Log, damaged: BTreeSet<Offset>) -> Result<()> {
        if self.possible == damaged && self.durable == damaged {
            return Ok(());
        }
        RepairLog(log).begin_change()?;
        let backend = log.backend();

        self.durable.retain(|base| damaged.contains(base));
        for &base in self.possible.difference(&damaged) {
            backend.names().remove(&path(log, base))?;
        }

        self.possible.clone_from(&damaged);
        for &base in damaged.difference(&self.durable) {
            backend.open(&path(log, base), OpenHow::Create)?;
        }

        match backend.names().sync_dir(log.dir()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Err(error.into()),
            synced => RepairLog(log).check_sync(synced)?,
        }
        self.durable = damaged;
        Ok(())
    }
}

fn path(log: &Log, base: Offset) -> PathBuf {
    log.dir().join(format!("{DAMAGED_PREFIX}{:020}", base.get()))
}
