//! The options of a forwarder.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::client::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::skipped::SKIPPED_TOPIC;
use crate::token::TokenSource;

/// The progress topic that sources share by default. The name of a source's own topic starts with it.
pub(crate) const PROGRESS_TOPIC: &str = "kseg-forward-progress";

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
/// librdkafka's other names for the settings that the forwarder sets or reads. It applies two names in random order.
const ALIASES: [(&str, &str); 7] = [
    ("metadata.broker.list", "bootstrap.servers"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("sasl.mechanisms", "sasl.mechanism"),
    ("fetch.message.max.bytes", "max.partition.fetch.bytes"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("compression.codec", "compression.type"),
    ("delivery.timeout.ms", "message.timeout.ms"),
];

#[derive(Clone, Default)]
pub(crate) struct Settings {
    pub(crate) bootstrap: String,
    pub(crate) client: BTreeMap<String, String>,
    pub(crate) token: Option<TokenSource>,
    /// Empty for all topics.
    pub(crate) topics: BTreeSet<String>,
    /// The settings of new topics. An empty value leaves a setting to the cluster.
    pub(crate) topic_config: Config,
    pub(crate) replication_factor: Option<u16>,
    pub(crate) source_id: Option<String>,
    pub(crate) progress_topic: Option<String>,
    pub(crate) forgotten_clusters: BTreeSet<String>,
    pub(crate) delete_sent: bool,
    pub(crate) at_least_once: bool,
    pub(crate) skip_unsendable: bool,
    pub(crate) send_expired: bool,
    pub(crate) translate_positions: bool,
}

/// Returns whether `name` can be an id, or a part of a topic's name.
pub(crate) fn is_name(name: &str) -> bool {
    (1..=200).contains(&name.len()) && name.chars().all(is_name_character)
}

/// Replaces the characters that a name cannot have.
pub(crate) fn to_name(text: &str) -> String {
    text.chars()
        .take(249)
        .map(|character| if is_name_character(character) { character } else { '_' })
        .collect()
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-".contains(character)
}

impl Settings {
    pub(crate) fn set(&mut self, key: String, value: String) {
        let usual = ALIASES.iter().find(|(alias, _)| *alias == key);
        self.client.insert(usual.map_or(key, |(_, usual)| (*usual).to_owned()), value);
    }

    /// Checks everything that needs no client.
    pub(crate) fn validate(&self) -> Result<()> {
        let invalid = |message: &str| Err(Error::new(ErrorKind::InvalidInput, self.redact(message)));
        if self.bootstrap.trim().is_empty() || self.bootstrap.contains('@') {
            return invalid("expected HOST:PORT as the bootstrap server; credentials are client settings");
        }
        if let Some(name) = self.source_id.iter().chain(&self.progress_topic).find(|name| !is_name(name)) {
            return invalid(&format!("{name:?}: expected up to 200 ASCII letters, digits, `.`, `_` and `-`"));
        }
        if self.replication_factor.is_some_and(|count| count == 0 || i16::try_from(count).is_err()) {
            return invalid("the replication factor must be between 1 and 32767");
        }
        if let Some((key, _)) =
            self.topic_config.iter().find(|(key, value)| !is_name(key) || value.contains('\0'))
        {
            return invalid(&format!("the topic setting {key:?} has an invalid name or value"));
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
        self.validate_login().or_else(invalid)
    }

    fn validate_login(&self) -> Result<(), &'static str> {
        let mechanism = self.client.get("sasl.mechanism");
        let is_bearer = mechanism.map(|name| name.eq_ignore_ascii_case("OAUTHBEARER"));
        let protocol = self.client.get("security.protocol");
        let has_sasl = protocol.is_none_or(|name| name.to_ascii_lowercase().starts_with("sasl_"));

        match (&self.token, is_bearer) {
            (None, Some(true)) => Err("sasl.mechanism=OAUTHBEARER needs a token callback or a token command"),
            (None, _) => Ok(()),
            (Some(_), _) if !cfg!(feature = "tls") => Err("a login with a token needs the feature `tls`"),
            (Some(_), Some(false)) => Err("a login with a token needs sasl.mechanism=OAUTHBEARER"),
            (Some(_), _) if !has_sasl => Err("a login with a token needs security.protocol=SASL_SSL"),
            (Some(_), _) => Ok(()),
        }
    }

    /// Removes the values of secret settings, and the current token, from `text`.
    pub(crate) fn redact(&self, text: &str) -> String {
        let mut text = self.token.as_ref().map_or_else(|| text.to_owned(), |token| token.redact(text));
        for (key, value) in &self.client {
            if !value.is_empty() && SECRET.iter().any(|part| key.to_ascii_lowercase().contains(part)) {
                text = text.replace(value, "[hidden]");
            }
        }
        text
    }

    /// Returns the progress topic that all sources share.
    pub(crate) fn shared_topic(&self) -> &str {
        self.progress_topic.as_deref().unwrap_or(PROGRESS_TOPIC)
    }

    pub(crate) fn wants(&self, topic: &str) -> bool {
        if topic == self.shared_topic() {
            return false;
        }
        if !self.topics.is_empty() {
            return self.topics.contains(topic);
        }

        let is_progress = topic.strip_prefix(PROGRESS_TOPIC).is_some_and(|rest| rest.starts_with('-'));
        !is_progress && topic != SKIPPED_TOPIC
    }

    /// Returns the shortest time limit that the user has set for a transaction or a record.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        let limits = ["transaction.timeout.ms", "message.timeout.ms"].into_iter();
        let limits = limits.filter_map(|key| self.client.get(key)?.trim().parse().ok());
        limits.filter(|&ms| ms > 0).min().map(Duration::from_millis)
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
