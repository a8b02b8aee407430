//! The key of a position: `<topic>:<topic id>:<partition>:<name>`.

use kseg_log::TopicPartition;
use kseg_log::directory::Uuid;

const COUNT_FIELD: &str = "partitions";

/// The fields of a key. Tables hold keys as text, because the internal topic can also have foreign ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key<'k> {
    pub(crate) topic: &'k str,
    /// The id, which prevents a recreated topic from inheriting positions.
    pub topic_id: &'k str,
    pub(crate) slot: Slot,
    pub(crate) consumer: &'k str,
}

/// The meaning of a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Slot {
    /// The position in the partition with this index.
    Partition(u32),
    /// The topic's partition count at the consumer's first start.
    Count,
}

impl<'k> Key<'k> {
    /// Returns the fields of `text`, or `None` for a foreign key.
    pub fn parse(text: &'k str) -> Option<Self> {
        let (topic, rest) = text.split_once(':')?;
        let (topic_id, rest) = rest.split_once(':')?;
        let (slot, consumer) = rest.split_once(':')?;

        let slot = match slot {
            COUNT_FIELD => Slot::Count,
            index => Slot::Partition(index.parse().ok()?),
        };
        Some(Key { topic, topic_id, slot, consumer })
    }

    /// Returns the text of a key.
    pub(crate) fn encode(topic: &str, id: Uuid, slot: Slot, consumer: &str) -> String {
        match slot {
            Slot::Partition(index) => format!("{topic}:{id}:{index}:{consumer}"),
            Slot::Count => format!("{topic}:{id}:{COUNT_FIELD}:{consumer}"),
        }
    }

    /// Returns the text before the consumer's name in all keys of a partition.
    pub(crate) fn partition_prefix(topic: &str, id: Uuid, index: u32) -> String {
        Key::encode(topic, id, Slot::Partition(index), "")
    }

    /// Returns the start of all keys of the topics that have had this name.
    pub(crate) fn topic_prefix(topic: &str) -> String {
        format!("{topic}:")
    }

    /// Returns the partition, if this is the key of a position.
    pub(crate) fn partition(self) -> Option<TopicPartition> {
        let Slot::Partition(index) = self.slot else { return None };
        Some(TopicPartition::new(self.topic, index.try_into().ok()?))
    }
}
