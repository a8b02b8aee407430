//! Errors from index operations and integrity checks.

use std::error::Error;
use std::fmt;

use kseg_format::Offset;

/// An error from an index operation or integrity check.
///
/// The error has no file path, because an index does not know its file. The caller adds the path.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum IndexError {
    /// The index is full, so nothing was written. Roll the segment, or call `reserve` on an index in memory.
    /// A time index reserves its last slot
    /// for the entry written by the roll.
    Full {
        /// The number of entries in the index.
        entries: usize,
        /// The capacity of the index, in entries.
        max_entries: usize,
    },
    /// The caller appended an entry out of order. Nothing was written.
    NotIncreasing {
        /// The field that is out of order: [`Field::Offset`] or [`Field::Timestamp`].
        field: Field,
        /// The value to be appended.
        appended: i64,
        /// The value of the last entry.
        last: i64,
    },
    /// The offset is below the base offset or more than `i32::MAX` above it, so the batch belongs in another
    /// segment. Nothing was written.
    OffsetOverflow {
        /// The base offset of the index.
        base: Offset,
        /// The offset to be appended.
        offset: Offset,
    },
    /// The position exceeds `i32::MAX`, the maximum segment size. Nothing was written.
    PositionOverflow {
        /// The position to be appended.
        position: u32,
    },
    /// The requested entry number is out of bounds.
    NoSuchEntry {
        /// The requested entry number, starting at 0.
        entry: usize,
        /// The number of entries in the index.
        entries: usize,
    },
    /// The index is inconsistent or does not match the log file. Rebuild it from the log file.
    Corrupt {
        /// The byte position of the invalid entry in the index file. For [`Field::Length`], the file length.
        position: u64,
        /// The invalid field.
        field: Field,
        /// The constraint that the field violates.
        expected: Expected,
        /// The value of the field. Offsets are absolute.
        found: i64,
    },
}

/// Prints the message, also when `main` returns the error.
impl fmt::Debug for IndexError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl IndexError {
    /// Returns the unqualified name of the equivalent Kafka exception.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            IndexError::Full { .. }
            | IndexError::PositionOverflow { .. }
            | IndexError::NoSuchEntry { .. } => "IllegalArgumentException",
            IndexError::NotIncreasing { field: Field::Timestamp, .. } => "IllegalStateException",
            IndexError::NotIncreasing { .. } => "InvalidOffsetException",
            IndexError::OffsetOverflow { .. } => "IndexOffsetOverflowException",
            IndexError::Corrupt { .. } => "CorruptIndexException",
        }
    }
}

impl fmt::Display for IndexError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IndexError::Full { entries, max_entries } => {
                write!(f, "index is full: {entries} entries of at most {max_entries}")
            }
            IndexError::NotIncreasing { field, appended, last } => {
                write!(f, "index entry is out of order: {field} {appended} after {last}")
            }
            IndexError::OffsetOverflow { base, offset } => {
                write!(f, "offset {offset} does not fit an index with base offset {base}")
            }
            IndexError::PositionOverflow { position } => {
                write!(f, "position {position} exceeds the index entry limit of {}", i32::MAX)
            }
            IndexError::NoSuchEntry { entry, entries } => {
                write!(f, "index entry {entry} is out of bounds: the index has {entries} entries")
            }
            IndexError::Corrupt { position, field, expected, found } => {
                write!(f, "corrupt index at position {position}: {field} is {found}, expected {expected}")
            }
        }
    }
}

impl Error for IndexError {}

/// The part of an index that an error refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Field {
    /// The offset of an entry.
    Offset,
    /// The position of an entry in the log file.
    Position,
    /// The timestamp of an entry.
    Timestamp,
    /// The length of the index file.
    Length,
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Field::Offset => "offset",
            Field::Position => "position",
            Field::Timestamp => "timestamp",
            Field::Length => "length",
        })
    }
}

/// A constraint on a value in an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expected {
    /// The value must be greater than or equal to this bound.
    AtLeast(i64),
    /// The value must be greater than this bound.
    Above(i64),
    /// The value must be less than this bound.
    Below(i64),
    /// The value must be a multiple of this number.
    MultipleOf(i64),
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Expected::AtLeast(bound) => write!(f, "at least {bound}"),
            Expected::Above(bound) => write!(f, "above {bound}"),
            Expected::Below(bound) => write!(f, "below {bound}"),
            Expected::MultipleOf(unit) => write!(f, "a multiple of {unit}"),
        }
    }
}
