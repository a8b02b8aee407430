//! `meta.properties`: which cluster, node and directory a data directory belongs to.

use std::collections::BTreeMap;

use super::SmallFileError;
use crate::checkpoint::{Lines, excerpt};
use crate::uuid::Uuid;

/// The contents of `meta.properties`, which identifies a data directory and its cluster and node.
///
/// | key | version 0 | version 1 |
/// |---|---|---|
/// | `version` | 0 or absent | 1 |
/// | `cluster.id` | optional | required |
/// | `broker.id` | optional | ignored |
/// | `node.id` | ignored | required |
/// | `directory.id` | optional | optional; a broker generates it if missing |
///
/// ```
/// use kseg_format::metadata_files::MetaProperties;
///
/// let properties = MetaProperties::parse(b"version=1\nnode.id=3\ncluster.id=abc\n")?;
/// assert_eq!((properties.node_id, properties.directory_id), (Some(3), None));
/// let written = properties.to_bytes("Mon Jan 01 00:00:00 UTC 2024");
/// assert_eq!(MetaProperties::parse(&written)?, properties);
/// # Ok::<(), kseg_format::metadata_files::SmallFileError>(())
/// ```
#[allow(clippy::exhaustive_structs, reason = "the keys of both versions")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaProperties {
    /// The file format version, 0 or 1.
    pub version: i32,
    /// The cluster id, which may be any string.
    pub cluster_id: Option<String>,
    /// The node id (`broker.id` in version 0).
    pub node_id: Option<i32>,
    /// The directory's id.
    pub directory_id: Option<Uuid>,
}

impl MetaProperties {
    /// The file's name.
    pub const FILE_NAME: &'static str = "meta.properties";

    /// Parses the file as Java properties. Unknown keys are ignored, and the last entry for a key wins.
    ///
    /// # Errors
    /// [`SmallFileError`] if the version is not 0 or 1, a required key is missing, or the node id or
    /// directory id is malformed. A missing key is reported at the line after the end of the file.
    pub fn parse(bytes: &[u8]) -> Result<MetaProperties, SmallFileError> {
        let text = latin1(bytes);
        let entries = parse_property_text(&text, |_| false);
        let after = Lines::new(&text).count() + 1;
        let find = |key: &str| entries.iter().rev().find(|entry| entry.key == key);
        let error = |line, expected, found| SmallFileError { file: Self::FILE_NAME, line, expected, found };

        let version = match find("version") {
            None => 0,
            Some(Property { value, line, .. }) => value
                .parse()
                .ok()
                .filter(|version| matches!(version, 0 | 1))
                .ok_or_else(|| error(*line, "version 0 or 1", excerpt(value)))?,
        };
        let cluster_id = find("cluster.id").map(|entry| entry.value.clone());
        let node = find(if version == 0 { "broker.id" } else { "node.id" });
        let node_id = match node {
            None => None,
            Some(Property { value, line, .. }) => Some(
                value.parse().map_err(|_| error(*line, "the node's id, a whole number", excerpt(value)))?,
            ),
        };
        let directory_id = match find("directory.id") {
            None => None,
            Some(Property { value, line, .. }) => Some(
                value.parse().map_err(|_| error(*line, "a directory id of 22 characters", excerpt(value)))?,
            ),
        };
        let end = || "the end of the file".to_owned();
        if version == 1 && cluster_id.is_none() {
            return Err(error(after, "cluster.id", end()));
        }
        if version == 1 && node_id.is_none() {
            return Err(error(after, "node.id", end()));
        }
        Ok(MetaProperties { version, cluster_id, node_id, directory_id })
    }

    /// Encodes the file contents. `date` is written in a header comment, as Java's properties writer does.
    pub fn to_bytes(&self, date: &str) -> Vec<u8> {
        let node_key = if self.version == 0 { "broker.id" } else { "node.id" };
        let entries = [
            ("version", Some(self.version.to_string())),
            ("cluster.id", self.cluster_id.clone()),
            (node_key, self.node_id.map(|id| id.to_string())),
            ("directory.id", self.directory_id.map(|id| id.to_string())),
        ];
        let mut text = format!("#\n#{}\n", date.replace(['\n', '\r'], " "));
        for (key, value) in entries {
            if let Some(value) = value {
                text.push_str(key);
                text.push('=');
                escape(&value, &mut text);
                text.push('\n');
            }
        }
        text.into_bytes()
    }
}

