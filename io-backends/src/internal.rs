//! The items that only other kseg crates use. They can change in any release.

pub use crate::access::Readers;
pub use crate::append::appender_at_open;
pub use crate::append::flush_mark::unflushed_from;
pub use crate::append::stream::Stream;
pub use crate::at_open::{len_at_open, stat_at_open};
pub use crate::backend::relief::{FreeSpace, Relief};
pub use crate::engine::anchored::DirAnchor;
#[cfg(all(loom, uring))]
pub use crate::engine::uring::ring::mailbox::model::BareMailbox;
pub use crate::file_limit::FileLimit;
pub use crate::file_name::FileIdentity;
pub use crate::group::group_size;
pub use crate::os::bare_ring::{BareReads, bare_ring};
pub use crate::os::create::filling_new_dirs;
pub use crate::os::limits::descriptor_limit;
pub use crate::os::mmap::page_size;
#[cfg(loom)]
pub use crate::os::writeback::model::CountedFile;
pub use crate::slot_file::{SlotFile, Slots};
pub use crate::sync::fork::fork_depth;
pub use crate::sync::{
    DiskId, JobClass, SerialTimers, Timers, as_background, as_deferred, as_foreground, env, gives_way,
    set_urgency, urgency,
};
pub use crate::wrapper::file::WrappedFile;

pub mod escape {
    pub use crate::escape::*;
}

pub mod persist {
    pub use crate::persist::*;
}

pub mod units {
    pub use crate::units::*;
}
