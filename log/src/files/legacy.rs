//! Converts the files of earlier formats to the present one, in memory.

mod resume_points;
mod seal;
mod state;
mod topics;

pub(crate) use self::resume_points::{read_resume_file, resume_rows};
pub(crate) use self::seal::{Sealed, is_seal_line, is_sealed_marker};
pub(crate) use self::state::state_record;
pub(crate) use self::topics::has_wrong_checksum;

/// The only earlier version of the manifest. Its frames are a subset of the present ones, except for the resume points.
pub(crate) const MANIFEST_VERSION: u32 = 4;
/// The only earlier version of `kseg-topics.json`. It lacks the fields after the topics.
pub(crate) const TOPICS_VERSION: u32 = 1;
