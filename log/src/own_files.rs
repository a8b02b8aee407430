//! The files that kseg adds to Kafka's, in one table. `docs/on-disk-format.md` describes their contents.
//!
//! A change that an earlier format version would misread also needs a new format version in the manifest's header.

use std::path::Path;

pub mod deletion_marker;
mod murmur;
pub mod removal_marker;

pub use self::murmur::murmur2;

/// The internal topic in which a store saves the positions of consumers.
pub const POSITIONS_TOPIC: &str = "__kseg_positions";

/// The folder that holds a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// A data directory.
    DataDir,
    /// The folder of a partition.
    Partition,
}

/// Whether an entry of the table is a whole name or the start of several names.
#[derive(Clone, Copy)]
enum Match {
    Name,
    Prefix,
}

macro_rules! own_files {
    ($($constant:ident $text:literal $kind:ident $place:ident $doc:literal,)*) => {
        $(#[doc = $doc] pub const $constant: &str = $text;)*

        const TABLE: &[(&str, Match, Place)] = &[$(($constant, Match::$kind, Place::$place)),*];
    };
}

own_files! {
    MANIFEST               "kseg-manifest"          Name   DataDir   "The format version, and the data that must exist.",
    OUTDATED_MANIFEST      "kseg-manifest.outdated" Name   DataDir   "A manifest that a full disk could not update.",
    TOPICS                 "kseg-topics.json"       Name   DataDir   "The topics and their settings.",
    TOPIC_CHANGES          "kseg-topics.changes"    Name   DataDir   "Recent changes of topics in a directory with many.",
    CONFIG                 "kseg-config.json"       Name   DataDir   "Default settings, and those of single partitions.",
    STORE_ID               "kseg-store-id"          Name   DataDir   "The identity of a store for its backups and archive.",
    FORWARDED              "kseg-forwarded"         Name   DataDir   "The clusters that a store feeds, and what each has.",
    JOURNAL_PREFIX         "kseg-journal."          Prefix DataDir   "The journal's files, and their saved parts.",
    JOURNAL_FRAME_PREFIX   "kseg-journal-"          Prefix DataDir   "A saved invalid frame of the journal.",
    PENDING_PREFIX         "kseg-journal-pending."  Prefix DataDir   "The pending file of a partition that has lost files.",
    POSITIONS_PREFIX       "kseg-positions."        Prefix DataDir   "Positions that were saved on a full disk.",
    POSITIONS_SNAPSHOT     "kseg-positions.copy"    Name   DataDir   "The second copy of all positions.",
    RESERVE_PREFIX         ".kseg-reserve-"         Prefix DataDir   "Space for a full disk.",
    DELETING_PREFIX        "kseg-deleting-"         Prefix DataDir   "The commit of a topic's deletion.",
    REMOVING_PREFIX        "kseg-removing-"         Prefix DataDir   "The deletion of a folder that cannot be renamed.",
    ARCHIVE_DELETED_PREFIX "kseg-archive-deleted."  Prefix DataDir   "A request to remove a topic from the archive.",
    RESTORED               "kseg-restored.json"     Name   DataDir   "The last batches at a restore from an archive.",
    RESTORE_STAGING        "kseg-restore.tmp"       Prefix DataDir   "The folder of an unfinished restore.",
    BACKUP_MANIFEST        "kseg-backup.json"       Name   DataDir   "The contents of a backup.",
    BACKUP_STAGING         "kseg-backup.tmp"        Prefix DataDir   "The folders of an unfinished backup.",
    BACKUP_HELD_PREFIX     "kseg-backup.held."      Prefix DataDir   "A deleted file that a running backup needs.",
    UNFINISHED_COPY        "kseg-unfinished"        Name   DataDir   "The marker of a backup or restore that has no data yet.",
    PROBE_PREFIX           ".kseg-probe-"           Prefix DataDir   "A test of the file system by `kseg-io-backends`.",
    OLD_RESUME_POINTS      "kseg-resume"            Name   DataDir   "The resume points of format version 3.",
    EVICTING_JOURNAL       "kseg-evicting."         Prefix DataDir   "A part of the journal that a recovery reads back.",
    EVICTING_SEGMENT       "kseg-evicting."         Prefix Partition "A part of a file that a recovery reads back.",
    STATE                  "kseg-state"             Name   Partition "The checkpoint of a standalone log.",
    SETTINGS               "kseg-settings.json"     Name   Partition "The settings of a standalone log.",
    NEEDS                  "kseg-needs"             Name   Partition "The data that producers and followers need.",
    ROLLING_CHECKPOINT     "kseg-rolling-checkpoint" Name  Partition "The checkpoint of a `RollingLog`.",
    LOG_START              "kseg-log-start"         Name   Partition "The offset of the latest durable deletion.",
    OFFLOADED              "kseg-offloaded.json"    Name   Partition "The archive that has the older segments.",
    PENDING                "kseg-journal-pending"   Name   Partition "Journalled records of a log that cannot be opened.",
    DAMAGED_PREFIX         "kseg-damaged."          Prefix Partition "The marker of a segment with known damage.",
    UNSYNCED_PREFIX        "kseg-unsynced."         Prefix Partition "The size of a sealed segment that awaits its sync.",
    REPAIR_UNFINISHED      "kseg-repair-unfinished" Name   Partition "The marker of a running repair.",
}

/// Returns whether `name` is in the table, or is a temporary or saved copy of such a file.
pub fn contains(place: Place, name: &str) -> bool {
    TABLE.iter().filter(|entry| entry.2 == place).any(|(text, kind, _)| {
        match (name.strip_prefix(text), kind) {
            (None, _) => false,
            (Some(_), Match::Prefix) => true,
            (Some(rest), Match::Name) => matches!(rest, "" | ".tmp" | ".cut") || rest.starts_with(".cut."),
        }
    })
}

/// Returns the directory that contains `folder`.
pub(crate) fn parent_of(folder: &Path) -> &Path {
    folder.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_names_and_their_copies_are_recognized() {
        let copies = ["kseg-manifest.tmp", "kseg-topics.json.cut.1", "kseg-restored.json"];
        for name in kseg_journal::internal::FILE_NAMES.into_iter().chain(copies) {
            assert!(contains(Place::DataDir, name), "{name}");
            assert!(!contains(Place::Partition, name), "{name}");
        }
        assert!(!contains(Place::DataDir, "kseg-manifest.txt"));
    }
}
