//! The two admin requests, for a login with a token.
//!
//! rust-rdkafka's admin client never asks for a token, and giving it one takes `unsafe`. The versions of the requests are
//! the last ones without tagged fields. Kafka has them since 2.4, and still in 4.

mod codec;
mod tls;

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::types::RDKafkaRespErr;

use self::codec::{Api, Reply, Request};
use super::REQUEST;
use super::admin::{Creation, Failure};
use crate::client::Config;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::sync::Mutex;

const API_VERSIONS: Api = Api { key: 18, version: 0 };
const SASL_HANDSHAKE: Api = Api { key: 17, version: 1 };
const SASL_AUTHENTICATE: Api = Api { key: 36, version: 0 };
const CREATE_TOPICS: Api = Api { key: 19, version: 4 };
const DESCRIBE_CONFIGS: Api = Api { key: 32, version: 1 };

const TOPIC_RESOURCE: i8 = 2;
const REPLY_BYTES_MAX: u64 = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to one of the brokers, opened by the first request.
#[derive(Clone)]
pub(super) struct Admin {
    shared: Arc<Shared>,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The broker in use comes first.
    brokers: Vec<(String, u16)>,
    connection: Option<Connection>,
}

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

struct Connection {
    stream: Box<dyn Stream>,
    /// Those of the two admin requests that the broker supports.
    supported: Vec<Api>,
}

impl Admin {
    pub(super) fn new(shared: Arc<Shared>, mut brokers: Vec<(String, u16)>) -> Admin {
        fastrand::shuffle(&mut brokers);
        Admin { shared, state: Arc::new(Mutex::new(State { brokers, connection: None })) }
    }

    /// Returns the settings of each topic. They are empty if the client may not read them.
    pub(super) fn configs(&self, names: &[String]) -> Result<Vec<Config>, String> {
        self.on_any_broker(|connection| connection.configs(names))
    }

    pub(super) fn create(&self, creation: &Creation) -> Result<Option<Failure>, String> {
        self.on_any_broker(|connection| match connection.create(creation)? {
            // With ZooKeeper, only one broker creates topics.
            Some((code @ Code::NotController, _)) => Err(io::Error::other(code.to_string())),
            failure => Ok(failure),
        })
    }

    /// Tries the brokers in turn. Returns the error of the last one.
    fn on_any_broker<T>(&self, call: impl Fn(&mut Connection) -> io::Result<T>) -> Result<T, String> {
        let state = &mut *self.state.lock();
        let mut cause = "the cluster lists no broker".to_owned();

        for _ in 0..state.brokers.len() {
            let (host, port) = &state.brokers[0];
            let opened = state
                .connection
                .take()
                .map_or_else(|| Connection::open(&self.shared.settings, host, *port), Ok);
            match opened.and_then(|mut connection| Ok((call(&mut connection)?, connection))) {
                Ok((value, connection)) => {
                    state.connection = Some(connection);
                    return Ok(value);
                }
                Err(error) => cause = format!("{host}:{port}: {error}"),
            }

            if self.shared.is_finishing().is_err() {
                break;
            }
            state.brokers.rotate_left(1);
        }
        Err(cause)
    }
}

impl Connection {
    fn open(settings: &Settings, host: &str, port: u16) -> io::Result<Connection> {
        let socket = connect(host, port)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(REQUEST * 2))?;
        socket.set_write_timeout(Some(REQUEST))?;

        let stream: Box<dyn Stream> = match tls::is_required(settings) {
            true => Box::new(tls::connect(settings, host, socket)?),
            false => Box::new(socket),
        };

