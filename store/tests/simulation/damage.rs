//! Changing and removing the store's files, and working out which records that can cost.
//!
//! Each kind of damage can destroy the following:
//!
//! - A bit of a segment: Its batch.
//! - A shortened, zeroed or removed segment: Its batches from there on, and those that the running process still appends to it.
//! - A bit of the journal: The records, positions and deletions of its frame.
//! - A shortened, zeroed or removed journal file: Its frames from there on, and the later commits of the running process.
//! - Both journal files of a crashed store, alone or with the manifest: All frames.
//! - Any other file: No record.
//!
//! A report may also name compacted offsets, and writes that a crash interrupted. A transaction must be whole unless its own records were
//! damaged. Only calls that use a damaged topic or shared file may fail with `Corrupt`. A repair must succeed, and `verify` must then pass.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::driver::IDLE;
use bytes::Bytes;
use fastrand::Rng;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::{Backend, IoError, Op, OpenHow, Through};

use crate::coverage::RarePath;
use crate::host::files;
use crate::layout::{Frame, batches, frames};
use crate::oracle::Tick;
use crate::plan::Choose;
use crate::run::{ROOT, Run};

/// The length of a topic id as text.
const ID_LEN: usize = 22;

pub(crate) const POSITIONS_TOPIC: &str = "__kseg_positions";
pub(crate) const POSITIONS_FOLDER: &str = "__kseg_positions-0";

#[derive(Clone, Debug)]
pub(crate) struct Damage {
    pub(crate) path: PathBuf,
    pub(crate) target: Target,
    pub(crate) harm: Harm,
    /// All that the damage can destroy.
    pub(crate) extents: Vec<Extent>,
    /// When the last process ended that could write to the damaged file unawares. Later records are safe.
    pub(crate) until: Tick,
    /// Whether a process was running.
    pub(crate) is_live: bool,
    /// Whether the file is the last segment with records, whose end each open checks.
    pub(crate) is_at_end: bool,
    /// Whether no open may succeed until the loss is accepted, even after a power loss.
    pub(crate) must_be_refused: bool,
    is_base_offset: bool,
    /// The contents of the file before the damage.
    original: Bytes,
}

/// The part of one partition that is stored in damaged bytes.
#[derive(Clone, Debug)]
pub(crate) struct Extent {
    pub(crate) folder: String,
    pub(crate) offsets: Range<u64>,
    pub(crate) has_deletion: bool,
}

/// The role of a damaged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Segment,
    Positions,
    Journal,
    Index,
    /// Any other file of a partition or of the store.
    Metadata,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    FlipBit { at: u64, bit: u8 },
    Truncate { len: u64 },
    Zero,
    Remove,
}

impl Target {
    fn of(path: &Path) -> Target {
        let path = path.to_str().unwrap();
        let is_segment = path.contains(".log");

        if path.contains("kseg-journal.") {
            Target::Journal
        } else if path.contains("kseg-positions.") || (is_segment && path.contains(POSITIONS_FOLDER)) {
            Target::Positions
        } else if is_segment {
            Target::Segment
        } else if path.contains("index") {
            Target::Index
        } else {
            Target::Metadata
        }
    }
}

impl Damage {
    /// Returns a flipped bit in the file at `path`.
    pub(crate) fn of_flip(path: &str, at: u64) -> Damage {
        Damage {
            path: path.into(),
            target: Target::of(path.as_ref()),
            harm: Harm::FlipBit { at, bit: 0 },
            extents: Vec::new(),
            until: Tick::MAX,
            is_live: true,
            is_at_end: true,
            must_be_refused: false,
            is_base_offset: false,
            original: Vec::new().into(),
        }
    }

    /// Returns whether calls on the topic `name` can meet the damage.
    pub(crate) fn concerns(&self, name: &str) -> bool {
        let is_shared = self.path.parent() == Some(Path::new(ROOT)) || self.is_in(POSITIONS_FOLDER);
        is_shared || folder_of(&self.path).starts_with(name)
    }

