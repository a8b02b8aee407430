//! Notices that one of several data directories has lost all its files, and so its own evidence.

use std::collections::BTreeSet;

use kseg_format::TopicPartition;

use crate::error::{Error, Result};
use crate::kafka::dir::LockedDir;

/// Fails if one of `dirs` has no topics, and the others list a partition that none of them has.
pub(super) fn check(dirs: &[&LockedDir]) -> Result<()> {
    let Some(empty) = dirs.iter().find(|dir| dir.config().lock().topics.0.is_empty()) else { return Ok(()) };

    let mut expected = BTreeSet::new();
    for dir in dirs {
        for (name, topic) in &dir.config().lock().topics.0 {
            expected.extend((0..topic.partitions).map(|index| TopicPartition::new(name, index)));
        }
    }
    for dir in dirs {
        let config = dir.config().lock();
        expected.retain(|partition| config.folder_id(partition).is_none());
    }

    let Some(partition) = expected.first() else { return Ok(()) };
    let cause = format!(
        "this directory is empty, and no other one has partition {partition}; mount or restore it, or open the other \
         directories alone to accept the loss"
    );
    Err(Error::Lost { path: empty.0.path.clone(), cause })
}
