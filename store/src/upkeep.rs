//! Removing records: retention, compaction and deletion.

mod compaction;
pub(crate) mod deletion;
pub(crate) mod maintenance;
pub(crate) mod overdue;
pub(crate) mod oversized;
mod positions;
mod repair;
