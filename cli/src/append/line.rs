//! Parses an input line into a record's key, value, headers and timestamp.
//!
//! A timestamp may be in double quotes. It may have a fraction or an exponent if its value is a whole number of milliseconds.
//! A blank line is a record, unless it lacks a timestamp or a tab that the format requires.

use std::fmt::Display;
use std::io::Write as _;

use kseg_format::Timestamp;

use super::json::{self, Fields};
use super::nulls::Nulls;
use super::warnings::{Warning, Warnings};
use super::{AppendArgs, Format, Timestamps};
use crate::{time, ui};

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// The most bytes of input quoted in an error.
const QUOTE_MAX: usize = 200;

/// The timestamp that a record gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RecordTime {
    #[default]
    Now,
    Given(Option<Timestamp>),
}

/// A record that borrows from the input line or its decoded [`Fields`].
#[derive(Debug)]
pub(crate) struct Parsed<'l> {
    pub(crate) time: RecordTime,
    pub(crate) key: Option<&'l [u8]>,
    pub(crate) value: Option<&'l [u8]>,
    pub(crate) headers: Vec<(&'l [u8], Option<&'l [u8]>)>,
}

/// The reason an input line is invalid.
#[derive(Debug)]
pub(crate) struct LineError(pub(crate) String);

impl LineError {
    /// Creates an error that quotes the start of an unexpected value.
    pub(super) fn mismatch(expected: impl Into<String>, found: impl Display) -> LineError {
        let mut quote = [0; QUOTE_MAX];
        let mut free = &mut quote[..];
        let ellipsis = if write!(free, "{found}").is_ok() { "" } else { "..." };
        let len = QUOTE_MAX - free.len();
        let found = ui::escape(&quote[..len]);
        LineError(format!("expected {}, found {found}{ellipsis}", expected.into()))
    }
}

/// Removes the bytes that are not part of the record. Returns `None` for a blank line that cannot be a record.
pub(super) fn trim<'l>(
    mut line: &'l [u8],
    first: bool,
    args: &AppendArgs,
    warnings: &mut Warnings,
) -> Option<&'l [u8]> {
    let (json, timed) = (args.format == Format::Json, args.timestamps == Some(Timestamps::Field));
    match line.strip_prefix(BYTE_ORDER_MARK) {
        Some(rest) if json || timed || args.strip_bom => line = rest,
        Some(_) => warnings.raise(Warning::ByteOrderMark),
        None if first && matches!(line, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) => {
            warnings.raise(Warning::ByteOrderMark);
        }
        None => {}
    }
    let lacks_key = || args.format == Format::KeyValue && !line.contains(&b'\t');
    if line.trim_ascii().is_empty() && (json || timed || lacks_key()) {
        return None;
    }
    if json {
        return Some(line);
    }
    let content = line.strip_suffix(b"\r").unwrap_or(line);
    // The advice about line ends would be wrong for UTF-16.
    if content.contains(&0) {
        warnings.raise(Warning::Nul);
    } else if first && content.contains(&b'\r') {
        warnings.raise(Warning::BareCr);
    } else if content.len() < line.len() && !args.strip_cr {
        warnings.raise(Warning::Crlf);
    }
    Some(if args.strip_cr { content } else { line })
}

/// Parses a line. JSON input is decoded into `fields`.
pub(super) fn parse<'l>(
    line: &'l [u8],
    format: Format,
    timestamps: Option<Timestamps>,
    nulls: Nulls<'_>,
    fields: &'l mut Fields,
    warnings: &mut Warnings,
) -> Result<Parsed<'l>, LineError> {
    if format == Format::Json {
        *fields = json::decode(line, timestamps, nulls, warnings)?;
        return Ok(Parsed {
            time: fields.time,
            key: fields.key.as_deref(),
            value: fields.value.as_deref(),
            headers: fields.headers.iter().map(|(name, value)| (name.as_slice(), value.as_deref())).collect(),
        });
    }
    let (time, line) = match timestamps {
        Some(Timestamps::Field) => {
            let (field, rest) =
                at_tab(line).ok_or_else(|| LineError("missing tab after the timestamp".into()))?;
            if field.starts_with(b"\"") && rest.starts_with(b"\"") {
                warnings.raise(Warning::Quotes);
            }
            let timestamp = timestamp(without_label(&String::from_utf8_lossy(field)), warnings)?;
            (RecordTime::Given(timestamp), rest)
        }
        Some(Timestamps::None) => (RecordTime::Given(None), line),
        Some(Timestamps::Now) | None => (RecordTime::Now, line),
    };
    let (key, value) = match format {
        Format::KeyValue => {
            let (key, value) =
                at_tab(line).ok_or_else(|| LineError("missing tab between key and value".into()))?;
            if timestamps.is_none() && str::from_utf8(key).is_ok_and(|key| without_label(key) != key) {
                let remedy = "pass --timestamps field, or --timestamps now if it is the key";
                return Err(LineError(format!(
                    "the line starts with the console consumer's timestamp; {remedy}"
                )));
            }
            (Some(key), value)
        }
        Format::Lines | Format::Json => (None, line),
    };
    let [key, value] = nulls.in_text(key, value, warnings)?;
    Ok(Parsed { time, key, value, headers: Vec::new() })
}

