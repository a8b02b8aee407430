//! Finds the files of a log.

use std::collections::BTreeSet;
use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Namespace;

use super::{checkpoint, invalid};
use crate::{FileKind, FileName, Result, Suffix, file_name, parse_file_name};

/// The files in the folder of a log.
#[derive(Default)]
pub(super) struct Listing {
    /// The base offset and the size of each segment, in ascending order.
    pub(super) segments: Vec<(Offset, u64)>,
    /// The base offsets of the indexes.
    pub(super) indexed: BTreeSet<Offset>,
    pub(super) has_checkpoint: bool,
    is_repair_unfinished: bool,
    /// The name of a file that only a complete partition log writes.
    partition_state: Option<String>,
}

impl Listing {
    pub(super) fn read(names: &dyn Namespace, dir: &Path) -> Result<Listing> {
        let mut listing = Listing::default();
        for entry in names.list(dir)? {
            let name = entry.name.to_string_lossy();
            listing.has_checkpoint |= name == checkpoint::NAME;
            listing.is_repair_unfinished |= name == "kseg-repair-unfinished";

            match parse(&name) {
                _ if is_partition_state(&name) => listing.partition_state = Some(name.into_owned()),
                Some(file) if file.kind == FileKind::Log => listing.segments.push((file.offset, entry.len)),
                Some(file) => _ = listing.indexed.insert(file.offset),
                None => {}
            }
        }

        listing.segments.sort_unstable();
        Ok(listing)
    }

    /// Fails if the folder has state that a rolling log would not maintain.
    pub(super) fn check_owner(&self, dir: &Path) -> Result<()> {
        if let Some(name) = &self.partition_state {
            return Err(invalid(dir, &format!("{name} belongs to a Kafka partition; open it with kseg-log")));
        }
        if self.is_repair_unfinished {
            return Err(invalid(dir, "a repair was interrupted; run `kseg repair` again"));
        }
        Ok(())
    }
}

/// Parses a name that a log can have written. A file such as `30.log` is not a segment.
fn parse(name: &str) -> Option<FileName> {
    parse_file_name(name).filter(|file| name == file_name(file.offset, file.kind, file.suffix))
}

/// Returns whether only a complete partition log writes a file of this name.
fn is_partition_state(name: &str) -> bool {
    match parse(name) {
        Some(file) => {
            file.suffix != Suffix::None || matches!(file.kind, FileKind::TxnIndex | FileKind::Snapshot)
        }
        None => matches!(name, "leader-epoch-checkpoint" | "partition.metadata" | "kseg-state"),
    }
}
