//! Operating system facilities shared by the engines.

pub(crate) mod acl;
pub(crate) mod activity;
#[allow(unsafe_code, reason = "allocates aligned memory")]
pub(crate) mod aligned_buf;
pub(crate) mod anchor;
#[allow(unsafe_code, reason = "lends buffers to io_uring")]
pub(crate) mod bare_ring;
pub(crate) mod consumed_errors;
#[allow(unsafe_code, reason = "copies to and from memory-mapped files")]
pub(crate) mod copy_map;
pub(crate) mod copy_up;
pub(crate) mod create;
pub(crate) mod direct_io;
pub(crate) mod file_read;
pub(crate) mod file_sync;
pub(crate) mod file_system;
pub(crate) mod inode;
pub(crate) mod limits;
pub(crate) mod located;
pub(crate) mod lock;
#[allow(unsafe_code, reason = "accesses memory-mapped files")]
pub(crate) mod mmap;
pub(crate) mod platform;
pub(crate) mod probe;
pub(crate) mod residency;
#[allow(unsafe_code, reason = "makes system calls that have no safe wrapper")]
pub(crate) mod syscalls;
pub(crate) mod unlink;
pub(crate) mod writeback;
