//! `Produce`: appends the batches of a request, makes them durable with one commit, and then makes them visible.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::produce_request::PartitionProduceData;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{InitProducerIdResponse, ProduceRequest, ProduceResponse};
use kseg_log::broker::TransactionVersion;
use kseg_log::record::{LeaderEpoch, Timestamp};
use kseg_log::{Log, Offset};

use crate::broker::{Broker, ErrorCode};

pub fn handle(broker: &Broker, request: ProduceRequest) -> ProduceResponse {
    let mut response = ProduceResponse::default();
    let mut logs = Vec::new();
    for topic in request.topic_data {
        let mut entry = TopicProduceResponse::default();
        for data in topic.partition_data {
            let mut result = PartitionProduceResponse::default().with_index(data.index).with_base_offset(-1);
            let appended = match request.acks {
                -1..=1 => append(broker, &topic.name, data, &mut result),
                _ => Err(ResponseError::InvalidRequiredAcks.into()),
            };
            match appended {
                Ok(log) => logs.push(log),
                Err(ErrorCode(code)) => result.error_code = code,
            }
            entry.partition_responses.push(result);
        }
        response.responses.push(entry.with_name(topic.name));
    }

    // Concurrent requests share the sync too.
    let commits = broker.dir.commit(&Vec::from_iter(logs.iter().map(Arc::as_ref)));

    let results = response.responses.iter_mut().flat_map(|topic| &mut topic.partition_responses);
    let appended = results.filter(|result| result.error_code == 0);
    for (result, commit) in appended.zip(commits) {
        if let Err(error) = commit {
            result.error_code = ErrorCode::from(error).0;
        }
    }
    response
}

/// Appends one partition's batch. The log validates it, and recognizes the retry of an idempotent producer.
fn append(
    broker: &Broker,
    topic: &str,
    data: PartitionProduceData,
    result: &mut PartitionProduceResponse,
) -> Result<Arc<Log>, ErrorCode> {
    let log = broker.log(topic, data.index)?;
    let batch = data.records.unwrap_or_default().into();
    let info = log.append_from_client(batch, LeaderEpoch::new(0), TransactionVersion::V0)?;

    result.base_offset = info.first_offset.map_or(-1, Offset::get);
    result.log_append_time_ms = Timestamp::to_raw(info.log_append_time);
    result.log_start_offset = info.log_start_offset.get();
    Ok(log)
}

/// Returns an id for an idempotent producer.
///
/// It is random, because an id that is reused after a restart would make new records look like retries.
pub fn new_producer() -> InitProducerIdResponse {
    let id = (RandomState::new().hash_one(()) >> 1) as i64;
    InitProducerIdResponse::default().with_producer_id(id.into())
}
