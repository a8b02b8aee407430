//! The two admin requests, for a login with a token.
//!
//! rust-rdkafka's admin client never asks for a token, and giving it one takes `unsafe`. The versions of the requests are
//! the last ones without tagged fields. Kafka has them since 2.4, and still in 4.

use std::io;
use std::sync::Arc;

use rdkafka::error::RDKafkaErrorCode as Code;

use super::codec::{Api, Reply, Request};
use super::{Address, Connection, code_from};
use crate::client::Config;
use crate::kafka::REQUEST;
use crate::kafka::admin::{Creation, Failure};
use crate::shared::Shared;
use crate::sync::Mutex;

const CREATE_TOPICS: Api = Api::new(19, 4);
const DESCRIBE_CONFIGS: Api = Api::new(32, 1);

const TOPIC_RESOURCE: i8 = 2;

/// A connection to one of the brokers, opened by the first request.
#[derive(Clone)]
pub(in crate::kafka) struct Admin {
    shared: Arc<Shared>,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The broker in use comes first.
    brokers: Vec<Address>,
    connection: Option<Connection>,
}

impl Admin {
    pub(in crate::kafka) fn new(shared: Arc<Shared>, mut brokers: Vec<Address>) -> Admin {
        fastrand::shuffle(&mut brokers);
        Admin { shared, state: Arc::new(Mutex::new(State { brokers, connection: None })) }
    }

    /// Returns the settings of each topic. They are empty if the client may not read them.
    pub(in crate::kafka) fn configs(&self, names: &[String]) -> Result<Vec<Config>, String> {
        self.on_any_broker(|connection| connection.configs(names))
    }

    pub(in crate::kafka) fn create(&self, creation: &Creation) -> Result<Option<Failure>, String> {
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
            let address @ (host, port) = &state.brokers[0];
            let opened = state
                .connection
                .take()
                .map_or_else(|| Connection::open(&self.shared.settings, address, REQUEST * 2), Ok);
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
    fn configs(&mut self, names: &[String]) -> io::Result<Vec<Config>> {
        if !self.supports(DESCRIBE_CONFIGS) {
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
        if !self.supports(CREATE_TOPICS) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_or_changed_reply_causes_no_panic() {
        let reply =
            b"\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\xff\xff\x02\0\x01t\0\0\0\x01\0\x01k\0\x01v\0\x01\0\0\0\0\0";
        let parse =
            |bytes: &[u8]| parse_configs(Reply::new(DESCRIBE_CONFIGS, bytes.to_vec())?, &["t".to_owned()]);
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
