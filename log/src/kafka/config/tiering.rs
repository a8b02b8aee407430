//! Signs in a data directory that a broker moves a partition's segments to remote storage.
//!
//! One sign is a leader epoch that starts below the first segment. The other is an entry in `log-start-offset-checkpoint` that is not
//! above that segment. A crash during retention or the loss of a whole first segment can leave the same signs in another topic.
//!
//! | Configuration | The topic is treated as tiered if |
//! |---|---|
//! | The metadata log is available | It sets `remote.storage.enable=true`. No other source overrules this |
//! | Unknown | Either sign appears in one of its partitions |
//! | `Log::open_replica` with `caller_stores_offsets` | The caller sets `remote_storage_enable`, or a broker's folder shows both signs |
//!
//! The log start entry and the earlier epochs of a tiered topic stay unchanged, and `log_start_offset` returns the first local offset.
//! Readers warn that no segment holds the earlier offsets. If two directories hold the partition, neither copy is deleted.

use std::collections::BTreeMap;
use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::{LEADER_EPOCHS, LOG_STARTS};
use kseg_format::checkpoint::{parse_epochs, parse_offsets};
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;
use kseg_segment::{FileKind, Suffix, parse_file_name};

use crate::file_limits;

/// The traces of tiered storage in one partition. Unreadable files leave none; opening the log reports them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    /// A leader epoch starts below the first local segment.
    pub(super) earlier_epoch: bool,
    /// The checkpointed log start is not above the first local segment. A broker omits such an entry for other topics.
    pub(super) checkpointed_start: bool,
}

impl Evidence {
    pub(super) fn of(backend: &dyn Backend, folder: &Path, log_start: Option<Offset>) -> Self {
        let Ok(entries) = backend.names().list(folder) else { return Self::default() };
        // An index counts as its segment: without the `.log` file it shows a loss, not an upload.
        let first = entries
            .iter()
            .filter_map(|entry| parse_file_name(entry.name.to_str()?))
            .filter(|file| file.suffix != Suffix::Deleted && FileKind::OF_SEGMENT.contains(&file.kind))
            .map(|file| file.offset)
            .min();
        let epochs = read(backend, &folder.join(LEADER_EPOCHS));
        let earliest = parse_epochs(&epochs).ok().and_then(|epochs| Some(epochs.first()?.start_offset));
        Evidence {
            earlier_epoch: earliest.is_some_and(|start| start >= Offset::ZERO && Some(start) < first),
            checkpointed_start: log_start
                .is_some_and(|start| start >= Offset::ZERO && first.is_none_or(|first| start <= first)),
        }
    }
}

/// Returns the checkpointed log start offsets of the data directory `dir`.
pub(super) fn log_starts(backend: &dyn Backend, dir: &Path) -> BTreeMap<TopicPartition, Offset> {
    parse_offsets(&read(backend, &dir.join(LOG_STARTS))).unwrap_or_default()
}

fn read(backend: &dyn Backend, path: &Path) -> Vec<u8> {
    file_limits::CHECKPOINT.read(backend.names(), path).ok().flatten().unwrap_or_default()
}
