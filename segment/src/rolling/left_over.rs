//! The segments that the checkpoint does not vouch for, as after a copy of a closed log over the folder.
//!
//! | Segment | Is |
//! |---|---|
//! | Before the claimed start | Deleted already, so an open removes it |
//! | After the last one of a log that was closed there | From another moment, so an open renames it to a `.cut` file |
//!
//! A log claims a new segment durably before it appends to it, so a crash leaves no records in the second kind.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_io_backends::Backend;

use super::checkpoint::Claim;
use super::directory::Listing;
use crate::indexes::foreign::set_aside_if_foreign;
use crate::recovery::truncate_torn_tail::unused_cut_name;
use crate::{FileKind, Result, Suffix, file_name};

/// The base offsets of such segments, and of their indexes.
#[derive(Default)]
pub(super) struct LeftOver {
    pub(super) deleted: BTreeSet<Offset>,
    pub(super) later: BTreeSet<Offset>,
}

impl LeftOver {
    /// Finds the segments, and removes them from `listing`.
    pub(super) fn take(listing: &mut Listing, claim: Option<&Claim>) -> LeftOver {
        let Some((claim, sealed)) = claim.and_then(|claim| Some((claim, claim.sealed?))) else {
            return LeftOver::default();
        };
        let size = |base| listing.segments.iter().find(|segment| segment.0 == base).map(|&(_, size)| size);
        let mut found = LeftOver::default();

        if size(sealed.start).is_some() {
            found.deleted =
                listing.segments.iter().map(|&(base, _)| base).filter(|&base| base < sealed.start).collect();
        }

        let is_closed =
            claim.position == 0 || claim.resume.is_some_and(|point| point.next_offset() == claim.end);
        if is_closed && size(claim.base) == Some(claim.position) {
            let bases = listing.segments.iter().map(|&(base, _)| base).chain(listing.indexed.iter().copied());
            // An interrupted roll leaves an empty segment at the end.
            let is_roll = |base| base == claim.end && size(base) == Some(0);
            found.later = bases.filter(|&base| base > claim.base && !is_roll(base)).collect();
        }

        let is_kept = |base: &Offset| !found.deleted.contains(base) && !found.later.contains(base);
        listing.segments.retain(|(base, _)| is_kept(base));
        listing.indexed.retain(is_kept);
        found
    }

    /// Durably takes the segments out of the log, and returns the paths of the `.cut` files.
    pub(super) fn set_aside(&self, backend: &dyn Backend, dir: &Path) -> Result<Vec<PathBuf>> {
        let names = backend.names();
        let path = |base, kind| dir.join(file_name(base, kind, Suffix::None));
        let mut saved = Vec::new();

        for &base in self.deleted.iter().chain(&self.later) {
            for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
                set_aside_if_foreign(backend, &path(base, kind), kind)?;
                names.remove(&path(base, kind))?;
            }

            let log = path(base, FileKind::Log);
            if self.later.contains(&base) && names.stat(&log)?.is_some_and(|stat| stat.len > 0) {
                let cut = unused_cut_name(names, &log)?;
                names.rename(&log, &cut)?;
                saved.push(cut);
            } else {
                names.remove(&log)?;
            }
        }

        if !self.deleted.is_empty() || !self.later.is_empty() {
            names.sync_dir(dir)?;
        }
        Ok(saved)
    }
}
