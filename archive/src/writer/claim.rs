//! Deciding whether a directory may write to an archive.

use std::collections::BTreeMap;

use kseg_log::runtime::{Clock, SystemClock};
use kseg_store::internal::{Cut, POSITIONS_TOPIC, Source};

use super::isolation::{is_unreadable_partition, readable_cut};
use super::local::{Local, folder_id};
use super::{ATTEMPTS, Mode, Stop, Writer, retry};
use crate::manifest::{ArchiveManifest, Origin, topic_key};
use crate::{Error, Result};

/// The grace period of a new archive.
const GRACE_MS: i64 = 7 * 86_400_000;

impl Writer {
    /// Checks that the directory may write to the archive, and creates an archive that does not exist.
    pub(crate) fn claim(&mut self, source: &mut dyn Source) -> Result<()> {
        self.restrict_new(source).map_err(Error::local)?;
        self.head.bucket.expect_reply();
        self.head.refresh()?;
        let mut attempt = 0;
        retry(|| {
            attempt += 1;
            let cut = readable_cut(source, attempt)?;
            let manifest = self.take_over(source, &cut)?;
            for partition in cut.partitions.keys().filter(|partition| partition.topic != POSITIONS_TOPIC) {
                let compared = Local::list(source, &cut, partition).and_then(|local| {
                    let archived = manifest.partition(&local.key, partition.partition);
                    self.compare(&local, &mut archived.cloned().unwrap_or_default())
                });
                match compared {
                    // Each upload compares again, and leaves out a partition that it cannot read.
                    Err(Stop::Fatal(error)) if is_unreadable_partition(&error) => {}
                    Err(Stop::Changed(_)) if attempt >= ATTEMPTS => {}
                    Ok(_) => {}
                    Err(stop) => return Err(stop),
                }
            }
            Ok(())
        })?;
        self.head.check_conditional()?;
        self.head.ensure_copy()?;
        self.is_claimed = true;
        self.staged = self.manifest().map(|current| current.staged.clone()).unwrap_or_default();
        Ok(())
    }

    /// Returns the current manifest with the directory as its origin. Fails if it belongs to another directory.
    pub(super) fn take_over(&mut self, source: &dyn Source, cut: &Cut) -> Result<ArchiveManifest> {
        let (broker, attached) = (self.mode == Mode::Broker, self.mode == Mode::Attached);
        let id = source.ensure_id()?;
        let folder_id = (id.is_none() && !broker).then(|| folder_id(source.path())).flatten();
        let origin = Origin { id, broker, attached, folder_id };
        let Some(current) = self.head.manifest().cloned() else {
            // The first manifest precedes all other objects, so objects without a manifest show that it was lost.
            let mut first = ArchiveManifest::default();
            (first.origin, first.unfinished, first.written_ms) = (origin, true, SystemClock.now_ms());
            first.history.grace_ms = GRACE_MS;
            self.limits.apply(&mut first.history);
            if cut
                .partitions
                .values()
                .all(|span| span.offloaded.as_ref().is_none_or(|one| one.start >= span.start))
            {
                self.head.commit(first.clone())?;
            }
            return Ok(first);
        };
        let old = &current.origin;
        let shares_topic =
            cut.topics.iter().any(|(name, topic)| current.topics.contains_key(&topic_key(name, topic.id)));
        // All brokers of a cluster share topics, but only copies of a store do.
        let is_same = match (&old.id, &origin.id) {
            (Some(old), Some(new)) if old == new => true,
            (None, _) if current.topics.is_empty() => return Ok(with_origin(&current, origin)),
            (Some(_), Some(_)) if broker => shares_topic && self.force,
            // A directory that only tools have written has no id. The archive keeps its earlier topics.
            (None, _) => shares_topic || self.force || (folder_id.is_some() && folder_id == old.folder_id),
            _ => shares_topic,
        };
        let refused = |reason| Err(self.head.bucket.location.refused(reason));
        if !is_same || old.broker != broker {
            let advice = match old.id {
                None if old.broker == broker => {
                    "; if this is that directory and all its archived topics were deleted, run `kseg archive push --force`"
                }
                _ => "",
            };
            return refused(format!(
                "the archive belongs to another directory than {}; use another prefix, or restore the archive to a new \
                 directory and continue with that one{advice}",
                source.path().display()
            ));
        }
        if old.attached && !attached && source.is_locked() {
            return refused(format!(
                "{} is open, and uploads to this archive itself",
                source.path().display()
            ));
        }
        Ok(with_origin(&current, origin))
    }
}

fn with_origin(manifest: &ArchiveManifest, mut origin: Origin) -> ArchiveManifest {
    origin.id = origin.id.or_else(|| manifest.origin.id.clone());
    ArchiveManifest { origin, staged: BTreeMap::new(), ..manifest.clone() }
}
