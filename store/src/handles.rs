//! The handles of the API, and their calls that change the store.

pub(crate) mod consumers;
mod flush;
pub(crate) mod losses;
pub(crate) mod partition;
pub(crate) mod stats;
pub(crate) mod store;
pub(crate) mod topic;
pub(crate) mod transaction;
