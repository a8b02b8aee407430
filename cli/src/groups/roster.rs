//! The groups that `__consumer_offsets` defines, whether or not they have committed offsets.

use std::collections::{BTreeMap, BTreeSet};

/// The protocol of a group. If a name has records of several types, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GroupType {
    /// A group that has records of this unknown type.
    Unknown(i16),
    Classic,
    Consumer,
    Streams,
    Share,
}

impl GroupType {
    /// Returns the type of the group that a record describes, or `None` for an offset commit.
    fn of_record(record_type: i16) -> Option<GroupType> {
        Some(match record_type {
            0 | 1 => return None,
            2 => GroupType::Classic,
            3..=8 | 16 => GroupType::Consumer,
            9..=15 => GroupType::Share,
            17..=23 => GroupType::Streams,
            _ => GroupType::Unknown(record_type),
        })
    }

    /// Returns the record type whose tombstone deletes the group.
    fn main_record(self) -> i16 {
        match self {
            GroupType::Unknown(record_type) => record_type,
            GroupType::Classic => 2,
            GroupType::Consumer => 3,
            GroupType::Share => 11,
            GroupType::Streams => 17,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            GroupType::Unknown(_) => "unknown",
            GroupType::Classic => "classic",
            GroupType::Consumer => "consumer",
            GroupType::Share => "share",
            GroupType::Streams => "streams",
        }
    }

    /// Returns whether offset commits show the group's progress.
    pub(super) fn commits_offsets(self) -> bool {
        !matches!(self, GroupType::Share | GroupType::Unknown(_))
    }
}

/// The groups that have not been deleted.
#[derive(Debug, Default)]
pub(super) struct Roster(BTreeSet<(String, GroupType)>);

impl Roster {
    /// Applies a data record. Values are not decoded, so their versions do not matter.
    pub(super) fn apply(&mut self, key: &[u8], is_tombstone: bool) {
        let Some((record_type, fields)) = key.split_first_chunk() else { return };
        let record_type = i16::from_be_bytes(*record_type);
        let Some(group_type) = GroupType::of_record(record_type) else { return };
        let Some(group) = group_id(fields) else { return };

        if !is_tombstone {
            self.0.insert((group, group_type));
        } else if record_type == group_type.main_record() {
            self.0.remove(&(group, group_type));
        }
    }

    pub(super) fn into_groups(self) -> BTreeMap<String, GroupType> {
        self.0.into_iter().collect()
    }
}

/// Returns the first field of a key, which is the group id in every known record type.
fn group_id(fields: &[u8]) -> Option<String> {
    let (len, rest) = fields.split_first_chunk()?;
    let id = rest.get(..usize::from(u16::from_be_bytes(*len)))?;
    Some(String::from_utf8_lossy(id).into_owned())
}
