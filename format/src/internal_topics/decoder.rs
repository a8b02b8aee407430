//! Decodes a message according to its schema.

use super::InternalRecordError;
use super::schema::{Field, Kind, RecordType, field};
use super::value::Value;
use crate::error::{DecodeError, Expected, Found};
use crate::kraft::wire::Reader;
use crate::record::Header;
use crate::uuid::Uuid;

/// The limit on values per message. One input byte can decode to a value of several dozen bytes.
const VALUES_MAX: u32 = 1 << 21;
const CONSUMER_PROTOCOL_LATEST: i16 = 3;

/// A decoding error and the message of Kafka's exception for the same input.
pub(super) struct Fault(DecodeError, String);

impl From<DecodeError> for Fault {
    fn from(error: DecodeError) -> Fault {
        // Java's BufferUnderflowException has no message.
        Fault(error, "null".to_owned())
    }
}

impl Fault {
    pub(super) fn into_error(self, kafka_message: impl FnOnce(&str) -> String) -> InternalRecordError {
        InternalRecordError::Malformed { source: self.0, kafka_message: kafka_message(&self.1) }
    }
}

/// Decodes a key and leaves `reader` after it.
pub(super) fn key<'a>(reader: &mut Reader<'a>, kind: &RecordType) -> Result<Value<'a>, Fault> {
    Decoder::new(reader, 0, 0, &mut 0).fields(kind.key)
}

/// Decodes a value and leaves `reader` after it.
pub(super) fn value<'a>(
    reader: &mut Reader<'a>,
    kind: &RecordType,
    version: i16,
) -> Result<Value<'a>, Fault> {
    let flexible = version >= kind.flexible_since;
    Decoder { flexible, ..Decoder::new(reader, version, kind.latest, &mut 0) }.fields(kind.value)
}

struct Decoder<'a, 'r> {
    reader: &'r mut Reader<'a>,
    version: i16,
    latest: i16,
    flexible: bool,
    consumer_protocol: bool,
    values: &'r mut u32,
}

impl<'a, 'r> Decoder<'a, 'r> {
    fn new(reader: &'r mut Reader<'a>, version: i16, latest: i16, values: &'r mut u32) -> Self {
        Decoder { reader, version, latest, flexible: false, consumer_protocol: false, values }
    }

    fn fields(&mut self, fields: &[Field]) -> Result<Value<'a>, Fault> {
        let mut values = Vec::with_capacity(fields.len());
        for field in fields {
            let stored = field.tag.is_none() && field.is_in(self.version);
            let value = stored.then(|| self.value(field, "")).transpose()?;
            if field.name == "protocolType" {
                self.consumer_protocol = matches!(&value, Some(Value::Text(text)) if text == "consumer");
            }
            values.push(value);
        }
        let tags = if self.flexible { self.reader.unsigned("tagged fields")? } else { 0 };
        let left = self.reader.remaining() as i64;
        let excess = (i64::from(tags) > left)
            .then(|| self.reader.invalid("tagged fields", Expected::AtMost(left), Found::Value(tags.into())));

