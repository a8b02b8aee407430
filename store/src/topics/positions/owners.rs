//! The exclusion between a consumer and all other writers of its positions.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Key, Slot};
use crate::sync::Mutex;
use crate::{Error, ErrorKind, Result};

/// The kind and the number of the leases on each key.
#[derive(Debug, Default)]
pub(crate) struct Owners(Mutex<BTreeMap<String, (Access, usize)>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// For a consumer, until it is dropped.
    Exclusive,
    /// For any other call, at least until its change is queued.
    Shared,
}

/// The right to change one position, until it is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    owners: Arc<Owners>,
    key: String,
}

impl Owners {
    /// Returns whether a consumer has the position `key`.
    pub(super) fn is_owned(&self, key: &str) -> bool {
        matches!(self.0.lock().get(key), Some((Access::Exclusive, _)))
    }

    pub(crate) fn lease(self: &Arc<Self>, key: &str, access: Access) -> Result<Lease> {
        let mut leases = self.0.lock();
        let (held, count) = leases.entry(key.to_owned()).or_insert((access, 0));
        if *count > 0 && (*held, access) != (Access::Shared, Access::Shared) {
            let Some(Key { topic, slot: Slot::Partition(index), consumer: name, .. }) = Key::parse(key)
            else {
                unreachable!("only positions are leased")
            };
            let message = format!(
                "{topic}-{index}: the consumer {name:?} is already running; drop it first, or use another name"
            );
            return Err(Error::with_kind(ErrorKind::Locked, message));
        }

        *count += 1;
        Ok(Lease { owners: Arc::clone(self), key: key.to_owned() })
    }
}

impl Lease {
    pub(crate) fn key(&self) -> &str {
        &self.key
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut leases = self.owners.0.lock();
        let (_, count) = leases.get_mut(&self.key).expect("a lease has an entry");
        *count -= 1;
        if *count == 0 {
            leases.remove(&self.key);
        }
    }
}
