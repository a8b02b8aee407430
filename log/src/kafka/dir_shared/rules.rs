//! The rules in which the logs of a store, and of a `LogDir` without replicas, differ from Kafka's. Other logs have none of them.

/// The rules for the logs of a data directory. They are fixed when it is opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DirRules {
    /// Appends leave no gaps, so recovery treats an unexplained gap as a damaged base offset.
    pub(crate) has_consecutive_offsets: bool,
    /// Damage to deleted records is judged as if durable records were protected, so that it does not cost the later ones.
    pub(crate) protects_after_deleted: bool,
    /// Invalid entries in the leader epoch file are reported as damage, and not as an invalid argument.
    pub(crate) invalid_epochs_are_damage: bool,
    /// Opening removes temporary indexes and snapshots, and the indexes before the first segment.
    pub(crate) removes_leftover_indexes: bool,
    /// An empty log keeps leader epoch 0 when it is opened.
    pub(crate) keeps_first_epoch: bool,
    /// Recovery and a clean shutdown may omit a snapshot that has no producers.
    pub(crate) omits_empty_snapshots: bool,
    /// An invalid producer snapshot causes no warning after a crash.
    pub(crate) ignores_torn_snapshots: bool,
    /// A nearly full disk skips optional writes: trimmed leader epochs, and the `.cut` file for an accepted loss.
    pub(crate) spares_reserve: bool,
    /// Retention checks a segment's largest timestamp. A segment in which that finds damage expires with the next one.
    pub(crate) expires_damaged_segments: bool,
    /// A roll syncs the partition's folder before it returns.
    pub(crate) syncs_folder_on_roll: bool,
    /// An append writes a new leader epoch to its file first, so that a full disk refuses the append and not its flush.
    pub(crate) writes_epochs_before_batches: bool,
    /// Segments are [lean](kseg_segment::SegmentConfig::is_lean).
    /// A replay also opens segments this way, except in a broker's directory.
    pub(crate) has_lean_segments: bool,
}

impl DirRules {
    /// The rules of a standalone log, and of a replica's directory.
    pub(crate) const KAFKA: DirRules = DirRules::all(false);
    /// The rules of a store, and of a directory without replicas.
    pub(crate) const EMBEDDED: DirRules = DirRules::all(true);

    const fn all(applies: bool) -> DirRules {
        DirRules {
            has_consecutive_offsets: applies,
            protects_after_deleted: applies,
            invalid_epochs_are_damage: applies,
            removes_leftover_indexes: applies,
            keeps_first_epoch: applies,
            omits_empty_snapshots: applies,
            ignores_torn_snapshots: applies,
            spares_reserve: applies,
            expires_damaged_segments: applies,
            syncs_folder_on_roll: applies,
            writes_epochs_before_batches: applies,
            has_lean_segments: applies,
        }
    }
}
