//! The decoded form of a key or value.

use std::borrow::Cow;

use super::schema::Omitted;
use crate::uuid::Uuid;

/// A decoded message or one of its fields.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum Value<'a> {
    /// A null or absent value.
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer of any width.
    Int(i64),
    /// A floating-point number.
    Float(f64),
    /// A UUID, such as a topic id.
    Uuid(Uuid),
    /// A string. Invalid UTF-8 is replaced with U+FFFD.
    Text(Cow<'a, str>),
    /// Opaque bytes.
    Bytes(&'a [u8]),
    /// A list of values of one type.
    Array(Vec<Value<'a>>),
    /// Fields in schema order, with Kafka's names. Tagged fields that have their default value are omitted.
    Struct(Vec<(&'static str, Value<'a>)>),
}

impl<'a> Value<'a> {
    /// Returns a field of a struct, or `None` if there is no such field.
    pub fn get(&self, name: &str) -> Option<&Value<'a>> {
        let Value::Struct(fields) = self else { return None };
        fields.iter().find(|(field, _)| *field == name).map(|(_, value)| value)
    }

    /// Returns an integer field of a struct.
    pub fn int(&self, name: &str) -> Option<i64> {
        if let Value::Int(value) = self.get(name)? { Some(*value) } else { None }
    }

    /// Returns a string field of a struct.
    pub fn text(&self, name: &str) -> Option<&str> {
        if let Value::Text(text) = self.get(name)? { Some(text) } else { None }
    }

    pub(super) fn is_default(&self, default: Omitted) -> bool {
        match (default, self) {
            (Omitted::Null, Value::Null) | (Omitted::Empty, Value::Int(0)) => true,
            (Omitted::Int(default), Value::Int(value)) => default == *value,
            (Omitted::Empty, Value::Uuid(id)) => id.to_bytes() == [0; 16],
            (Omitted::Empty, Value::Array(items)) => items.is_empty(),
            (Omitted::Empty, Value::Struct(fields)) => {
                fields.iter().all(|(_, value)| value.is_default(default))
            }
            _ => false,
        }
    }
}
