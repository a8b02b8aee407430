//! Checks the storage, identity and quorum settings in `server.properties`.
//!
//! Source: Kafka `KafkaConfig.validateValues`, `KRaftConfigs`, `QuorumConfig`, `LogManager.createAndValidateLogDirs`.

use std::collections::BTreeMap;
use std::path::Path;

use kseg_log::config::{BrokerConfig, ConfigError};

use super::report::{KAFKA, Kind, Report, Severity};
use crate::node::{Node, is_same};
use crate::node_dirs::{self, entries, trim};

const VOTERS: &str = "controller.quorum.voters";
const BOOTSTRAP_SERVERS: &str = "controller.quorum.bootstrap.servers";
/// A file that starts a KRaft node has at least two of these keys.
const NETWORK_KEYS: [&str; 5] =
    [VOTERS, BOOTSTRAP_SERVERS, "controller.listener.names", "listeners", "advertised.listeners"];

/// Reports each setting with which Kafka does not start. Returns whether there is one.
pub(super) fn check(node: &Node, path: &Path, report: &mut Report) -> bool {
    if !node_dirs::is_node_file(&node.properties) {
        return false;
    }
    let is_zookeeper = node.get("process.roles").is_none() && node.get("zookeeper.connect").is_some();
    let is_whole = NETWORK_KEYS.iter().any(|key| node.properties.contains_key(*key));
    report.is_excerpt = !is_whole && !is_zookeeper;
    let mut check = Check { node, is_whole, mistakes: Vec::new() };
    check.values();
    check.directories();
    if !is_zookeeper {
        let id = check.node_id();
        check.roles();
        check.voters(id);
    }
    // A ZooKeeper broker runs an older release, which accepts more.
    let severity = if is_zookeeper { Severity::Warning } else { Severity::Error };
    let is_invalid = !check.mistakes.is_empty() && !is_zookeeper;
    for (evidence, action) in check.mistakes {
        report
            .add(
                severity,
                Kind::ServerProperties,
                path,
                format!("{KAFKA} does not start with this configuration"),
            )
            .evidence(evidence)
            .action(action);
    }
    if let Some(mistake) = node_dirs::encoding_mistake(&node.properties) {
        report
            .add(Severity::Warning, Kind::ServerProperties, path, "Kafka misreads the file's encoding")
            .evidence(mistake)
            .action("save the file as ISO-8859-1 without a byte order mark");
    }
    is_invalid
}

/// Returns the storage settings that stop Kafka from starting. Settings of other parts of a broker are ignored.
fn invalid_storage_settings(properties: &BTreeMap<String, String>) -> Vec<ConfigError> {
    let has = |key: &str| properties.contains_key(key);
    let mut errors = Vec::new();
    let mut valid = Vec::new();

    for (key, value) in properties {
        let (key, value) = (key.as_str(), value.trim_matches(|c| c <= ' '));
        let wrong_type = |bits: u32| ConfigError::InvalidValue {
            key: key.to_owned(),
            value: value.to_owned(),
            allowed: format!("a {bits}-bit integer"),
        };

        // Kafka checks the type of every synonym, but some ranges only for the one that applies.
        let result = match key {
            "log.retention.minutes" | "log.retention.hours" if value.trim().parse::<i32>().is_err() => {
                Err(wrong_type(32))
            }
            "log.retention.minutes" if has("log.retention.ms") => Ok(()),
            "log.retention.hours" if has("log.retention.ms") || has("log.retention.minutes") => Ok(()),
            "log.flush.scheduler.interval.ms" if has("log.flush.interval.ms") => {
                value.trim().parse::<i64>().map(drop).map_err(|_| wrong_type(64))
            }
            // Kafka starts with these sizes, although it cannot roll a segment.
            "log.index.size.max.bytes" if matches!(value.parse(), Ok(4..12)) => Ok(()),
            _ => BrokerConfig::from_pairs([(key, value)]).map(|_| valid.push((key, value))),
        };
        errors.extend(result.err().filter(|error| !matches!(error, ConfigError::UnknownKey { .. })));
    }

    errors.extend(BrokerConfig::from_pairs(valid).err());
    errors
}

struct Check<'a> {
    node: &'a Node,
    /// Whether missing keys are mistakes. The other commands need only a few keys, so users may pass an excerpt.
    is_whole: bool,
    /// The evidence of each mistake, and the action that corrects it.
    mistakes: Vec<(String, String)>,
}

