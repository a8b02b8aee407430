//! The store's part of one log: its place in the journal, its tail, its claim and its resume point.

pub(super) mod claims;
pub(crate) mod membership;
pub(crate) mod repair;
pub(crate) mod restore;
pub(crate) mod resume;
pub(crate) mod tail;

use self::membership::Membership;
use self::tail::Tail;

/// The store's state of one log.
pub(crate) struct PartitionStore {
    pub(crate) journal: Membership,
    pub(crate) tail: Tail,
}

impl PartitionStore {
    pub(crate) fn new() -> Self {
        PartitionStore { journal: Membership::new(), tail: Tail::new() }
    }
}
