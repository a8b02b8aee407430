//! Request fields, responses and errors of the replay protocol.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

/// A failed operation: the simple name of Kafka's exception class, and kseg's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) class: String,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(class: &str, message: impl Into<String>) -> Failure {
        Failure { class: class.to_owned(), message: message.into() }
    }

    /// Creates an invalid-argument failure.
    pub(crate) fn argument(message: impl Into<String>) -> Failure {
        Failure::new("IllegalArgumentException", message)
    }

    /// Creates an I/O failure.
    pub(crate) fn io(path: &std::path::Path, error: &std::io::Error) -> Failure {
        let class = match error.kind() {
            std::io::ErrorKind::NotFound => "NoSuchFileException",
            _ => "IOException",
        };
        Failure::new(class, format!("{}: {error}", path.display()))
    }
}

/// The result of an operation: the `ok` value or a failure.
pub(crate) type Answer = Result<Value, Failure>;

/// Converts a result to a response line.
pub(crate) fn line(answer: Answer) -> Value {
    match answer {
        Ok(value) => json!({ "ok": value }),
        Err(failure) => json!({ "error": failure.class, "message": failure.message }),
    }
}

/// Encodes bytes as base64.
pub(crate) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Encodes bytes as base64, and `None` as null.
pub(crate) fn base64_or_null(bytes: Option<&[u8]>) -> Value {
    bytes.map_or(Value::Null, |b| Value::String(base64(b)))
}

/// Typed access to the fields of a JSON object. A null field counts as absent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a Value);

impl<'a> Fields<'a> {
    pub(crate) fn get(&self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|v| !v.is_null())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns a required field.
    pub(crate) fn need(&self, name: &str) -> Result<&'a Value, Failure> {
        self.get(name).ok_or_else(|| Failure::new("NullPointerException", format!("missing field {name}")))
    }

    pub(crate) fn text(&self, name: &str) -> Option<&'a str> {
        self.get(name).and_then(Value::as_str)
    }

    /// Returns a required string.
    pub(crate) fn need_text(&self, name: &str) -> Result<&'a str, Failure> {
        self.need(name)?.as_str().ok_or_else(|| Failure::argument(format!("{name} must be a string")))
    }

    pub(crate) fn long(&self, name: &str) -> Option<i64> {
        self.get(name).and_then(Value::as_i64)
    }

    /// Returns a required 64-bit integer.
    pub(crate) fn need_long(&self, name: &str) -> Result<i64, Failure> {
        self.need(name)?.as_i64().ok_or_else(|| Failure::argument(format!("{name} must be an integer")))
    }

    pub(crate) fn long_or(&self, name: &str, otherwise: i64) -> i64 {
        self.long(name).unwrap_or(otherwise)
    }

    /// Returns an integer truncated to 32 bits, like a Java cast.
    pub(crate) fn int_or(&self, name: &str, otherwise: i32) -> i32 {
        self.long(name).map_or(otherwise, |v| v as i32)
    }

    /// Returns an integer truncated to 16 bits, like a Java cast.
    pub(crate) fn short_or(&self, name: &str, otherwise: i16) -> i16 {
        self.long(name).map_or(otherwise, |v| v as i16)
    }

    pub(crate) fn bool_or(&self, name: &str, otherwise: bool) -> bool {
        self.get(name).and_then(Value::as_bool).unwrap_or(otherwise)
    }

    /// Returns a floating-point number.
    pub(crate) fn float_or(&self, name: &str, otherwise: f64) -> f64 {
        self.get(name).and_then(Value::as_f64).unwrap_or(otherwise)
    }

    /// Decodes an optional base64 field.
    pub(crate) fn bytes(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.get(name).map(decode_base64).transpose()
    }

    /// Decodes a required base64 field.
    pub(crate) fn need_bytes(&self, name: &str) -> Result<Vec<u8>, Failure> {
        decode_base64(self.need(name)?)
    }

    /// Returns the elements of an array, or an empty slice if the field is absent.
    pub(crate) fn list(&self, name: &str) -> &'a [Value] {
        self.get(name).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
    }
}

/// Decodes a base64 string.
pub(crate) fn decode_base64(value: &Value) -> Result<Vec<u8>, Failure> {
    let text = value.as_str().ok_or_else(|| Failure::argument("bytes must be a base64 string"))?;
    STANDARD.decode(text).map_err(|e| Failure::argument(format!("base64: {e}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Failure, Fields, line};

    #[test]
    fn a_null_field_counts_as_absent() {
        let op = json!({"offset": null, "max": 7, "bytes": "AAE="});
        let fields = Fields(&op);
        assert!(!fields.has("offset"));
        assert_eq!(fields.long_or("offset", 3), 3);
        assert_eq!(fields.int_or("max", 0), 7);
        assert_eq!(fields.bytes("bytes").unwrap(), Some(vec![0, 1]));
        assert_eq!(fields.need_long("offset").unwrap_err().class, "NullPointerException");
    }

    #[test]
    fn an_answer_is_ok_or_error() {
        assert_eq!(line(Ok(json!({}))), json!({"ok": {}}));
        let failed = line(Err(Failure::argument("no")));
        assert_eq!(failed, json!({"error": "IllegalArgumentException", "message": "no"}));
    }
}