    /// Restores the changed bit if `file` still has it, so that its batches can be found.
    fn undo_flip(&self, file: &mut [u8]) {
        let Harm::FlipBit { at, bit } = self.harm else { return };
        let at = at as usize;
        if file.starts_with(&self.original[..at]) && file.get(at) == Some(&(self.original[at] ^ 1 << bit)) {
            file[at] = self.original[at];
        }
    }

    /// Returns whether the damage has hit a file of the partition in `folder`, or its part of the journal.
    pub(crate) fn reaches(&self, folder: &str) -> bool {
        self.is_in(folder) || self.extents.iter().any(|extent| extent.folder == folder)
    }

    pub(crate) fn is_in(&self, folder: &str) -> bool {
        self.path.parent().is_some_and(|parent| parent.ends_with(folder))
    }
}

impl Run {
    /// Damages a random file. The store's promises cover one file, so further damage is limited to segments.
    pub(crate) fn damage_a_file(&self, rng: &mut Rng, is_live: bool) {
        use Target::{Index, Journal, Metadata, Positions, Segment};

        let earlier = self.oracle.get().damage.clone();
        let disk = self.disk();
        let all = files(&*disk, Path::new(ROOT)).unwrap_or_default();
        let has_journal = all.iter().any(|(path, _)| Target::of(path) == Journal);
        let target = match earlier[..] {
            [] if has_journal && !is_live && rng.bool() => Journal,
            [] => {
                rng.pick(&[Segment, Segment, Segment, Segment, Positions, Journal, Index, Metadata, Metadata])
            }
            [Damage { target: Segment, is_base_offset: false, .. }] => Segment,
            _ => return,
        };

        let mut candidates = all.clone();
        candidates.retain(|(path, len)| {
            let name = path.to_str().unwrap();
            *len > 0
                && Target::of(path) == target
                && !name.contains(".kseg-reserve")
                && !name.contains("/idle-")
        });
        if candidates.is_empty() {
            return;
        }
        if target == Journal && !is_live && rng.one_in(3) {
            return self.remove_journal(rng, &all);
        }
        if target == Journal && !rng.one_in(4) {
            // The other file seldom has frames.
            candidates = Vec::from_iter(candidates.into_iter().max_by_key(|(_, len)| *len));
        }
        let (path, _) = rng.pick(&candidates);
        let Ok(Some(bytes)) = disk.names().read(&path, u64::MAX) else { return };

        let mut intact = bytes.clone();
        for damage in earlier.iter().filter(|damage| damage.path == path) {
            damage.undo_flip(&mut intact);
        }

        let harm = choose_harm(rng, &intact, target);
        let is_base_offset = matches!(harm, Harm::FlipBit { at, .. }
            if batches(&intact).iter().any(|batch| (batch.bytes.start..batch.bytes.start + 8).contains(&at)));
        // No checksum covers a base offset. Next to a gap or to other damage, nothing contradicts a wrong one.
        let has_gaps = target == Positions || path.to_str().unwrap().contains("/table-");
        if is_base_offset && (has_gaps || !earlier.is_empty()) {
            return;
        }

        let later = later_segments(&path, &all);
        let extents = match target {
            Journal => self.journal_extents(&all, &bytes, harm, is_live),
            Segment | Positions => {
                let offsets = damaged_offsets(&path, &intact, harm, later.first().map(|(base, _)| *base));
                vec![Extent { folder: folder_of(&path), offsets, has_deletion: false }]
            }
            Index | Metadata => Vec::new(),
        };
        self.note(format_args!("DAMAGE {harm:?} in {}: {extents:?}", path.display()));
        self.reach(RarePath::Damage);
        if self.oracle.get().healthy_since > 0 {
            self.reach(RarePath::RepeatedDamage);
        }
        let until = if is_live { Tick::MAX } else { self.oracle.get().tick() };
        self.oracle.get().damage.push(Damage {
            path: path.clone(),
            target,
            harm,
            extents,
            until,
            is_live,
            is_at_end: later.iter().all(|(_, len)| *len == 0),
            must_be_refused: false,
            is_base_offset,
            original: Bytes::from(bytes.clone()),
        });

        // It fails if the power is cut or the disk is full.
        if let Err(error) = apply(&*disk, &path, &bytes, harm) {
            self.note(format_args!("  the damage may be incomplete: {error}"));
        }
        self.note_lost_topics();
    }

