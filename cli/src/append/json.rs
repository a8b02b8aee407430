//! Decodes a JSON line, as written by hand, by `kseg cat --json` or by `kcat -J`.

use std::cell::RefCell;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kseg_format::Timestamp;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::Timestamps;
use super::line::{LineError, is_utf16, timestamp};
use super::warnings::{Warning, Warnings};
use crate::ui;

/// The most array elements and object members in a JSON line. Each one takes far more memory parsed than as text.
const JSON_VALUES_MAX: usize = 500_000;
const FIELD_NAMES: [&str; 6] = ["key", "value", "payload", "headers", "ts", "timestamp"];
/// The fields in which `kcat -J` describes the origin of a record.
const KCAT_NAMES: [&str; 7] =
    ["topic", "partition", "offset", "tstype", "broker", "key_schema_id", "value_schema_id"];
/// The most fields that a warning names.
const NAMES_MAX: usize = 10;

type OwnedHeader = (Vec<u8>, Option<Vec<u8>>);

/// The decoded contents of a JSON line.
#[derive(Debug, Default)]
pub(super) struct Fields {
    pub(super) timestamp: Option<Timestamp>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
    pub(super) headers: Vec<OwnedHeader>,
}

/// The members of an object in input order, with each value's original text.
#[derive(Default)]
struct Object<'l>(Vec<(String, &'l RawValue)>);

impl<'l> Object<'l> {
    fn get(&self, name: &str) -> Option<&'l str> {
        self.0.iter().rfind(|member| member.0 == name).map(|member| member.1.get())
    }

    fn string(&self, name: &str) -> Result<Option<String>, LineError> {
        self.get(name).filter(|json| json.starts_with('"')).map(|json| nested(name, json)).transpose()
    }

    fn is_from_kcat(&self) -> bool {
        ["topic", "offset", "payload"].iter().all(|name| self.get(name).is_some())
    }

    /// Returns whether `cat`, `dump` or `find` printed this object.
    fn is_from_kseg(&self) -> bool {
        matches!(self.get("type"), Some(r#""record""# | r#""control""# | r#""match""#))
            && self.get("v") == Some("1")
            && self.get("offset").is_some()
    }
}

impl<'l> Deserialize<'l> for Object<'l> {
    fn deserialize<D: Deserializer<'l>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Object::default())
    }
}

impl<'l> Visitor<'l> for Object<'l> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'l>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

pub(super) fn decode(
    line: &[u8],
    timestamps: Timestamps,
    warnings: &mut Warnings,
) -> Result<Fields, LineError> {
    if line.len() > JSON_VALUES_MAX
        && outside_strings(line).filter(|byte| b"[{,".contains(byte)).count() > JSON_VALUES_MAX
    {
        return Err(LineError(format!("a line may contain at most {JSON_VALUES_MAX} JSON values")));
    }
    // kcat copies binary data into strings unescaped. Parse such a line with one character per byte.
    let widened: String;
    let (text, invalid) = match str::from_utf8(line) {
        Ok(text) => (text, None),
        Err(error) => {
            widened = line.iter().copied().map(char::from).collect();
            (widened.as_str(), Some(error.valid_up_to() + 1))
        }
    };
    let object: Object<'_> = serde_json::from_str(text).map_err(|error| explain(line, &error))?;
    if let Some(column) = invalid
        && !object.is_from_kcat()
    {
        return Err(LineError(format!(
            "invalid UTF-8 at column {column}; convert the input to UTF-8, or use {{\"enc\":\"base64\",\"data\":..}} for binary data"
        )));
    }
    for (field, error) in [("key", "key_error"), ("payload", "payload_error")] {
        if object.get("value").is_none() && object.get(field) == Some("null") && object.get(error).is_some() {
            return Err(LineError(format!(
                "kcat could not decode the {field} (see \"{error}\"); export it without -s"
            )));
        }
    }
    if object.0.iter().any(|(name, _)| record_field(name).is_some_and(|known| known != name)) {
        warnings.raise(Warning::FieldName);
    }
    let time = ["ts", "timestamp"]
        .into_iter()
        .filter_map(|name| object.get(name))
        .min_by_key(|time| *time == "null");
    let timestamp = match time {
        _ if timestamps != Timestamps::Field => None,
        None => {
            warnings.raise(Warning::NoTimeField);
            None
        }
        Some("null") => None,
        Some(json) if json.starts_with('"') => {
            timestamp(&nested::<String>("the timestamp", json)?, warnings)?
        }
        Some(json) => timestamp(json, warnings)?,
    };
    let Some(value) = object.get("value").or_else(|| object.get("payload")) else {
        return Err(LineError(
            "missing field \"value\"; use null for a tombstone, or --format lines to store whole lines"
                .into(),
        ));
    };

    if !object.is_from_kseg() {
        warn_of_dropped_fields(&object, warnings);
        if timestamps == Timestamps::Now && time.is_some_and(|json| json != "null") && !object.is_from_kcat()
        {
            warnings.raise(Warning::DroppedTime);
        }
    }

    let decoder = Decoder { widened: invalid.is_some(), warnings: RefCell::new(warnings) };
    Ok(Fields {
        timestamp,
        key: decoder.bytes("key", object.get("key").unwrap_or("null"))?,
        value: decoder.bytes("value", value)?,
        headers: decoder.headers(object.get("headers").unwrap_or("null"))?,
    })
}

