//! Decodes a JSON line, as written by hand, or exported by `kseg cat --json`, `kcat -J`, rpk or kaf.
//!
//! - Blank lines, CRLF and the letter case of a field name are ignored.
//! - A key or value that is an object with only the strings `enc` and `data` is decoded.
//! - In a line of `kcat -J`, `payload` is the value, and binary data is preserved.
//! - An unknown or repeated field is an error, except for those in which an export describes the origin of a record.
//! - kaf writes a null key as an empty one, and its headers are base64 if their members are `Key` and `Value`.
//! - An array of records, comments and CR line ends are errors that say how to convert the input.
//! - A line without a timestamp gets the current time. With `--timestamps field`, it gets none, with one warning.
//! - A timestamp that looks like another unit, or a small number such as `2024`, is an error. With `--timestamps field` or in an
//!   export, it is stored as milliseconds, and one that looks like another unit causes one warning.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kseg_format::Timestamp;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::Timestamps;
use super::line::{LineError, RecordTime, timestamp};
use super::nulls::Nulls;
use super::warnings::{Warning, Warnings};
use crate::{time, ui};

/// The most array elements and object members in a JSON line. Each one takes far more memory parsed than as text.
const JSON_VALUES_MAX: usize = 500_000;
/// The fields of a record, each with the names that it can have in any letter case.
const FIELDS: [&[&str]; 4] = [&["key"], &["value", "payload"], &["headers"], &["ts", "timestamp"]];
/// The fields in which a Kafka client describes the origin of a record. One alone may be the user's data, but two identify an export.
#[rustfmt::skip]
const CLIENT_NAMES: [&str; 11] = [
    "topic", "partition", "offset", "tstype", "broker", "key_schema_id", "value_schema_id", "timestampType", "timestamp_type",
    "leaderEpoch", "leader_epoch",
];
/// The zero time of Go, which kaf writes for a record without a timestamp.
const KAF_NO_TIME: &str = r#""0001-01-01T00:00:00Z""#;
/// The fields in which `cat`, `dump` and `find` describe a record.
#[rustfmt::skip]
const KSEG_NAMES: [&str; 19] = [
    "type", "v", "topic", "partition", "offset", "seq", "batch", "file", "pos", "control", "control_type", "coordinator_epoch",
    "pid", "epoch", "record_type", "record_version", "decoded_key", "decoded_value", "decode_error",
];

type OwnedHeader = (Vec<u8>, Option<Vec<u8>>);

/// The decoded contents of a JSON line.
#[derive(Debug, Default)]
pub(super) struct Fields {
    pub(super) time: RecordTime,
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

    /// Returns whether a Kafka client printed this object.
    fn is_from_client(&self) -> bool {
        let has = |known: &&str| self.0.iter().any(|member| member.0.eq_ignore_ascii_case(known));
        let count = CLIENT_NAMES.into_iter().filter(has).count();
        count >= 2 || (has(&"partition") && has(&"payload"))
    }

    fn is_from_kcat(&self) -> bool {
        self.get("payload").is_some() && self.is_from_client()
    }

    fn is_from_kaf(&self) -> bool {
        self.get("timestamp").is_some_and(|json| json.starts_with('"')) && self.is_from_kcat()
    }

    fn is_from_rpk(&self) -> bool {
        let has_number = self.get("timestamp").is_some_and(|json| json.parse::<i64>().is_ok());
        has_number && self.get("payload").is_none() && self.is_from_client()
    }

