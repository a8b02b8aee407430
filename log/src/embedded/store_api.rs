//! The interface on which `kseg-store` is built.
//!
//! It is not part of the stable API, so a crate that uses it must pin the exact version of this one.
//!
//! | To | Use |
//! |---|---|
//! | Open a store's directory | [`StoreDir::open_closed`] or else [`StoreDir::open`], then [`StoreDir::limit_tails`] |
//! | Commit to many logs with one sync | [`Commit`] with [`StoreDir::commit_through_journal`] |
//! | Commit to a segment | [`Commit`] with [`commit_to_segments`] |
//! | Flush many logs at once | [`ensure_all_durable`] |
//! | Query or write a log's tail | [`StoreLog`] |
//! | Read without holding a thread | [`split_reader`], [`LogSource::start_fill`], [`FileSource`] and [`Log::try_record_at`] |
//! | React to an error | [`ErrorClass`] and [`is_permission_denied`] |
//!
//! A store's log is its segments plus a *tail*: the records that are durable in the journal and not yet in a segment. The
//! offsets and sizes of [`Log`] describe only the segments. Those of [`StoreLog`] include the tail.

mod dir;
mod log;

use std::path::Path;
use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_io_backends::Backend;

pub use self::dir::{Contents, StoreDir};
pub use self::log::StoreLog;
pub use crate::embedded::commit::to_segment::Until;
pub use crate::embedded::commit::{Abort, Buffered, Commit, Deletions, Outcome, SHARED_BYTES_MAX};
use crate::embedded::commit::{Delivery, to_segment};
pub use crate::embedded::dir_shared::resume::ClosedLog;
pub use crate::embedded::partition::tail::{Frozen, Sizes};
use crate::error::Result;
pub use crate::error::class::{ErrorClass, is_permission_denied};
pub use crate::files::config::saved::read_config_file;
pub use crate::files::config::topics_file::LOST_SETTINGS;
pub use crate::files::manifest::Upkeep;
pub use crate::inspect::record_reader::files::FileSource;
pub use crate::kafka::dir::move_folder::move_entry;
use crate::kafka::dir::{LogDir, LogDirOptions};
use crate::kafka::partition::Log;
pub use crate::kafka::partition::batch_writer::options_for_topic;
pub use crate::kafka::partition::cleaner_checkpoint::with_cleaner_checkpoint;
use crate::kafka::partition::flush_together::{Include, flush_together};
pub use crate::kafka::partition::headroom::SEGMENTS_PER_FREE_SPACE;
pub use crate::kafka::record_reader::{LogSource, RecordBuffer, StartedFill, split_reader, try_record_async};
pub use crate::kafka::topic_name::standalone_partition;
use crate::kafka::topic_name::{dir_name, parse_dir_name};

/// Appends the batches of `commits` to their segments and makes them visible. They must not be part of a transaction.
#[inline(always)]
pub fn commit_to_segments<B: Buffered>(commits: &mut [Commit<'_, B>], until: Until) {
    to_segment::commit(commits, Delivery::Tail, until);
}

/// Works like [`StoreLog::ensure_durable`] for many logs, with concurrent syncs. Returns the result for each.
pub fn ensure_all_durable<'l>(logs: impl IntoIterator<Item = &'l StoreLog>) -> Vec<Result<()>> {
    let logs: Vec<_> = logs.into_iter().map(|log| &log.inner).collect();
    flush_together(&logs, Include::Unflushed)
}

/// Awaits [`Log::durability`]. Returns the error of the flush itself if that leaves the log usable.
pub async fn ensure_durable_async(log: &Log) -> Result<()> {
    let mut handle = log.durability()?;
    let flushed = (&mut handle).await;
    flushed.map_err(|error| handle.with_cause(error))
}

/// Returns whether the deleted `folder` can have belonged to `topic`. Its name has only the start of a long topic.
pub fn is_deleted_folder_of(folder: &str, topic: &str) -> bool {
    let Ok((named, kind)) = parse_dir_name(folder) else { return false };
    let own = dir_name(&TopicPartition::new(topic, named.partition), kind, 0);
    parse_dir_name(&own).is_ok_and(|(own, _)| own == named)
}

/// Opens any program's directory for maintenance. Its logs are opened on demand, and no recovery truncates durable records.
///
/// The directory gets a manifest, unless it is a broker's or has standalone logs. As in a replica's directory, the caller
/// moves the high watermarks.
pub fn open_for_tool(path: &Path, options: LogDirOptions) -> Result<LogDir> {
    LogDir::open_protected(path, options)
}

/// Works like [`open_for_tool`] on a backend that keeps its writes in memory. A writer may be running, so the journal is not replayed.
pub fn open_preview(path: &Path, options: LogDirOptions) -> Result<LogDir> {
    LogDir::open_preview(path, options)
}

/// Discards the entries of the journal in `root` without a replay, and the manifest's claim to it. A closed store stays closed.
pub fn forget_journal(backend: &Arc<dyn Backend>, root: &Path) -> Result<()> {
    LogDir::forget_journal(backend, root)
}
