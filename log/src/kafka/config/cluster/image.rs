//! The state that results from applying metadata records in order.

use std::collections::BTreeMap;

use kseg_format::internal_topics::{InternalRecordError, InternalTopic};
use kseg_format::kraft::MetadataRecord;
use kseg_format::{NewerFormat, Uuid};

use super::files::Cause;
use super::node::NodeState;
use super::registry::{Registry, unknown_value};
use crate::files::config::set_entry;

type Config = BTreeMap<String, String>;

/// The highest `metadata.version` level that Kafka 4.4.0 supports in production.
const LATEST_METADATA_VERSION: i64 = 33;
/// The record types that create, configure and remove topics, and those of metadata transactions.
const CONFIG_TYPES: [i16; 6] = [2, 4, 9, 23, 24, 25];
/// The record types that register a broker and assign its replicas.
const NODE_TYPES: [i16; 3] = [0, 3, 5];
/// The frame version and type of a feature level record.
const FEATURE_LEVEL: [u8; 2] = [1, 12];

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
    /// Filled only together with `node`, because its checks do not affect the configuration.
    registry: Registry,
    pub(super) metadata_version: Option<i16>,
    /// The first sign that a newer Kafka wrote the log.
    pub(super) newer: Option<NewerFormat>,
    /// The first skipped record that could have changed this image.
    pub(super) skipped: Option<NewerFormat>,
}

/// An [`Image`] under construction.
pub(super) struct ImageBuilder {
    image: Image,
    /// The image before the open transaction. Transactions are rare but can be of any length, so a copy is cheaper
    /// than buffering their records.
    rollback: Option<Image>,
    /// Whether the records come from a snapshot.
    pub(super) in_snapshot: bool,
}

impl ImageBuilder {
    pub(super) fn new(node_id: Option<i32>) -> ImageBuilder {
        ImageBuilder {
            image: Image { node: node_id.map(NodeState::new), ..Image::default() },
            rollback: None,
            in_snapshot: false,
        }
    }

    pub(super) fn node(&mut self) -> Option<&mut NodeState> {
        self.image.node.as_mut()
    }

    /// Applies the value of a data record, or skips it if it has a newer format.
    pub(super) fn apply_value(&mut self, value: &[u8]) -> Result<(), Cause> {
        let record = match MetadataRecord::parse(value) {
            Ok(record) => record,
            Err(malformed) => {
                let error = InternalTopic::ClusterMetadata.decode(None, Some(value)).err();
                return match error.as_ref().and_then(|error| Some((error, error.newer()?))) {
                    Some((error, newer)) => self.skip(error, newer),
                    None => Err(malformed.into()),
                };
            }
        };

        self.apply(record)?;
        if value.starts_with(&FEATURE_LEVEL) {
            self.apply_feature_level(value)?;
        }
        self.apply_to_node(value)
    }

    /// Applies a record as a node does at start-up, if the log is read for one.
    fn apply_to_node(&mut self, value: &[u8]) -> Result<(), Cause> {
        let Some(node) = self.node() else { return Ok(()) };
        let record = InternalTopic::ClusterMetadata.decode(None, Some(value))?;
        node.apply(&record);

        if let Some(newer) = unknown_value(&record.value) {
            self.note(newer);
        }
        // A newer Kafka may have other rules, and a skipped record may have created the object that this one refers to.
        if self.newer().is_some() {
            return Ok(());
        }

        if self.in_snapshot && self.rollback.is_some() {
            return Err("metadata transaction in a snapshot".into());
        }
        let applied = self.image.registry.apply(&record, &self.image.topic_ids);
        applied.map_err(|cause| format!("{}Record: {cause}", record.name).into())
    }

    fn apply_feature_level(&mut self, value: &[u8]) -> Result<(), Cause> {
        let fields = InternalTopic::ClusterMetadata.decode(None, Some(value))?.value;
        if let (Some("metadata.version"), Some(level)) = (fields.text("name"), fields.int("featureLevel")) {
            self.image.metadata_version = Some(level as i16);
            if level > LATEST_METADATA_VERSION {
                self.note(NewerFormat::new("metadata.version", level));
            }
        }
        Ok(())
    }

    /// Skips a record of a newer format. Fails if the image would be wrong without it.
    fn skip(&mut self, error: &InternalRecordError, newer: NewerFormat) -> Result<(), Cause> {
        let may_matter = match error {
            InternalRecordError::UnknownType { .. } => true,
            InternalRecordError::UnknownVersion { type_id, .. } if !CONFIG_TYPES.contains(type_id) => {
                self.image.node.is_some() && NODE_TYPES.contains(type_id)
            }
            _ => return Err(newer.into()),
        };

        self.note(newer);
        if may_matter {
            self.image.skipped.get_or_insert(newer);
        }
        Ok(())
    }

    /// Records a sign of a newer Kafka.
    pub(super) fn note(&mut self, newer: NewerFormat) {
        self.image.newer.get_or_insert(newer);
    }

    pub(super) fn newer(&self) -> Option<NewerFormat> {
        self.image.newer
    }

    /// Applies a record, or explains how it contradicts the earlier records.
    fn apply(&mut self, record: MetadataRecord) -> Result<(), String> {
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
                set_entry(image.topic_configs.entry(topic).or_default(), key, value);
            }
            MetadataRecord::BrokerConfig { broker, key, value } => {
                set_entry(image.broker_configs.entry(broker).or_default(), key, value);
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
