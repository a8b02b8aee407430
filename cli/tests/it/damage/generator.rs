//! A seeded generator of file damage. `cargo xtask conformance` includes this module and its siblings.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use fastrand::Rng;

use super::oracle::{self, Batch, HEADER, Role};

/// A step of the workload. Producer 0 is idempotent, and producers 1 and 2 are transactional.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    /// Sends a batch of [`RECORDS`] values of this size.
    Send(usize, usize),
    End(usize, Role),
}

pub(crate) const RECORDS: usize = 3;

/// The topic configuration with which each large batch of the workload starts a segment.
pub(crate) const CONFIG: [(&str, &str); 3] =
    [("internal.segment.bytes", "6000"), ("index.interval.bytes", "100"), ("segment.index.bytes", "4096")];

/// Returns a workload of three segments. Transactions interleave and span segments. Each producer alternates
/// between aborting and committing, so dropping a marker changes the outcome of a transaction.
pub(crate) fn workload() -> Vec<Step> {
    let [plain, a, b] = [0, 1, 2].map(|producer| Step::Send(producer, 20));
    let (commit, abort) = (|p| Step::End(p, Role::Commit), |p| Step::End(p, Role::Abort));
    let segment =
        [Step::Send(0, 1000), a, b, plain, abort(1), a, commit(2), commit(1), b, abort(2), a, plain];
    [segment.repeat(3), vec![abort(1), plain]].concat()
}

/// The file to damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// A batch in a segment.
    Log(Segment, Role),
    /// An index, by extension.
    Index(Segment, &'static str),
    Snapshot,
    /// A text file, by name.
    Text(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Segment {
    Sealed,
    Active,
}

/// The change to the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Flips a bit in this byte range of a header or index entry.
    FlipField(usize, usize),
    FlipBody,
    Truncate,
    Zero,
    Garbage,
    Append,
    Delete,
}

impl Target {
    /// Returns the field boundaries of the header or index entry.
    fn fields(self) -> &'static [usize] {
        match self {
            Target::Log(..) => &[0, 8, 12, 16, 17, 21, 23, 27, 35, 43, 51, 53, 57, HEADER],
            Target::Index(_, "index") => &[0, 4, 8],
            Target::Index(_, "timeindex") => &[0, 8, 12],
            Target::Index(..) => &[0, 2, 10, 18, 26, 34],
            Target::Snapshot => &[0, 2, 6, 10],
            Target::Text(_) => &[0, 1],
        }
    }

    /// Returns every fault that applies to this target.
    pub(crate) fn cases(self) -> impl Iterator<Item = (Target, Fault)> {
        let mut faults: Vec<_> = self.fields().windows(2).map(|f| Fault::FlipField(f[0], f[1])).collect();
        faults.extend([Fault::Truncate, Fault::Zero, Fault::Garbage]);
        if !matches!(self, Target::Index(..)) {
            faults.push(Fault::FlipBody);
        }
        if !matches!(self, Target::Log(_, Role::Commit | Role::Abort)) {
            faults.extend([Fault::Append, Fault::Delete]);
        }
        faults.into_iter().map(move |fault| (self, fault))
    }
}

/// Returns every fault for every kind of file in a partition.
pub(crate) fn cases() -> Vec<(Target, Fault)> {
    let mut targets =
        vec![Target::Snapshot, Target::Text("leader-epoch-checkpoint"), Target::Text("partition.metadata")];
    for segment in [Segment::Sealed, Segment::Active] {
        targets.extend([Role::Data, Role::Commit, Role::Abort].map(|role| Target::Log(segment, role)));
        targets.extend(["index", "timeindex", "txnindex"].map(|kind| Target::Index(segment, kind)));
    }
    targets.into_iter().flat_map(Target::cases).collect()
}

/// An applied fault.
pub(crate) struct Damage {
    pub(crate) target: Target,
    pub(crate) fault: Fault,
    pub(crate) file: PathBuf,
    /// The bytes from the start of the first damaged batch, entry or file through the first changed byte.
    pub(crate) position: Range<usize>,
    /// The partition's batches before the fault.
    pub(crate) original: Vec<Batch>,
    /// The base offsets of the batches that changed or disappeared.
    pub(crate) damaged: Vec<i64>,
}

