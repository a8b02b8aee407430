//! Warnings about valid input that is probably not what the user intended.

use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Warning {
    Crlf,
    BareCr,
    ByteOrderMark,
    Utf16,
    FieldName,
    ExtraMembers,
    NoTimeField,
    TimeUnit,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Crlf => "the line ends with CRLF, and the CR is stored in the value; pass --strip-cr to remove it",
            Self::BareCr => r"a carriage return (CR) alone does not end a line; convert CR line ends with: tr '\r' '\n'",
            Self::ByteOrderMark => "a byte order mark is stored in the record; pass --strip-bom to remove it",
            Self::Utf16 => "the input looks like UTF-16; convert it with: iconv -f UTF-16 -t UTF-8",
            Self::FieldName => "a field is ignored; write key, value, payload, headers, ts and timestamp in lowercase, without spaces",
            Self::ExtraMembers => "an object with \"enc\" and \"data\" is decoded, and its other members are dropped; write it as a string to keep them",
            Self::NoTimeField => "no \"ts\" or \"timestamp\" field; such records are stored without a timestamp",
            Self::TimeUnit => "the timestamp is read as milliseconds, but looks like another unit; this affects retention",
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
        if !self.raised.contains(&warning) {
            self.raised.push(warning);
        }
    }

    /// Returns the warnings that were first raised since the previous call.
    pub(super) fn take_new(&mut self) -> &[Warning] {
        &self.raised[std::mem::replace(&mut self.reported, self.raised.len())..]
    }
}
