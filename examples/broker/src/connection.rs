//! Reads the requests of one client, and answers them in order.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    ApiKey, ApiVersionsResponse, FindCoordinatorResponse, ProduceRequest, RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, decode_request_header_from_buffer};

use crate::broker::Broker;
use crate::{fetch, layout, metadata, offsets, produce};

const REQUEST_BYTES: RangeInclusive<u32> = 10..=16 << 20;

/// The advertised versions. librdkafka enables compression only if version 0 of `Produce` and `FindCoordinator` is listed.
const VERSIONS: [(ApiKey, RangeInclusive<i16>); 7] = [
    (ApiKey::Produce, 0..=8),
    (ApiKey::Fetch, 4..=10),
    (ApiKey::ListOffsets, 1..=5),
    (ApiKey::Metadata, 1..=8),
    (ApiKey::FindCoordinator, 0..=0),
    (ApiKey::ApiVersions, 0..=4),
    (ApiKey::InitProducerId, 0..=1),
];

/// Serves a client until it disconnects or sends an invalid request.
pub fn serve(broker: &Broker, socket: &TcpStream) -> Result<()> {
    socket.set_nodelay(true)?;
    while let Some(mut request) = read_request(socket)? {
        let header = decode_request_header_from_buffer(&mut request)?;
        answer(broker, socket, header, &mut request)?;
    }
    Ok(())
}

fn read_request(mut socket: &TcpStream) -> Result<Option<Bytes>> {
    let mut size = [0; 4];
    match socket.read_exact(&mut size) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    }
    let size = u32::from_be_bytes(size);
    ensure!(REQUEST_BYTES.contains(&size), "expected a request of {REQUEST_BYTES:?} bytes, found {size}");

    let mut request = vec![0; size as usize];
    socket.read_exact(&mut request)?;
    Ok(Some(request.into()))
}

fn answer(broker: &Broker, socket: &TcpStream, header: RequestHeader, body: &mut Bytes) -> Result<()> {
    let version = header.request_api_version;
    let unsupported = ResponseError::UnsupportedVersion.code();
    let known = VERSIONS.into_iter().find(|(key, _)| *key as i16 == header.request_api_key);
    let (key, versions) =
        known.with_context(|| format!("request {} is not supported", header.request_api_key))?;

    // A newer client learns the versions from a response in version 0.
    if key == ApiKey::ApiVersions && !versions.contains(&version) {
        return respond(
            socket,
            &header.with_request_api_version(0),
            api_versions().with_error_code(unsupported),
        );
    }
    ensure!(versions.contains(&version), "version {version} of {key:?} is not supported");
    ensure!(layout::is_complete(key, version, body), "a {key:?} request is shorter than its fields");

    match key {
        ApiKey::Produce => {
            let request = ProduceRequest::decode(body, version)?;
            let wants_response = request.acks != 0;
            let response = produce::handle(broker, request);
            if wants_response {
                return respond(socket, &header, response);
            }

            // A closed connection is the only sign that such a producer gets.
            let mut results = response.responses.iter().flat_map(|topic| &topic.partition_responses);
            ensure!(results.all(|result| result.error_code == 0), "a request with acks=0 has failed");
            Ok(())
        }
        ApiKey::Fetch => fetch::handle(broker, socket, &header, &Decodable::decode(body, version)?),
        ApiKey::ListOffsets => {
            respond(socket, &header, offsets::handle(broker, Decodable::decode(body, version)?))
        }
        ApiKey::Metadata => {
            respond(socket, &header, metadata::handle(broker, Decodable::decode(body, version)?)?)
        }
        ApiKey::InitProducerId => respond(socket, &header, produce::new_producer()),
        ApiKey::ApiVersions => respond(socket, &header, api_versions()),
        ApiKey::FindCoordinator => {
            eprintln!(
                "a client needs a consumer group or a transaction, which this example does not support"
            );
            respond(socket, &header, FindCoordinatorResponse::default().with_error_code(unsupported))
        }
        _ => unreachable!("{key:?} is advertised, but has no handler"),
    }
}

fn api_versions() -> ApiVersionsResponse {
    let keys = VERSIONS.map(|(key, versions)| {
        ApiVersion::default()
            .with_api_key(key as i16)
            .with_min_version(*versions.start())
            .with_max_version(*versions.end())
    });
    ApiVersionsResponse::default().with_api_keys(keys.into())
}

fn respond<R: Encodable + HeaderVersion>(
    mut socket: &TcpStream,
    request: &RequestHeader,
    body: R,
) -> Result<()> {
    let version = request.request_api_version;
    let header = ResponseHeader::default().with_correlation_id(request.correlation_id);
    let mut response = vec![0; 4];
    header.encode(&mut response, R::header_version(version))?;
    body.encode(&mut response, version)?;

    let size = i32::try_from(response.len() - 4)?;
    response[..4].copy_from_slice(&size.to_be_bytes());
    Ok(socket.write_all(&response)?)
}
