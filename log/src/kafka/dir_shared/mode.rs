//! The mode of a log or a data directory, which its open selects.

use super::rules::DirRules;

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

    /// Returns the rules for the logs of a data directory.
    pub(crate) fn dir_rules(self) -> DirRules {
        if self.is_only_copy() { DirRules::EMBEDDED } else { DirRules::KAFKA }
    }
}
