//! Segment file names: a 20-digit base offset, an extension and an optional suffix such as `.deleted`.
//!
//! Source: Kafka `LogFileUtils`.

use kseg_format::Offset;

/// The type of a file in a partition directory, as given by its extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FileKind {
    /// `.log`: record batches back to back.
    Log,
    /// `.index`: offset index.
    OffsetIndex,
    /// `.timeindex`: time index.
    TimeIndex,
    /// `.txnindex`: aborted transactions.
    TxnIndex,
    /// `.snapshot`: producer state up to the offset in the name.
    Snapshot,
}

impl FileKind {
    /// All file kinds: those in [`OF_SEGMENT`](Self::OF_SEGMENT), followed by `Snapshot`.
    pub const ALL: [FileKind; 5] =
        [FileKind::Log, FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TxnIndex, FileKind::Snapshot];

    /// The kinds of file that make up a segment, in the order in which Kafka renames them. Recovery from a
    /// crash during a segment replacement relies on this order.
    pub const OF_SEGMENT: [FileKind; 4] =
        [FileKind::Log, FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TxnIndex];

    /// Returns the file extension without the leading dot.
    pub const fn extension(self) -> &'static str {
        match self {
            FileKind::Log => "log",
            FileKind::OffsetIndex => "index",
            FileKind::TimeIndex => "timeindex",
            FileKind::TxnIndex => "txnindex",
            FileKind::Snapshot => "snapshot",
        }
    }
}

/// A file name suffix that marks a stage of deleting or replacing a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Suffix {
    /// No suffix: the file is part of the log.
    #[default]
    None,
    /// `.deleted`: the file is no longer part of the log and awaits deletion.
    Deleted,
    /// `.cleaned`: the possibly incomplete output of a compaction or split.
    Cleaned,
    /// `.swap`: a complete replacement that has not been renamed to its final name yet.
    Swap,
}

impl Suffix {
    /// Returns the suffix with its leading dot, or an empty string for [`Suffix::None`].
    pub const fn as_str(self) -> &'static str {
        match self {
            Suffix::None => "",
            Suffix::Deleted => ".deleted",
            Suffix::Cleaned => ".cleaned",
            Suffix::Swap => ".swap",
        }
    }
}

/// The parsed name of a segment file or producer snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FileName {
    /// The offset in the name: a segment's base offset or a snapshot's end offset.
    pub offset: Offset,
    /// The type of the file.
    pub kind: FileKind,
    /// The suffix after the extension.
    pub suffix: Suffix,
}

/// Builds a file name from `offset`, zero-padded to 20 digits, the extension of `kind`, and `suffix`.
///
/// ```
/// use kseg_format::Offset;
/// use kseg_segment::{file_name, FileKind, Suffix};
/// assert_eq!(file_name(Offset::new(368769), FileKind::Log, Suffix::None), "00000000000000368769.log");
/// ```
pub fn file_name(offset: Offset, kind: FileKind, suffix: Suffix) -> String {
    format!("{:020}.{}{}", offset.get(), kind.extension(), suffix.as_str())
}

/// Parses the name of a segment file or producer snapshot. Returns `None` for any other name.
///
/// The offset before the first dot must consist of digits only. As in Kafka, zero padding is optional.
pub fn parse_file_name(name: &str) -> Option<FileName> {
    let (number, rest) = name.split_once('.')?;
    if number.is_empty() || !number.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let offset = Offset::new(number.parse().ok()?);
    for suffix in [Suffix::Deleted, Suffix::Cleaned, Suffix::Swap, Suffix::None] {
        let Some(kind) = rest.strip_suffix(suffix.as_str()) else { continue };
        if let Some(kind) = FileKind::ALL.into_iter().find(|k| k.extension() == kind) {
            return Some(FileName { offset, kind, suffix });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for kind in FileKind::ALL {
            for suffix in [Suffix::None, Suffix::Deleted, Suffix::Cleaned, Suffix::Swap] {
                let name = file_name(Offset::new(23_423_423), kind, suffix);
                assert!(name.starts_with("00000000000023423423."));
                assert_eq!(
                    parse_file_name(&name),
                    Some(FileName { offset: Offset::new(23_423_423), kind, suffix })
                );
            }
        }
        assert_eq!(file_name(Offset::new(i64::MAX), FileKind::Log, Suffix::None), "09223372036854775807.log");
    }

    #[test]
    fn unrelated_names_are_not_parsed() {
        for name in [
            "abc.log",
            ".log",
            "-1.log",
            "+1.log",
            "0.log.cut",
            "0.log.tmp",
            "0",
            "0.",
            "99999999999999999999.log",
            "leader-epoch-checkpoint",
        ] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
        assert_eq!(parse_file_name("7.log").map(|n| n.offset), Some(Offset::new(7)));
    }
}
