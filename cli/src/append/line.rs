//! Parses an input line into a record's key, value, headers and timestamp.

use std::fmt::Display;
use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kseg_format::Timestamp;
use serde_json::Value;

use super::{Format, Timestamps};

/// The most array elements and object members in a JSON line. Each one takes far more memory parsed than as text.
const JSON_VALUES_MAX: usize = 500_000;
/// The most bytes of input quoted in an error.
const QUOTE_MAX: usize = 200;

/// A record that borrows from the input line or its decoded [`Fields`].
#[derive(Debug)]
pub(crate) struct Parsed<'l> {
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) key: Option<&'l [u8]>,
    pub(crate) value: Option<&'l [u8]>,
    pub(crate) headers: Vec<(&'l [u8], Option<&'l [u8]>)>,
}

/// The decoded contents of a JSON line.
#[derive(Debug, Default)]
pub(crate) struct Fields {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// The reason an input line is invalid.
#[derive(Debug)]
pub(crate) struct LineError(pub(crate) String);

impl LineError {
    /// Creates an error that quotes the start of an unexpected value.
    fn mismatch(expected: impl Into<String>, found: impl Display) -> LineError {
        let mut quote = [0; QUOTE_MAX];
        let mut free = &mut quote[..];
        let ellipsis = if write!(free, "{found}").is_ok() { "" } else { "..." };
        let len = QUOTE_MAX - free.len();
        let found = String::from_utf8_lossy(&quote[..len]);
        LineError(format!("expected {}, found {found}{ellipsis}", expected.into()))
    }
}

/// Parses a line. JSON input is decoded into `fields`.
pub(crate) fn parse<'l>(
    line: &'l [u8],
    format: Format,
    timestamps: Timestamps,
    fields: &'l mut Fields,
) -> Result<Parsed<'l>, LineError> {
    if format == Format::Json {
        return json(line, timestamps, fields);
    }
    let (timestamp, line) = match timestamps {
        Timestamps::Field => {
            let (field, rest) =
                at_tab(line).ok_or_else(|| LineError("missing tab after the timestamp".into()))?;
            (milliseconds(field)?, rest)
        }
        Timestamps::Now | Timestamps::None => (None, line),
    };
    let (key, value) = match format {
        Format::KeyValue => {
            let (key, value) =
                at_tab(line).ok_or_else(|| LineError("missing tab between key and value".into()))?;
            (Some(key), value)
        }
        Format::Lines | Format::Json => (None, line),
    };
    Ok(Parsed { timestamp, key, value: Some(value), headers: Vec::new() })
}

fn at_tab(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let tab = line.iter().position(|byte| *byte == b'\t')?;
    Some((&line[..tab], &line[tab + 1..]))
}

/// Parses milliseconds since the Unix epoch. As in the output of `cat`, -1 means no timestamp.
fn milliseconds(field: &[u8]) -> Result<Option<Timestamp>, LineError> {
    let text = String::from_utf8_lossy(field);
    let found =
        || LineError::mismatch("a timestamp in milliseconds, or -1 for none", format_args!("{text:?}"));
    text.parse().ok().filter(|ms| *ms >= -1).map(Timestamp::from_raw).ok_or_else(found)
}

fn json<'l>(line: &[u8], timestamps: Timestamps, fields: &'l mut Fields) -> Result<Parsed<'l>, LineError> {
    if line.len() > JSON_VALUES_MAX && count_json_values(line) > JSON_VALUES_MAX {
        return Err(LineError(format!("a line may contain at most {JSON_VALUES_MAX} JSON values")));
    }
    let value: Value = serde_json::from_slice(line).map_err(|error| {
        // serde_json sees one line at a time, so its line number is always 1.
        let why = error.to_string().replace(" at line 1 column ", " at column ");
        LineError(format!("invalid JSON: {why}"))
    })?;
    let Value::Object(mut object) = value else {
        return Err(LineError::mismatch("a JSON object", kind(&value)));
    };
    let timestamp = match (timestamps, object.get("ts")) {
        (Timestamps::Field, None | Some(Value::Null)) => None,
        (Timestamps::Field, Some(ts)) => {
            let ms = ts.as_i64().filter(|ms| *ms >= -1);
            let wrong = || LineError::mismatch("ts in milliseconds, -1 or null for none", ts);
            Timestamp::from_raw(ms.ok_or_else(wrong)?)
        }
        _ => None,
    };
    fields.key = bytes("key", object.remove("key").unwrap_or(Value::Null))?;
    fields.value = match object.remove("value") {
        Some(value) => bytes("value", value)?,
        None => return Err(LineError("missing field \"value\"; use null for a tombstone".into())),
    };
    fields.headers = headers(object.remove("headers").unwrap_or(Value::Null))?;
    Ok(Parsed {
        timestamp,
        key: fields.key.as_deref(),
        value: fields.value.as_deref(),
        headers: fields.headers.iter().map(|(name, value)| (name.as_slice(), value.as_deref())).collect(),
    })
}

