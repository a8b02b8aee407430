//! The store's part of one log: its place in the journal, its tail, its claim and its resume point.

mod claims;
pub(crate) mod membership;
pub(crate) mod repair;
pub(crate) mod restore;
pub(crate) mod resume;
pub(crate) mod tail;

use self::claims::Claims;
use self::membership::Membership;
use self::tail::Tail;
use crate::kafka::dir_shared::DirShared;
use crate::sync::Mutex;

/// The store's state of one log.
pub(crate) struct PartitionStore {
    pub(crate) journal: Membership,
    pub(crate) tail: Tail,
    /// Present in a store.
    claims: Option<Claims>,
}

impl PartitionStore {
    pub(crate) fn new(dir: Option<&DirShared>) -> Self {
        PartitionStore {
            journal: Membership::new(),
            tail: Tail::new(),
            claims: dir.filter(|dir| dir.store.manifest.is_store()).map(|_| Mutex::new(None)),
        }
    }
}