/// Parses a Java properties file, such as a broker's `server.properties`.
///
/// The bytes are ISO-8859-1, as for Kafka, so a UTF-8 character becomes several characters. The last entry for a key
/// wins, and values keep their trailing whitespace. An invalid `\u` escape becomes U+FFFD.
///
/// ```
/// let properties = kseg_format::metadata_files::parse_properties(b"# comment\nnode.id=1\nlog.dirs : /a,\\\n  /b\nnode.id 2\n");
/// assert_eq!(properties.len(), 2);
/// assert_eq!(properties["node.id"], "2");
/// assert_eq!(properties["log.dirs"], "/a,/b");
/// ```
pub fn parse_properties(bytes: &[u8]) -> BTreeMap<String, String> {
    let entries = parse_property_text(&latin1(bytes), |_| false);
    entries.into_iter().map(|entry| (entry.key, entry.value)).collect()
}

fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// An entry of a Java properties file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Property {
    /// The key.
    pub key: String,
    /// The value, with its trailing whitespace.
    pub value: String,
    /// The value before its escapes were replaced.
    pub raw_value: String,
    /// The number of the entry's first line, from 1.
    pub line: usize,
}

/// Parses the entries of a Java properties file that is already decoded, in order.
///
/// If `is_verbatim` accepts a key, a backslash in its value is an ordinary character, also at the end of the line.
///
/// Source: `java.util.Properties.load`.
///
/// ```
/// use kseg_format::metadata_files::parse_property_text;
///
/// let entries = parse_property_text("password=a\\tb\\\nname=ä\\tb\n", |key| key == "password");
/// assert_eq!((entries[0].value.as_str(), entries[1].value.as_str()), ("a\\tb\\", "ä\tb"));
/// ```
pub fn parse_property_text(text: &str, is_verbatim: impl Fn(&str) -> bool) -> Vec<Property> {
    let blank = [' ', '\t', '\x0c'];
    let mut entries = Vec::new();
    let mut lines = Lines::new(text);
    let mut number = 0;
    while let Some(first) = lines.next() {
        number += 1;
        let first = first.trim_start_matches(blank);
        if first.is_empty() || first == "\\" || first.starts_with(['#', '!']) {
            continue;
        }
        let line = number;
        let (key, value) = divide(first);
        if is_verbatim(key) {
            entries.push(Property { key: key.into(), value: value.into(), raw_value: value.into(), line });
            continue;
        }

        let (mut logical, mut last) = (first.to_owned(), first);
        // An odd number of trailing backslashes continues the line. Counting them in `logical` would take quadratic time.
        while last.bytes().rev().take_while(|&byte| byte == b'\\').count() % 2 == 1 {
            logical.pop();
            let Some(next) = lines.next() else { break };
            number += 1;
            last = next.trim_start_matches(blank);
            logical.push_str(last);
        }
        let (key, value) = divide(&logical);
        entries.push(Property { key: unescape(key), value: unescape(value), raw_value: value.into(), line });
    }
    entries
}

/// Splits a line into key and value at the first unescaped `=`, `:` or whitespace.
fn divide(line: &str) -> (&str, &str) {
    let blank = [' ', '\t', '\x0c'];
    let mut escaped = false;
    let end = line
        .char_indices()
        .find(|&(_, c)| {
            let ends = !escaped && matches!(c, '=' | ':' | ' ' | '\t' | '\x0c');
            escaped = c == '\\' && !escaped;
            ends
        })
        .map_or(line.len(), |(at, _)| at);
    let (key, rest) = line.split_at(end);
    let rest = rest.trim_start_matches(blank);
    let value = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (key, value.trim_start_matches(blank))
}

fn unescape(text: &str) -> String {
    // Java's escapes are UTF-16 code units, so two of them can form one character.
    let mut units = Vec::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
            continue;
        }
        match chars.next() {
            Some('t') => units.push(0x09),
            Some('n') => units.push(0x0a),
            Some('r') => units.push(0x0d),
            Some('f') => units.push(0x0c),
            Some('u') => {
                let digits = [(); 4].map(|()| chars.next()?.to_digit(16));
                let unit = digits.into_iter().try_fold(0, |unit, digit| Some(unit * 16 + digit? as u16));
                units.push(unit.unwrap_or(0xfffd));
            }
            Some(other) => units.extend_from_slice(other.encode_utf16(&mut [0; 2])),
            None => {}
        }
    }
    String::from_utf16_lossy(&units)
}