/// Returns the field of a record that `name` matches, ignoring case and spaces around it.
fn record_field(name: &str) -> Option<&'static str> {
    FIELD_NAMES.into_iter().find(|known| name.trim().eq_ignore_ascii_case(known))
}

fn warn_of_dropped_fields(object: &Object<'_>, warnings: &mut Warnings) {
    if warnings.has_dropped_fields() {
        return;
    }

    let is_from_kcat = object.is_from_kcat();
    let has_value = object.get("value").is_some();
    let has_ts = object.get("ts").is_some_and(|json| json != "null");
    let mut dropped = object.0.iter().map(|(name, _)| name.as_str()).filter(|&name| match name {
        "payload" => has_value,
        "timestamp" => has_ts,
        _ if KCAT_NAMES.contains(&name) => !is_from_kcat,
        _ => record_field(name).is_none(),
    });

    let quote = |name: &str| format!("\"{}\"", ui::preview(Some(name.as_bytes())));
    let mut names = Vec::from_iter(dropped.by_ref().take(NAMES_MAX).map(quote));
    if let more @ 1.. = dropped.count() {
        names.push(format!("and {more} more"));
    }
    if !names.is_empty() {
        warnings.raise(Warning::DroppedFields(names.join(", ")));
    }
}

/// Names the likely cause of a syntax error.
fn explain(line: &[u8], error: &serde_json::Error) -> LineError {
    let line = line.trim_ascii();
    let syntax: Vec<u8> = outside_strings(line).collect();
    let cause = if is_utf16(line) {
        "the input is UTF-16; convert it with: iconv -f UTF-16 -t UTF-8"
    } else if line.starts_with(b"[") {
        "the input is a JSON array, but each line must be one object; convert it with: jq -c '.[]'"
    } else if syntax.contains(&b'\r') {
        r"lines end with a carriage return (CR) alone; convert them with: tr '\r' '\n'"
    } else if syntax.starts_with(b"#") || syntax.windows(2).any(|pair| matches!(pair, b"//" | b"/*" | b" #"))
    {
        "JSON does not allow comments; remove them"
    } else if !line.starts_with(b"{") {
        return LineError::mismatch("a JSON object", String::from_utf8_lossy(line));
    } else if syntax.contains(&b'\'') {
        "JSON strings require double quotes, not single quotes"
    } else if syntax.windows(3).any(|word| matches!(word, b"NaN" | b"Inf")) {
        "JSON does not allow NaN or Infinity; use null or a string"
    } else if error.is_eof() {
        "the object does not end on this line; if it is pretty-printed, convert it with: jq -c ."
    } else {
        return LineError(format!("invalid JSON: {}", describe(error)));
    };
    LineError(format!("invalid JSON: {cause}"))
}

fn describe(error: &serde_json::Error) -> String {
    // serde_json sees one line at a time, so its line number is always 1.
    error.to_string().replace(" at line 1 column ", " at column ")
}