    /// Returns whether `cat`, `dump` or `find` printed this object.
    fn is_from_kseg(&self) -> bool {
        matches!(self.get("type"), Some(r#""record""# | r#""control""# | r#""match""#))
            && self.get("v") == Some("1")
    }

    /// Returns the names of the fields that the exporting program adds to a record.
    fn origin_fields(&self) -> &'static [&'static str] {
        if self.is_from_kseg() {
            &KSEG_NAMES
        } else if self.is_from_client() {
            &CLIENT_NAMES
        } else {
            &[]
        }
    }

    /// Returns the JSON text of each of the [`FIELDS`]. Fails if a member would be dropped.
    fn record_fields(&self) -> Result<[Option<&'l str>; 4], LineError> {
        let origin_fields = self.origin_fields();
        let mut fields = [None; 4];
        for (name, json) in &self.0 {
            let is_name = |known: &&str| name.trim().eq_ignore_ascii_case(known);
            let Some(index) = FIELDS.iter().position(|names| names.iter().any(is_name)) else {
                if origin_fields.iter().any(is_name) {
                    continue;
                }
                return Err(LineError(format!(
                    "unknown field \"{}\"; a record has key, value, headers and ts. Move the field into the value, \
                     or pass --format lines to store whole lines",
                    ui::preview(Some(name.as_bytes()))
                )));
            };

            // A null value is a tombstone. Any other null only means that the field is absent.
            let is_absent = |json| json == "null" && FIELDS[index][0] != "value";
            match (fields[index], json.get()) {
                (None, json) => fields[index] = Some(json),
                (Some(earlier), json) if is_absent(earlier) => fields[index] = Some(json),
                (Some(earlier), json) if json == earlier || is_absent(json) => {}
                (Some(_), _) => {
                    let names = FIELDS[index].join(" or ");
                    return Err(LineError(format!("the field {names} is given twice; remove one of them")));
                }
            }
        }
        Ok(fields)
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
    timestamps: Option<Timestamps>,
    nulls: Nulls<'_>,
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
    let object: Object<'_> = serde_json::from_str(text).map_err(|error| not_an_object(line, &error))?;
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

    let [key, value, headers, time] = object.record_fields()?;
    let (is_from_kaf, is_from_rpk) = (object.is_from_kaf(), object.is_from_rpk());
    if (is_from_kaf || is_from_rpk) && has_replacement(text) {
        warnings.raise(Warning::Replaced);
    }
    let key = key.filter(|json| !is_from_kaf || *json != r#""""#);
    let time = time.map(|json| if is_from_kaf && json == KAF_NO_TIME { "null" } else { json });

    let decoder = Decoder { widened: invalid.is_some(), is_from_kaf };
    let value = match value {
        Some(r#""""#) if is_from_kaf => nulls.in_json(Some(Vec::new()))?,
        Some(json) => decoder.bytes("value", json)?,
        None if is_from_rpk => nulls.in_json(None)?,
        None => {
            return Err(LineError(
                "missing field \"value\"; use null for a tombstone, or --format lines to store whole lines"
                    .into(),
            ));
        }
    };

    let time = match (timestamps, time) {
        (Some(Timestamps::Now), _) | (None, None) => RecordTime::Now,
        (Some(Timestamps::None), _) | (_, Some("null")) => RecordTime::Given(None),
        (Some(Timestamps::Field), None) => {
            warnings.raise(Warning::NoTimeField);
            RecordTime::Given(None)
        }
        (Some(Timestamps::Field) | None, Some(json)) => {
            let text = if json.starts_with('"') { nested("the timestamp", json)? } else { json.to_owned() };
            let timestamp = timestamp(&text, warnings)?;
            // An export has the milliseconds that were stored, however unlikely they are.
            let is_number = text.trim().replace(',', ".").parse::<f64>().is_ok();
            if is_number && timestamps.is_none() && object.origin_fields().is_empty() {
                refuse_other_unit(timestamp)?;
            }
            RecordTime::Given(timestamp)
        }
    };

    Ok(Fields {
        time,
        key: decoder.bytes("key", key.unwrap_or("null"))?,
        value,
        headers: decoder.headers(headers.unwrap_or("null"))?,
    })
}

/// Returns whether `json` has the escape that Go writes for an invalid byte. Go does not escape a real U+FFFD.
fn has_replacement(json: &str) -> bool {
    json.split(r"\\").any(|part| part.contains(r"\ufffd"))
}

/// Fails if `timestamp` seems not to be milliseconds, because retention could then delete the record at once.
fn refuse_other_unit(timestamp: Option<Timestamp>) -> Result<(), LineError> {
    let Some(ms) = timestamp.map(Timestamp::get) else { return Ok(()) };
    let doubt = match time::likely_unit(ms) {
        Some((unit, likely)) => format!("looks like {unit}; write {likely} or \"{}\"", time::format(likely)),
        None if ms < time::PLAUSIBLE_MS => {
            format!("is read as milliseconds ({}); write a date such as \"2024-01-01\"", time::format(ms))
        }
        None => return Ok(()),
    };
    Err(LineError(format!("the timestamp {ms} {doubt}, or pass --timestamps field to store it as it is")))
}

/// Returns the error for a line that is not a JSON object.
fn not_an_object(line: &[u8], error: &serde_json::Error) -> LineError {
    if line.contains(&0) {
        return LineError(format!("invalid JSON: {}", Warning::Nul));
    }

    // serde_json would quote a string of any length.
    let cause = if error.is_data() { "not an object".to_owned() } else { describe(error) };
    LineError(format!(
        "invalid JSON: {cause}: {}; write one object on each line, without comments. `jq -c .` converts \
         other layouts and CR line ends, and `jq -c '.[]'` an array",
        ui::preview(Some(line))
    ))
}

fn describe(error: &serde_json::Error) -> String {
    // serde_json counts lines from the start of the object.
    match error.line() {
        0 | 1 => error.to_string().replace(" at line 1 column ", " at column "),
        _ => format!("{error} of the object"),
    }
}

fn nested<'l, T: Deserialize<'l>>(field: &str, json: &'l str) -> Result<T, LineError> {
    serde_json::from_str(json)
        .map_err(|error| LineError(format!("invalid JSON: {} of {field}", describe(&error))))
}

/// Returns the bytes of `line` that are not inside a string.
pub(super) fn outside_strings(line: &[u8]) -> impl Iterator<Item = u8> {
    let (mut in_string, mut escaped) = (false, false);
    line.iter().copied().filter(move |byte| {
        in_string ^= *byte == b'"' && !escaped;
        escaped = *byte == b'\\' && !escaped;
        !in_string
    })
}

/// A converter from JSON text to record bytes.
struct Decoder {
    /// Whether each character represents one byte.
    widened: bool,
    is_from_kaf: bool,
}

impl Decoder {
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
            return Err(LineError(format!(
                "{field} has members other than \"enc\" and \"data\"; remove them, or write the object as a string"
            )));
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

    /// Decodes `{name: value, ...}`, `[[name, value], ...]`, kcat's `[name, value, ...]`, or a list of [`header`](Self::header) objects.
    fn headers(&self, json: &str) -> Result<Vec<OwnedHeader>, LineError> {
        let expected = r#"headers as [[name, value], ...], [name, value, ...], [{"key":name,"value":value}, ...] or an object"#;
        let invalid = || LineError::mismatch(expected, json);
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
            let header = |item| match RawValue::get(item) {
                object if object.starts_with('{') => self.header(object)?.ok_or_else(invalid),
                other => pair(&list(other)?),
            };
            items.into_iter().map(header).collect()
        }
    }

    /// Decodes `{"key": name, "value": value}`. Returns `None` if the object has other members.
    fn header(&self, json: &str) -> Result<Option<OwnedHeader>, LineError> {
        let object: Object<'_> = nested("headers", json)?;
        let member = |known| object.0.iter().find(|member| member.0.eq_ignore_ascii_case(known));
        let (Some(name), Some(value), 2) =
            (member("key").or(member("name")), member("value"), object.0.len())
        else {
            return Ok(None);
        };

        let is_base64 = self.is_from_kaf && name.0 == "Key";
        let decode = |field, json: &str| match self.bytes(field, json)? {
            Some(text) if is_base64 => STANDARD
                .decode(text)
                .map(Some)
                .map_err(|_| LineError::mismatch(format!("{field} in base64"), json)),
            bytes => Ok(bytes),
        };
        let name = decode("a header's name", name.1.get())?;
        let value = decode("a header's value", value.1.get())?;
        Ok(name.map(|name| (name, value)))
    }
}

fn hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (pairs, rest) = text.as_bytes().as_chunks();
    let all: Option<Vec<u8>> =
        pairs.iter().map(|[high, low]| Some((digit(*high)? * 16 + digit(*low)?) as u8)).collect();
    if rest.is_empty() { all } else { None }
}
