//! Finds the metadata records that contradict earlier ones, at which Kafka's replay fails.
//!
//! Kafka also replays the records of a transaction that is later aborted, so the same rules apply to them.
//!
//! Source: the `replay` methods of Kafka 4.4.0's `*Delta` and `*ControlManager` classes, and `PartitionRegistration`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use kseg_format::internal_topics::{InternalRecord, Value};
use kseg_format::{NewerFormat, Uuid};

use super::node::{array, uuid};

/// The result of a check. The error describes the contradiction.
type Checked<T = ()> = Result<T, String>;

/// The resource type of a broker's configuration.
const BROKER_RESOURCE: i64 = 4;
/// The fields for which Kafka 4.4.0 rejects other values.
const ENUMS: [(&str, RangeInclusive<i64>); 4] = [
    ("fenced", -1..=1),
    ("inControlledShutdown", 0..=1),
    ("leaderRecoveryState", 0..=1),
    ("securityProtocol", 0..=3),
];

/// The objects of a cluster to which later metadata records can refer.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Registry {
    brokers: BTreeMap<i64, Broker>,
    directory_owners: BTreeMap<Uuid, i64>,
    controllers: BTreeSet<i64>,
    /// The partitions of each topic.
    topics: BTreeMap<Uuid, BTreeMap<i64, Partition>>,
    /// The rule of each ACL id. Kafka keeps one copy of equal rules, which only one of their ids can remove.
    acls: BTreeMap<Uuid, String>,
    acl_rules: BTreeSet<String>,
    /// The user and mechanism of each SCRAM credential.
    credentials: BTreeSet<(String, i64)>,
    next_producer_id: Option<i64>,
}

#[derive(Clone, Default, PartialEq, Eq)]
struct Broker {
    epoch: i64,
    directories: Vec<Uuid>,
}

#[derive(Clone, Default, PartialEq, Eq)]
struct Partition {
    replicas: usize,
    /// The number of directories, unless they are all still migrating from a version without directory ids.
    directories: Option<usize>,
}

/// Returns the first enumerated value of a record that Kafka 4.4.0 does not define.
pub(super) fn unknown_value(fields: &Value<'_>) -> Option<NewerFormat> {
    let own = ENUMS.iter().find_map(|(name, known)| {
        let value = fields.int(name).filter(|value| !known.contains(value))?;
        Some(NewerFormat::new(name, value))
    });
    own.or_else(|| array(fields, "endPoints").iter().find_map(unknown_value))
}

impl Registry {
    /// Applies a record. The caller checks the creation and removal of topics, whose ids are in `topic_ids`.
    pub(super) fn apply(
        &mut self,
        record: &InternalRecord<'_>,
        topic_ids: &BTreeMap<String, Uuid>,
    ) -> Checked {
        let fields = &record.value;
        let int = |name| fields.int(name).unwrap_or_default();
        let text = |name| fields.text(name).unwrap_or_default();
        let id = |name| fields.get(name).and_then(uuid).unwrap_or(Uuid::ZERO);

        match record.name {
            "RegisterBroker" => {
                self.brokers.entry(int("brokerId")).or_default().epoch = int("brokerEpoch");
                self.set_directories(int("brokerId"), array(fields, "logDirs"))?;
            }
            "UnregisterBroker" => {
                self.check_broker(int("brokerId"), int("brokerEpoch"))?;
                self.set_directories(int("brokerId"), &[])?;
                self.brokers.remove(&int("brokerId"));
            }
            "BrokerRegistrationChange" => {
                self.check_broker(int("brokerId"), int("brokerEpoch"))?;
                if let directories @ [_, ..] = array(fields, "logDirs") {
                    self.set_directories(int("brokerId"), directories)?;
                }
            }
            "FenceBroker" | "UnfenceBroker" => self.check_broker(int("id"), int("epoch"))?,
            "RegisterController" => {
                self.controllers.insert(int("controllerId"));
            }
            "UnregisterController" => {
                let controller = int("controllerId");
                self.controllers
                    .take(&controller)
                    .ok_or_else(|| format!("controller {controller} is not registered"))?;
            }
            "Topic" => {
                self.topics.insert(id("topicId"), BTreeMap::new());
            }
            "RemoveTopic" => {
                self.topics.remove(&id("topicId"));
            }
            "Partition" => {
                self.partitions(id("topicId"))?.insert(int("partitionId"), Partition::default());
                self.change_partition(id("topicId"), int("partitionId"), fields)?;
            }
            "PartitionChange" => self.change_partition(id("topicId"), int("partitionId"), fields)?,
            "ClearElr" if !text("topicName").is_empty() && !topic_ids.contains_key(text("topicName")) => {
                return Err(format!("topic {:?} does not exist", text("topicName")));
            }
            "Config" if int("resourceType") == BROKER_RESOURCE => check_broker_name(text("resourceName"))?,
            "ProducerIds" => self.allocate_producer_ids(int("nextProducerId"))?,
            "AccessControlEntry" => self.add_acl(id("id"), fields),
            "RemoveAccessControlEntry" => self.remove_acl(id("id"))?,
            "UserScramCredential" => {
                self.credentials.insert((text("name").to_owned(), int("mechanism")));
            }
            "RemoveUserScramCredential" => self.remove_credential(text("name"), int("mechanism"))?,
            _ => {}
        }
        Ok(())
    }