/// Returns the number in a timestamp of Kafka's console consumer, and any other text unchanged.
fn without_label(field: &str) -> &str {
    match field.split_once(':') {
        Some(("CreateTime" | "LogAppendTime", number)) => number,
        None if field == "NO_TIMESTAMP" => "-1",
        _ => field,
    }
}

fn at_tab(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let tab = line.iter().position(|byte| *byte == b'\t')?;
    Some((&line[..tab], &line[tab + 1..]))
}

/// Parses milliseconds since the Unix epoch, or RFC 3339. As in the output of `cat`, -1 means no timestamp.
pub(super) fn timestamp(text: &str, warnings: &mut Warnings) -> Result<Option<Timestamp>, LineError> {
    let text = text.trim();
    let text = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text).trim();
    let number = text.parse().ok().or_else(|| whole_number(text, warnings));
    let parsed = number.or_else(|| time::parse(text.strip_suffix(".0").unwrap_or(text)));
    let Some(ms) = parsed.filter(|ms| *ms >= -1) else {
        let expected =
            "a timestamp in whole milliseconds, a time such as 2024-10-05T02:00:00Z, or -1 for none";
        return Err(LineError::mismatch(expected, format_args!("{text:?}")));
    };
    if number.and_then(time::likely_unit).is_some() {
        warnings.raise(Warning::TimeUnit);
    }
    Ok(Timestamp::from_raw(ms))
}

/// Parses a number with a fraction or an exponent, such as `1.728093600123E+12`, if its value is an integer.
fn whole_number(text: &str, warnings: &mut Warnings) -> Option<i64> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    // Without an exponent, a comma may separate thousands.
    let has_exponent = mantissa.len() < text.len();
    let is_point = |c| c == '.' || (c == ',' && has_exponent);
    let (whole, fraction) = mantissa.split_once(is_point).unwrap_or((mantissa, ""));
    if whole.is_empty() {
        return None;
    }

    let digits: i128 = [whole, fraction].concat().parse().ok()?;
    let zeros = exponent.parse::<i32>().ok()?.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10_i128.checked_pow(zeros.unsigned_abs())?;
    let value = match zeros {
        0.. => digits.checked_mul(scale)?,
        _ if digits % scale == 0 => digits / scale,
        _ => return None,
    };
    let value = i64::try_from(value).ok()?;

    // The digits end before the seconds.
    if zeros > 3 {
        warnings.raise(Warning::RoundedTime);
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse<'l>(
        line: &'l [u8],
        format: Format,
        timestamps: Timestamps,
        fields: &'l mut Fields,
    ) -> Result<Parsed<'l>, LineError> {
        super::parse(line, format, Some(timestamps), Nulls::Likely, fields, &mut Warnings::default())
    }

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
        assert_eq!(parsed.time, RecordTime::Given(Some(Timestamp::new(17))));
        assert_eq!((parsed.key, parsed.value), (Some(&b"k"[..]), Some(&b""[..])));
        for line in [&b"x\tv"[..], b"-2\tv", b"v", b"\xff\tv"] {
            assert!(parse(line, Format::Lines, Timestamps::Field, &mut Fields::default()).is_err());
        }
    }

    #[test]
    fn quoted_and_exponent_timestamps_must_be_whole_milliseconds() {
        let read = |text| timestamp(text, &mut Warnings::default()).ok().flatten().map(Timestamp::get);
        for text in [
            "\"1728093600123\"",
            "\"2024-10-05T02:00:00.123Z\"",
            "1.728093600123e12",
            "\"1,728093600123E+12\"",
            "1.728093600123000000e+12",
            "17280936001230e-1",
            "1728093600123.00",
        ] {
            assert_eq!(read(text), Some(1_728_093_600_123), "{text}");
        }
        assert_eq!(read("9.007199254740993e15"), Some((1 << 53) + 1));
        for text in
            ["1.7280936001235e12", "1.5", "1,000", "1e19", "1e-2147483648", "-2e0", ".+1e3", "1e", "\"1"]
        {
            assert!(timestamp(text, &mut Warnings::default()).is_err(), "{text}");
        }
    }

    #[test]
    fn json_distinguishes_null_from_empty_and_decodes_bytes() {
        let line =
            br#"{"ts":5,"key":null,"value":{"enc":"base64","data":"/wA="},"headers":[["a","b"],["a",null]]}"#;
        let mut fields = Fields::default();
        let parsed = parse(line, Format::Json, Timestamps::Field, &mut fields).expect("parsed");
        assert_eq!(parsed.time, RecordTime::Given(Some(Timestamp::new(5))));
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
    fn invalid_json_records_are_refused() {
        for line in [
            "",
            "[]",
            "{}",
            "{\"value\":01}",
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
