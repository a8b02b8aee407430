//! The segments that the checkpoint does not vouch for, as after a copy of a closed log over the folder.
//!
//! | Segment | Is |
//! |---|---|
//! | Before the claimed start | Deleted already, so an open removes it |
//! | Inside a claimed one | From another moment, so an open renames it to a `.cut` file |
//! | After the last one of a log that was closed there | The same, if it has an index or a batch |
//!
//! A log claims a new segment durably before it appends to it, so a crash leaves no records in the last kind.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_io_backends::{Backend, OpenHow};

use super::checkpoint::{Claim, Sealed};
use super::directory::Listing;
use super::losses::end_of;
use crate::indexes::foreign::clear_name;
use crate::log_file::open_file;
use crate::recovery::truncate_torn_tail::unused_cut_name;
use crate::{FileKind, Result, Suffix, file_name};

/// The base offsets of such segments, and of their indexes.
#[derive(Default)]
pub(super) struct LeftOver {
    pub(super) deleted: BTreeSet<Offset>,
    pub(super) unclaimed: BTreeSet<Offset>,
}

impl LeftOver {
    /// Finds the segments of the log in `dir`, and removes them from `listing`.
    pub(super) fn take(
        backend: &dyn Backend,
        dir: &Path,
        listing: &mut Listing,
        claim: Option<&Claim>,
    ) -> Result<LeftOver> {
        let mut found = LeftOver::default();
        let Some((claim, sealed)) = claim.and_then(|claim| Some((claim, claim.sealed?))) else {
            return Ok(found);
        };
        let sizes = BTreeMap::from_iter(listing.segments.iter().copied());

        if sizes.contains_key(&sealed.start) {
            found.deleted.extend(sizes.range(..sealed.start).map(|(&base, _)| base));
            found.unclaimed = inside_claimed(backend, dir, &sizes, sealed, claim.base)?;
        }

        let is_closed =
            claim.position == 0 || claim.resume.is_some_and(|point| point.next_offset == claim.end);
        if is_closed && sizes.get(&claim.base) == Some(&claim.position) {
            for &base in sizes.keys().chain(&listing.indexed).filter(|&&base| base > claim.base) {
                let is_left_over = match sizes.get(&base) {
                    // An interrupted roll leaves an empty segment at the end.
                    Some(_) if is_blank(backend, dir, base)? => base != claim.end,
                    Some(&size) if !listing.indexed.contains(&base) => {
                        end_of(backend, dir, base, size)? > base
                    }
                    _ => true,
                };
                found.unclaimed.extend(is_left_over.then_some(base));
            }
        }

        let is_kept = |base: &Offset| !found.deleted.contains(base) && !found.unclaimed.contains(base);
        listing.segments.retain(|(base, _)| is_kept(base));
        listing.indexed.retain(is_kept);
        Ok(found)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.deleted.is_empty() && self.unclaimed.is_empty()
    }

    /// Durably takes the segments out of the log, and returns the paths of the `.cut` files.
    pub(super) fn set_aside(&self, backend: &dyn Backend, dir: &Path) -> Result<Vec<PathBuf>> {
        let names = backend.names();
        let path = |base, kind| dir.join(file_name(base, kind, Suffix::None));
        let mut saved = Vec::new();

        for &base in self.deleted.iter().chain(&self.unclaimed) {
            for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
                clear_name(backend, &path(base, kind), kind)?;
            }

            let log = path(base, FileKind::Log);
            if self.unclaimed.contains(&base) && names.stat(&log)?.is_some_and(|stat| stat.len > 0) {
                let cut = unused_cut_name(names, &log)?;
                names.rename(&log, &cut)?;
                saved.push(cut);
            } else {
                names.remove(&log)?;
            }
        }

        if !self.is_empty() {
            names.sync_dir(dir)?;
        }
        Ok(saved)
    }
}

/// Returns the segments before `last` that the others overlap, if those others are the `sealed` ones.
fn inside_claimed(
    backend: &dyn Backend,
    dir: &Path,
    sizes: &BTreeMap<Offset, u64>,
    sealed: Sealed,
    last: Offset,
) -> Result<BTreeSet<Offset>> {
    let files = || sizes.range(sealed.start..last).map(|(&base, &size)| (base, size));
    if Sealed::of(files(), last) == sealed {
        return Ok(BTreeSet::new());
    }

    let (mut kept, mut inside) = (Vec::new(), BTreeSet::new());
    let mut end = sealed.start;
    for (base, size) in files() {
        if base < end {
            inside.insert(base);
        } else {
            kept.push((base, size));
            end = end_of(backend, dir, base, size)?;
        }
    }
    Ok(if Sealed::of(kept, last) == sealed { inside } else { BTreeSet::new() })
}

/// Returns whether the segment at `base` is empty, or starts with preallocated zeros.
fn is_blank(backend: &dyn Backend, dir: &Path, base: Offset) -> Result<bool> {
    let file = open_file(backend, &dir.join(file_name(base, FileKind::Log, Suffix::None)), OpenHow::Read)?;
    let mut start = [0; 64];
    file.read_at(&mut start, 0)?;
    Ok(start == [0; 64])
}
