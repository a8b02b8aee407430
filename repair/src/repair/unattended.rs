//! The repairs that a store makes by itself. They are not part of the stable API.
//!
//! | The damage is in | Use |
//! |---|---|
//! | A store that does not open | [`repair_store`] |
//! | A plain copy of a running store | [`repair_store`] with [`Accept::NewestOnly`] |
//! | A partition that a running store cannot open | [`repair_unopened`] |
//! | A partition whose repair does not fit on the disk | [`SURVEYOR`] leaves it to [`KnownDamage`] |
//! | The journal or one of its partitions, on a full disk | [`SURVEYOR`] |
//! | An open partition | [`KnownDamage`] |
//!
//! All of them find and fill holes as [`Repair`] does. They record a loss in the manifest before they change a segment.
//!
//! # Damage on a full disk
//!
//! If recovery finds damage and has no room for a repair or a `.cut` file, it does the following with any options:
//!
//! | Damage | Response |
//! |---|---|
//! | A single incomplete batch, or an end that the journal restores | It is dropped unsaved. |
//! | Other invalid batches | They stay in their segment, and `damaged` in `stats` lists them. A read returns a resume offset, or continues with `self_repair`. |
//!
//! With `self_repair`, maintenance rewrites the segment once its copy fits. These repairs need only the reserve:
//!
//! | Damage | Response with `self_repair` |
//! |---|---|
//! | A lost folder, or a lost or shortened segment | Empty batches take the missing offsets, in place. If the journal has more than 64 KiB of missing records in a sealed segment, or up to a batch that the log start divides, and they do not fit, they are lost too. |
//! | A damaged, shortened or lost journal | Its intact records stay in it and stay readable. It is removed once they are written or deleted, without a `.cut` file. |

mod known;
mod markers;
mod open;
mod rewrite;
mod segment;

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, IoError, Kind};
use kseg_log::directory::parse_dir_name;
use kseg_log::internal::files::StartFile;
use kseg_log::internal::inspect::{check_newest_only, deleted_before};
use kseg_log::internal::repair::{RepairDir, space_for_repair};
use kseg_log::{LogDir, Result};
use kseg_segment::FileKind;

pub use self::known::{Damage, KnownDamage};
pub use self::open::SURVEYOR;
use self::segment::SegmentPlan;
use super::action::{Action, Save};
use super::files::Files;
use super::plan::Draft;
use super::{Repair, Step, StepKind, manifest};

/// The size limit for all `.cut` files of a store that repairs itself.
const SAVED_MAX: u64 = 64 << 20;

/// The records that a repair may remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Only damaged records below the log start.
    Deleted,
    /// All damaged records.
    Damaged,
    /// All damaged records, of which the caller has a copy. The store still accepts no gap before journalled records.
    Redundant,
}

/// The losses that the repair of a whole store accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accept {
    /// Any loss. Whole segments are saved, as by `kseg repair`.
    All,
    /// Any loss. Only the damaged bytes are saved.
    Unattended,
    /// Only missing records at the end of a partition, which a plain copy of a running store can lack.
    NewestOnly,
}

/// Repairs the closed store at `path`. The backend must use buffered I/O.
///
/// Except with [`Accept::Unattended`], the repair saves whole segments, as `kseg repair` does. It adds to `steps` even if it fails. Some
/// of those steps may then be unfinished.
pub fn repair_store(
    backend: Arc<dyn Backend>,
    path: &Path,
    accept: Accept,
    steps: &mut Vec<Step>,
) -> Result<()> {
    let repair =
        if accept == Accept::Unattended { options(&backend) } else { Repair::new(Arc::clone(&backend)) };

    // The first plan may only replay the journal.
    for _ in 0..2 {
        let mut plan = repair.plan(path)?;
        if accept == Accept::NewestOnly {
            check_newest_only(&*backend, path, &lost_offsets(plan.steps()))?;
        }

        let applied = plan.apply_pass();
        steps.extend_from_slice(plan.steps());
        applied?;

        if !plan.needs_second_pass() {
            break;
        }
    }
    Ok(())
}

/// Returns the offsets that the `steps` of a repair give up, each with the folder of its partition.
fn lost_offsets(steps: &[Step]) -> Vec<(&Path, &Range<Offset>)> {
    let mut lost = Vec::new();
    for step in steps.iter().filter(|step| step.kind == StepKind::Lost) {
        let Some(offsets) = &step.offsets else { continue };
        let is_file = step.path.extension().is_some_and(|extension| extension == "log");
        let folder = step.path.parent().filter(|_| is_file).unwrap_or(&step.path);
        lost.push((folder, offsets));
    }
    lost
}

/// Repairs a partition that `dir` has failed to open. The caller must keep others from opening it meanwhile.
pub fn repair_unopened(
    dir: &LogDir,
    buffered: Arc<dyn Backend>,
    partition: &TopicPartition,
    extent: Extent,
) -> Result<Vec<Step>> {
    let dir = RepairDir::of(dir)?;
    let backend = dir.anchored(buffered);

    let draft = match extent {
        Extent::Deleted => plan_deleted(dir, &*backend, partition)?,
        Extent::Damaged | Extent::Redundant => plan_damaged(dir, &backend, partition, false)?,
    };
    apply(dir, &backend, draft.actions)?;

    if extent == Extent::Damaged {
        // The next open applies the partition's pending file.
        dir.accept_gaps();
    }
    Ok(draft.steps)
}

