//! Opening one log of a directory with a manifest on its own.
//!
//! A standalone log does not update the manifest, so its visit voids the claims. It must first honour them.

use std::path::{Path, PathBuf};

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;

use crate::error::{Error, Result};
use crate::files::manifest::{Condition, Visitor, record_visit};
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::own_files::MANIFEST;

/// A store whose manifest does not have the visit yet.
pub(crate) struct Takeover {
    root: PathBuf,
    /// The offset below which the log's records were durable, if the log protects them.
    pub(crate) durable_end: Offset,
}

impl Takeover {
    /// Returns `None` if no claim in `root` applies. If the log `protects` its records, fails if any partition lacks claimed ones.
    pub(crate) fn begin(
        backend: &dyn Backend,
        root: &Path,
        partition: &TopicPartition,
        protects: bool,
    ) -> Result<Option<Self>> {
        if backend.names().stat(&root.join(MANIFEST))?.is_none() {
            return Ok(None);
        }

        let snapshot = DirSnapshot::read(backend, root)?;
        let is_current = snapshot.stored.condition == Condition::Current;
        if !is_current && snapshot.stored.manifest.visitor != Some(Visitor::Log) {
            return Ok(None);
        }
        if !protects {
            return Ok(Some(Takeover { root: root.to_owned(), durable_end: Offset::ZERO }));
        }

        let durable_end = if is_current {
            check_claims(backend, &snapshot, partition)?;
            snapshot.durable_end(partition)
        } else {
            snapshot.recorded_offsets(backend)?.remove(partition).map(|offsets| offsets.end)
        };
        Ok(Some(Takeover { root: root.to_owned(), durable_end: durable_end.unwrap_or_default() }))
    }

    /// Durably records the visit. A [`Visitor::Log`] must have stored its own evidence.
    pub(crate) fn finish(self, backend: &dyn Backend, visitor: Visitor) -> Result<()> {
        record_visit(backend, &self.root, visitor)
    }
}

fn check_claims(backend: &dyn Backend, snapshot: &DirSnapshot, partition: &TopicPartition) -> Result<()> {
    if let Some(loss) = snapshot.journal_loss(backend)? {
        return Err(loss.into());
    }
    for claimed in snapshot.stored.manifest.partitions.keys() {
        if let Some(loss) = snapshot.partition_losses(backend, claimed)?.into_iter().next() {
            return Err(loss.into());
        }
    }
    snapshot.check_last_batch(backend, partition)?;

    if snapshot.has_topic_changes()? {
        let cause = "the directory was not closed; open and close it as a store or `LogDir` first";
        return Err(Error::Metadata { path: snapshot.root().to_owned(), cause: cause.to_owned() });
    }
    Ok(())
}
