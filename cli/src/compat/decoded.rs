//! Formats the records of internal topics like the decoders of Kafka's tool.

use std::fmt;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use kseg_format::internal_topics::InternalRecordError::{
    Malformed, MissingKey, UnknownFrame, UnknownType, UnknownVersion,
};
use kseg_format::internal_topics::{InternalRecord, InternalRecordError, InternalTopic, Value};
use kseg_format::{DecodeError, Expected, Found, Record};

use super::abort::Abort;
use super::java;
use super::options::Release;

/// The names of the transaction states, by id.
const TRANSACTION_STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// Returns the key and payload to print.
pub(super) fn key_and_payload(
    topic: InternalTopic,
    release: Release,
    record: &Record<'_>,
) -> Result<[Option<String>; 2], Abort> {
    let (decoded, offset) = (topic.decode_lenient(record.key(), record.value()), record.offset());
    if topic == InternalTopic::ClusterMetadata {
        let payload = match decoded {
            Ok(record) => metadata(&record),
            Err(error) => format!("Error at {offset}, skipping. {}", metadata_error(error)),
        };
        return Ok([None, Some(payload)]);
    }
    let cause = match decoded {
        Ok(InternalRecord { type_id, key, version, mut value, .. }) => {
            if release == Release::V4_4 {
                name_transaction_status(&mut value);
            }
            let payload = match version {
                Some(version) => format!(r#"{{"version":"{version}","data":{}}}"#, Json(&value)),
                None => "<DELETE>".to_owned(),
            };
            return Ok([Some(format!(r#"{{"type":"{type_id}","data":{}}}"#, Json(&key))), Some(payload)]);
        }
        Err(MissingKey) => {
            return Err(Abort::new(
                "java.lang.RuntimeException",
                format!(
                    "Failed to decode message at offset {offset} using the specified decoder (message had a missing key)"
                ),
            ));
        }
        Err(UnknownType { type_id }) => {
            return Ok([Some(format!("Unknown record type {type_id} at offset {offset}, skipping.")), None]);
        }
        Err(UnknownVersion { type_id, version }) => {
            format!("Found an unknown record version {version} for {type_id} type")
        }
        Err(Malformed { source, kafka_message }) if release == Release::V4_4 => {
            tag_count_error(&source, &kafka_message).unwrap_or(kafka_message)
        }
        Err(Malformed { kafka_message, .. }) => kafka_message,
        Err(other) => other.to_string(),
    };
    Ok([Some(format!("Error at offset {offset}, skipping. {cause}")), None])
}

/// Returns `message` as Kafka 4.4 words it, if `error` is an impossible number of tagged fields.
fn tag_count_error(error: &DecodeError, message: &str) -> Option<String> {
    let &DecodeError::InvalidRecord {
        field: "tagged fields",
        expected: Expected::AtMost(left),
        found: Found::Value(count),
        ..
    } = error
    else {
        return None;
    };

    let cause = match count as i32 {
        count @ ..0 => format!("Invalid negative number of tagged fields {count}"),
        count => format!("Tried to read {count} tagged fields, but there are only {left} bytes remaining."),
    };
    let (context, _) = message.split_once("due to: ")?;
    Some(format!("{context}due to: {cause}."))
}

/// Replaces the id of a transaction's state with its name, or with its digits if it is unknown.
fn name_transaction_status(value: &mut Value<'_>) {
    let Value::Struct(fields) = value else { return };
    for field in fields {
        if let ("transactionStatus", Value::Int(id)) = *field {
            let name = usize::try_from(id).ok().and_then(|id| TRANSACTION_STATES.get(id));
            field.1 = Value::Text(name.map_or_else(|| id.to_string().into(), |&name| name.into()));
        }
    }
}

fn metadata(record: &InternalRecord<'_>) -> String {
    let mut name = String::new();
    for c in record.name.chars() {
        name.extend((c.is_ascii_uppercase() && !name.is_empty()).then_some('_'));
        name.push(c.to_ascii_uppercase());
    }
    let version = record.version.unwrap_or_default();
    format!(r#"{{"type":"{name}_RECORD","version":{version},"data":{}}}"#, Json(&record.value))
}

fn metadata_error(error: InternalRecordError) -> String {
    match error {
        UnknownFrame { version: 0 } => {
            "Could not deserialize metadata record with frame version 0. Note that upgrades \
             from the preview release of KRaft in 2.8 to newer versions are not supported."
                .to_owned()
        }
        UnknownFrame { version } => format!(
            "Could not deserialize metadata record due to unknown frame version {version}(only frame version 1 is supported)"
        ),
        UnknownType { type_id } => {
            format!(
                "org.apache.kafka.common.errors.UnsupportedVersionException: Unknown metadata id {type_id}"
            )
        }
        Malformed { kafka_message, .. } => kafka_message,
        other => other.to_string(),
    }
}

/// A decoded value that displays as the JSON of Kafka's message converters.
pub(crate) struct Json<'a>(pub(crate) &'a Value<'a>);

impl fmt::Display for Json<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let comma = |n| if n > 0 { "," } else { "" };
        match self.0 {
            Value::Bool(value) => value.fmt(f),
            Value::Int(value) => value.fmt(f),
            Value::Float(value) => f.write_str(&java::json_double(*value)),
            Value::Uuid(id) => write!(f, "\"{id}\""),
            Value::Text(text) => f.write_str(&java::json_string(text)),
            Value::Bytes(bytes) => write!(f, "\"{}\"", Base64Display::new(bytes, &STANDARD)),
            Value::Array(items) => {
                f.write_str("[")?;
                for (n, item) in items.iter().enumerate() {
                    write!(f, "{}{}", comma(n), Json(item))?;
                }
                f.write_str("]")
            }
            Value::Struct(fields) => {
                f.write_str("{")?;
                for (n, (name, value)) in fields.iter().enumerate() {
                    write!(f, "{}\"{name}\":{}", comma(n), Json(value))?;
                }
                f.write_str("}")
            }
            _ => f.write_str("null"),
        }
    }
}
