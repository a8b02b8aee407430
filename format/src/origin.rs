//! The source of an append.

/// The source of an append, which determines how it is validated.
#[allow(clippy::exhaustive_enums, reason = "the origins that Kafka's log knows")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Origin {
    /// A producer. All checks apply.
    #[default]
    Client,
    /// A group or transaction coordinator, which writes committed offsets or transaction markers.
    Coordinator,
    /// Another replica, or recovery.
    Replication,
    /// The leader of the metadata quorum.
    RaftLeader,
}
