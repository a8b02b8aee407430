//! The implementations of [`Backend`](crate::Backend). A new backend goes here: see `docs/backend-internals.md`.

pub(crate) mod anchored;
pub(crate) mod mapped;
pub(crate) mod memory;
pub(crate) mod overlay;
pub(crate) mod probe_dir;
mod relieved;
pub(crate) mod slot_table;
pub(crate) mod std_file;
pub(crate) mod std_namespace;
#[cfg(uring)]
pub(crate) mod uring;
