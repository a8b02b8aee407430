//! The mode of a log or a data directory, which its open selects.
//!
//! A log with the only copy of its records differs from Kafka's in these rules, whether it is standalone or in a directory:
//!
//! - Appends leave no gaps, so recovery treats an unexplained gap as a damaged base offset.
//! - Invalid entries in the leader epoch file are reported as damage, and not as an invalid argument.
//! - An empty log keeps leader epoch 0 when it is opened.
//! - An append writes a new leader epoch to its file first, so that a full disk refuses the append and not its flush.
//! - A roll syncs the batches and the folder before it returns.
//! - A recovery writes no last snapshot without producers, and does not warn about a torn one.
//! - A nearly full disk skips optional writes: trimmed leader epochs, and the `.cut` file for an accepted loss.
//! - Retention checks a segment's largest timestamp. A segment in which that finds damage expires with the next one.
//! - Segments are [lean](kseg_segment::SegmentConfig::is_lean), and the indexes of small ones are synced together. The tool, which opens
//!   every directory as a replica's, also follows this rule in a store.
//!
//! Two rules differ, because a standalone log has a state file in place of a manifest and Kafka's checkpoints:
//!
//! - Only in a directory does an open remove the indexes before the first segment. A standalone log may need them to find a loss.
//! - Only a standalone log omits all empty snapshots. A broker that recovers a directory starts from them.

/// The role of a log's files. It decides what recovery may remove, and what commits a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A leader can fill the log again. Recovery follows Kafka's rules, and the caller moves the high watermark.
    #[default]
    Replica,
    /// The log has the only copy of its records. A record is committed as soon as it is durable.
    Unreplicated,
    /// The log has the only copy of its records, and a store's commits make them visible.
    Store,
}

impl Mode {
    /// Returns whether no other log has the records.
    pub(crate) fn is_only_copy(self) -> bool {
        self != Mode::Replica
    }

    /// Returns whether the backend has a reserve for a full disk.
    pub(crate) fn has_reserve(self) -> bool {
        self == Mode::Store
    }
}