        let mut connection = Connection { stream, supported: Vec::new() };
        connection.read_versions()?;
        connection.log_in(settings)?;
        Ok(connection)
    }

    fn call(&mut self, request: Request) -> io::Result<Reply> {
        self.stream.write_all(&request.finish())?;

        let mut size = [0; 4];
        self.stream.read_exact(&mut size)?;
        let size = u64::from(u32::from_be_bytes(size));
        if size > REPLY_BYTES_MAX {
            return Err(io::Error::other("the reply is not from a Kafka broker; check security.protocol"));
        }

        let mut bytes = Vec::new();
        (&mut self.stream).take(size).read_to_end(&mut bytes)?;
        Reply::new(bytes)
    }

    fn read_versions(&mut self) -> io::Result<()> {
        let mut reply = self.call(Request::new(API_VERSIONS))?;
        check(reply.i16()?, None)?;

        for _ in 0..reply.count()? {
            let key = reply.i16()?;
            let versions = reply.i16()?..=reply.i16()?;
            let is_supported = |api: &Api| api.key == key && versions.contains(&api.version);
            self.supported.extend([CREATE_TOPICS, DESCRIBE_CONFIGS].into_iter().find(is_supported));
        }
        Ok(())
    }

    /// Follows RFC 7628.
    fn log_in(&mut self, settings: &Settings) -> io::Result<()> {
        let source = settings.token.as_ref().expect("this client is only used with a token");
        let token = source.get().map_err(io::Error::other)?;

        let mut request = Request::new(SASL_HANDSHAKE);
        request.string("OAUTHBEARER")?;
        check(self.call(request)?.i16()?, None)?;

        let mut request = Request::new(SASL_AUTHENTICATE);
        request.bytes(format!("n,,\x01auth=Bearer {}\x01\x01", token.value).as_bytes())?;
        let mut reply = self.call(request)?;
        let code = reply.i16()?;
        let message = reply.string()?;

        // A broker that rejects the token sends the reason as a challenge.
        let challenge = reply.bytes()?;
        if code != 0 || !challenge.is_empty() {
            source.expire();
        }
        check(code, message)?;
        match challenge.is_empty() {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "the token was rejected: {}",
                String::from_utf8_lossy(&challenge)
            ))),
        }
    }

    fn configs(&mut self, names: &[String]) -> io::Result<Vec<Config>> {
        if !self.supported.contains(&DESCRIBE_CONFIGS) {
            return Ok(Vec::new());
        }

        let mut request = Request::new(DESCRIBE_CONFIGS);
        request.count(names.len())?;
        for name in names {
            request.i8(TOPIC_RESOURCE);
            request.string(name)?;
            // All settings.
            request.i32(-1);
        }
        // No synonyms.
        request.i8(0);

        parse_configs(self.call(request)?, names)
    }

    fn create(&mut self, creation: &Creation) -> io::Result<Option<Failure>> {
        if !self.supported.contains(&CREATE_TOPICS) {
            return Ok(Some((Code::UnsupportedVersion, None)));
        }

        let mut request = Request::new(CREATE_TOPICS);
        request.count(1)?;
        request.string(&creation.name)?;
        request.i32(creation.partitions);
        request.i16(creation.replicas);
        // No assignments.
        request.count(0)?;
        request.count(creation.config.len())?;
        for (key, value) in &creation.config {
            request.string(key)?;
            request.string(value)?;
        }
        request.i32(REQUEST.as_millis() as i32);
        request.i8(creation.is_trial.into());

        let mut reply = self.call(request)?;
        let _throttle_ms = reply.i32()?;
        let _topics = reply.count()?;
        let _name = reply.string()?;
        let code = reply.i16()?;
        let message = reply.string()?;
        Ok((code != 0).then(|| (code_from(code), message)))
    }
}

fn parse_configs(mut reply: Reply, names: &[String]) -> io::Result<Vec<Config>> {
    let mut configs = vec![Config::new(); names.len()];
    let _throttle_ms = reply.i32()?;

    for _ in 0..reply.count()? {
        // A topic with an error has no settings.
        let _code = reply.i16()?;
        let _message = reply.string()?;
        let _resource = reply.i8()?;
        let name = reply.string()?;

        let mut config = Config::new();
        for _ in 0..reply.count()? {
            config.extend(reply.string()?.zip(reply.string()?));
            let _flags = [reply.i8()?, reply.i8()?, reply.i8()?];
            for _ in 0..reply.count()? {
                let _synonym = (reply.string()?, reply.string()?, reply.i8()?);
            }
        }

        if let Some(index) = names.iter().position(|wanted| Some(wanted) == name.as_ref()) {
            configs[index] = config;
        }
    }
    Ok(configs)
}

fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("the host has no address"));
    for address in (host, port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_or_changed_reply_causes_no_panic() {
        let reply =
            b"\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\xff\xff\x02\0\x01t\0\0\0\x01\0\x01k\0\x01v\0\x01\0\0\0\0\0";
        let parse = |bytes: &[u8]| parse_configs(Reply::new(bytes.to_vec())?, &["t".to_owned()]);
        assert_eq!(parse(reply).unwrap(), [Config::from([("k".to_owned(), "v".to_owned())])]);

        for index in 0..reply.len() {
            assert!(parse(&reply[..index]).is_err(), "{index}");
            for byte in [0x7f, 0x80, 0xff] {
                let mut changed = *reply;
                changed[index] = byte;
                assert!(parse(&changed).map_or(true, |configs| configs.len() == 1), "{index}");
            }
        }
    }
}
