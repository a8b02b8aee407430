//! The name of the empty file that marks a sealed segment until it is synced.

use kseg_format::Offset;

use crate::own_files::UNSYNCED_PREFIX;

/// A sealed segment that awaits its sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnsyncedRoll {
    pub base: Offset,
    pub size: u64,
}

impl UnsyncedRoll {
    pub fn file_name(self) -> String {
        format!("{UNSYNCED_PREFIX}{:020}.{}", self.base.get(), self.size)
    }

    pub fn parse(name: &str) -> Option<UnsyncedRoll> {
        let (base, size) = name.strip_prefix(UNSYNCED_PREFIX)?.split_once('.')?;
        Some(UnsyncedRoll { base: Offset::new(base.parse().ok()?), size: size.parse().ok()? })
    }
}
