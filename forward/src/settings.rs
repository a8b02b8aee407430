//! The options of a forwarder, and the client configurations that follow from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use rdkafka::ClientConfig;
use rdkafka::error::KafkaError;

use crate::error::{Error, ErrorKind, Result};

/// The settings on which the delivery guarantee depends.
const RESERVED: [&str; 7] = [
    "transactional.id",
    "group.id",
    "isolation.level",
    "enable.auto.commit",
    "enable.partition.eof",
    "delivery.report.only.error",
    "allow.auto.create.topics",
];
/// The parts of a name that mark a setting as secret.
const SECRET: [&str; 7] =
    ["password", "passphrase", "secret", "jaas", "key.pem", "token", "oauthbearer.config"];

#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) bootstrap: String,
    pub(crate) client: BTreeMap<String, String>,
    /// Empty for all topics.
    pub(crate) topics: BTreeSet<String>,
    pub(crate) source_id: Option<String>,
    pub(crate) progress_topic: String,
    pub(crate) delete_sent: bool,
    pub(crate) at_least_once: bool,
    pub(crate) skip_unsendable: bool,
    pub(crate) translate_positions: bool,
}

impl Settings {
    pub(crate) fn new(bootstrap: String) -> Settings {
        Settings {
            bootstrap,
            client: BTreeMap::new(),
            topics: BTreeSet::new(),
            source_id: None,
            progress_topic: "kseg-forward-progress".to_owned(),
            delete_sent: false,
            at_least_once: false,
            skip_unsendable: false,
            translate_positions: false,
        }
    }

    /// Checks everything that needs no connection.
    pub(crate) fn validate(&self) -> Result<()> {
        let invalid = |message: &str| Err(Error::new(ErrorKind::InvalidInput, self.redact(message)));
        if self.bootstrap.trim().is_empty() || self.bootstrap.contains('@') {
            return invalid("expected HOST:PORT as the bootstrap server; credentials are client settings");
        }
        let is_name = |name: &str| {
            (1..=200).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        if let Some(name) = self.source_id.iter().chain([&self.progress_topic]).find(|name| !is_name(name)) {
            return invalid(&format!("{name:?}: expected up to 200 ASCII letters, digits, `.`, `_` and `-`"));
        }
        for (key, value) in &self.client {
            let is_weaker = key.ends_with("acks") && !matches!(value.as_str(), "all" | "-1");
            let is_needed = key == "enable.idempotence" && value != "true" && !self.at_least_once;
            if is_weaker || is_needed || RESERVED.contains(&key.as_str()) {
                return invalid(&format!(
                    "the client setting {key} cannot be changed, because delivery depends on it"
                ));
            }
        }
        self.common().create_native_config().map(drop).map_err(|error| self.invalid(error))
    }

    /// Converts the error of a client that cannot be created.
    pub(crate) fn invalid(&self, error: KafkaError) -> Error {
        let message = match error {
            // The default message has the value.
            KafkaError::ClientConfig(_, cause, key, value) => {
                let cause = cause.replace(&format!("\"{value}\""), "[hidden]");
                // The cause can also quote a part of a list.
                let cause = if value.contains(['=', ' ']) { "unexpected value" } else { &cause };
                format!("the client setting {key} is invalid: {cause}")
            }
            error => error.to_string(),
        };
        Error::new(ErrorKind::InvalidInput, self.redact(&message))
    }

    /// Removes the values of secret settings from `text`.
    pub(crate) fn redact(&self, text: &str) -> String {
        let secrets = self.client.iter().filter(|(key, value)| {
            !value.is_empty() && SECRET.iter().any(|part| key.to_ascii_lowercase().contains(part))
        });
        secrets.fold(text.to_owned(), |text, (_, secret)| text.replace(secret, "[hidden]"))
    }

    pub(crate) fn wants(&self, topic: &str) -> bool {
        topic != self.progress_topic && (self.topics.is_empty() || self.topics.contains(topic))
    }

    /// Returns the user's settings on top of `defaults`.
    fn config(&self, defaults: &[(&str, &str)]) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("client.id", "kseg-forward").set("allow.auto.create.topics", "false");
        defaults.iter().for_each(|(key, value)| _ = config.set(*key, *value));
        self.client.iter().for_each(|(key, value)| _ = config.set(key, value));
        config.set("bootstrap.servers", &self.bootstrap);
        config
    }

    pub(crate) fn common(&self) -> ClientConfig {
        self.config(&[])
    }

    /// Returns the configuration of a producer whose batches have at most `batch_bytes`, unless one record is larger.
    pub(crate) fn producer(&self, source_id: &str, batch_bytes: u64) -> ClientConfig {
        let mut config = self.config(&[
            ("enable.idempotence", "true"),
            // The topic decides which records are too large, and a transaction bounds the memory.
            ("message.max.bytes", "100000000"),
            ("queue.buffering.max.messages", "1000000"),
            ("batch.size", &batch_bytes.to_string()),
            // Nagle's algorithm would delay the last small request of each transaction.
            ("socket.nagle.disable", "true"),
        ]);
        if !self.at_least_once {
            config.set("transactional.id", format!("kseg-forward-{source_id}"));
        } else if config.get("enable.idempotence") != Some("true") {
            // A retry would overtake later requests.
            config.set("max.in.flight.requests.per.connection", "1");
        }
        config
    }

    pub(crate) fn consumer(&self, group: &str, isolation: &str) -> ClientConfig {
        let mut config = self.config(&[("fetch.wait.max.ms", "50"), ("queued.max.messages.kbytes", "8192")]);
        config.set("group.id", group).set("isolation.level", isolation);
        config.set("enable.auto.commit", "false").set("enable.partition.eof", "true");
        config.set("auto.offset.reset", "earliest");
        config
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys: Vec<_> = self.client.keys().collect();
        f.debug_struct("Settings")
            .field("topics", &self.topics)
            .field("client", &keys)
            .finish_non_exhaustive()
    }
}
