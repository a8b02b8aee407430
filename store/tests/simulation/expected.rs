//! The known failures of the store, which `docs/simulation.md` lists.
//!
//! A violation is expected only if the run has had the cause of that failure, and the store shows its symptom. The seed then counts
//! separately. Any other violation fails the test.

use std::collections::BTreeSet;
use std::path::Path;

use kseg_io_backends::Call;
use kseg_repair::{Problem, Severity};

use crate::damage::{Damage, Harm};
use crate::host::Writer;

const MANIFEST: &str = "kseg-manifest";

/// What a check has seen, for the violations that a known failure can cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    UndamagedRecordsReportedLost,
    /// `verify` raises this alarm about a closed store.
    Finding(Problem, Severity),
    /// A plain copy is refused as corrupt. It counts only if compaction has replaced segments while the copy was made.
    CopyRefused,
    /// A record is missing without a report.
    UnreportedGap,
    /// The same in a plain copy that lacks the manifest, and was made while compaction replaced segments.
    GapInCopyWithoutManifest,
    /// A copy over another moment differs only in earlier starts, each of a log that began at the end of an accepted loss.
    StartPrecedesAcceptedLoss,
    PositionMovedBackUnreported,
    /// A reader in another process gets `Closed` for a topic that exists.
    ReaderFindsTopicDeleted,
    /// A reader reports a batch as corrupt that no damage has reached.
    UndamagedBatchIsCorrupt,
    /// This topic is missing, lacks settings or partitions, or has its records under a new id.
    EntryIsLost(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Expected {
    ExpiryReportedAsLoss,
    UnknownLogStart,
    CopyAcrossMerge,
    CopyWithoutManifest,
    LostOffsetsTakenBack,
    LostPositionReport,
    ChangedIdTakenForNewTopic,
    TornWriteKept,
    NewTopicLost,
}

/// The events that can cause a known failure, since the store was last healthy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Circumstances {
    pub(crate) has_met_full_disk: bool,
    has_emptied_manifest: bool,
    has_deleted_segment: bool,
    has_lost_power_in_recovery: bool,
    pub(crate) has_lost_power: bool,
    /// Whether the disk was full during a recovery after a power loss.
    has_recovered_on_full_disk: bool,
    /// The topics whose entry no other file had when the journal was damaged.
    pub(crate) lost_new_topics: BTreeSet<&'static str>,
    /// Whether the first open after that damage has succeeded without a report of it. `None` until that open has ended.
    has_hidden_journal_damage: Option<bool>,
}

impl Circumstances {
    pub(crate) fn note_call(&mut self, call: Call, path: &Path, writer: Writer) {
        self.has_met_full_disk |= writer.has_met_full_disk;
        self.has_emptied_manifest |= matches!(call, Call::SetLen | Call::Rename) && path.ends_with(MANIFEST);
        self.has_deleted_segment |= matches!(call, Call::Rename | Call::Remove)
            && path.extension().is_some_and(|ending| ending == "log");
        self.has_lost_power_in_recovery |= writer.loses_power && writer.is_recovering;
        self.has_recovered_on_full_disk |=
            self.has_lost_power && writer.is_recovering && writer.has_met_full_disk;
    }

    /// Notes whether an open has returned a store without any report of a damaged journal.
    pub(crate) fn note_open(&mut self, is_silent: bool) {
        if !self.lost_new_topics.is_empty() {
            self.has_hidden_journal_damage.get_or_insert(is_silent);
        }
    }

    /// Returns the known failure that these events and the unrepaired `damage` cause, if it has this `symptom`.
    pub(crate) fn explain(&self, symptom: Symptom, damage: &[Damage]) -> Option<Expected> {
        let is_flip = |one: &Damage| matches!(one.harm, Harm::FlipBit { .. });

        let has_expired_on_full_disk = self.has_deleted_segment && self.has_met_full_disk;

        let (failure, has_cause) = match symptom {
            Symptom::UndamagedRecordsReportedLost => {
                let has_damaged_manifest =
                    damage.iter().any(|one| one.is_live && one.path.ends_with(MANIFEST));
                (Expected::ExpiryReportedAsLoss, has_damaged_manifest && has_expired_on_full_disk)
            }
            Symptom::Finding(Problem::OffsetGap, Severity::Warning) => {
                (Expected::UnknownLogStart, self.has_emptied_manifest && has_expired_on_full_disk)
            }
            Symptom::Finding(..) | Symptom::UnreportedGap => return None,
            Symptom::CopyRefused => (Expected::CopyAcrossMerge, damage.is_empty()),
            Symptom::GapInCopyWithoutManifest => (Expected::CopyWithoutManifest, self.has_emptied_manifest),
            Symptom::StartPrecedesAcceptedLoss => (Expected::LostOffsetsTakenBack, damage.is_empty()),
            Symptom::PositionMovedBackUnreported => {
                (Expected::LostPositionReport, self.has_lost_power_in_recovery && !damage.is_empty())
            }
            Symptom::UndamagedBatchIsCorrupt => (Expected::TornWriteKept, self.has_recovered_on_full_disk),
            Symptom::EntryIsLost(name) => {
                let is_hidden = self.has_hidden_journal_damage == Some(true) && !self.has_emptied_manifest;
                (Expected::NewTopicLost, self.lost_new_topics.contains(name) && !is_hidden)
            }
            Symptom::ReaderFindsTopicDeleted => {
                let is_changed_id = |one: &Damage| is_flip(one) && one.path.ends_with("partition.metadata");
                (Expected::ChangedIdTakenForNewTopic, damage.iter().any(is_changed_id))
            }
        };
        has_cause.then_some(failure)
    }
}

