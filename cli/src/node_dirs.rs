//! Finds a node's directories in its `server.properties`.
//!
//! They are `log.dirs` (or else `log.dir`, or else `/tmp/kafka-logs`) and `metadata.log.dir`. As in Kafka, a byte order mark hides the
//! setting on the first line. It is a usage error if a relative path does not exist, or if none of the directories exists.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kseg_format::metadata_files::parse_properties;

use crate::error::{Error, Result};
use crate::node::{is_same, read_small};
use crate::ui;

/// Kafka's default for `log.dir`.
const DEFAULT_LOG_DIR: &str = "/tmp/kafka-logs";
const DIR_KEYS: [&str; 3] = ["log.dirs", "log.dir", "metadata.log.dir"];

/// The directories in which a node stores its data.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodeDirs {
    /// The entries of `log.dirs`, or else of `log.dir`, in order and without repeated entries. Never empty.
    pub(crate) log_dirs: Vec<PathBuf>,
    /// The value of `metadata.log.dir`, or else the first log directory.
    pub(crate) metadata_dir: PathBuf,
}

impl NodeDirs {
    /// Returns the log directories, followed by the metadata directory if it is not one of them.
    pub(crate) fn all(&self) -> Vec<PathBuf> {
        let separate = Some(&self.metadata_dir).filter(|dir| !self.log_dirs.contains(dir));
        self.log_dirs.iter().chain(separate).cloned().collect()
    }
}

/// Returns the directories that a `server.properties` file configures.
///
/// Every error is a usage error. Some of the directories may be missing, as after a disk failure. If all are missing, the
/// file probably belongs to another machine, which is an error.
pub(crate) fn of(server_properties: &Path) -> Result<NodeDirs> {
    let properties = read_properties(server_properties)?;
    let hint = encoding_mistake(&properties).map(|mistake| format!("; {mistake}")).unwrap_or_default();
    let usage = |reason| usage(server_properties, format!("{reason}{hint}"));
    let dirs = from_properties(&properties).map_err(|reason| usage(reason.to_owned()))?;
    let all = dirs.all();
    let is_missing = |dir: &PathBuf| dir.try_exists().is_ok_and(|exists| !exists);
    if let Some(dir) = all.iter().find(|dir| dir.is_relative() && is_missing(dir)) {
        let dir = ui::path(dir);
        if dir.starts_with(['"', '\'']) {
            return Err(usage(format!("the path {dir} does not exist; Kafka does not remove quotes")));
        }
        return Err(usage(format!(
            "the relative path {dir} does not exist; run kseg in the broker's working directory"
        )));
    }
    if all.iter().all(is_missing) {
        let names = all.iter().map(|dir| ui::path(dir)).collect::<Vec<_>>().join(", ");
        return Err(usage(format!(
            "none of its directories exists ({names}); pass the directories as arguments"
        )));
    }
    Ok(dirs)
}

/// Reads a `server.properties` file. Every error is a usage error.
pub(crate) fn read_properties(path: &Path) -> Result<BTreeMap<String, String>> {
    if !path.metadata().map_err(|error| usage(path, error.to_string()))?.is_file() {
        return Err(usage(path, "not a regular file".to_owned()));
    }
    let bytes = read_small(path).map_err(|error| usage(path, error.io_error().to_string()))?;
    Ok(parse_properties(&bytes.unwrap_or_default()))
}

fn usage(server_properties: &Path, reason: String) -> Error {
    Error::Usage(format!("--server-properties {}: {reason}", ui::path(server_properties)))
}

/// Trims a value as Java does. Unlike `str::trim`, this keeps U+0085 and U+00A0, which can end a misread UTF-8 character.
pub(crate) fn trim(value: &str) -> &str {
    value.trim_matches(|c| c <= ' ')
}

/// Splits a list setting into its entries, including empty ones.
pub(crate) fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(trim).skip(usize::from(trim(list).is_empty()))
}

