//! The state that results from applying metadata records in order.

use std::collections::BTreeMap;

use kseg_format::Uuid;
use kseg_format::kraft::MetadataRecord;

use super::node::NodeState;

type Config = BTreeMap<String, String>;

/// Topics and dynamic configuration at one offset of the metadata log.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) topic_ids: BTreeMap<String, Uuid>,
    pub(super) topic_names: BTreeMap<Uuid, String>,
    pub(super) topic_configs: BTreeMap<String, Config>,
    /// Keyed by decimal node id. The empty key holds the cluster-wide defaults.
    pub(super) broker_configs: BTreeMap<String, Config>,
    /// The assignment of one node, if the caller asked for it.
    pub(super) node: Option<NodeState>,
}

/// An [`Image`] under construction.
pub(super) struct ImageBuilder {
    image: Image,
    /// The image before the open transaction. Transactions are rare but can be of any length, so a copy is cheaper
    /// than buffering their records.
    rollback: Option<Image>,
}

impl ImageBuilder {
    pub(super) fn new(node_id: Option<i32>) -> ImageBuilder {
        ImageBuilder {
            image: Image { node: node_id.map(NodeState::new), ..Image::default() },
            rollback: None,
        }
    }

    pub(super) fn node(&mut self) -> Option<&mut NodeState> {
        self.image.node.as_mut()
    }

    /// Applies a record, or explains how it contradicts the earlier records.
    pub(super) fn apply(&mut self, record: MetadataRecord) -> Result<(), String> {
        let image = &mut self.image;
        match record {
            MetadataRecord::Topic { name, id } => {
                if image.topic_ids.contains_key(&name) || image.topic_names.contains_key(&id) {
                    return Err(format!("topic {name:?} or its id {id} already exists"));
                }
                image.topic_ids.insert(name.clone(), id);
                image.topic_names.insert(id, name.clone());
                image.topic_configs.entry(name).or_default();
            }
            MetadataRecord::RemoveTopic { id } => {
                let name = image
                    .topic_names
                    .remove(&id)
                    .ok_or_else(|| format!("removal of unknown topic id {id}"))?;
                image.topic_ids.remove(&name);
                image.topic_configs.remove(&name);
                if let Some(node) = &mut image.node {
                    node.deleted_topics.insert(name, node.now);
                }
            }
            MetadataRecord::TopicConfig { topic, key, value } => {
                update(image.topic_configs.entry(topic).or_default(), key, value);
            }
            MetadataRecord::BrokerConfig { broker, key, value } => {
                update(image.broker_configs.entry(broker).or_default(), key, value);
            }
            MetadataRecord::BeginTransaction if self.rollback.is_some() => {
                return Err("nested metadata transaction".to_owned());
            }
            MetadataRecord::BeginTransaction => self.rollback = Some(image.clone()),
            MetadataRecord::EndTransaction => {
                self.rollback.take().ok_or("commit without an open metadata transaction")?;
            }
            MetadataRecord::AbortTransaction => {
                *image = self.rollback.take().ok_or("abort without an open metadata transaction")?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the image without the changes of an unfinished transaction.
    pub(super) fn finish(self) -> Image {
        let mut image = self.rollback.unwrap_or(self.image);
        // A snapshot has no entry for a broker whose keys were all deleted.
        image.broker_configs.retain(|_, config| !config.is_empty());
        image
    }
}

fn update(config: &mut Config, key: String, value: Option<String>) {
    match value {
        Some(value) => config.insert(key, value),
        None => config.remove(&key),
    };
}
