//! `Metadata`: the topics, all of which this node leads.

use std::collections::BTreeSet;

use anyhow::Result;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataRequest, MetadataResponse, TopicName};

use crate::broker::Broker;

const NODE: BrokerId = BrokerId(0);

pub fn handle(broker: &Broker, request: MetadataRequest) -> Result<MetadataResponse> {
    let topics = broker.dir.topics()?;
    let names: BTreeSet<TopicName> = match request.topics {
        Some(requested) => requested.into_iter().filter_map(|topic| topic.name).collect(),
        None => topics.keys().map(|name| TopicName(name.clone().into())).collect(),
    };

    let node = MetadataResponseBroker::default()
        .with_node_id(NODE)
        .with_host(broker.address.ip().to_string().into())
        .with_port(broker.address.port().into());
    let mut response = MetadataResponse::default().with_brokers(vec![node]).with_controller_id(NODE);

    for name in names {
        let mut entry = MetadataResponseTopic::default();
        match topics.get(name.as_str()) {
            Some(topic) => entry.partitions = (0..topic.partitions).map(partition).collect(),
            None => entry.error_code = ResponseError::UnknownTopicOrPartition.code(),
        }
        response.topics.push(entry.with_name(Some(name)));
    }
    Ok(response)
}

fn partition(index: i32) -> MetadataResponsePartition {
    MetadataResponsePartition::default()
        .with_partition_index(index)
        .with_leader_id(NODE)
        .with_replica_nodes(vec![NODE])
        .with_isr_nodes(vec![NODE])
}