impl<'a> Check<'a> {
    /// Returns a value, which may be empty. Returns `None` for a variable that a config provider replaces.
    fn get(&self, key: &str) -> Option<&'a str> {
        let is_variable = |value: &&str| value.contains("${") && self.has("config.providers");
        self.node.properties.get(key).map(|value| trim(value)).filter(|value| !is_variable(value))
    }

    fn has(&self, key: &str) -> bool {
        self.node.properties.contains_key(key)
    }

    fn add(&mut self, evidence: impl Into<String>, action: impl Into<String>) {
        self.mistakes.push((evidence.into(), action.into()));
    }

    fn invalid(&mut self, key: &str, expected: &str) {
        let evidence = format!("{key}={} is invalid: expected {expected}", self.get(key).unwrap_or_default());
        self.add(evidence, self.correction(key));
    }

    fn correction(&self, key: &str) -> String {
        match self.get(key) {
            Some(value) if value.contains('#') => "move the comment to a line of its own".to_owned(),
            Some(value) if value.starts_with(['"', '\'']) => "remove the quotes".to_owned(),
            _ => format!("correct {key}"),
        }
    }

    fn values(&mut self) {
        // The value is not shown, because it may be a password.
        for (key, value) in &self.node.properties {
            if key.contains(char::REPLACEMENT_CHARACTER) || value.contains(char::REPLACEMENT_CHARACTER) {
                self.add(
                    format!("{key} has a \\u without four hexadecimal digits"),
                    "write a backslash as \\\\",
                );
            }
        }
        let mut properties = self.node.properties.clone();
        properties.retain(|key, _| self.get(key).is_some());
        for error in invalid_storage_settings(&properties) {
            self.add(error.to_string(), self.correction(error.key()));
        }
    }

    fn directories(&mut self) {
        for key in ["log.dirs", "log.dir"] {
            if self.get(key).is_some_and(|list| list.is_empty() || entries(list).any(str::is_empty)) {
                self.invalid(key, "one or more directories, without an empty entry or a trailing comma");
            }
        }
        if self.get("metadata.log.dir") == Some("") {
            self.invalid("metadata.log.dir", "a directory");
        }
        let log_dirs = self.get(if self.has("log.dirs") { "log.dirs" } else { "log.dir" });
        let is_cordonable = |dir| log_dirs.is_none_or(|list| entries(list).any(|listed| listed == dir));
        if self.get("cordoned.log.dirs").is_some_and(|list| list != "*" && !entries(list).all(is_cordonable))
            && self.node.has_role("broker") == Some(true)
        {
            self.invalid("cordoned.log.dirs", "* or entries of log.dirs");
        }
        let mut dirs: Vec<_> =
            entries(log_dirs.unwrap_or_default()).chain(self.get("metadata.log.dir")).collect();
        // Kafka drops an entry only if it repeats another one exactly.
        dirs.sort_unstable();
        dirs.dedup();
        for (index, dir) in dirs.iter().enumerate() {
            if let Some(other) = dirs[..index].iter().find(|other| is_same(Path::new(other), Path::new(dir)))
            {
                self.add(
                    format!("{other} and {dir} are the same directory"),
                    "list the directory once in log.dirs, and use the same spelling in metadata.log.dir",
                );
            }
        }
    }

    /// Returns the node's id if it is valid. Each of the two keys is the default of the other.
    fn node_id(&mut self) -> Option<i32> {
        let [node_id, broker_id] = ["node.id", "broker.id"].map(|key| {
            let id = self.get(key)?.parse::<i32>().ok().filter(|&id| id >= 0);
            if id.is_none() {
                self.invalid(key, "a 32-bit integer, 0 and up");
            }
            id
        });
        if let Some((node_id, broker_id)) = node_id.zip(broker_id).filter(|(a, b)| a != b) {
            self.add(format!("node.id={node_id} and broker.id={broker_id} differ"), "remove broker.id");
        }
        if self.is_whole && !self.has("node.id") && !self.has("broker.id") {
            self.add("node.id is missing", "set node.id to the value in the node's meta.properties");
        }
        if self.has("node.id") { node_id } else { broker_id }
    }

    fn roles(&mut self) {
        let is_role = |role| matches!(role, "broker" | "controller");
        if self.get("process.roles").is_some_and(|roles| roles.is_empty() || !entries(roles).all(is_role)) {
            self.invalid("process.roles", "broker, controller or broker,controller");
        } else if self.is_whole && !self.has("process.roles") {
            self.add(
                "process.roles is missing",
                "set process.roles to broker, controller or broker,controller",
            );
        }
    }

    fn voters(&mut self, node_id: Option<i32>) {
        if self.is_whole && self.node.get(VOTERS).or(self.node.get(BOOTSTRAP_SERVERS)).is_none() {
            return self.add(
                format!("neither {VOTERS} nor {BOOTSTRAP_SERVERS} is set"),
                "set the one that the cluster's other nodes have",
            );
        }
        let Some(list) = self.get(VOTERS).filter(|list| !list.is_empty()) else { return };
        let Some(voters) = entries(list).map(voter_id).collect::<Option<Vec<_>>>() else {
            return self.invalid(VOTERS, "a list of ID@HOST:PORT");
        };
        let Some(id) = node_id.filter(|_| self.get("process.roles").is_some()) else { return };
        let roles = entries(self.get("process.roles").unwrap_or_default()).collect::<Vec<_>>();
        if roles.contains(&"controller") && !voters.contains(&id) {
            self.add(
                format!("node {id} is a controller, but {VOTERS}={list} does not list it"),
                format!("correct node.id, process.roles or {VOTERS}"),
            );
        } else if roles == ["broker"] && voters.contains(&id) {
            self.add(
                format!("node {id} is only a broker, but {VOTERS}={list} lists it"),
                format!("correct node.id, process.roles or {VOTERS}"),
            );
        }
    }
}

fn voter_id(voter: &str) -> Option<i32> {
    let (id, address) = voter.split_once('@')?;
    let (host, port) = address.rsplit_once(':')?;
    let host = host.split_once("://").map_or(host, |(_, host)| host).trim_matches(['[', ']']);
    let is_host = host.chars().all(|c| c.is_ascii_alphanumeric() || "-%._:".contains(c));
    id.parse().ok().filter(|_| is_host && !port.starts_with('+') && port.parse::<u16>().is_ok())
}
