//! Carries a check that found no loss over to later readers of the same segments.
//!
//! | Change since the check | Work for a new reader |
//! |---|---|
//! | None | Compares stamps |
//! | Commits and flushes of a running writer | Checks the new claims of the manifest, and the journal's mark |
//! | Any other | A full check, which also reports any error |

use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::RECOVERY_POINTS;
use kseg_format::metadata_files::CleanShutdown;
use kseg_format::{Offset, Uuid};
use kseg_journal::Mark;

use super::cache::settled_stamps;
use super::journal::locate;
use super::layout::{Layout, SegmentSet};
use super::partition::Partition;
use super::snapshot::{DirSnapshot, Stamp};
use crate::files::dir_lock;
use crate::files::manifest::{ManifestCursor, SegmentClaim};
use crate::own_files::{MANIFEST, TOPIC_CHANGES, TOPICS};

/// The files of a data directory that a check for losses reads.
const SHARED_FILES: [&str; 7] = [
    MANIFEST,
    CleanShutdown::FILE_NAME,
    TOPIC_CHANGES,
    TOPICS,
    RECOVERY_POINTS,
    kseg_journal::internal::FILE_NAMES[0],
    kseg_journal::internal::FILE_NAMES[1],
];

/// The state of the files that decide whether a partition has lost records.
#[derive(Clone)]
pub(super) struct Evidence {
    pub(super) segments: Arc<SegmentSet>,
    pub(super) topic_id: Option<Uuid>,
    has_writer: bool,
    /// The shared files and, without a writer, the active segment. `None` unless all are settled.
    stamps: Option<Vec<Stamp>>,
}

impl Evidence {
    /// Returns the current state, or `None` if only a full check can judge it.
    pub(super) fn of(partition: &Partition) -> Option<Evidence> {
        let backend = &*partition.backend;
        let root = &partition.journal.as_ref()?.root;
        Stamp::settled(backend, &partition.dir)?;
        partition.check_parked().ok()?;

        let (.., final_claim) = partition.stored_start();
        let segments = Layout::default().current_set(partition, final_claim).ok()?;

        let has_writer = dir_lock::is_locked(backend.names(), root);
        let mut stamps = settled_stamps(backend, root, &SHARED_FILES);
        if !has_writer && let Some(active) = segments.segments.last() {
            stamps.as_mut()?.push(Stamp::settled(backend, &active.path)?);
        }
        Some(Evidence { segments, topic_id: partition.topic_id(), has_writer, stamps })
    }
}

/// A state in which a partition had no loss.
#[derive(Clone)]
pub(super) struct Intact {
    evidence: Evidence,
    /// Each reader compares it with the end of the log, which covers the active segment.
    pub(super) durable_end: Option<Offset>,
    pub(super) mark: Option<Mark>,
    /// Set while a writer maintains the manifest.
    cursor: Option<ManifestCursor>,
}

impl Intact {
    /// Returns the state to keep if the full check that follows finds no loss.
    pub(super) fn before_check(partition: &Partition, evidence: Evidence) -> Option<Intact> {
        let (root, id) = locate(&partition.dir)?;
        let snapshot = DirSnapshot::load(&*partition.backend, &root).ok()?;

        let growing = if evidence.has_writer { snapshot.manifest_bytes() } else { None };
        let cursor = growing.and_then(|file| ManifestCursor::at_end(&snapshot.stored, file));
        Some(Intact {
            evidence,
            durable_end: snapshot.durable_end(&id),
            mark: snapshot.stored.manifest.journal,
            cursor,
        })
    }

    /// Extends the result to the state `now`. Returns `None` if that takes a full check.
    pub(super) fn renew(mut self, partition: &Partition, now: &Evidence) -> Option<Intact> {
        let known = &self.evidence;
        let is_same_log = Arc::ptr_eq(&known.segments, &now.segments)
            && known.topic_id == now.topic_id
            && known.has_writer == now.has_writer;
        if !is_same_log {
            return None;
        }

        if now.stamps.is_none() || known.stamps != now.stamps {
            self.follow_writer(partition)?;
            self.evidence = now.clone();
        }
        Some(self)
    }

    /// Takes over the new claims of a running writer. Returns `None` unless the files meet them.
    fn follow_writer(&mut self, partition: &Partition) -> Option<()> {
        let backend = &*partition.backend;
        let (root, id) = locate(&partition.dir)?;
        let cursor = self.cursor.as_mut()?;
        let sequence = cursor.sequence;
        let added = cursor.read(backend, &root, &id, self.durable_end.unwrap_or_default())?.manifest;

        // Each new frame is followed by the current mark, if there is one.
        self.mark = if cursor.sequence > sequence { added.journal } else { added.journal.or(self.mark) };
        if let Some(mark) = self.mark
            && mark.find_lost_file(backend, &root).ok()?.is_some()
        {
            return None;
        }

        if added.topics.contains_key(&id.topic) || added.unresolved.contains_key(&id) {
            return None;
        }
        let claim = added.partitions.get(&id)?;
        self.durable_end = Some(claim.offsets.end);

        let files = &self.evidence.segments.segments;
        let is_present = |claimed: &SegmentClaim| {
            let found = files.binary_search_by_key(&claimed.offsets.start, |file| file.base);
            found.is_ok_and(|at| files[at].next_base.is_none() || files[at].size == claimed.size)
        };
        claim.segments.as_ref()?.iter().all(is_present).then_some(())
    }
}