        // Kafka 4.3 does not check the count, so its message names a later fault.
        self.tagged(tags, fields, &mut values)
            .map_err(|Fault(error, kafka)| Fault(excess.unwrap_or(error), kafka))?;
        Ok(Value::Struct(
            fields.iter().zip(values).filter_map(|(field, value)| Some((field.name, value?))).collect(),
        ))
    }

    /// Decodes `count` tagged fields into the slots of their `fields`.
    fn tagged(
        &mut self,
        count: u32,
        fields: &[Field],
        values: &mut [Option<Value<'a>>],
    ) -> Result<(), Fault> {
        for _ in 0..count {
            let (tag, size) = (self.reader.unsigned("tag")?, self.reader.unsigned("tagged field size")?);
            let known = fields.iter().zip(&mut *values).find_map(|(field, slot)| {
                field.tag.filter(|(id, _)| *id == tag).map(|(_, default)| (field, slot, default))
            });
            let Some((field, slot, default)) = known else {
                self.bytes("tagged field", size as usize)?;
                continue;
            };
            if !field.is_in(self.version) {
                let kafka = format!("Tag {tag} is not valid for version {}", self.version);
                return Err(self.fault("tag", Expected::Words("a tag of this version"), tag.into(), kafka));
            }
            // Kafka ignores the size of a known tag.
            *slot = Some(self.value(field, "")?).filter(|value| !value.is_default(default));
        }
        Ok(())
    }

    /// Decodes a field or an array element. `suffix` follows the field's name in Kafka's error messages.
    fn value(&mut self, schema: &Field, suffix: &str) -> Result<Value<'a>, Fault> {
        let name = schema.name;
        if *self.values == VALUES_MAX {
            let (limit, cause) = (i64::from(VALUES_MAX), format!("more than {VALUES_MAX} values"));
            return Err(self.fault("number of values", Expected::AtMost(limit), limit + 1, cause));
        }
        *self.values += 1;
        let reader = &mut *self.reader;
        Ok(match schema.kind {
            Kind::Bool => Value::Bool(reader.take(name)? != [0]),
            Kind::I8 => Value::Int(i8::from_be_bytes(reader.take(name)?).into()),
            Kind::I16 => Value::Int(reader.i16(name)?.into()),
            Kind::U16 => Value::Int(u16::from_be_bytes(reader.take(name)?).into()),
            Kind::I32 => Value::Int(reader.i32(name)?.into()),
            Kind::I64 => Value::Int(reader.i64(name)?),
            Kind::F64 => Value::Float(f64::from_be_bytes(reader.take(name)?)),
            Kind::Uuid => Value::Uuid(Uuid::from_bytes(reader.take(name)?)),
            // Kafka's generated readers check the version only in nested structs.
            Kind::Struct(_) if self.version > self.latest => {
                let (expected, found) =
                    (Expected::AtMost(self.latest.into()), Found::Value(self.version.into()));
                return Err(reader.invalid("version", expected, found).into());
            }
            Kind::Struct(fields) => {
                let null = match (schema.nullable, schema.tag) {
                    (false, _) => false,
                    (true, None) => i8::from_be_bytes(reader.take(name)?) < 0,
                    (true, Some(_)) => reader.unsigned(name)?.cast_signed() <= 0,
                };
                if null { Value::Null } else { self.fields(fields)? }
            }
            Kind::Text | Kind::Bytes | Kind::Embedded(_) | Kind::Array(_) => {
                self.length_prefixed(schema, suffix)?
            }
        })
    }

    fn length_prefixed(&mut self, schema: &Field, suffix: &str) -> Result<Value<'a>, Fault> {
        let name = schema.name;
        let raw = match schema.kind {
            _ if self.flexible => self.reader.unsigned(name)?.wrapping_sub(1).cast_signed(),
            Kind::Text => self.reader.i16(name)?.into(),
            _ => self.reader.i32(name)?,
        };
        let left = self.reader.remaining();
        let (expected, kafka) = match (usize::try_from(raw), schema.kind) {
            (Err(_), _) if schema.nullable => return Ok(Value::Null),
            (Err(_), _) => {
                (Expected::AtLeast(0), format!("non-nullable field {name}{suffix} was serialized as null"))
            }
            (Ok(0x8000..), Kind::Text) => {
                (Expected::AtMost(0x7fff), format!("string field {name}{suffix} had invalid length {raw}"))
            }
            (Ok(len), Kind::Array(_)) if len > left => (
                Expected::AtMost(left as i64),
                format!(
                    "Tried to allocate a collection of size {len}, but there are only {left} bytes remaining."
                ),
            ),
            (Ok(len), Kind::Array(kind)) => {
                let items = (0..len).map(|_| self.value(&field(name, *kind), " element"));
                return items.collect::<Result<_, _>>().map(Value::Array);
            }
            (Ok(len), kind) => {
                let bytes = self.bytes(name, len)?;
                return Ok(match kind {
                    Kind::Text => Value::Text(Header { key: bytes, value: None }.key_lossy()),
                    Kind::Embedded(fields) if self.consumer_protocol => {
                        self.embedded(fields, bytes).unwrap_or(Value::Bytes(bytes))
                    }
                    _ => Value::Bytes(bytes),
                });
            }
        };
        Err(self.fault(name, expected, raw.into(), kafka))
    }

    /// Decodes a consumer's subscription or assignment.
    fn embedded(&mut self, fields: &[Field], bytes: &'a [u8]) -> Option<Value<'a>> {
        let reader = &mut Reader::for_value(bytes);
        let version = reader.i16("version").ok().filter(|version| *version >= 0)?;
        Decoder::new(reader, version, CONSUMER_PROTOCOL_LATEST, self.values).fields(fields).ok()
    }

    fn bytes(&mut self, name: &'static str, len: usize) -> Result<&'a [u8], Fault> {
        let left = self.reader.remaining();
        self.reader.bytes(name, len).map_err(|error| {
            Fault(error, format!("Error reading byte array of {len} byte(s): only {left} byte(s) available"))
        })
    }

    fn fault(&self, name: &'static str, expected: Expected, found: i64, kafka: String) -> Fault {
        Fault(self.reader.invalid(name, expected, Found::Value(found)), kafka)
    }
}
