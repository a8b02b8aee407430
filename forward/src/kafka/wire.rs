//! A connection to one broker, for the requests that librdkafka or rust-rdkafka cannot make.

#[cfg(feature = "tls")]
pub(super) mod admin;
mod codec;
mod login;
#[cfg(feature = "tls")]
mod scram;
#[cfg(feature = "tls")]
mod tls;
pub(super) mod transactions;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::types::RDKafkaRespErr;

use self::codec::{Api, Reply, Request};
use super::config::security_protocol;
use crate::settings::Settings;

const API_VERSIONS: Api = Api::new(18, 0);

/// The size of Kafka's largest request by default, which also limits a batch.
const REPLY_BYTES_MAX: u64 = 100 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The host and the port of a broker.
pub(super) type Address = (String, u16);

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

struct Connection {
    stream: Box<dyn Stream>,
    /// The versions that the broker supports, by the key of the request.
    versions: BTreeMap<i16, RangeInclusive<i16>>,
}

impl Connection {
    /// Connects and logs in as librdkafka does. A request fails after `timeout` without a byte of its reply.
    fn open(settings: &Settings, (host, port): &Address, timeout: Duration) -> io::Result<Connection> {
        let socket = connect(host, *port, timeout.min(CONNECT_TIMEOUT))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;

        let protocol = security_protocol(settings).trim().to_ascii_uppercase();
        let stream: Box<dyn Stream> = match protocol.as_str() {
            "PLAINTEXT" | "SASL_PLAINTEXT" => Box::new(socket),
            #[cfg(feature = "tls")]
            _ => Box::new(tls::connect(settings, host, socket)?),
            #[cfg(not(feature = "tls"))]
            _ => return Err(io::Error::other("TLS needs the feature `tls`")),
        };

        let mut connection = Connection { stream, versions: BTreeMap::new() };
        connection.read_versions()?;
        if protocol.starts_with("SASL_") {
            connection.log_in(settings)?;
        }
        Ok(connection)
    }

    fn call(&mut self, request: Request) -> io::Result<Reply> {
        let api = request.api();
        self.stream.write_all(&request.finish())?;

        let mut size = [0; 4];
        self.stream.read_exact(&mut size)?;
        let size = u64::from(u32::from_be_bytes(size));
        if size > REPLY_BYTES_MAX {
            return Err(io::Error::other("the reply is not from a Kafka broker; check security.protocol"));
        }

        let mut bytes = Vec::new();
        (&mut self.stream).take(size).read_to_end(&mut bytes)?;
        Reply::new(api, bytes)
    }

    fn read_versions(&mut self) -> io::Result<()> {
        let mut reply = self.call(Request::new(API_VERSIONS))?;
        check(reply.i16()?, None)?;

        for _ in 0..reply.count()? {
            let key = reply.i16()?;
            let versions = reply.i16()?..=reply.i16()?;
            self.versions.insert(key, versions);
        }
        Ok(())
    }

    fn supports(&self, api: Api) -> bool {
        self.versions.get(&api.key).is_some_and(|versions| versions.contains(&api.version))
    }
}

fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("the host has no address"));
    for address in (host, port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    result
}

fn code_from(code: i16) -> Code {
    RDKafkaRespErr::try_from(i32::from(code)).map_or(Code::Unknown, Code::from)
}

fn check(code: i16, message: Option<String>) -> io::Result<()> {
    match code {
        0 => Ok(()),
        code => Err(io::Error::other(message.unwrap_or_else(|| code_from(code).to_string()))),
    }
}