    /// Returns the names of all topics that the store can have.
    pub(crate) fn topic_names(&self) -> impl Iterator<Item = &'static str> {
        self.config.topics.iter().map(|topic| topic.name).chain([IDLE, POSITIONS_TOPIC])
    }

    /// Notes the topics whose entry only a damaged journal had.
    pub(crate) fn note_lost_topics(&self) {
        let damage = self.oracle.get().damage.clone();
        if damage.iter().any(|one| one.path.file_stem().is_some_and(|stem| stem == "kseg-topics")) {
            return;
        }

        let read = |name| self.disk().names().read(&Path::new(ROOT).join(name), u64::MAX).ok().flatten();
        for journal in damage.iter().filter(|one| one.target == Target::Journal) {
            let mut files =
                Vec::from_iter(["kseg-topics.json", "kseg-topics.changes"].into_iter().filter_map(read));
            files.extend(read("kseg-manifest").map(valid_manifest));
            for name in self.topic_names() {
                let line = format!(r#"["{name}",{{"id":""#);
                let ids = positions_after(&journal.original, line.as_bytes())
                    .filter_map(|at| journal.original.get(at..at + ID_LEN));
                if ids
                    .last()
                    .is_some_and(|id| files.iter().all(|file| positions_after(file, id).next().is_none()))
                {
                    self.host.get().circumstances.lost_new_topics.insert(name);
                }
            }
        }
    }

    /// Removes both files of a crashed store's journal, and perhaps its manifest. `all` are the store's files.
    fn remove_journal(&self, rng: &mut Rng, all: &[(PathBuf, u64)]) {
        let disk = self.disk();
        let witness = rng.pick(&[None, None, Some("kseg-manifest")]);
        // A full disk can void the claim to the journal.
        let is_claimed = !self.host.get().circumstances.has_met_full_disk;
        let names = ["kseg-journal.0", "kseg-journal.1"].into_iter().chain(witness.filter(|_| is_claimed));

        self.reach(RarePath::Damage);
        self.reach(RarePath::LostJournal);
        for path in names.map(|name| Path::new(ROOT).join(name)) {
            let Ok(Some(bytes)) = disk.names().read(&path, u64::MAX) else { continue };
            let target = Target::of(&path);
            let extents = match target {
                Target::Journal => self.journal_extents(all, &bytes, Harm::Remove, false),
                _ => Vec::new(),
            };
            self.note(format_args!("DAMAGE Remove in {}: {extents:?}", path.display()));

            let is_removed = apply(&*disk, &path, &bytes, Harm::Remove).is_ok();
            let is_needed = extents.iter().any(|extent| self.is_only_journalled(all, extent));
            let oracle = &mut *self.oracle.get();
            let until = oracle.tick();
            // Only the manifest has the offsets that a repair reports.
            oracle.may_lack_claims |= path.ends_with("kseg-manifest");
            oracle.damage.push(Damage {
                path,
                target,
                harm: Harm::Remove,
                extents,
                until,
                is_live: false,
                is_at_end: true,
                must_be_refused: is_claimed && is_removed && is_needed,
                is_base_offset: false,
                original: bytes.into(),
            });
        }
    }

    /// Returns whether `extent` has durable records that its segments lack.
    fn is_only_journalled(&self, all: &[(PathBuf, u64)], extent: &Extent) -> bool {
        let (name, index) = extent.folder.rsplit_once('-').unwrap();
        let Some(topic) = self.config.topics.iter().find(|topic| topic.name == name) else { return false };
        let durable = self.oracle.get().durable_end(topic.name, index.parse().unwrap());

        let segments = all.iter().filter(|(path, _)| folder_of(path) == extent.folder);
        let last = segments.filter_map(|(path, _)| Some((base_of(path)?, path))).max();
        let stored = last.map_or(0, |(base, path)| {
            let bytes = self.disk().names().read(path, u64::MAX).ok().flatten().unwrap_or_default();
            batches(&bytes).last().map_or(base, |batch| batch.offsets.end)
        });
        stored.max(extent.offsets.start) < durable.min(extent.offsets.end)
    }

    /// Returns the contents of the frames that `harm` destroys. `all` are the store's files.
    fn journal_extents(&self, all: &[(PathBuf, u64)], file: &[u8], harm: Harm, is_live: bool) -> Vec<Extent> {
        let is_hit = |frame: &&Frame| match harm {
            Harm::FlipBit { at, .. } => frame.bytes.contains(&at),
            Harm::Truncate { len } => frame.padded_end() > len,
            Harm::Zero | Harm::Remove => true,
        };
        let frames = frames(file);
        if !is_live && frames.iter().rev().skip(1).any(|frame| is_hit(&frame)) {
            self.reach(RarePath::DamagedInnerFrame);
        }

        // A power loss can remove the `partition.metadata` of one partition, so any of the topic's files gives its name.
        let mut topics = Vec::new();
        for (path, _) in all.iter().filter(|(path, _)| path.ends_with("partition.metadata")) {
            let metadata = self.disk().names().read(path, u64::MAX).ok().flatten().unwrap_or_default();
            let Ok(metadata) = PartitionMetadata::parse(&metadata) else { continue };

            if let Some((name, index)) = folder_of(path).rsplit_once('-')
                && index.parse::<u32>().is_ok()
            {
                topics.push((metadata.topic_id, name.to_owned()));
            }
        }

        // It can also remove all folders of a new topic. The model knows every id except that of the positions.
        let has_positions = topics.iter().any(|(_, name)| POSITIONS_FOLDER.starts_with(name.as_str()));
        let name_of = |id| {
            let found = topics.iter().find(|(found, _)| *found == id).map(|(_, name)| name.clone());
            found.or_else(|| {
                match self.oracle.get().topic_ids().find(|(known, ..)| *known == id.to_string()) {
                    Some((_, name, exists)) => exists.then(|| name.to_owned()),
                    None => (!has_positions).then(|| POSITIONS_TOPIC.to_owned()),
                }
            })
        };

        let mut extents = Vec::new();
        for chunk in frames.iter().filter(is_hit).flat_map(|frame| &frame.chunks) {
            if let Some(name) = name_of(chunk.topic_id) {
                extents.push(Extent {
                    folder: format!("{name}-{}", chunk.partition),
                    offsets: chunk.offsets.clone(),
                    has_deletion: chunk.is_deletion,
                });
            }
        }

        // The process continues to commit to a file without a name or a header.
        if is_live && !matches!(harm, Harm::FlipBit { .. }) {
            let mut add =
                |folder, start| extents.push(Extent { folder, offsets: start..u64::MAX, has_deletion: true });
            add(POSITIONS_FOLDER.to_owned(), 0);
            for topic in &self.config.topics {
                for index in 0..topic.partitions {
                    add(format!("{}-{index}", topic.name), self.oracle.get().durable_end(topic.name, index));
                }
            }
        }
        extents
    }
}

