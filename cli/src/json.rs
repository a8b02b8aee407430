//! JSON lines, written with `serde_json`.
//!
//! Every line is an object with a `type` and `"v":1`. A line that is printed for each batch has a struct with its fields,
//! and rare lines use `json!`.

mod record;

use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;
use serde_json::value::RawValue;

pub(crate) use self::record::write_record;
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
    write_value(out, Line { r#type: kind, v: 1, fields });
    out.push(b'\n');
}

fn write_value(out: &mut Vec<u8>, value: impl Serialize) {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

    let written = if *IS_TERMINAL {
        value.serialize(&mut serde_json::Serializer::with_formatter(out, TerminalFormatter))
    } else {
        serde_json::to_writer(out, &value)
    };
    written.expect("every value of the tool is valid JSON");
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
