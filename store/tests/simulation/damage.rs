//! Changing and removing the store's files, and working out which records that can cost.

use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use fastrand::Rng;
use kseg_io_backends::{Backend, IoError, Op, OpenHow, Through};

use crate::coverage::RarePath;
use crate::host::files;
use crate::plan::Choose;
use crate::run::{ROOT, Run};

const POSITIONS_FOLDER: &str = "__kseg_positions-0";

#[derive(Clone, Debug)]
pub(crate) struct Damage {
    pub(crate) path: PathBuf,
    pub(crate) target: Target,
    pub(crate) harm: Harm,
    /// The offsets of the damaged batches of a segment.
    pub(crate) offsets: Range<u64>,
    is_base_offset: bool,
    /// Whether a recovery may since have truncated the partition there, as its documentation allows.
    pub(crate) may_truncate: bool,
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

        if path.contains("kseg-journal") {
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
    pub(crate) fn is_in(&self, folder: &str) -> bool {
        self.path.parent().is_some_and(|parent| parent.ends_with(folder))
    }
}

impl Run {
    /// Damages a random file. The store's promises cover one file, so further damage is limited to segments.
    pub(crate) fn damage_a_file(&self, rng: &mut Rng) {
        use Target::{Index, Journal, Metadata, Positions, Segment};

        let earlier = self.oracle.get().damage.clone();
        let target = match earlier[..] {
            [] => {
                rng.pick(&[Segment, Segment, Segment, Segment, Positions, Journal, Index, Metadata, Metadata])
            }
            [Damage { target: Segment, is_base_offset: false, .. }] => Segment,
            _ => return,
        };

        let disk = self.disk();
        let mut candidates = files(&*disk, Path::new(ROOT)).unwrap_or_default();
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
        let (path, _) = rng.pick(&candidates);
        let Ok(Some(bytes)) = disk.names().read(&path, u64::MAX) else { return };

        let harm = choose_harm(rng, &bytes, target);
        let is_base_offset = matches!(harm, Harm::FlipBit { at, .. }
            if batches(&bytes).iter().any(|batch| (batch.bytes.start..batch.bytes.start + 8).contains(&at)));
        // No checksum covers a base offset. Next to a gap or to other damage, nothing contradicts a wrong one.
        let has_gaps = target == Positions || path.to_str().unwrap().contains("/table-");
        if is_base_offset && (has_gaps || !earlier.is_empty()) {
            return;
        }

        let offsets = if target == Segment { damaged_offsets(&path, &bytes, harm) } else { 0..0 };
        self.note(format_args!("DAMAGE {harm:?} in {}, offsets {offsets:?}", path.display()));
        self.reach(RarePath::Damage);
        if self.oracle.get().healthy_since > 0 {
            self.reach(RarePath::RepeatedDamage);
        }
        self.oracle.get().damage.push(Damage {
            path: path.clone(),
            target,
            harm,
            offsets,
            is_base_offset,
            may_truncate: false,
        });

        // It fails if the power is cut or the disk is full.
        if let Err(error) = apply(&*disk, &path, &bytes, harm) {
            self.note(format_args!("  the damage may be incomplete: {error}"));
        }
    }
}

fn choose_harm(rng: &mut Rng, bytes: &[u8], target: Target) -> Harm {
    let used = bytes.iter().rposition(|&byte| byte != 0).unwrap_or(0) as u64;
    let batches = batches(bytes);

    // Headers are a small part of a segment, and no checksum covers their first fields.
    let at = match target {
        Target::Segment if !batches.is_empty() && rng.one_in(3) => {
            rng.pick(&batches).bytes.start + rng.u64(..27)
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

#[derive(Clone)]
struct Batch {
    bytes: Range<u64>,
    offsets: Range<u64>,
}

/// Returns the whole batches at the start of a segment.
fn batches(segment: &[u8]) -> Vec<Batch> {
    let number = |bytes: &[u8]| bytes.iter().fold(0, |number, &byte| number << 8 | u64::from(byte));
    let mut found = Vec::new();
    let mut at = 0;

    while let Some(header) = segment.get(at as usize..at as usize + 61).filter(|header| header[16] == 2) {
        let base = number(&header[..8]);
        let end = at + 12 + number(&header[8..12]);
        found.push(Batch { bytes: at..end, offsets: base..base.saturating_add(number(&header[23..27]) + 1) });
        at = end;
    }
    found
}

/// Returns the offsets that `harm` destroys. A segment that is cut or removed can also take later appends with it.
fn damaged_offsets(path: &Path, segment: &[u8], harm: Harm) -> Range<u64> {
    let name = path.file_name().unwrap().to_str().unwrap();
    let base = name.split('.').next().unwrap().parse().unwrap_or(0);
    let batches = batches(segment);
    let end_before =
        |at| batches.iter().rfind(|batch| batch.bytes.end <= at).map_or(base, |batch| batch.offsets.end);

    match harm {
        Harm::FlipBit { at, .. } => {
            let batch = batches.iter().find(|batch| batch.bytes.contains(&at));
            batch.map_or(end_before(at)..u64::MAX, |batch| batch.offsets.clone())
        }
        Harm::Truncate { len } => end_before(len)..u64::MAX,
        Harm::Zero | Harm::Remove => base..u64::MAX,
    }
}
