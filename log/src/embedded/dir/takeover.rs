//! Opening one log of a directory with a manifest on its own.
//!
//! A standalone log does not update the manifest, so its open voids the claims. It must first honour them.

use std::path::{Path, PathBuf};

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;

use crate::error::{Error, Result};
use crate::files::config::topic_changes::ChangeLog;
use crate::files::manifest::Condition;
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::own_files::MANIFEST;

/// A directory whose manifest has been checked, and still has its seal.
pub(crate) struct Takeover {
    root: PathBuf,
    change_log: ChangeLog,
    /// The offset below which the log's records were durable.
    pub(crate) durable_end: Offset,
}

impl Takeover {
    /// Fails if any partition in `root` lacks claimed records. Returns `None` if no claim applies.
    pub(crate) fn begin(
        backend: &dyn Backend,
        root: &Path,
        partition: &TopicPartition,
    ) -> Result<Option<Self>> {
        if backend.names().stat(&root.join(MANIFEST))?.is_none() {
            return Ok(None);
        }
        let snapshot = DirSnapshot::read(backend, root)?;
        if snapshot.stored.condition != Condition::Current {
            return Ok(None);
        }

        if let Some(loss) = snapshot.journal_loss(backend)? {
            return Err(loss.into());
        }
        for claimed in snapshot.partitions() {
            if let Some(loss) = snapshot.partition_losses(backend, claimed)?.into_iter().next() {
                return Err(loss.into());
            }
        }
        snapshot.check_last_batch(backend, partition)?;

        let change_log = snapshot.change_log()?;
        if change_log.is_sealed() && !change_log.has_only_seal() {
            let cause = "the directory was not closed; open and close it as a store or `LogDir` first";
            return Err(Error::Metadata { path: root.to_owned(), cause: cause.to_owned() });
        }

        let durable_end = snapshot.durable_end(partition).unwrap_or(Offset::ZERO);
        Ok(Some(Takeover { root: root.to_owned(), change_log, durable_end }))
    }

    /// Durably removes the seal of a directory that was not closed. The log must have stored its own evidence.
    pub(crate) fn finish(mut self, backend: &dyn Backend) -> Result<()> {
        if self.change_log.is_sealed() {
            self.change_log.remove_seal(backend, &self.root)?;
            backend.names().sync_dir(&self.root)?;
        }
        Ok(())
    }
}
