//! Warnings about valid input that is probably not what the user intended.
//!
//! - Keys and values are stored byte for byte, with a warning for CRLF, CR line ends, a byte order mark, NUL bytes,
//!   and quoted fields after a quoted timestamp.
//! - A timestamp may have been rounded if its digits end before the seconds, as in `1.72809E+12`.

use std::{fmt, mem};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Warning {
    Crlf,
    BareCr,
    ByteOrderMark,
    Nul,
    Quotes,
    NoTimeField,
    TimeUnit,
    RoundedTime,
    Null,
    Replaced,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Crlf => "the line ends with CRLF, and the CR is stored in the value; pass --strip-cr to remove it",
            Self::BareCr => r"a carriage return (CR) alone does not end a line; convert CR line ends with: tr '\r' '\n'",
            Self::ByteOrderMark => "a byte order mark is stored in the record; pass --strip-bom to remove it, and to convert UTF-16 to UTF-8",
            Self::Nul => "the line has a NUL byte; if the input is UTF-16, convert it first, as with: iconv -f UTF-16LE -t UTF-8",
            Self::Quotes => "the quotes around keys and values are stored in the record; export the file without them",
            Self::NoTimeField => "no \"ts\" or \"timestamp\" field; such records are stored without a timestamp",
            Self::TimeUnit => "the timestamp is read as milliseconds, but looks like another unit; this affects retention",
            Self::RoundedTime => "the timestamp has an exponent and few digits; if a spreadsheet rounded it, export the column as whole numbers",
            Self::Null => "the value is stored as text; if it stands for a tombstone, pass it to --null-marker",
            Self::Replaced => r"the export has replaced bytes that are not UTF-8 with \ufffd; export binary data with kcat -J",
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
        &self.raised[mem::replace(&mut self.reported, self.raised.len())..]
    }
}
