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
    pub use crate::inspect::read_only::file::{BufferedFile, Result, field};
    pub use crate::inspect::read_only::growth::ValidEnd;
    pub use crate::inspect::read_only::hints::IndexEntry;
    pub use crate::inspect::read_only::image::{
        BACKUP_NOTICE, end_after_damage, find_batch, find_batch_in, gap_at_start, is_unfinished_backup,
        journal_version, judge_gap, layout,
    };
    pub use crate::inspect::read_only::journal::{Backlog, only_in_journal};
    pub use crate::inspect::read_only::layout::SegmentFile;
    pub use crate::inspect::read_only::left_over::{LEFT_OVER, left_over_in, take_left_over};
    pub use crate::inspect::read_only::lone::{
        has_own_checkpoint, has_standalone_log, is_lone_log, own_cleaned_end,
    };
    pub use crate::inspect::read_only::losses::{Loss, LossKind};
    pub use crate::inspect::read_only::newest::check_newest_only;
    pub use crate::inspect::read_only::offloaded::{
        deleted_before, offloaded_warning, stored_deletion, stored_log_start,
    };
    pub use crate::inspect::read_only::reader::{locate, open_cached, open_segment, segments};
    pub use crate::inspect::read_only::recut::split_last;
    pub use crate::inspect::read_only::runs::{BatchRuns, Run, memory_file};
    pub use crate::inspect::read_only::scanner::resync::{Claims, span, width};
    pub use crate::inspect::read_only::scanner::{ScanError, Scanner, Step};
    pub use crate::inspect::read_only::search::LookupStep;
    pub use crate::inspect::read_only::snapshot::{
        DirSnapshot, DirState, Folder, FolderState, LOADS, Stamp, is_closed_dir,
    };
    pub use crate::inspect::read_only::survey::{SegmentSummary, Survey, index_entries};
    pub use crate::inspect::read_only::tail::{JournalIndex, JournalView};
    pub use crate::inspect::read_only::unfinished::{Progress, WriteOrder, pending_writer, progress};
    pub use crate::inspect::rolling::is_rolling_log;
    pub use crate::kafka::config::folders::new_topics;

    pub mod evidence {
        pub use crate::inspect::read_only::evidence::{gapless_end, is_claimed_by_log};
    }

    pub mod gap {
        pub use crate::inspect::gap::{Gap, GapStatus, Marks, is_uncompacted, judge_start};
    }

    pub mod gaps {
        pub use crate::inspect::record_reader::gaps::is_loss;
    }

    pub mod journal {
        pub use crate::inspect::read_only::journal::{
            Coverage, Damage, Missing, PendingFile, Summary, locate, valid_end,
        };
    }
}

/// The formats of small files.
pub mod files {
    pub use crate::files::config::saved::{STORE_DEFAULTS, SavedConfig};
    pub use crate::files::config::topics_file::{Topics, new_id};
    pub use crate::files::manifest::{
        Change, Condition, Manifest, ManifestWriter, PartitionClaim, SegmentClaim, Stored, TopicClaim,
    };
    pub use crate::files::offset_checkpoint::{CHECKPOINTS, OffsetCheckpoint};
    pub use crate::files::partition_metadata::read_topic_id;
    pub use crate::files::rows::{Field, Rows};
    pub use crate::files::start_file::StartFile;
    pub use crate::files::state::LogState;
    pub use crate::files::unsynced_roll::UnsyncedRoll;
    pub use crate::kafka::config::has_broker_files;
    pub use crate::kafka::leader_epoch::EPOCH_JUMP_MAX;
    pub use crate::kafka::partition::needs::Needs;

    pub mod dir_lock {
        pub use crate::files::dir_lock::{LOCK, is_locked, lock};
    }

    pub mod file_limits {
        pub use crate::file_limits::{CHECKPOINT, MANIFEST, SNAPSHOT, TOPICS};
    }

    pub mod folder_settings {
        pub use crate::files::config::folder_settings::read;
    }

    pub mod parked {
        pub use crate::files::parked::deliver;
    }
}

/// The steps of recovery, and the access to open logs, that `kseg-repair` needs.
pub mod repair {
    pub use crate::embedded::dir::left_over::{left_over_in_dir, set_aside};
    pub use crate::embedded::dir::new_topics::restore_new_folders;
    pub use crate::embedded::dir::offline_replay::OfflineReplay;
    pub use crate::embedded::dir::repairer::{DamagedRange, RepairDir, Repairer, SegmentEnd};
    pub use crate::embedded::dir::replay::is_io;
    pub use crate::embedded::partition::repair::{RepairLock, RepairLog};
    pub use crate::kafka::dir_shared::policy::{OnGap, space_for_repair};
    pub use crate::kafka::partition::open::finish_folder;
    pub use crate::kafka::partition::producer_replay::ProducerReplay;
    pub use crate::kafka::partition::producer_tracking::marker_of;
    pub use crate::kafka::producer::EndMarker;
    pub use crate::sync::for_each;
}

/// The metadata log of a Kafka cluster.
pub mod cluster {
    pub use crate::kafka::config::{AssignedReplica, ClusterMetadata, NodeAssignment};
}

/// The replacement of segments, for `kseg-cleaner`.
pub mod cleanup {
    pub use crate::kafka::partition::rewrite::Rewrite;
}
