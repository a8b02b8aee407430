//! The rule that two topics of a data directory never share an id. The journal finds partitions by that id.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kseg_format::{TopicPartition, Uuid};

use crate::error::{Error, Result};

/// Fails if folders of different topics in `dir` have the same id, as after one was copied.
pub(super) fn check<'a>(dir: &Path, folders: impl Iterator<Item = (&'a str, i32, Uuid)>) -> Result<()> {
    let mut first = BTreeMap::new();
    for (topic, partition, id) in folders.filter(|&(.., id)| id != Uuid::ZERO) {
        let earlier = *first.entry(id).or_insert((topic, partition));
        if earlier.0 != topic {
            let folder = |(topic, partition)| -> PathBuf {
                dir.join(TopicPartition::new(topic, partition).to_string())
            };
            return Err(Error::SharedTopicId { id, dirs: [earlier, (topic, partition)].map(folder) });
        }
    }
    Ok(())
}
