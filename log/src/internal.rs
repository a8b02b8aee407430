//! The items that only other kseg crates use. They can change in any release.

/// The interface on which `kseg-store` is built.
pub mod store {
    pub use crate::embedded::store_api::*;
}

/// The names of the files that kseg adds to Kafka's.
pub mod own_files {
    pub use crate::own_files::*;
}

/// Reading a directory without opening its logs.
pub mod inspect {
    pub use crate::file_limits::DECOMPRESSED_MAX;
    pub use crate::files::manifest::{CopyManifest, check_version};
    pub use crate::files::offloaded::Offloaded;
    pub use crate::inspect::read_only::cache::ReadCache;
    pub use crate::inspect::read_only::event::batch_event;
    pub use crate::inspect::read_only::file::BufferedFile;
    pub use crate::inspect::read_only::growth::ValidEnd;
    pub use crate::inspect::read_only::hints::IndexEntry;
    pub use crate::inspect::read_only::image::{
        BACKUP_NOTICE, end_after_damage, find_batch, find_batch_in, gap_at_start, is_unfinished_backup,
        journal_version, judge_gap, layout, topic_id, valid_end,
    };
    pub use crate::inspect::read_only::journal::Backlog;
    pub use crate::inspect::read_only::journal::only_in_journal;
    pub use crate::inspect::read_only::layout::{SegmentFile, is_redpanda_name};
    pub use crate::inspect::read_only::lone::{has_own_checkpoint, is_lone_log};
    pub use crate::inspect::read_only::losses::Loss;
    pub use crate::inspect::read_only::offloaded::offloaded_warning;
    pub use crate::inspect::read_only::offloaded::{deleted_before, stored_deletion};
    pub use crate::inspect::read_only::reader::{locate, open_cached, open_copy, open_segment, segments};
    pub use crate::inspect::read_only::recut::split_last;
    pub use crate::inspect::read_only::runs::{BatchRuns, Run, memory_file};
    pub use crate::inspect::read_only::scanner::{ScanError, Scanner, Step};
    pub use crate::inspect::read_only::search::LookupStep;
    pub use crate::inspect::read_only::snapshot::FolderStamps;
    pub use crate::inspect::read_only::snapshot::{DirSnapshot, DirState, Folder, FolderState};
    pub use crate::inspect::read_only::survey::{SegmentSummary, Survey, index_entries};
    pub use crate::inspect::read_only::tail::{JournalIndex, JournalView};
    pub use crate::kafka::config::folders::new_topics;
}
