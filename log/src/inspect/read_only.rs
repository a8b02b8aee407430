//! Read-only access to a partition, safe next to a live writer.
//!
//! Files are read with positional reads and never mapped, so a concurrent truncation causes a short read instead of a signal.

pub(crate) mod cache;
mod cursor;
mod event;
pub(crate) mod evidence;
pub(crate) mod file;
mod gaps;
mod growth;
mod hints;
mod history;
mod image;
mod intact;
pub(crate) mod journal;
mod layout;
pub(crate) mod lone;
pub(crate) mod losses;
pub(crate) mod newest;
pub(crate) mod offloaded;
mod partition;
mod reader;
pub(crate) mod remains;
mod runs;
pub(crate) mod scanner;
mod search;
pub(crate) mod snapshot;
mod survey;
mod tail;
pub(crate) mod unfinished;

pub use event::{ReadError, ReadEvent, ReadWarning};
pub use reader::LogReader;

/// File scanning, shared with the `kseg` tool. Not part of the stable API.
#[doc(hidden)]
pub mod file_scan {
    pub use super::cache::ReadCache;
    pub use super::event::batch_event;
    pub use super::file::BufferedFile;
    pub use super::hints::IndexEntry;
    pub use super::journal::only_in_journal;
    pub use super::layout::{SegmentFile, is_redpanda_name};
    pub use super::lone::{has_own_checkpoint, is_lone_log};
    pub use super::offloaded::offloaded_warning;
    pub use super::reader::{locate, open_cached, open_copy, open_segment, segments};
    pub use super::scanner::{ScanError, Scanner, Step};
    pub use super::search::LookupStep;
    pub use super::survey::{SegmentSummary, Survey, index_entries};
    pub use crate::kafka::partition::read::DECOMPRESSED_MAX;

    /// Reads for backups, shared with `kseg-store`.
    pub mod image {
        pub use crate::embedded::partition::tail::recut::split_last;
        pub use crate::formats::manifest::{CopyManifest, check_version};
        pub use crate::inspect::read_only::growth::ValidEnd;
        pub use crate::inspect::read_only::image::{
            BACKUP_NOTICE, end_after_damage, find_batch, find_batch_in, gap_at_start, is_unfinished_backup,
            journal_version, judge_gap, layout, topic_id, valid_end,
        };
        pub use crate::inspect::read_only::journal::Backlog;
        pub use crate::inspect::read_only::losses::Loss;
        pub use crate::inspect::read_only::offloaded::{deleted_before, stored_deletion};
        pub use crate::inspect::read_only::runs::{BatchRuns, Run, memory_file};
        pub use crate::inspect::read_only::snapshot::FolderStamps;
        pub use crate::inspect::read_only::snapshot::{DirSnapshot, DirState, Folder, FolderState};
        pub use crate::inspect::read_only::tail::{JournalIndex, JournalView};
        pub use crate::kafka::config::folders::new_topics;
        pub use crate::kafka::partition::offloaded::Offloaded;
    }
}
