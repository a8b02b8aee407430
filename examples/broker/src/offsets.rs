//! `ListOffsets`: the start or end of a partition, or the offset for a time.

use kafka_protocol::messages::list_offsets_request::ListOffsetsPartition;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};
use kseg_log::Isolation;
use kseg_log::read::{TimestampQuery, TimestampedOffset};
use kseg_log::record::Timestamp;

use crate::broker::{Broker, ErrorCode};

pub fn handle(broker: &Broker, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let mut response = ListOffsetsResponse::default();
    for topic in request.topics {
        let mut entry = ListOffsetsTopicResponse::default();
        for partition in &topic.partitions {
            let result =
                ListOffsetsPartitionResponse::default().with_partition_index(partition.partition_index);
            entry.partitions.push(match look_up(broker, &topic.name, partition) {
                Ok(Some(found)) => {
                    result.with_offset(found.offset.get()).with_timestamp(Timestamp::to_raw(found.timestamp))
                }
                Ok(None) => result,
                Err(ErrorCode(code)) => result.with_error_code(code),
            });
        }
        response.topics.push(entry.with_name(topic.name));
    }
    response
}

fn look_up(
    broker: &Broker,
    topic: &str,
    partition: &ListOffsetsPartition,
) -> Result<Option<TimestampedOffset>, ErrorCode> {
    let query = match partition.timestamp {
        -1 => TimestampQuery::Latest,
        -2 => TimestampQuery::Earliest,
        -3 => TimestampQuery::Max,
        time => TimestampQuery::At(Timestamp::new(time)),
    };

    let log = broker.log(topic, partition.partition_index)?;
    Ok(log.visible_offset_for_timestamp(query, Isolation::HighWatermark)?)
}