/// Returns an upper bound on the array elements and object members in `line`, without allocating.
fn count_json_values(line: &[u8]) -> usize {
    let (mut count, mut in_string, mut bytes) = (0, false, line.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b'[' | b'{' | b',' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Decodes a string, null, or `{"enc":"utf8"|"base64"|"hex","data":"..."}`.
fn bytes(field: &str, value: Value) -> Result<Option<Vec<u8>>, LineError> {
    let expected = || format!("{field} to be a string, null, or {{\"enc\":..,\"data\":..}}");
    match value {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.into_bytes())),
        Value::Object(object) => {
            let (Some(Value::String(encoding)), Some(Value::String(data))) =
                (object.get("enc"), object.get("data"))
            else {
                return Err(LineError::mismatch(expected(), Value::Object(object)));
            };
            let decoded = match encoding.as_str() {
                "utf8" => Some(data.clone().into_bytes()),
                "base64" => STANDARD.decode(data).ok(),
                "hex" => hex(data),
                other => {
                    return Err(LineError::mismatch(
                        format!("{field} in utf8, base64 or hex"),
                        format_args!("{other:?}"),
                    ));
                }
            };
            decoded.map(Some).ok_or_else(|| {
                LineError::mismatch(format!("{field} in {encoding}"), format_args!("{data:?}"))
            })
        }
        other => Err(LineError::mismatch(expected(), other)),
    }
}

type OwnedHeader = (Vec<u8>, Option<Vec<u8>>);

/// Decodes a list of `[name, value]` pairs, or an object that maps names to values.
fn headers(value: Value) -> Result<Vec<OwnedHeader>, LineError> {
    let pair = |name, value| match bytes("a header's name", name)? {
        Some(name) => Ok((name, bytes("a header's value", value)?)),
        None => Err(LineError("a header name cannot be null".into())),
    };
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Object(object) => {
            object.into_iter().map(|(name, value)| pair(Value::String(name), value)).collect()
        }
        Value::Array(list) => list
            .into_iter()
            .map(|item| match item {
                Value::Array(two) => match <[Value; 2]>::try_from(two) {
                    Ok([name, value]) => pair(name, value),
                    Err(other) => Err(LineError::mismatch("headers as [name, value]", Value::Array(other))),
                },
                other => Err(LineError::mismatch("headers as [name, value]", other)),
            })
            .collect(),
        other => Err(LineError::mismatch("headers as a list of [name, value] or an object", other)),
    }
}

fn hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (pairs, rest) = text.as_bytes().as_chunks();
    let all: Option<Vec<u8>> =
        pairs.iter().map(|[high, low]| Some((digit(*high)? * 16 + digit(*low)?) as u8)).collect();
    if rest.is_empty() { all } else { None }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_ends_at_the_first_tab() {
        let mut fields = Fields::default();
        let parsed = parse(b"k\tv\tw", Format::KeyValue, Timestamps::Now, &mut fields).expect("parsed");
        assert_eq!((parsed.key, parsed.value), (Some(&b"k"[..]), Some(&b"v\tw"[..])));
        let wrong = parse(b"no tab", Format::KeyValue, Timestamps::Now, &mut fields).expect_err("refused");
        assert_eq!(wrong.0, "missing tab between key and value");
    }

    #[test]
    fn a_timestamp_is_the_first_field() {
        let mut fields = Fields::default();
        let parsed = parse(b"17\tk\t", Format::KeyValue, Timestamps::Field, &mut fields).expect("parsed");
        assert_eq!(parsed.timestamp, Some(Timestamp::new(17)));
        assert_eq!((parsed.key, parsed.value), (Some(&b"k"[..]), Some(&b""[..])));
        for line in [&b"x\tv"[..], b"-2\tv", b"v", b"\xff\tv"] {
            assert!(parse(line, Format::Lines, Timestamps::Field, &mut Fields::default()).is_err());
        }
    }

    #[test]
    fn json_tells_null_from_empty_and_decodes_bytes() {
        let line =
            br#"{"ts":5,"key":null,"value":{"enc":"base64","data":"/wA="},"headers":[["a","b"],["a",null]]}"#;
        let mut fields = Fields::default();
        let parsed = parse(line, Format::Json, Timestamps::Field, &mut fields).expect("parsed");
        assert_eq!(parsed.timestamp, Some(Timestamp::new(5)));
        assert_eq!((parsed.key, parsed.value), (None, Some(&b"\xff\0"[..])));
        assert_eq!(parsed.headers, [(&b"a"[..], Some(&b"b"[..])), (b"a", None)]);
        let line = br#"{"value":"","headers":{"x":{"enc":"hex","data":"0aF1"}}}"#;
        let parsed = parse(line, Format::Json, Timestamps::Now, &mut fields).expect("parsed");
        assert_eq!(
            (parsed.value, parsed.headers),
            (Some(&b""[..]), vec![(&b"x"[..], Some(&b"\x0a\xf1"[..]))])
        );
    }

    #[test]
    fn json_that_makes_no_record_is_refused() {
        for line in [
            "",
            "[]",
            "{}",
            "{\"value\":1}",
            "{\"value\":{\"enc\":\"hex\",\"data\":\"0\"}}",
            "{\"value\":\"\",\"headers\":[[\"a\"]]}",
            "{\"value\":\"\",\"headers\":[[null,\"b\"]]}",
            "{\"ts\":-4,\"value\":\"\"}",
            "{\"value\":\"a\"} x",
        ] {
            assert!(
                parse(line.as_bytes(), Format::Json, Timestamps::Field, &mut Fields::default()).is_err(),
                "{line}"
            );
        }
    }
}