fn escape(value: &str, out: &mut String) {
    for (at, c) in value.char_indices() {
        match c {
            '\t' => out.push_str("\\t"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\x0c' => out.push_str("\\f"),
            '\\' | '=' | ':' | '#' | '!' => out.extend(['\\', c]),
            ' ' if at == 0 => out.push_str("\\ "),
            _ if c.is_ascii() => out.push(c),
            _ => out.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04X}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    const ID: &str = "MDEyMzQ1Njc4OWFiY2RlZg";

    fn read(text: &str) -> Result<MetaProperties, SmallFileError> {
        MetaProperties::parse(text.as_bytes())
    }

    #[test]
    fn a_file_of_a_kraft_broker_is_read() {
        let text = format!(
            "#\n#Mon Jan 01 00:00:00 UTC 2024\nnode.id=3\ndirectory.id={ID}\nversion=1\ncluster.id=abc_-\n"
        );
        let properties = read(&text).unwrap();
        assert_eq!(
            properties,
            MetaProperties {
                version: 1,
                cluster_id: Some("abc_-".into()),
                node_id: Some(3),
                directory_id: Some(ID.parse().unwrap()),
            }
        );
    }

    #[test]
    fn version_0_requires_no_fields() {
        let empty = MetaProperties { version: 0, cluster_id: None, node_id: None, directory_id: None };
        assert_eq!(read("").as_ref(), Ok(&empty));
        assert_eq!(read("node.id=x\nother=1\n"), Ok(empty));
        let old = read("version=0\nbroker.id=7\n").unwrap();
        assert_eq!((old.node_id, old.version), (Some(7), 0));
    }

    #[test]
    fn missing_or_invalid_fields_are_rejected() {
        for (text, line, expected) in [
            ("version=2\n", 1, "version 0 or 1"),
            ("#\nversion=x\n", 2, "version 0 or 1"),
            ("version=1\nnode.id=1\n", 3, "cluster.id"),
            ("version=1\ncluster.id=c\n", 3, "node.id"),
            ("version=1\ncluster.id=c\nbroker.id=1\n", 4, "node.id"),
            ("version=1\ncluster.id=c\nnode.id=x\n", 3, "the node's id, a whole number"),
            ("directory.id=AAAA\n", 1, "a directory id of 22 characters"),
        ] {
            let error = read(text).unwrap_err();
            assert_eq!((error.line, error.expected), (line, expected), "{text:?}");
        }
    }

    #[test]
    fn lines_are_parsed_as_java_properties() {
        let text =
            "  ! comment\r\n version : 1\r\ncluster.id a\\u0062\\\r\n   c\\=d \r\nnode.id=1\nnode.id\t=\t2\n";
        let properties = read(text).unwrap();
        assert_eq!(properties.cluster_id.as_deref(), Some("abc=d "));
        assert_eq!(properties.node_id, Some(2));
    }

    #[test]
    fn bytes_are_latin_1_and_escapes_are_utf_16() {
        for (text, value) in [
            (&b"a=caf\xe9"[..], "caf\u{e9}"),
            (b"a=caf\xc3\xa9", "caf\u{c3}\u{a9}"),
            (b"a=\\ud83e\\uDD80", "\u{1f980}"),
            (b"a=\\u+041", "\u{fffd}"),
            (b"a=\\u41", "\u{fffd}"),
            (b"\\\n#b=\\\na=1", "1"),
        ] {
            assert_eq!(parse_properties(text), BTreeMap::from([("a".to_owned(), value.to_owned())]));
        }
    }

    #[test]
    fn decoded_text_keeps_every_character() {
        let entries = parse_property_text("\na=ä🦀\\🦀\\u00e4", |_| false);
        let Property { key, value, raw_value, line } = &entries[0];
        assert_eq!((&**key, &**value, &**raw_value, *line), ("a", "ä🦀🦀ä", "ä🦀\\🦀\\u00e4", 2));
    }

    #[test]
    fn continued_lines_of_backslashes_are_joined() {
        let text = format!("a={}\nb=1", "\\\\\\\n".repeat(100_000));
        let properties = parse_properties(text.as_bytes());
        assert!(properties["a"] == "\\".repeat(100_000) && properties["b"] == "1");
    }

    proptest! {
        #![proptest_config(sample::property_config!(256))]

        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..64), text in r"[a=: \\un\n#1]{0,48}") {
            let _ = MetaProperties::parse(&bytes);
            let _ = read(&text);
        }

        #[test]
        fn properties_round_trip(
            cluster in ".{0,24}", node in any::<i32>(), id in any::<Option<[u8; 16]>>(), version in 0..=1i32,
        ) {
            let properties = MetaProperties {
                version,
                cluster_id: Some(cluster),
                node_id: Some(node),
                directory_id: id.map(Uuid::from_bytes),
            };
            prop_assert_eq!(MetaProperties::parse(&properties.to_bytes("today")), Ok(properties));
        }
    }
}
