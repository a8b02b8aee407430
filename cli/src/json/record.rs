//! The JSON line of a record, which `cat` and `dump` print millions of times.
//!
//! The field names are written as literals, because `serde_json` scans each name for characters to escape. With a derived
//! `Serialize`, a line for a value of up to 100 bytes took two to four times as long.

use kseg_format::{BatchHeader, Offset, Record, Sequence, Timestamp};
use serde::Serialize;

use super::{Bytes, write_value};

/// Appends the line of a record to `out`. The fields of `before` precede the record's, and those of `after` follow them.
pub(crate) fn write_record(
    out: &mut Vec<u8>,
    before: Option<impl Serialize>,
    batch: &BatchHeader,
    record: &Record<'_>,
    after: Option<impl Serialize>,
) {
    out.extend_from_slice(br#"{"type":"record","v":1"#);
    write_fields(out, before);

    out.extend_from_slice(br#","offset":"#);
    write_value(out, record.offset().get());
    out.extend_from_slice(br#","ts":"#);
    write_value(out, record.timestamp().map(Timestamp::get));
    out.extend_from_slice(br#","key":"#);
    write_bytes(out, record.key());
    out.extend_from_slice(br#","value":"#);
    write_bytes(out, record.value());
    out.extend_from_slice(br#","headers":"#);
    write_headers(out, record);
    out.extend_from_slice(br#","seq":"#);
    write_value(out, record.sequence().map(Sequence::get));
    out.extend_from_slice(br#","batch":"#);
    write_value(out, batch.base_offset().map(Offset::get));

    write_fields(out, after);
    out.extend_from_slice(b"}\n");
}

/// Continues the line with the fields of an object, which must not be empty.
fn write_fields(out: &mut Vec<u8>, object: Option<impl Serialize>) {
    let Some(object) = object else { return };
    let start = out.len();
    write_value(out, object);
    debug_assert!(out[start..].starts_with(b"{\""), "expected an object with fields");

    out[start] = b',';
    out.pop();
}

/// Writes a list of `[name, value]` pairs. A name that is valid UTF-8 is a plain string.
fn write_headers(out: &mut Vec<u8>, record: &Record<'_>) {
    out.push(b'[');
    for (n, header) in record.headers().enumerate() {
        out.extend_from_slice(if n > 0 { b",[" } else { b"[" });
        match str::from_utf8(header.key) {
            Ok(name) => write_value(out, name),
            Err(_) => write_bytes(out, Some(header.key)),
        }
        out.push(b',');
        write_bytes(out, header.value);
        out.push(b']');
    }
    out.push(b']');
}

/// Writes the same text as the `Serialize` of [`Bytes`].
fn write_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    match bytes.map(Bytes::new) {
        None => return out.extend_from_slice(b"null"),
        Some(Bytes::Utf8(text)) => {
            out.extend_from_slice(br#"{"enc":"utf8","data":"#);
            write_value(out, text);
        }
        Some(Bytes::Base64(text)) => {
            out.extend_from_slice(br#"{"enc":"base64","data":"#);
            write_value(out, text);
        }
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use kseg_format::bytes::BytesMut;
    use kseg_format::{Batch, BatchOptions, RecordBatchBuilder};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_is_lossless_and_stands_between_the_other_fields() {
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        builder.append(None, None, Some(b"\xff\0"), &[(b"a", Some(b"b")), (b"\xff", None)]).unwrap();
        let mut bytes = BytesMut::new();
        builder.finish(&mut bytes).unwrap();
        let batch = Batch::parse(&bytes).unwrap().verify().unwrap();
        let mut scratch = Vec::new();
        let record = batch.records(&mut scratch, 100).unwrap().next().unwrap().unwrap();
        let mut out = Vec::new();

        write_record(&mut out, Some(json!({"file": "f"})), &batch, &record, Some(json!({"x": 1, "y": 2})));

        let expected = concat!(
            r#"{"type":"record","v":1,"file":"f","offset":0,"ts":null,"key":null,"#,
            r#""value":{"enc":"base64","data":"/wA="},"#,
            r#""headers":[["a",{"enc":"utf8","data":"b"}],[{"enc":"base64","data":"/w=="},null]],"#,
            r#""seq":null,"batch":0,"x":1,"y":2}"#,
            "\n"
        );
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
