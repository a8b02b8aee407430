//! The rare paths that the simulation must reach. Most are recognized by their backend calls.

use std::path::Path;

use kseg_io_backends::Call;

macro_rules! rare_paths {
    ($($name:ident $description:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum RarePath {
            $($name,)*
        }

        pub(crate) const RARE_PATHS: &[(RarePath, &str)] = &[$((RarePath::$name, $description),)*];
    };
}

rare_paths! {
    Compaction "a compaction swaps a segment",
    PositionsCompaction "the positions are compacted",
    SwapRecovery "a recovery finishes a swap",
    DeletionRecovery "a recovery finishes the deletion of a topic",
    RemovalInPlace "a folder that cannot be renamed is removed",
    Replay "a recovery writes records to a segment",
    SavedTail "a recovery saves a torn write",
    SavedFrame "a recovery saves an invalid frame of the journal",
    PendingFile "journalled records wait in a pending file",
    ReserveUse "a full disk uses the reserve",
    OverflowSave "a position is saved in place",
    HeldSegment "a backup holds a deleted segment",
    FaultInRecovery "a fault strikes a recovery",
    FullPartition "an append meets a cap",
    CancelledCall "a future is dropped",
    CallOnDeletedTopic "a call meets the deletion of its topic",
    BackupUpdate "a backup is updated",
    InterruptedBackupUpdate "the update of a backup is interrupted",
    RestoredTopic "a topic is restored from a backup",
    OutsideRead "another process reads a partition",
    LiveCopy "a running store is copied",
    SecondCopy "a store is copied over an earlier copy",
    RestoreOverStore "a closed store is copied over a later state",
    Mirror "a closed store is copied over an earlier state",
    Damage "a file is damaged",
    DamagedInnerFrame "the journal of a crashed store is damaged before its last frame",
    LostJournal "both files of the journal are removed after a crash",
    DamageOnFullDisk "a damaged store meets a full disk",
    SmallDisk "the store fills a disk of a fixed size",
    WideCommit "a consumer commits several partitions",
    FailedOpenAfterDamage "a damaged store fails to open",
    RepeatedDamage "a store that has recovered from damage is damaged again",
    RunningRepair "a running store rewrites a damaged segment",
    Repair "the store is repaired",
    InterruptedRepair "a fault strikes a repair",
    ProgressAfterShortage "a store continues after a lack of space or descriptors",
    ProgressAfterDamage "a store is healthy again after damage",
}

impl RarePath {
    pub(crate) fn of_call(call: Call, path: &Path, is_recovering: bool) -> Option<RarePath> {
        let has = |part| path.to_str().unwrap().contains(part);

        Some(match (call, is_recovering) {
            (Call::Rename, true) if has(".swap") => RarePath::SwapRecovery,
            (Call::Rename, false) if has(".swap") && has("__kseg_positions") => RarePath::PositionsCompaction,
            (Call::Rename, false) if has(".swap") => RarePath::Compaction,
            (Call::Remove, true) if has("kseg-deleting-") => RarePath::DeletionRecovery,
            (Call::Remove, _) if has("kseg-removing-") => RarePath::RemovalInPlace,
            (Call::Remove | Call::Rename, false) if has(".kseg-reserve") => RarePath::ReserveUse,
            (Call::Remove | Call::RemoveDir, _) if has("kseg-backup.held") => RarePath::HeldSegment,
            (Call::Write | Call::WriteFile | Call::Replace, _) => match is_recovering {
                _ if has("kseg-journal-pending") => RarePath::PendingFile,
                true if has("kseg-journal-") => RarePath::SavedFrame,
                true if has(".cut") => RarePath::SavedTail,
                false if has(".log.cut") => RarePath::RunningRepair,
                true if has(".log") => RarePath::Replay,
                false if has("kseg-positions.0") || has("kseg-positions.1") => RarePath::OverflowSave,
                _ => return None,
            },
            _ => return None,
        })
    }
}