/// Damages one file in `folder`.
pub(crate) fn apply(folder: &Path, (target, fault): (Target, Fault), rng: &mut Rng) -> Damage {
    let original = oracle::batches(folder).expect("a healthy partition");
    let mut choose = |segment| {
        let mut logs = oracle::files(folder, "log");
        logs.pop().filter(|_| segment == Segment::Active).or_else(|| rng.choice(logs)).expect("a segment")
    };
    let file = match target {
        Target::Log(segment, _) => choose(segment),
        Target::Index(segment, kind) => choose(segment).with_extension(kind),
        Target::Snapshot => rng.choice(oracle::files(folder, "snapshot")).expect("a snapshot"),
        Target::Text(name) => folder.join(name),
    };
    let before = fs::read(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    let header = *target.fields().last().expect("fields");
    let unit = match target {
        Target::Log(_, role) => {
            // No checksum covers the base offset. Raising the last one looks like a compaction gap.
            let eligible = &original[..original.len() - usize::from(fault == Fault::FlipField(0, 8))];
            let batches: Vec<_> = eligible.iter().filter(|b| b.file == file && b.role == role).collect();
            rng.choice(batches).expect("a batch").span.clone()
        }
        Target::Index(..) => {
            // Zeroing the last entry looks like preallocation.
            let used = before.chunks(header).take_while(|entry| entry.iter().any(|&b| b != 0)).count();
            let start = header * rng.usize(..(used - usize::from(fault == Fault::Zero)).max(1));
            start..start + header
        }
        // A text file is valid without its final newline, or with a shorter last number.
        Target::Text(_) if fault == Fault::Truncate => {
            0..before.iter().rposition(|&b| b == b' ').unwrap_or(2)
        }
        Target::Snapshot | Target::Text(_) => 0..before.len(),
    };
    let mut after = before.clone();
    while after == before || is_plausible(&original, &file, &after, unit.start, (target, fault)) {
        after.clone_from(&before);
        mutate(&mut after, unit.clone(), (target, fault), rng);
    }
    if fault == Fault::Delete { fs::remove_file(&file) } else { fs::write(&file, &after) }.expect("damage");

    let changed = before.iter().zip(&after).take_while(|(a, b)| a == b).count();
    let damaged: Vec<_> =
        original.iter().filter(|b| b.file == file && after.get(b.span.clone()) != Some(&b.bytes)).collect();
    let start = match target {
        Target::Log(..) => damaged.first().map_or(changed, |batch| batch.span.start),
        // Bytes after preallocated space make its first zero entry invalid.
        Target::Index(..) if fault == Fault::Append => {
            before.iter().rposition(|&b| b != 0).map_or(0, |last| (last + 1).next_multiple_of(header))
        }
        Target::Index(..) => changed - changed % header,
        Target::Snapshot | Target::Text(_) => 0,
    };
    let damaged = damaged.iter().map(|batch| batch.offsets.start).collect();
    Damage { target, fault, file, position: start..changed + 1, original, damaged }
}

/// Returns whether a changed field has no checksum and a value that a healthy file could have.
fn is_plausible(log: &[Batch], file: &Path, after: &[u8], start: usize, case: (Target, Fault)) -> bool {
    let epoch = |batch: &[u8]| i32::from_be_bytes(batch[12..16].try_into().expect("a header"));
    match case {
        // A leader epoch between those of its neighbours looks like a wrong or lagging checkpoint.
        (Target::Log(..), Fault::FlipField(12, 16)) => {
            let n = log.iter().position(|b| b.file == file && b.span.start == start).expect("a batch");
            let lowest = epoch(&log[n.saturating_sub(1)].bytes);
            let highest = log.get(n + 1).map_or(lowest + 10_000, |next| epoch(&next.bytes));
            (lowest..=highest).contains(&epoch(&after[start..]))
        }
        // A last stable offset in an earlier segment only makes a broker search further.
        (Target::Index(_, "txnindex"), Fault::FlipField(26, 34)) => {
            let first = log.iter().find(|b| b.file.file_stem() == file.file_stem()).expect("a batch");
            let stable = i64::from_be_bytes(after[start + 26..start + 34].try_into().expect("an entry"));
            (0..first.offsets.start).contains(&stable)
        }
        _ => false,
    }
}

/// Applies a fault to the batch, entry or file that occupies `unit`.
fn mutate(bytes: &mut Vec<u8>, unit: Range<usize>, (target, fault): (Target, Fault), rng: &mut Rng) {
    let body = unit.start + target.fields().last().expect("fields");
    let range = match target {
        Target::Index(..) => unit.clone(),
        _ => {
            let start = rng.choice(unit.clone()).unwrap_or(0);
            start..bytes.len().min(start + rng.usize(4..400))
        }
    };
    // These files have no checksum. Another digit, or another offset in the same batch, would be valid.
    let bit = 1
        << match target {
            Target::Text(_) => 7,
            Target::Index(_, "index" | "timeindex") => rng.u8(2..8),
            _ => rng.u8(..8),
        };
    let non_ascii = if matches!(target, Target::Text(_)) { bit } else { 0 };
    match fault {
        Fault::FlipField(start, end) => bytes[unit.start + rng.usize(start..end)] ^= bit,
        Fault::FlipBody => bytes[rng.usize(body..unit.end)] ^= bit,
        Fault::Truncate => bytes.truncate(rng.usize(unit.start + 1..unit.end)),
        Fault::Zero => bytes[range].fill(0),
        Fault::Garbage => {
            rng.fill(&mut bytes[range.clone()]);
            bytes[range].iter_mut().for_each(|byte| *byte |= non_ascii);
        }
        Fault::Append => bytes.extend((0..rng.usize(4..200)).map(|_| rng.u8(1..) | non_ascii)),
        Fault::Delete => bytes.clear(),
    }
}
