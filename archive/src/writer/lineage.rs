//! Deciding whether a partition continues the archived one.
//!
//! A later end offset shows nothing, because an old copy can grow too. The partition needs one of these proofs:
//!
//! | Proof | Case |
//! |---|---|
//! | It has the last archived batch. | The usual one |
//! | It is the folder of the last upload, and no copy of it. | Compaction or a deletion has removed that batch. |
//! | It has offloaded that batch, or was restored with it. | The folder has also moved. |
//!
//! A copy is recognized by the inode and creation time of the folder, which a rollback of the whole disk keeps.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_store::internal::Source;

use super::local::{Local, Match};
use super::{Mode, Stop, Writer};
use crate::manifest::{BatchId, Partition, RESTORED_FILE};

/// The result of a comparison that does not refuse the directory.
pub(super) enum Lineage {
    Continued,
    /// A restored store continues without the segments that its predecessor had uploaded ahead of the last full upload.
    Restored(Range<i64>),
    /// The archived segments that differ were removed, so that they are uploaded again.
    Replaced,
    /// A broker's partition is shorter, and the archive keeps its copy.
    Behind(String),
    /// A broker's partition has another history, and is left out.
    Diverged(String),
}

/// Returns whether a restore has written the partition up to `last`.
fn was_restored(source: &dyn Source, folder: &str, last: Option<BatchId>) -> bool {
    let bytes = source.backend().names().read(&source.path().join(RESTORED_FILE), 64 << 20).ok().flatten();
    let batches =
        bytes.and_then(|bytes| serde_json::from_slice::<BTreeMap<String, Option<BatchId>>>(&bytes).ok());
    batches.is_some_and(|batches| batches.get(folder) == Some(&last))
}

impl Writer {
    /// Checks that the directory continues `archived`, and prepares that for the next upload.
    pub(super) fn compare(&mut self, local: &Local<'_>, archived: &mut Partition) -> Result<Lineage, Stop> {
        let (partition, span, folder_id) = (local.partition, local.span, local.folder_id());
        let refused = |reason: String| Stop::Fatal(self.head.bucket.location.refused(reason));
        let has_moved = archived.folder_id.zip(folder_id).is_some_and(|(old, new)| old != new);
        let is_restored =
            |archived: &Partition| was_restored(local.source, &local.folder, archived.last_batch());
        let mut lineage = Lineage::Continued;
        if let Some(last) = archived.ahead.last().filter(|_| has_moved && is_restored(archived)) {
            lineage = Lineage::Restored(archived.end()..last.end);
            archived.ahead.clear();
        } else if !archived.ahead.is_empty() {
            *archived = archived.with_ahead().into_owned();
        }
        let offloaded = span.offloaded.as_ref().filter(|offloaded| offloaded.start < span.start);
        if let Some(offloaded) = offloaded
            && (archived.segments.is_empty() || archived.end() < span.start.get())
        {
            return Err(refused(format!(
                "it lacks the offloaded records of {partition} below offset {}, which were uploaded to {:?}",
                span.start, offloaded.archive
            )));
        }
        let known =
            self.compared.get(&local.folder).filter(|known| known.1 == folder_id).map(|known| known.0);
        let found = match archived.last_batch() {
            _ if known == Some(span.end.get()) && archived.end() == span.end.get() => Match::Same,
            Some(last) => local.find(last)?,
            None if span.end.get() < archived.end() => Match::Behind,
            None => Match::Same,
        };
        let is_proven = match found {
            Match::Same => true,
            Match::Behind | Match::Different => false,
            Match::Absent | Match::Rewritten => {
                !has_moved
                    || known.is_some()
                    || (offloaded.is_some() && span.start.get() == archived.end())
                    || is_restored(archived)
            }
        };
        if is_proven {
            self.compared.insert(local.folder.clone(), (span.end.get(), folder_id));
            archived.folder_id = folder_id;
            return Ok(lineage);
        }
        // A truncation leaves an earlier batch in place. A partition that was lost and written again does not.
        let mut common = None;
        for (index, segment) in archived.segments.iter().enumerate().rev() {
            if segment.bounds.map(|[first, _]| local.find(first)).transpose()? == Some(Match::Same) {
                common = Some(index);
                break;
            }
        }
        let end = archived.end();
        let problem = match found {
            Match::Behind => {
                format!("{partition} ends at offset {}, and the archive's copy at {end}", span.end)
            }
            Match::Different => format!("{partition} has other records than the archive below offset {end}"),
            _ => format!(
                "{partition} is a copy that may never have had the archived records below offset {end}"
            ),
        };
        let advice = "restore the archive, or discard its records with `kseg archive push --force`";
        match (self.mode, common) {
            (Mode::Broker, Some(index)) if found == Match::Different => archived.segments.truncate(index),
            (_, Some(index)) if self.force => archived.segments.truncate(index),
            _ if self.force => archived.segments.retain(|segment| segment.end <= span.start.get()),
            (Mode::Broker, _) if found == Match::Behind => {
                return Ok(Lineage::Behind(format!("{problem}; the archive keeps its copy")));
            }
            (Mode::Broker, _) => {
                return Ok(Lineage::Diverged(format!("{problem}; the archive keeps its copy; {advice}")));
            }
            _ => return Err(refused(format!("{problem}; {advice}"))),
        }
        let end = archived.end();
        archived.gaps.retain(|gap| gap.end <= end);
        if archived.segments.is_empty() {
            *archived = Partition::default();
        }
        archived.folder_id = folder_id;
        Ok(Lineage::Replaced)
    }
}
