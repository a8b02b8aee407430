//! Notices that one of several data directories has lost all its files, and so its own evidence.

use std::collections::BTreeMap;

use kseg_format::TopicPartition;

use crate::error::{Error, Result};
use crate::kafka::dir::LockedDir;
use crate::own_files::deletion_marker;

/// Fails if one of `dirs` has no topics, and the others list a partition that none of them has.
pub(super) fn check(dirs: &[&LockedDir]) -> Result<()> {
    let Some(empty) = dirs.iter().find(|dir| dir.config().lock().topics.0.is_empty()) else { return Ok(()) };

    let mut counts = BTreeMap::new();
    for dir in dirs {
        for (name, topic) in &dir.config().lock().topics.0 {
            // An interrupted deletion may have emptied a directory.
            if dir.0.found_deletions.contains(&deletion_marker::name(name, topic.id)) {
                continue;
            }

            let count = counts.entry(name.clone()).or_insert(0);
            *count = topic.partitions.max(*count);
        }
    }

    // A saved count can be huge, so the partitions are not collected.
    let mut expected = counts
        .iter()
        .flat_map(|(name, &count)| (0..count).map(move |index| TopicPartition::new(name, index)));
    let is_missing = |partition: &TopicPartition| {
        dirs.iter().all(|dir| dir.config().lock().folder_id(partition).is_none())
    };
    let Some(partition) = expected.find(is_missing) else { return Ok(()) };
    let cause = format!(
        "this directory is empty, and no other one has partition {partition}; mount or restore it, or open the other \
         directories alone to accept the loss"
    );
    Err(Error::Lost { path: empty.0.path.clone(), cause })
}
