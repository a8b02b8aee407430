//! `Fetch`: waits for records, and sends them from the segment files to the socket.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::BufMut;
use kafka_protocol::messages::{FetchRequest, RequestHeader};
use kseg_log::read::{Fetch, Readable, Region};
use kseg_log::{Isolation, Offset};

use crate::broker::{Broker, ErrorCode};

/// Without transactions, both isolation levels of a consumer stop at the high watermark.
const ISOLATION: Isolation = Isolation::HighWatermark;
const RESPONSE_BYTES_MAX: i32 = 64 << 20;
const WAIT_MS_MAX: i32 = 30_000;

/// One pass over the partitions of a request.
#[derive(Default)]
struct Reads {
    /// The result of each partition, in the order of the request.
    results: Vec<Result<Fetch, ErrorCode>>,
    bytes: usize,
    /// Whether the client should get the response even if it is small.
    is_urgent: bool,
    /// The waits for later records.
    waits: Vec<Readable>,
}

pub fn handle(
    broker: &Broker,
    socket: &TcpStream,
    header: &RequestHeader,
    request: &FetchRequest,
) -> Result<()> {
    let deadline = Instant::now() + Duration::from_millis(request.max_wait_ms.clamp(0, WAIT_MS_MAX) as u64);
    loop {
        let reads = read(broker, request);
        let time_left = deadline.saturating_duration_since(Instant::now());
        if reads.is_urgent || reads.bytes >= request.min_bytes.max(0) as usize || time_left.is_zero() {
            return Response::encode(header, request, reads.results).send(socket);
        }

        Readable::wait_any(reads.waits, time_left)?;
    }
}

fn read(broker: &Broker, request: &FetchRequest) -> Reads {
    let bytes_max = request.max_bytes.clamp(0, RESPONSE_BYTES_MAX) as usize;
    let mut reads = Reads::default();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let limit =
                bytes_max.saturating_sub(reads.bytes).min(partition.partition_max_bytes.max(0) as usize);
            // The first batch of a response may exceed the limits, so that a consumer always makes progress.
            let is_first = reads.bytes == 0;

            let result = broker.log(&topic.topic, partition.partition).and_then(|log| {
                let mut fetch = log.read(Offset::new(partition.fetch_offset), limit, ISOLATION, is_first)?;
                if fetch.first_incomplete {
                    fetch.region = None;
                }
                // A read ends with its segment, so a wait cannot add to one that is sealed.
                let active = log.active_base_offset()?;
                reads.is_urgent |= !fetch.is_empty() && fetch.offset < active;
                reads.bytes += fetch.len();
                reads.waits.push(log.readable(fetch.high_watermark, ISOLATION));
                Ok(fetch)
            });
            reads.is_urgent |= result.is_err();
            reads.results.push(result);
        }
    }
    reads
}

/// A response in versions 4 to 10. It is encoded here, because `FetchResponse` needs the records in memory.
struct Response {
    /// Everything but the records.
    fields: Vec<u8>,
    /// The records, with their positions among the fields.
    regions: Vec<(usize, Region)>,
}

impl Response {
    fn encode(
        header: &RequestHeader,
        request: &FetchRequest,
        results: Vec<Result<Fetch, ErrorCode>>,
    ) -> Self {
        let version = header.request_api_version;
        let mut fields = Vec::new();
        fields.put_i32(0); // the size, which `send` sets
        fields.put_i32(header.correlation_id);
        fields.put_i32(0); // no throttling
        if version >= 7 {
            fields.put_i16(0); // no error
            fields.put_i32(0); // no incremental fetch
        }
        fields.put_i32(request.topics.len() as i32);

        let mut response = Response { fields, regions: Vec::new() };
        let mut results = results.into_iter();
        for topic in &request.topics {
            response.fields.put_i16(topic.topic.len() as i16);
            response.fields.put_slice(topic.topic.as_bytes());
            response.fields.put_i32(topic.partitions.len() as i32);
            for (partition, result) in topic.partitions.iter().zip(&mut results) {
                response.add_partition(version, partition.partition, result);
            }
        }
        response
    }

    fn add_partition(&mut self, version: i16, index: i32, result: Result<Fetch, ErrorCode>) {
        let fetch = result.as_ref();
        self.fields.put_i32(index);
        self.fields.put_i16(fetch.err().map_or(0, |error| error.0));
        self.fields.put_i64(fetch.map_or(-1, |fetch| fetch.high_watermark.get()));
        self.fields.put_i64(fetch.map_or(-1, |fetch| fetch.last_stable_offset.get()));
        if version >= 5 {
            self.fields.put_i64(fetch.map_or(-1, |fetch| fetch.log_start_offset.get()));
        }
        self.fields.put_i32(0); // no aborted transactions
        self.fields.put_i32(fetch.map_or(0, Fetch::len) as i32);

        if let Ok(Fetch { region: Some(region), .. }) = result {
            self.regions.push((self.fields.len(), region));
        }
    }

    fn send(mut self, mut socket: &TcpStream) -> Result<()> {
        let records: usize = self.regions.iter().map(|(_, region)| region.len()).sum();
        let size = i32::try_from(self.fields.len() - 4 + records)?;
        self.fields[..4].copy_from_slice(&size.to_be_bytes());

        let mut start = 0;
        for (end, region) in self.regions {
            socket.write_all(&self.fields[start..end])?;
            let sent = region.send_to(socket)?;
            ensure!(sent == region.len(), "sent only {sent} of {} bytes of records", region.len());
            start = end;
        }
        Ok(socket.write_all(&self.fields[start..])?)
    }
}