fn choose_harm(rng: &mut Rng, bytes: &[u8], target: Target) -> Harm {
    let used = bytes.iter().rposition(|&byte| byte != 0).unwrap_or(0) as u64;
    let batches = batches(bytes);
    let frames = frames(bytes);

    // Headers are a small part of a segment, and no checksum covers their first fields.
    let at = match target {
        Target::Segment if !batches.is_empty() && rng.one_in(3) => {
            rng.pick(&batches).bytes.start + rng.u64(..27)
        }
        // Most of a frame is padding.
        Target::Journal if !frames.is_empty() && !rng.one_in(8) => {
            let frame = rng.pick(&frames);
            rng.u64(frame.bytes)
        }
        _ => rng.u64(..=used),
    };
    let flip = Harm::FlipBit { at, bit: rng.u8(..8) };
    let len = rng.pick(&[0, at]);
    rng.pick(&[flip, flip, flip, flip, Harm::Truncate { len }, Harm::Zero, Harm::Remove, Harm::Remove])
}

fn apply(disk: &dyn Backend, path: &Path, bytes: &[u8], harm: Harm) -> Result<(), IoError> {
    let write = |at, data: Vec<u8>| Op::Write { at, data: Bytes::from(data).into(), through: Through::No };
    let change = match harm {
        Harm::FlipBit { at, bit } => write(at, vec![bytes[at as usize] ^ 1 << bit]),
        Harm::Truncate { len } => Op::SetLen { len },
        Harm::Zero => write(0, vec![0; bytes.len()]),
        Harm::Remove => {
            disk.names().remove(path)?;
            return disk.names().sync_dir(path.parent().unwrap());
        }
    };

    let file = disk.open(path, OpenHow::Write)?;
    file.submit(change).wait().result?;
    file.submit(Op::Flush { metadata: true }).wait().result.map(drop)
}

