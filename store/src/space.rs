//! Disk space: the reserve, deleted files, and segments that move to an archive.
//!
//! # Work on a full disk
//!
//! Work that does not fit waits for space. A position is then saved in place, in `kseg-positions.0` and `.1`. They take all existing
//! positions while half of the reserve remains. New ones fail with `DiskFull` once the files have 64 KiB, plus 256 bytes per partition.
//!
//! If the reserve runs low during `close`, the records are still durable,
//! and the next `open` runs recovery. A restart does not use the last 16 files for its manifest or its journal, so repeated restarts
//! leave enough for a deletion.
//!
//! `delete_before` notes the deletion in the journal if the records are only there, also after a restart.
//! If the journal has no room, it moves them through
//! their segment in small steps, which may use half of the reserve. After that, each call takes 4 KiB of the reserve for the journal. It fails
//! with `DiskFull` when a quarter is left, so other deletions still work. A journal that ends with an invalid frame takes no deletions.

pub(crate) mod alarm;
pub(crate) mod holds;
pub(crate) mod offload;
pub(crate) mod remote;
pub(crate) mod removals;
pub(crate) mod reserve;
