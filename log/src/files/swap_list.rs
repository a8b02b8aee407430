//! The file that lists the old and new segments of a swap.

pub(crate) mod outcome;

use std::collections::BTreeMap;
use std::fmt::Write;

use kseg_format::Offset;
use kseg_segment::{FileKind, Suffix};

const LIST: &str = "sources";

/// The manifest of a swap, which lists its old and new segments.
///
/// ```text
/// 0                              version
/// old 0                          a segment to delete
/// old 100
/// new 0 log index timeindex      a new segment and its files
/// start 0                        a lower log start offset, if the swap has one
/// end
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SwapList {
    pub(crate) old: Vec<Offset>,
    pub(crate) new: BTreeMap<Offset, Vec<FileKind>>,
    pub(crate) start: Option<Offset>,
}

impl SwapList {
    pub(crate) fn print(&self) -> String {
        let mut text = String::from("0\n");
        for base in &self.old {
            let _ = writeln!(text, "old {base}");
        }
        for (base, kinds) in &self.new {
            let _ = write!(text, "new {base}");
            for kind in kinds {
                let _ = write!(text, " {}", kind.extension());
            }
            text.push('\n');
        }
        if let Some(start) = self.start {
            let _ = writeln!(text, "start {start}");
        }
        text.push_str("end\n");
        text
    }

    /// Parses a manifest. Returns `None` if it is invalid or incomplete.
    pub(crate) fn parse(bytes: &[u8]) -> Option<SwapList> {
        let text = std::str::from_utf8(bytes).ok()?;
        let mut lines = text.lines();
        if lines.next()? != "0" {
            return None;
        }
        let mut list = SwapList { old: Vec::new(), new: BTreeMap::new(), start: None };
        let offset = |text: &str| text.parse().ok().filter(|&o| o >= 0).map(Offset::new);
        loop {
            let mut words = lines.next()?.split(' ');
            match (words.next()?, words.next()) {
                ("end", None) => return (!list.new.is_empty()).then_some(list),
                ("old", Some(base)) => list.old.push(offset(base)?),
                ("start", Some(start)) => list.start = Some(offset(start)?),
                ("new", Some(base)) => {
                    let kind = |word: &str| FileKind::OF_SEGMENT.into_iter().find(|k| k.extension() == word);
                    list.new.insert(offset(base)?, words.map(kind).collect::<Option<_>>()?);
                }
                _ => return None,
            }
        }
    }
}

/// Returns the file name of a manifest.
pub(crate) fn list_name(base: Offset, suffix: Suffix) -> String {
    format!("{:020}.{LIST}{}", base.get(), suffix.as_str())
}

/// Parses a manifest's file name into its base offset and suffix. Kafka may have removed the suffix.
pub(crate) fn parse_list_name(name: &str) -> Option<(Offset, Suffix)> {
    let (number, rest) = name.split_once('.')?;
    if !number.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let suffix = rest.strip_prefix(LIST)?;
    let suffix = [Suffix::None, Suffix::Cleaned, Suffix::Swap].into_iter().find(|s| s.as_str() == suffix)?;
    Some((Offset::new(number.parse().ok()?), suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_list_round_trips_and_rejects_partial_input() {
        let kinds = vec![FileKind::Log, FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TxnIndex];
        let list = SwapList {
            old: vec![Offset::new(0), Offset::new(7)],
            new: [(Offset::new(0), kinds), (Offset::new(5), vec![FileKind::Log])].into(),
            start: Some(Offset::ZERO),
        };
        let text = list.print();
        assert_eq!(SwapList::parse(text.as_bytes()), Some(list));
        for len in 0..text.len() - 1 {
            assert_eq!(SwapList::parse(&text.as_bytes()[..len]), None, "{len}");
        }
        for wrong in ["1\nend\n", "0\nend\n", "0\nold -1\nnew 0 log\nend\n", "0\nnew 0 exe\nend\n"] {
            assert_eq!(SwapList::parse(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn swap_list_names_round_trip() {
        for suffix in [Suffix::None, Suffix::Cleaned, Suffix::Swap] {
            let name = list_name(Offset::new(42), suffix);
            assert_eq!(parse_list_name(&name), Some((Offset::new(42), suffix)));
            assert_eq!(kseg_segment::parse_file_name(&name), None);
        }
        assert_eq!(parse_list_name("00000000000000000042.log.swap"), None);
    }
}