#[cfg(test)]
mod tests {
    use super::Expected::*;
    use super::Symptom::*;
    use super::*;

    const GAP: Symptom = Finding(Problem::OffsetGap, Severity::Warning);
    const SEGMENT: &str = "/data/jobs-0/00000000000000000000.log";
    const ID_FILE: &str = "/data/jobs-0/partition.metadata";

    fn after(call: Call, writer: Writer) -> Circumstances {
        let mut circumstances = Circumstances::default();
        circumstances.note_call(call, Path::new("/data/kseg-manifest"), writer);
        circumstances
    }

    #[test]
    fn a_symptom_is_expected_only_with_all_of_its_causes() {
        let calm = after(Call::Write, Writer::default());
        let mut writer = Writer::default();
        writer.has_met_full_disk = true;
        let without_expiry = after(Call::SetLen, writer);
        let [full, emptied] = [Call::Write, Call::SetLen].map(|call| {
            let mut circumstances = after(call, writer);
            circumstances.note_call(Call::Rename, Path::new(SEGMENT), writer);
            circumstances
        });
        (writer.loses_power, writer.is_recovering) = (true, true);
        let interrupted = after(Call::Write, writer);

        let mut recovered = Circumstances { has_lost_power: true, ..Circumstances::default() };
        recovered.note_call(Call::Write, Path::new(SEGMENT), writer);

        let flip = |path, at| Damage::of_flip(path, at);
        let without_jobs = Circumstances { lost_new_topics: ["jobs"].into(), ..Circumstances::default() };
        let unreported = Circumstances { has_hidden_journal_damage: Some(true), ..without_jobs.clone() };
        let cases = [
            (
                UndamagedRecordsReportedLost,
                &full,
                vec![flip("/data/kseg-manifest", 0)],
                Some(ExpiryReportedAsLoss),
            ),
            (UndamagedRecordsReportedLost, &calm, vec![flip("/data/kseg-manifest", 0)], None),
            (UndamagedRecordsReportedLost, &full, vec![flip(SEGMENT, 30)], None),
            (GAP, &emptied, vec![], Some(UnknownLogStart)),
            (GAP, &full, vec![], None),
            (GAP, &without_expiry, vec![], None),
            (UndamagedRecordsReportedLost, &without_expiry, vec![flip("/data/kseg-manifest", 0)], None),
            (Finding(Problem::OffsetGap, Severity::Error), &emptied, vec![], None),
            (CopyRefused, &calm, vec![], Some(CopyAcrossMerge)),
            (GapInCopyWithoutManifest, &emptied, vec![], Some(CopyWithoutManifest)),
            (GapInCopyWithoutManifest, &full, vec![], None),
            (UnreportedGap, &emptied, vec![], None),
            (StartPrecedesAcceptedLoss, &calm, vec![], Some(LostOffsetsTakenBack)),
            (PositionMovedBackUnreported, &interrupted, vec![flip(SEGMENT, 30)], Some(LostPositionReport)),
            (PositionMovedBackUnreported, &full, vec![flip(SEGMENT, 30)], None),
            (ReaderFindsTopicDeleted, &calm, vec![flip(ID_FILE, 21)], Some(ChangedIdTakenForNewTopic)),
            (ReaderFindsTopicDeleted, &calm, vec![flip(SEGMENT, 30)], None),
            (UndamagedBatchIsCorrupt, &recovered, vec![], Some(TornWriteKept)),
            (UndamagedBatchIsCorrupt, &full, vec![], None),
            (EntryIsLost("jobs"), &without_jobs, vec![], Some(NewTopicLost)),
            (EntryIsLost("table"), &without_jobs, vec![], None),
            (EntryIsLost("jobs"), &unreported, vec![], None),
        ];

        for (index, (symptom, circumstances, damage, expected)) in cases.into_iter().enumerate() {
            assert_eq!(circumstances.explain(symptom, &damage), expected, "case {index}");
        }
    }
}