fn folder_of(path: &Path) -> String {
    path.parent().and_then(Path::file_name).unwrap().to_str().unwrap().to_owned()
}

/// Returns the base offset of a segment that is part of its log.
fn base_of(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_suffix(".log")?.parse().ok()
}

/// Returns the base offsets and sizes of the segments after the one at `path`.
fn later_segments(path: &Path, all: &[(PathBuf, u64)]) -> Vec<(u64, u64)> {
    let siblings = all.iter().filter(|(other, _)| other.parent() == path.parent());
    let mut later: Vec<_> = siblings.filter_map(|(other, len)| Some((base_of(other)?, *len))).collect();

    later.retain(|(base, _)| base_of(path).is_some_and(|own| own < *base));
    later.sort_unstable();
    later
}

/// Returns the offsets between the intact batches around `harm`. The last segment can take later appends with it.
fn damaged_offsets(path: &Path, segment: &[u8], harm: Harm, next_base: Option<u64>) -> Range<u64> {
    let name = path.file_name().unwrap().to_str().unwrap();
    if name.contains(".cut") {
        return 0..0;
    }

    let base = name.split('.').next().unwrap().parse().unwrap_or(0);
    let end = next_base.unwrap_or(u64::MAX);
    let batches = batches(segment);
    let end_before =
        |at| batches.iter().rfind(|batch| batch.bytes.end <= at).map_or(base, |batch| batch.offsets.end);

    match harm {
        Harm::FlipBit { at, .. } => {
            let batch = batches.iter().find(|batch| batch.bytes.contains(&at));
            end_before(at)..batch.map_or(end, |batch| batch.offsets.end)
        }
        Harm::Truncate { len } => end_before(len)..end,
        Harm::Zero | Harm::Remove => base..end,
    }
}

/// Returns the position after each occurrence of `part`.
fn positions_after(bytes: &[u8], part: &[u8]) -> impl Iterator<Item = usize> {
    bytes.windows(part.len()).zip(part.len()..).filter(move |(window, _)| *window == part).map(|(_, end)| end)
}

/// Returns the frames of a manifest up to the first invalid one, which ends the file.
fn valid_manifest(mut file: Vec<u8>) -> Vec<u8> {
    const HEADER: usize = 16;
    const FIELDS: usize = 12;

    let end_of = |at: usize| {
        let len = u32::from_be_bytes(*file.get(at..at + FIELDS)?.last_chunk()?) as usize;
        let (frame, checksum) = file.get(at..at + FIELDS + len + 4)?.split_last_chunk()?;
        (kseg_format::crc32c_append(0, frame).to_be_bytes() == *checksum).then_some(at + frame.len() + 4)
    };
    let end = std::iter::successors(Some(HEADER), |&at| end_of(at)).last();
    file.truncate(end.unwrap_or(0));
    file
}