fn nested<'l, T: Deserialize<'l>>(field: &str, json: &'l str) -> Result<T, LineError> {
    serde_json::from_str(json)
        .map_err(|error| LineError(format!("invalid JSON: {} of {field}", describe(&error))))
}

/// Returns the bytes of `line` that are not inside a string.
fn outside_strings(line: &[u8]) -> impl Iterator<Item = u8> {
    let (mut in_string, mut escaped) = (false, false);
    line.iter().copied().filter(move |byte| {
        in_string ^= *byte == b'"' && !escaped;
        escaped = *byte == b'\\' && !escaped;
        !in_string
    })
}

/// A converter from JSON text to record bytes.
struct Decoder<'w> {
    /// Whether each character represents one byte.
    widened: bool,
    warnings: RefCell<&'w mut Warnings>,
}

impl Decoder<'_> {
    fn text(&self, text: String) -> Result<Vec<u8>, LineError> {
        if !self.widened {
            return Ok(text.into_bytes());
        }
        let bytes: Result<_, _> = text.chars().map(u8::try_from).collect();
        bytes.map_err(|_| LineError("the line mixes invalid UTF-8 with Unicode escapes".into()))
    }

    /// Decodes a string, null, or `{"enc":"utf8"|"base64"|"hex","data":"..."}`. Returns other values as their JSON text.
    fn bytes(&self, field: &str, json: &str) -> Result<Option<Vec<u8>>, LineError> {
        let object = match json.as_bytes() {
            b"null" => return Ok(None),
            [b'"', ..] => return self.text(nested(field, json)?).map(Some),
            [b'{', ..] => nested(field, json)?,
            _ => Object::default(),
        };
        let (Some(encoding), Some(data)) = (object.string("enc")?, object.string("data")?) else {
            return self.text(json.to_owned()).map(Some);
        };
        if object.0.len() > 2 {
            if !["utf8", "base64", "hex"].contains(&encoding.as_str()) {
                return self.text(json.to_owned()).map(Some);
            }
            self.warnings.borrow_mut().raise(Warning::ExtraMembers);
        }
        let decoded = match encoding.as_str() {
            "utf8" => return self.text(data).map(Some),
            "base64" => STANDARD.decode(&data).ok(),
            "hex" => hex(&data),
            other => {
                return Err(LineError::mismatch(
                    format!("{field} in utf8, base64 or hex"),
                    format_args!("{other:?}"),
                ));
            }
        };
        decoded
            .map(Some)
            .ok_or_else(|| LineError::mismatch(format!("{field} in {encoding}"), format_args!("{data:?}")))
    }

    /// Decodes `{name: value, ...}`, `[[name, value], ...]` or kcat's `[name, value, ...]`.
    fn headers(&self, json: &str) -> Result<Vec<OwnedHeader>, LineError> {
        let invalid =
            || LineError::mismatch("headers as [[name, value], ...], [name, value, ...] or an object", json);
        let value = |value: &RawValue| self.bytes("a header's value", value.get());
        let list = |json| serde_json::from_str::<Vec<&RawValue>>(json).map_err(|_| invalid());
        let pair = |pair: &[&RawValue]| {
            let [name, data] = pair else { return Err(invalid()) };
            let name = self.bytes("a header's name", name.get())?;
            Ok((name.ok_or_else(|| LineError("a header name cannot be null".into()))?, value(data)?))
        };
        if json == "null" {
            return Ok(Vec::new());
        }
        if json.starts_with('{') {
            let Object(members) = nested("headers", json)?;
            return members.into_iter().map(|(name, data)| Ok((self.text(name)?, value(data)?))).collect();
        }
        let items = list(json)?;
        if items.iter().step_by(2).all(|name| name.get().starts_with('"')) {
            items.chunks(2).map(pair).collect()
        } else {
            items.into_iter().map(|item| pair(&list(item.get())?)).collect()
        }
    }
}

fn hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (pairs, rest) = text.as_bytes().as_chunks();
    let all: Option<Vec<u8>> =
        pairs.iter().map(|[high, low]| Some((digit(*high)? * 16 + digit(*low)?) as u8)).collect();
    if rest.is_empty() { all } else { None }
}
