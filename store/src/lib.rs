#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]

mod backup;
mod convert;
mod error;
#[cfg(any(doc, doctest))]
pub mod guides;
mod handles;
mod open;
mod read;
mod recent;
mod space;
mod sync;
mod tasks;
#[cfg(test)]
mod test_sample;
#[cfg(feature = "testing")]
pub mod testing;
mod topics;
mod upkeep;
mod write;

pub use backup::BackupReport;
pub use backup::archive::ArchiveHook;
pub use error::{Error, ErrorKind, Result};
pub use handles::losses::{Loss, PositionLoss};
pub use handles::partition::Partition;
pub use handles::stats::{ArchiveStats, PartitionStats, StoreStats};
pub use handles::store::RecoveryReport;
pub use handles::store::Store;
pub use handles::topic::Topic;
pub use handles::transaction::Transaction;
pub use kseg_format::Codec;
pub use kseg_io_backends::Backend;
pub use open::builder::StoreBuilder;
pub use read::consumer::{Consumer, ConsumerBatch, ConsumerBuilder};
pub use read::read_only::{ReadOnlyPartition, ReadOnlyStore, ReadOnlyTopic};
pub use read::reader::{Reader, RecordRef, StoredRecord};
pub use read::tail::{RecordStream, Tail};
pub use topics::config::{Durability, TopicConfig};
pub use write::ack::Ack;
pub use write::queue::Health;
pub use write::record::{IntoBytes, Record};

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use kseg_log::internal::own_files::{CONFIG as CONFIG_FILE, RESTORE_STAGING, STORE_ID as ID_FILE};
    pub use kseg_log::internal::store::{move_entry, read_config_file};

    pub use crate::backup::archive::{Attached, Tier};
    pub use crate::backup::{
        Cut, Directory, Failure, Listing, OpenStore, SideFiles, Source, Span, TopicEntry,
        check_no_other_logs, create_marked, readers_of, registered_topics, write_notice, write_side_files,
    };
    pub use crate::open::import::Import;
    pub use crate::space::remote::{Chunk, Chunks, DELETED_TOPIC_PREFIX, Key, Remote, archive_error};
    pub use crate::topics::positions::{
        Key as PositionKey, Replay as PositionReplay, TOPIC as POSITIONS_TOPIC, positions_file,
    };
}

// The crates whose types appear in this crate's signatures.
pub use {bytes, futures_core, kseg_io_backends, kseg_log};