    fn check_broker(&self, id: i64, epoch: i64) -> Checked {
        let broker = self.brokers.get(&id).ok_or_else(|| format!("broker {id} is not registered"))?;
        if broker.epoch != epoch {
            return Err(format!("expected epoch {} of broker {id}, found {epoch}", broker.epoch));
        }
        Ok(())
    }

    fn set_directories(&mut self, id: i64, directories: &[Value<'_>]) -> Checked {
        let broker = self.brokers.entry(id).or_default();
        for directory in &broker.directories {
            self.directory_owners.remove(directory);
        }

        broker.directories = directories.iter().filter_map(uuid).collect();
        for &directory in &broker.directories {
            if let Some(owner) = self.directory_owners.insert(directory, id) {
                return Err(format!(
                    "directory {directory} of broker {id} already belongs to broker {owner}"
                ));
            }
        }
        Ok(())
    }

    fn partitions(&mut self, topic: Uuid) -> Checked<&mut BTreeMap<i64, Partition>> {
        self.topics.get_mut(&topic).ok_or_else(|| format!("topic id {topic} does not exist"))
    }

    fn change_partition(&mut self, topic: Uuid, number: i64, fields: &Value<'_>) -> Checked {
        let Some(partition) = self.partitions(topic)?.get_mut(&number) else {
            return Err(format!("partition {number} of topic id {topic} does not exist"));
        };

        if let Some(Value::Array(directories)) = fields.get("directories") {
            let has_id = directories.iter().filter_map(uuid).any(|id| id != Uuid::ZERO);
            partition.directories = has_id.then_some(directories.len());
        }
        let mut directories = partition.directories;
        if let Some(Value::Array(replicas)) = fields.get("replicas") {
            partition.replicas = replicas.len();
            // Within one record, even migrating directories must match the replicas.
            if let listed @ [_, ..] = array(fields, "directories") {
                directories = Some(listed.len());
            }
        }

        match directories {
            Some(count) if count != partition.replicas => Err(format!(
                "partition {number} of topic id {topic} needs one directory per replica: expected {}, found {count}",
                partition.replicas
            )),
            _ => Ok(()),
        }
    }

    fn allocate_producer_ids(&mut self, next: i64) -> Checked {
        let previous = self.next_producer_id.replace(next).unwrap_or(-1);
        if next <= previous {
            return Err(format!("expected a next producer id above {previous}, found {next}"));
        }
        Ok(())
    }

    fn add_acl(&mut self, id: Uuid, fields: &Value<'_>) {
        let names = ["resourceName", "principal", "host"].map(|name| fields.text(name));
        let codes =
            ["resourceType", "patternType", "operation", "permissionType"].map(|name| fields.int(name));
        let rule = format!("{names:?}{codes:?}");

        self.acl_rules.insert(rule.clone());
        self.acls.insert(id, rule);
    }

    fn remove_acl(&mut self, id: Uuid) -> Checked {
        let rule = self.acls.remove(&id).ok_or_else(|| format!("ACL {id} does not exist"))?;
        if !self.acl_rules.remove(&rule) {
            return Err(format!("ACL {id} was already removed under another id"));
        }
        Ok(())
    }

    fn remove_credential(&mut self, user: &str, mechanism: i64) -> Checked {
        if !self.credentials.remove(&(user.to_owned(), mechanism)) {
            return Err(format!("user {user:?} has no credential for SCRAM mechanism {mechanism}"));
        }
        Ok(())
    }
}

/// Checks the resource name of a broker's configuration, which is empty for the cluster's defaults.
fn check_broker_name(name: &str) -> Checked {
    if !name.is_empty() && name.parse::<i32>().is_err() {
        return Err(format!("{name:?} is not a broker id"));
    }
    Ok(())
}
