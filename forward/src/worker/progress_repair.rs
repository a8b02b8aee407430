//! Ends a transaction of this source that the cluster has left open in a progress topic.
//!
//! The topic looks the same after a skipped commit and a skipped abort. Its hanging entries are therefore stored again outside
//! a transaction, marked as unsure, and then the hanging one is aborted. A crash between the steps repeats them. Each
//! lane later finds out from its own partition whether its entry is true.
//!
//! An entry is not marked as unsure if the forwarder remembers its commit.

use std::collections::BTreeMap;

use super::Worker;
use super::book::{START_OTHERS, send};
use super::stored::Stored;
use crate::client::{Marker, ProducerOptions};
use crate::error::Stop;
use crate::lane::ABORT_ORPHAN;
use crate::progress::{Entry, Progress, Undo};
use crate::progress_log::{HiddenRecord, ProgressLog, RECREATED};
use crate::watch::{Finding, describe_wait};

impl Worker {
    /// Handles the records of this source that an open transaction hides in `log`. The connection then ends.
    pub(super) fn repair_progress(&mut self, stored: &Stored, log: &ProgressLog) -> Result<Stop, Stop> {
        let (topic, start) = (&log.topic, log.read.end);
        let Some(hanging) = log.hanging_records(&mut *self.client)? else {
            return Ok(Stop::Retry(format!(
                "{topic}: waiting for an open transaction of another source; {START_OTHERS}"
            )));
        };
        if self.shared.settings.at_least_once {
            return Ok(Stop::Retry(format!(
                "{topic}: waiting for an open transaction of this source; a run with transactions ends it"
            )));
        }

        let finding = self.find_transactions(&[(topic.clone(), 0)])?.remove(0);
        let is_own = matches!(finding, Finding::Own { start: own, .. } if own == start);
        let is_other =
            matches!(&finding, Finding::Others(open) if open.iter().any(|other| other.start == start));
        // Any source can write this marker.
        let may_be_foreign = hanging.first().is_some_and(|first| first.partition == RECREATED);
        let is_orphan = is_other && !may_be_foreign;
        if !is_own && !is_orphan {
            return Ok(Stop::Retry(describe_wait(topic, start, Some(&finding))));
        }

        let is_repeated = self.lessons.saved.get(topic) == Some(&start);
        if is_own || !is_repeated {
            self.save(topic, &self.saved_records(stored, log, &hanging))?;
            self.lessons.saved.insert(topic.clone(), start);
        }
        if is_orphan {
            let wait = describe_wait(topic, start, None);
            return Ok(Stop::Retry(format!("{wait}; the progress is saved; {ABORT_ORPHAN}")));
        }

        self.write_markers(topic, &[0], Marker::Abort)?;

        // The marker of this abort can be skipped too.
        Ok(if is_repeated { Stop::Retry(describe_wait(topic, start, None)) } else { Stop::Reconnect })
    }

    /// Writes records outside a transaction.
    fn save(&mut self, topic: &str, records: &[(String, String)]) -> Result<(), Stop> {
        if records.is_empty() {
            return Ok(());
        }

        let options = self.producer_options(self.owner_key());
        self.client.start_producer(&ProducerOptions { has_transactions: false, ..options.clone() })?;
        send(&mut *self.client, topic, records, &self.pace)?;
        self.client.start_producer(&options)
    }

    /// Returns the records that must outlast the abort. The next claim stores the owner again.
    fn saved_records(
        &self,
        stored: &Stored,
        log: &ProgressLog,
        hanging: &[HiddenRecord],
    ) -> Vec<(String, String)> {
        let sent = self.ledger.sent(self.cluster_id(), &self.source_id, &self.shared.settings);
        let remembered = BTreeMap::from_iter(self.lanes.iter().map(|lane| (&lane.key, &lane.committed)));

        let mut notes = BTreeMap::<&String, (u64, Progress)>::new();
        for HiddenRecord { offset, partition, entry, .. } in hanging {
            let (Entry::Progress(progress), false) = (entry, partition == RECREATED) else { continue };
            let committed = stored.find(&self.source_id, partition, true).progress();
            let earlier =
                notes.get(partition).map(|(_, note)| note).or(committed).cloned().unwrap_or_default();

            let is_remembered =
                remembered.get(partition).is_some_and(|own| own.last == progress.last && !own.is_unsure);
            let is_known = is_remembered || sent.get(partition).is_some_and(|&next| next >= progress.next);
            notes.insert(partition, (*offset, to_note(progress, &earlier, is_known)));
        }

        // A marker of the shared topic is true if the progress is where it says.
        let has_progress = |partition: &String| {
            let home = stored.home().and_then(|home| home.entry(&self.source_id, partition));
            notes.contains_key(partition) || matches!(home, Some(Entry::Progress(_)))
        };
        let is_true = |record: &&HiddenRecord| {
            record.partition == RECREATED || (record.entry == Entry::Moved && has_progress(&record.partition))
        };
        let markers = hanging.iter().filter(is_true);
        let markers = Vec::from_iter(
            markers
                .map(|record| (format!("{}/{}", record.source, record.partition), record.entry.to_string())),
        );

        let notes = notes.into_iter().map(|(partition, (offset, note))| log.note(partition, offset, note));
        notes.chain(markers).collect()
    }
}

/// Returns a hanging entry in the form in which it holds whatever the outcome of its transaction was.
fn to_note(progress: &Progress, earlier: &Progress, is_committed: bool) -> Progress {
    let mut note = progress.clone();
    let has_new_records = progress.last.is_some_and(|last| last.offset >= earlier.next);

    if has_new_records {
        note.is_unsure |= !is_committed;
        // An earlier release stores no `undo`.
        note.undo.get_or_insert_with(|| Undo::new(None, earlier));
    } else if progress.last == earlier.last && earlier.is_unsure && progress.undo.is_none() {
        note.is_unsure = true;
        note.undo = earlier.undo.clone();
    }
    note
}
