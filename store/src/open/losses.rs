//! Opening a store that has lost files: recognizing the loss, and keeping their topics unavailable.
//!
//! # Plain copies
//!
//! The first open recognizes a copy of a running or crashed store by the directory's inode number and creation time. A crashed store that
//! was moved to another disk looks like such a copy, so the open accepts only the loss of a partition's newest records. On a file system
//! whose inode numbers change with each mount, every crashed store counts as a copy.
//!
//! - A copy whose logs or journal end early is repaired. Later losses need a repair, as in the original.
//! - A copy with damaged records, with records after missing ones, or without a folder or a file of the journal fails to open. That can
//!   happen if a checkpoint ran during the copy, if the store was opened or closed, if it created its journal, if a topic was created or
//!   deleted, or if the copy's first open is interrupted.
//! - In a copy that was made during a compaction, the segments that were already merged become `.cut` files. The open fails if an older
//!   manifest shows compacted offsets as lost.
//! - If a closed store is copied over an earlier copy, the remains of that copy become `.cut` files. If it was of a running store, its
//!   deleted topics become `-stray` folders. Readers ignore both.

use std::collections::BTreeMap;

use kseg_format::Uuid;
use kseg_log::TopicPartition;
use kseg_log::internal::store::ClosedLog;

use crate::topics::catalog::Catalog;
use crate::topics::dormant::Dormant;
use crate::{Result, TopicConfig};

/// Makes the `failed` topics unavailable, each with its cause. Each use of such a topic tries to open it again.
pub(super) fn set_aside(catalog: &Catalog, failed: Vec<(String, String)>) -> Result<()> {
    if failed.is_empty() {
        return Ok(());
    }
    let claimed = BTreeMap::from_iter(catalog.dir.claimed_logs());

    for (name, cause) in failed {
        if catalog.is_unavailable(&name) {
            continue;
        }
        let entry = catalog.dir.topic(&name)?;
        let (id, count) = entry.map_or((Uuid::ZERO, 1), |entry| (entry.id, entry.partitions));
        let state = |index| claimed.get(&TopicPartition::new(&name, index)).copied().unwrap_or_default();
        // A count above the limit need not have a folder for each partition.
        let count_max = claimed.len().max(TopicConfig::MAX_PARTITIONS as usize);
        let logs: Vec<ClosedLog> = (0..count).take(count_max).map(state).collect();

        catalog
            .add_dormant(name.clone(), Dormant { id, logs, is_compacted: false, failed_in_recovery: true });
        catalog.topics.lock().failed.insert(name, cause);
    }
    Ok(())
}