/// Describes how Kafka misreads a file that was not saved as ISO-8859-1.
pub(crate) fn encoding_mistake(properties: &BTreeMap<String, String>) -> Option<String> {
    if properties.keys().any(|key| key.contains('\0')) {
        return Some("the file looks like UTF-16, but Kafka reads ISO-8859-1".to_owned());
    }
    let mut marked = properties.keys().filter_map(|key| key.strip_prefix("\u{ef}\u{bb}\u{bf}"));
    if let Some(key) = marked.find(|key| !key.is_empty() && !key.starts_with(['#', '!'])) {
        return Some(format!(
            "Kafka ignores {key} on line 1, because the file starts with a byte order mark"
        ));
    }
    let dirs = DIR_KEYS.iter().filter_map(|key| properties.get(*key)).flat_map(|list| entries(list));
    dirs.filter(|dir| !dir.is_ascii() && !Path::new(dir).exists()).find_map(|dir| {
        let bytes = dir.chars().map(|c| u8::try_from(c).ok()).collect::<Option<_>>()?;
        let meant = String::from_utf8(bytes).ok()?;
        Some(format!("Kafka reads the file as ISO-8859-1, so {meant} becomes {dir} unless it is written with \\uXXXX escapes"))
    })
}

/// Returns whether the properties configure a node. Any text parses as Java properties, and `meta.properties` also has a node id.
pub(crate) fn is_node_file(properties: &BTreeMap<String, String>) -> bool {
    let is_node_key = |key: &String| {
        key.starts_with("log.")
            || ["node.id", "broker.id", "process.roles", "metadata.log.dir"].contains(&&**key)
    };
    properties.keys().any(is_node_key)
        && !properties.contains_key("directory.id")
        && !properties.contains_key("version")
}

fn from_properties(properties: &BTreeMap<String, String>) -> Result<NodeDirs, &'static str> {
    if !is_node_file(properties) {
        return Err("not a broker's server.properties");
    }
    let value = |key: &str| properties.get(key).map(|value| trim(value));
    let mut log_dirs = Vec::<PathBuf>::new();
    let listed = |log_dirs: &[PathBuf], dir: &str| {
        log_dirs.iter().find(|other| is_same(other, Path::new(dir))).cloned()
    };
    for dir in entries(value("log.dirs").or(value("log.dir")).unwrap_or(DEFAULT_LOG_DIR)) {
        if !dir.is_empty() && listed(&log_dirs, dir).is_none() {
            log_dirs.push(PathBuf::from(dir));
        }
    }
    let first = log_dirs.first().ok_or("log.dirs or log.dir must name at least one directory")?;
    let metadata_dir = match value("metadata.log.dir") {
        None => first.clone(),
        Some("") => return Err("metadata.log.dir is empty"),
        Some(dir) => listed(&log_dirs, dir).unwrap_or_else(|| dir.into()),
    };
    Ok(NodeDirs { log_dirs, metadata_dir })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_follow_the_precedence_of_kafka() {
        for (text, log_dirs, metadata_dir) in [
            ("node.id=1", &["/tmp/kafka-logs"][..], "/tmp/kafka-logs"),
            ("log.dir=/voil\u{e0}", &["/voil\u{c3}\u{a0}"], "/voil\u{c3}\u{a0}"),
            ("log.dir=/a,/b", &["/a", "/b"], "/a"),
            ("log.dirs=/b , /c,,/b/ \nlog.dir=/a", &["/b", "/c"], "/b"),
            ("log.dirs=/a,\\\n  /b\nmetadata.log.dir=/m ", &["/a", "/b"], "/m"),
        ] {
            let log_dirs = log_dirs.iter().map(PathBuf::from).collect();
            let expected = NodeDirs { log_dirs, metadata_dir: metadata_dir.into() };
            assert_eq!(from_properties(&parse_properties(text.as_bytes())), Ok(expected), "{text}");
        }
    }

    #[test]
    fn other_files_and_empty_values_are_refused() {
        for text in
            ["", "hello", "version=0\nbroker.id=1", "log.dirs=\nlog.dir=/a", "log.dir=/a\nmetadata.log.dir="]
        {
            assert!(from_properties(&parse_properties(text.as_bytes())).is_err(), "{text}");
        }
    }
}
