//! The store's part of one log: its place in the journal, its tail, its claim and its resume point.

pub(super) mod claims;
pub(crate) mod membership;
pub(crate) mod repair;
pub(crate) mod restore;
pub(crate) mod resume;
pub(crate) mod tail;

use self::membership::Membership;
use self::tail::Tail;
use crate::sync::AtomicI64;

/// The store's state of one log.
pub(crate) struct PartitionStore {
    pub(crate) journal: Membership,
    pub(crate) tail: Tail,
    /// The log's end when its directory opened it. Relaxed: it is set before the log is shared.
    pub(crate) opened_end: AtomicI64,
}

impl PartitionStore {
    pub(crate) fn new() -> Self {
        PartitionStore { journal: Membership::new(), tail: Tail::new(), opened_end: AtomicI64::new(0) }
    }
}