fn plan_damaged(
    dir: RepairDir<'_>,
    backend: &Arc<dyn Backend>,
    partition: &TopicPartition,
    awaits_replay: bool,
) -> Result<Draft> {
    // The plan reads the manifest's file.
    dir.manifest.sync()?;
    options(backend).plan_unopened(dir.path, partition, dir.config(), dir.was_clean, awaits_replay)
}

fn apply(dir: RepairDir<'_>, backend: &Arc<dyn Backend>, actions: Vec<Action>) -> Result<()> {
    actions.into_iter().try_for_each(|action| match action {
        Action::UpdateManifest(_, updates) => manifest::record(dir.manifest, updates),
        other => other.apply(backend),
    })
}

fn options(backend: &Arc<dyn Backend>) -> Repair {
    let mut repair = Repair::new(Arc::clone(backend));
    repair.unattended = Some(Arc::clone(backend));
    repair
}

/// Plans to replace the damaged batches below the log start, and stores their deletion.
fn plan_deleted(dir: RepairDir<'_>, backend: &dyn Backend, partition: &TopicPartition) -> Result<Draft> {
    let folder = dir.path.join(partition.to_string());
    let claim = dir.manifest.read(|manifest| manifest.partitions.get(partition).cloned());
    let is_gapless = claim.as_ref().is_some_and(|claim| claim.segments.is_some());
    let claimed = claim.unwrap_or_default().offsets;
    let start = claimed.start.max(deleted_before(backend, &folder)?);

    let files = Files::list(backend, &folder)?;
    let bases = files.offsets(FileKind::Log);
    let mut draft = Draft::default();
    // If all claimed records are deleted, a gap among them means that the last base offset was raised. In a log that may
    // have had gaps, only one across their end does.
    let is_compacted = dir.config().partition(partition).effective().cleanup_policy.compact;
    let are_all_deleted = claimed.end == start || (claimed.end < start && !is_compacted);
    let is_loss =
        |gap: Range<Offset>| are_all_deleted && gap.start < start && (gap.end > start || is_gapless);

    for (index, &base) in bases.iter().enumerate().filter(|(_, base)| **base < start && !files.has_swap) {
        let plan = SegmentPlan::new(&files, base, bases.get(index + 1).copied(), claimed.end, &is_loss)?;
        let is_deleted = |damage: &&Damage| damage.offsets.start < start && damage.offsets.end <= start;
        let deleted: Vec<_> = plan.damage.iter().take_while(is_deleted).collect();
        let Some(last) = deleted.last().filter(|_| plan.refusal.is_none()) else { continue };

        // A replay would otherwise miss the records that the new batches replace.
        if StartFile::read(backend, &folder)?.offset().unwrap_or(Offset::ZERO) < last.offsets.end {
            StartFile::create(backend, &folder, last.offsets.end)?;
        }

        let path = files.path(base, FileKind::Log);
        let edits = deleted.iter().map(|damage| damage.edit.clone()).collect();
        draft.note(StepKind::Rebuild, &path, "remove damaged records that were already deleted");
        check_space(backend, dir.path, files.size(base, FileKind::Log))?;
        draft.actions.push(Action::Rewrite(path, edits, Save::Damage));
    }
    Ok(draft)
}

/// Fails unless the disk stays usable while it holds the copy of a segment of `size` bytes.
pub(super) fn check_space(backend: &dyn Backend, dir: &Path, size: Option<u64>) -> Result<()> {
    match size.filter(|&size| size > 0).zip(backend.names().available_space(dir)) {
        Some((size, free)) if free < space_for_repair(size) => {
            Err(IoError::new("repair", dir, ErrorKind::StorageFull.into()).into())
        }
        _ => Ok(()),
    }
}

/// Removes `.cut` files from the store in `root` until they are within their limit, and returns their paths.
///
/// The newest ones that fit are kept. The limit is lower if they would take more than an eighth of the remaining space.
pub fn limit_saved_files(backend: &dyn Backend, root: &Path) -> Result<Vec<PathBuf>> {
    let names = backend.names();
    let mut saved = Vec::new();
    let mut folders = vec![root.to_owned()];

    while let Some(folder) = folders.pop() {
        let entries = match names.list_names(&folder) {
            // The topic has just been deleted.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let (name, path) = (entry.name.to_string_lossy(), folder.join(&entry.name));
            match entry.kind {
                Kind::Dir if folder == root && parse_dir_name(&name).is_ok() => folders.push(path),
                Kind::File if is_saved_file(&name) => {
                    saved.extend(names.stat(&path)?.map(|stat| (stat, path)))
                }
                _ => {}
            }
        }
    }

    let total: u64 = saved.iter().map(|(stat, _)| stat.len).sum();
    let space = names.available_space(root).unwrap_or(u64::MAX).saturating_add(total);
    let mut room = SAVED_MAX.min(space / 8);
    saved.sort_by_key(|(stat, _)| std::cmp::Reverse(stat.modified));

    let mut removed = Vec::new();
    for (stat, path) in saved {
        // Even a small file takes a block.
        if let Some(rest) = room.checked_sub(stat.len.max(4096)) {
            room = rest;
        } else {
            names.remove(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Returns whether a repair or a recovery has chosen this name. Other programs can have `.cut` files too.
fn is_saved_file(name: &str) -> bool {
    let has_offset = name.get(..20).is_some_and(|offset| offset.bytes().all(|byte| byte.is_ascii_digit()));
    let is_own = has_offset
        || ["kseg-", "partition.metadata", "leader-epoch-checkpoint"]
            .iter()
            .any(|start| name.starts_with(start));
    is_own && name.trim_end_matches(|last: char| last.is_ascii_digit() || last == '.').ends_with(".cut")
}
