//! Warnings about valid input that is probably not what the user intended.
//!
//! - Text input is stored byte for byte, with a warning for CRLF, CR line ends, a byte order mark, UTF-16, and quoted
//!   fields after a quoted timestamp.
//! - A timestamp may have been rounded if its digits end before the seconds, as in `1.72809E+12`.
//! - Records printed by `cat`, `dump`, `find` and `kcat -J` cause no warning about dropped fields or a replaced time.

use std::{fmt, mem};

#[derive(Debug, Clone)]
pub(super) enum Warning {
    Crlf,
    BareCr,
    ByteOrderMark,
    Utf16,
    Quotes,
    FieldName,
    /// A printable list of the fields.
    DroppedFields(String),
    DroppedTime,
    ExtraMembers,
    NoTimeField,
    TimeUnit,
    RoundedTime,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Crlf => "the line ends with CRLF, and the CR is stored in the value; pass --strip-cr to remove it",
            Self::BareCr => r"a carriage return (CR) alone does not end a line; convert CR line ends with: tr '\r' '\n'",
            Self::ByteOrderMark => "a byte order mark is stored in the record; pass --strip-bom to remove it",
            Self::Utf16 => "the input looks like UTF-16; convert it with: iconv -f UTF-16 -t UTF-8",
            Self::Quotes => "the quotes around keys and values are stored in the record; export the file without them",
            Self::FieldName => "a field is ignored; write key, value, payload, headers, ts and timestamp in lowercase, without spaces",
            Self::DroppedFields(names) => return write!(f, "fields are dropped: {names}; pass --format lines to store whole lines"),
            Self::DroppedTime => "the line's timestamp is replaced by the current time; pass --timestamps field to keep it",
            Self::ExtraMembers => "an object with \"enc\" and \"data\" is decoded, and its other members are dropped; write it as a string to keep them",
            Self::NoTimeField => "no \"ts\" or \"timestamp\" field; such records are stored without a timestamp",
            Self::TimeUnit => "the timestamp is read as milliseconds, but looks like another unit; this affects retention",
            Self::RoundedTime => "the timestamp has an exponent and few digits; if a spreadsheet rounded it, export the column as whole numbers",
        })
    }
}

/// The warnings of one run. Each kind is reported once.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    raised: Vec<Warning>,
    reported: usize,
}

impl Warnings {
    pub(super) fn raise(&mut self, warning: Warning) {
        if !self.raised.iter().any(|raised| mem::discriminant(raised) == mem::discriminant(&warning)) {
            self.raised.push(warning);
        }
    }

    pub(super) fn has_dropped_fields(&self) -> bool {
        self.raised.iter().any(|raised| matches!(raised, Warning::DroppedFields(_)))
    }

    /// Returns the warnings that were first raised since the previous call.
    pub(super) fn take_new(&mut self) -> &[Warning] {
        &self.raised[mem::replace(&mut self.reported, self.raised.len())..]
    }
}
