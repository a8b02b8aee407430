//! The types that describe a record layout.

/// A record type and all of its versions.
pub(super) struct RecordType {
    pub(super) id: i16,
    pub(super) name: &'static str,
    pub(super) key: &'static [Field],
    pub(super) value: &'static [Field],
    pub(super) latest: i16,
    /// The first value version with varint lengths and tagged fields. Keys have neither.
    pub(super) flexible_since: i16,
}

/// Describes a record type whose only version is 0 and flexible.
pub(super) const fn record(
    id: i16,
    name: &'static str,
    key: &'static [Field],
    value: &'static [Field],
) -> RecordType {
    RecordType { id, name, key, value, latest: 0, flexible_since: 0 }
}

impl RecordType {
    pub(super) const fn latest(self, latest: i16) -> Self {
        Self { latest, ..self }
    }

    pub(super) const fn flexible_since(self, flexible_since: i16) -> Self {
        Self { flexible_since, ..self }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Bool,
    I8,
    I16,
    U16,
    I32,
    I64,
    F64,
    Uuid,
    Text,
    Bytes,
    /// Bytes that hold a versioned message if the group uses the consumer protocol.
    Embedded(&'static [Field]),
    Array(&'static Kind),
    Struct(&'static [Field]),
}

/// The value of a tagged field that is not stored.
#[derive(Clone, Copy)]
pub(super) enum Omitted {
    /// Zero, an empty array, or a struct of such values.
    Empty,
    Null,
    Int(i64),
}

#[derive(Clone, Copy)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) nullable: bool,
    pub(super) tag: Option<(u32, Omitted)>,
    first: i16,
    last: i16,
}

/// Describes a required field that every version has.
pub(super) const fn field(name: &'static str, kind: Kind) -> Field {
    Field { name, kind, nullable: false, tag: None, first: 0, last: i16::MAX }
}

impl Field {
    pub(super) const fn since(self, first: i16) -> Self {
        Self { first, ..self }
    }

    pub(super) const fn only(self, version: i16) -> Self {
        Self { first: version, last: version, ..self }
    }

    pub(super) const fn nullable(self) -> Self {
        Self { nullable: true, ..self }
    }

    pub(super) const fn tag(self, tag: u32, omitted: Omitted) -> Self {
        Self { tag: Some((tag, omitted)), ..self }
    }

    pub(super) fn is_in(&self, version: i16) -> bool {
        (self.first..=self.last).contains(&version)
    }
}
