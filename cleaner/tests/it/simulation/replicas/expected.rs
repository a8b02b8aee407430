//! The known failures of a replica, which `docs/simulation.md` lists. Each loses a producer whose batches are all deleted.

use std::path::{Path, PathBuf};

use kseg_io_backends::Call;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    /// The sync of a snapshot has failed, so the log has removed it.
    SnapshotDiscarded,
    /// A power loss has interrupted the roll of an empty segment, whose snapshot then belongs to no segment.
    SnapshotOrphaned,
}

/// Recognizes the causes in the backend calls of one machine.
#[derive(Debug, Default)]
pub(super) struct Causes {
    synced_snapshot: Option<PathBuf>,
    renamed_segment: Option<PathBuf>,
    /// Whether an empty segment was replaced since the last sync of a directory.
    is_replacing: bool,
    pub(super) found: Option<Expected>,
}

impl Causes {
    pub(super) fn note_call(&mut self, call: Call, path: &Path) {
        let is = |noted: &Option<PathBuf>| noted.as_deref() == Some(path);

        match (call, path.extension().and_then(|extension| extension.to_str())) {
            (Call::SyncFile, Some("snapshot")) => self.synced_snapshot = Some(path.to_owned()),
            (Call::Remove, Some("snapshot")) if is(&self.synced_snapshot) => {
                self.found = Some(Expected::SnapshotDiscarded);
            }
            (Call::Rename, Some("log")) => self.renamed_segment = Some(path.to_owned()),
            (Call::Open, Some("log")) if is(&self.renamed_segment) => self.is_replacing = true,
            (Call::SyncDir, _) => *self = Causes { found: self.found, ..Causes::default() },
            _ => {}
        }
    }

    pub(super) fn note_power_loss(&mut self) {
        if self.is_replacing {
            self.found = Some(Expected::SnapshotOrphaned);
        }
    }
}

#[test]
fn a_cause_needs_both_of_its_calls_on_one_file() {
    let after = |calls: &[(Call, &str)]| {
        let mut causes = Causes::default();
        calls.iter().for_each(|(call, path)| causes.note_call(*call, path.as_ref()));
        causes.note_power_loss();
        causes.found
    };
    let (synced, renamed) = ((Call::SyncFile, "7.snapshot"), (Call::Rename, "7.log"));

    assert_eq!(after(&[synced, (Call::Remove, "7.snapshot")]), Some(Expected::SnapshotDiscarded));
    assert_eq!(after(&[synced, (Call::Remove, "3.snapshot")]), None);
    assert_eq!(after(&[renamed, (Call::Open, "7.log")]), Some(Expected::SnapshotOrphaned));
    assert_eq!(after(&[renamed, (Call::Open, "9.log")]), None);
    assert_eq!(after(&[renamed, (Call::Open, "7.log"), (Call::SyncDir, "t-0")]), None);
}
