//! JSON lines, written with `serde_json`.
//!
//! Every line is an object with a `type` and `"v":1`. A line that is printed for each record has a struct with its fields.
//! The other lines use `json!`.

use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kseg_format::{BatchHeader, Headers, Offset, Record, Sequence, Timestamp};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;
use serde_json::value::RawValue;

use crate::ui::is_unprintable;

#[derive(Serialize)]
struct Line<'a, T> {
    r#type: &'a str,
    v: u8,
    #[serde(flatten)]
    fields: T,
}

/// Appends a line of type `kind` to `out`. `fields` must be serialized as an object.
pub(crate) fn write_line(out: &mut Vec<u8>, kind: &str, fields: impl Serialize) {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

    let line = Line { r#type: kind, v: 1, fields };
    let written = if *IS_TERMINAL {
        line.serialize(&mut serde_json::Serializer::with_formatter(&mut *out, TerminalFormatter))
    } else {
        serde_json::to_writer(&mut *out, &line)
    };
    written.expect("the fields are an object of valid JSON values");
    out.push(b'\n');
}

/// Returns an object with the fields of `first`, and then those of `second`. `None` has no fields.
pub(crate) fn concat(first: impl Serialize, second: impl Serialize) -> impl Serialize {
    #[derive(Serialize)]
    struct Both<A, B> {
        #[serde(flatten)]
        first: A,
        #[serde(flatten)]
        second: B,
    }

    Both { first, second }
}

/// An object from an iterator of names and values.
pub(crate) struct Object<I>(pub(crate) I);

impl<'a, V: Serialize, I: Iterator<Item = (&'a str, V)> + Clone> Serialize for Object<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.clone())
    }
}

/// A value that is already compact JSON.
pub(crate) struct Raw(pub(crate) String);

impl Serialize for Raw {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let value: &RawValue = serde_json::from_str(&self.0).map_err(S::Error::custom)?;
        value.serialize(serializer)
    }
}

/// Bytes in a lossless encoding: `{"enc":"utf8","data":"..."}` or `{"enc":"base64","data":"..."}`.
#[derive(Serialize)]
#[serde(tag = "enc", content = "data", rename_all = "lowercase")]
pub(crate) enum Bytes<'a> {
    Utf8(&'a str),
    Base64(String),
}

impl<'a> Bytes<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        str::from_utf8(bytes).map_or_else(|_| Bytes::Base64(STANDARD.encode(bytes)), Bytes::Utf8)
    }
}

/// The fields of a record that `cat` and `dump` share.
#[derive(Serialize)]
pub(crate) struct RecordFields<'a> {
    offset: i64,
    ts: Option<i64>,
    key: Option<Bytes<'a>>,
    value: Option<Bytes<'a>>,
    #[serde(serialize_with = "serialize_headers")]
    headers: Headers<'a>,
    seq: Option<i32>,
    batch: Option<i64>,
}

impl<'a> RecordFields<'a> {
    pub(crate) fn new(batch: &BatchHeader, record: &Record<'a>) -> Self {
        RecordFields {
            offset: record.offset().get(),
            ts: record.timestamp().map(Timestamp::get),
            key: record.key().map(Bytes::new),
            value: record.value().map(Bytes::new),
            headers: record.headers(),
            seq: record.sequence().map(Sequence::get),
            batch: batch.base_offset().map(Offset::get),
        }
    }
}

/// Writes a list of `[name, value]` pairs. A name that is valid UTF-8 is a plain string.
fn serialize_headers<S: Serializer>(headers: &Headers<'_>, serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Name<'a> {
        Text(&'a str),
        Binary(Bytes<'a>),
    }

    serializer.collect_seq(headers.clone().map(|header| {
        let name = match Bytes::new(header.key) {
            Bytes::Utf8(text) => Name::Text(text),
            binary @ Bytes::Base64(_) => Name::Binary(binary),
        };
        (name, header.value.map(Bytes::new))
    }))
}

/// A compact format that also escapes the control characters that JSON allows in a string.
struct TerminalFormatter;

impl Formatter for TerminalFormatter {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        out.write_all(escape_unprintable(text).as_bytes())
    }

    fn write_raw_fragment<W: ?Sized + Write>(&mut self, out: &mut W, json: &str) -> io::Result<()> {
        self.write_string_fragment(out, json)
    }
}

/// Replaces the characters of compact JSON that a terminal would interpret with their escapes.
pub(crate) fn escape_unprintable(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if is_unprintable(c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_terminal_gets_no_control_characters() {
        let values = ("é\x1b\u{9b}\u{202e}", Raw("[\"\u{9b}\"]".to_owned()));
        let mut out = Vec::new();

        values.serialize(&mut serde_json::Serializer::with_formatter(&mut out, TerminalFormatter)).unwrap();

        assert_eq!(out, r#"["é\u001b\u009b\u202e",["\u009b"]]"#.as_bytes());
    }

    #[test]
    fn binary_data_is_base64_and_null_is_preserved() {
        let fields = [("key", None), ("text", Some(&b"a"[..])), ("value", Some(b"\xff\0"))];
        let fields = Object(fields.iter().map(|(name, bytes)| (*name, bytes.map(Bytes::new))));
        let mut out = Vec::new();

        write_line(&mut out, "record", concat(json!({"offset": 7}), concat(None::<()>, fields)));

        assert_eq!(
            String::from_utf8(out).expect("text"),
            "{\"type\":\"record\",\"v\":1,\"offset\":7,\"key\":null,\"text\":{\"enc\":\"utf8\",\"data\":\"a\"},\
             \"value\":{\"enc\":\"base64\",\"data\":\"/wA=\"}}\n"
        );
    }
}
