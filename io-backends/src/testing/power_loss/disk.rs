//! The model of durable state and unsynced changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::backend::RawFile;
use crate::op::{Op, Through};
use crate::testing::power_loss::Loss;

/// The size in bytes of an atomic device write.
pub(super) const SECTOR: usize = 512;

/// An inode of a [`Disk`].
pub(super) type Id = usize;

/// The sectors of a mapped file that a power loss can fill with arbitrary data.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Sectors {
    All,
    Changed,
}

/// All inodes ever created, indexed by number. The root is inode 0.
#[derive(Debug)]
pub(super) struct Disk {
    nodes: Vec<Node>,
}

#[derive(Debug)]
enum Node {
    Dir(Dir),
    File(File),
}

#[derive(Debug, Default)]
struct Dir {
    now: BTreeMap<OsString, Id>,
    durable: BTreeMap<OsString, Id>,
    /// Changes since the last sync. Each is atomic, and a prefix of them survives a power loss.
    pending: Vec<Vec<(OsString, Option<Id>)>>,
}

pub(super) struct File {
    handle: Arc<dyn RawFile>,
    durable: Vec<u8>,
    pending: Vec<Change>,
    /// Length with everything pending applied.
    len: u64,
    /// The bytes that have space. Holes between them count as allocated.
    allocated: Range<u64>,
    mapped: bool,
    /// The sectors that are clean in the cache although a sync failed to write them.
    unwritten: BTreeSet<u64>,
    /// The sectors of `unwritten` that lay past the durable end of the file when the sync failed.
    unallocated: BTreeSet<u64>,
    /// The evicted sectors that the device never received. As on ext4, reading them fails.
    unreadable: BTreeSet<u64>,
}

enum Change {
    Write {
        at: u64,
        bytes: Vec<u8>,
        /// Whether the write extended the file.
        grew: bool,
        /// Whether the write was durable without a separate sync.
        through: bool,
    },
    Len {
        len: u64,
        shrank: bool,
    },
}

impl Disk {
    pub(super) fn new() -> Self {
        Disk { nodes: vec![Node::Dir(Dir::default())] }
    }

    pub(super) fn find(&self, path: &Path) -> Option<Id> {
        parts(path).iter().try_fold(0, |dir, name| match &self.nodes[dir] {
            Node::Dir(dir) => dir.now.get(*name).copied(),
            Node::File(_) => None,
        })
    }

    pub(super) fn used_space(&self) -> u64 {
        self.space_of(0)
    }

    pub(super) fn space_of(&self, id: Id) -> u64 {
        match &self.nodes[id] {
            Node::Dir(dir) => dir.now.values().map(|&id| self.space_of(id)).sum(),
            Node::File(file) => file.used_space(),
        }
    }

    pub(super) fn used_inodes(&self) -> u64 {
        self.inodes_of(0)
    }

    fn inodes_of(&self, id: Id) -> u64 {
        match &self.nodes[id] {
            Node::Dir(dir) => 1 + dir.now.values().map(|&id| self.inodes_of(id)).sum::<u64>(),
            Node::File(_) => 1,
        }
    }

    pub(super) fn file_mut(&mut self, id: Id) -> &mut File {
        match &mut self.nodes[id] {
            Node::File(file) => file,
            Node::Dir(_) => unreachable!("a handle's inode is a file"),
        }
    }

    /// Returns the parent directory and file name of `path`, or `None` if it has no existing parent.
    fn place(&mut self, path: &Path) -> Option<(&mut Dir, OsString)> {
        let name = parts(path).last()?.to_os_string();
        let above = normal(path).parent().map(Path::to_path_buf).unwrap_or_default();
        let id = self.find(&above)?;
        match &mut self.nodes[id] {
            Node::Dir(dir) => Some((dir, name)),
            Node::File(_) => None,
        }
    }

    fn add(&mut self, path: &Path, node: Node) -> Option<Id> {
        let id = self.nodes.len();
        let (dir, name) = self.place(path)?;
        dir.change(vec![(name, Some(id))]);
        self.nodes.push(node);
        Some(id)
    }

    /// Creates a directory and its missing ancestors.
    pub(super) fn make_dir(&mut self, path: &Path) {
        let path = normal(path);
        let mut above: Vec<&Path> = path.ancestors().collect();
        above.reverse();
        for dir in above {
            if self.find(dir).is_none() {
                self.add(dir, Node::Dir(Dir::default()));
            }
        }
    }

    pub(super) fn make_file(&mut self, path: &Path, handle: Arc<dyn RawFile>) -> Option<Id> {
        self.add(path, Node::File(File::new(handle, Vec::new())))
    }

    pub(super) fn add_file(&mut self, path: &Path, handle: Arc<dyn RawFile>, contents: Vec<u8>) {
        self.add(path, Node::File(File::new(handle, contents)));
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) {
        let Some(id) = self.find(from) else { return };
        if normal(from) == normal(to) {
            return;
        }
        let (above, to_above) = (normal(from), normal(to));
        let same = above.parent() == to_above.parent();
        let Some((dir, old)) = self.place(from) else { return };
        if same {
            let new = to.file_name().unwrap_or_default().to_os_string();
            dir.change(vec![(old, None), (new, Some(id))]);
            return;
        }
        dir.change(vec![(old, None)]);
        if let Some((dir, new)) = self.place(to) {
            dir.change(vec![(new, Some(id))]);
        }
    }

    pub(super) fn unlink(&mut self, path: &Path) {
        if self.find(path).is_some()
            && let Some((dir, name)) = self.place(path)
        {
            dir.change(vec![(name, None)]);
        }
    }

    /// Removes a directory recursively, recording each entry as a separate change.
    pub(super) fn unlink_all(&mut self, path: &Path) {
        let Some(id) = self.find(path) else { return };
        let names: Vec<OsString> = match &self.nodes[id] {
            Node::Dir(dir) => dir.now.keys().cloned().collect(),
            Node::File(_) => Vec::new(),
        };
        for name in names {
            self.unlink_all(&path.join(name));
        }
        self.unlink(path);
    }

    pub(super) fn sync_dir(&mut self, path: &Path) {
        if let Some(id) = self.find(path)
            && let Node::Dir(dir) = &mut self.nodes[id]
        {
            dir.sync();
        }
    }

    pub(super) fn flush(&mut self, id: Id, metadata: bool) {
        if let Node::File(file) = &mut self.nodes[id] {
            file.flush(metadata);
        }
    }

    /// Discards the pending writes of a file, but keeps their effect on its length.
    pub(super) fn fail_flush(&mut self, id: Id) {
        let Node::File(file) = &mut self.nodes[id] else { return };
        for change in &mut file.pending {
            if let Change::Write { at, bytes, grew, through: false } = change {
                let end = *at + bytes.len() as u64;
                file.unwritten
                    .extend(sectors(&(*at..end)).filter(|sector| sector * (SECTOR as u64) < file.len));
                *change = Change::Write { at: end, bytes: Vec::new(), grew: *grew, through: false };
            }
        }
        file.unallocated.extend(file.unwritten.range(file.durable.len().div_ceil(SECTOR) as u64..));
    }

    /// Makes all pending changes durable.
    pub(super) fn settle(&mut self) {
        for node in &mut self.nodes {
            match node {
                Node::Dir(dir) => dir.sync(),
                Node::File(file) => file.flush(true),
            }
        }
    }

    /// Returns the directories (`None`) and files that survive a power loss, parents first.
    pub(super) fn after(&self, loss: Loss, scrambled: Sectors) -> Vec<(PathBuf, Option<Vec<u8>>)> {
        let mut choice = Choice::of(loss);
        let mut found = Vec::new();
        let mut next = vec![(PathBuf::from("/"), 0)];
        while let Some((path, id)) = next.pop() {
            match &self.nodes[id] {
                Node::Dir(dir) => {
                    for (name, id) in dir.after(&mut choice) {
                        next.push((path.join(name), id));
                    }
                    if id != 0 {
                        found.push((path, None));
                    }
                }
                Node::File(file) => found.push((path, Some(file.after(&mut choice, scrambled)))),
            }
        }
        found
    }
}

impl Dir {
    fn change(&mut self, change: Vec<(OsString, Option<Id>)>) {
        apply(&mut self.now, &change);
        self.pending.push(change);
    }

    fn sync(&mut self) {
        for change in self.pending.drain(..) {
            apply(&mut self.durable, &change);
        }
    }

    fn after(&self, choice: &mut Choice) -> BTreeMap<OsString, Id> {
        let mut names = self.durable.clone();
        for change in &self.pending[..choice.names(self.pending.len())] {
            apply(&mut names, change);
        }
        names
    }
}

fn apply(names: &mut BTreeMap<OsString, Id>, change: &[(OsString, Option<Id>)]) {
    for (name, id) in change {
        match id {
            Some(id) => names.insert(name.clone(), *id),
            None => names.remove(name),
        };
    }
}

/// Returns the size of the sectors that hold `bytes`.
fn space_for(bytes: &Range<u64>) -> u64 {
    let sectors = bytes.end.div_ceil(SECTOR as u64) - bytes.start / SECTOR as u64;
    sectors.saturating_mul(SECTOR as u64)
}

impl File {
    fn new(handle: Arc<dyn RawFile>, contents: Vec<u8>) -> Self {
        let len = contents.len() as u64;
        File {
            handle,
            durable: contents,
            pending: Vec::new(),
            len,
            allocated: 0..len,
            mapped: false,
            unwritten: BTreeSet::new(),
            unallocated: BTreeSet::new(),
            unreadable: BTreeSet::new(),
        }
    }

    pub(super) fn needed_space(&self, op: &Op) -> u64 {
        space_for(&self.allocated_after(op)).saturating_sub(self.used_space())
    }

    fn used_space(&self) -> u64 {
        space_for(&self.allocated)
    }

    /// Records the space that a successful `op` has taken or released.
    pub(super) fn allocate(&mut self, op: &Op) {
        self.allocated = self.allocated_after(op);
    }

    fn allocated_after(&self, op: &Op) -> Range<u64> {
        let Range { start, end } = self.allocated;
        let added = match op {
            Op::Write { at, data, .. } if !data.is_empty() => *at..at.saturating_add(data.len()),
            Op::Reserve { range, .. } if !range.is_empty() => range.clone(),
            Op::SetLen { len } if *len <= start => return 0..0,
            Op::SetLen { len } => return start..end.min(*len),
            _ => return start..end,
        };

        if start == end { added } else { start.min(added.start)..end.max(added.end) }
    }

    pub(super) fn write(&mut self, at: u64, bytes: Vec<u8>, through: bool) {
        let end = at + bytes.len() as u64;
        let grew = end > self.len && !bytes.is_empty();
        if grew {
            self.len = end;
        }
        self.pending.push(Change::Write { at, bytes, grew, through });
        // A write makes its whole sectors dirty again.
        for sector in sectors(&(at..end)) {
            self.unallocated.remove(&sector);
            self.unreadable.remove(&sector);
            if self.unwritten.remove(&sector) {
                let at = sector * SECTOR as u64;
                self.pending.push(Change::Write { at, bytes: self.cached(at, SECTOR), grew: false, through });
            }
        }
    }

    fn cached(&self, at: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        let count = self.handle.read_at(&mut bytes, at).unwrap_or(0);
        bytes.truncate(count);
        bytes
    }

    /// Returns whether the cache has bytes in `range` that the device lacks.
    pub(super) fn has_unwritten(&self, range: &Range<u64>) -> bool {
        let is_dirty = |change: &Change| match change {
            Change::Write { at, bytes, through: false, .. } => {
                *at < range.end && range.start < at + bytes.len() as u64 && !bytes.is_empty()
            }
            _ => false,
        };
        self.pending.iter().any(is_dirty) || self.unwritten.range(sectors(range)).next().is_some()
    }

    pub(super) fn has_unreadable(&self, range: &Range<u64>) -> bool {
        self.unreadable.range(sectors(range)).next().is_some()
    }

    /// Replaces the cached contents of the unwritten sectors in `range` with those on the device.
    pub(super) fn evict(&mut self, range: &Range<u64>) {
        // Linux does not evict pages that are mapped.
        if self.mapped {
            return;
        }
        for sector in self.unwritten.range(sectors(range)).copied().collect::<Vec<_>>() {
            self.unwritten.remove(&sector);
            if self.unallocated.remove(&sector) {
                self.unreadable.insert(sector);
            }
            let at = sector * SECTOR as u64;
            let mut bytes: Vec<u8> = self.durable.iter().skip(at as usize).take(SECTOR).copied().collect();
            bytes.resize(SECTOR.min((self.len - at) as usize), 0);
            let written = self.handle.write(at, Bytes::from(bytes).into(), Through::No);
            written.result.expect("overwriting an in-memory file cannot fail");
        }
    }

    pub(super) fn set_len(&mut self, len: u64) {
        let shrank = len < self.len;
        self.len = len;
        for set in [&mut self.unwritten, &mut self.unallocated, &mut self.unreadable] {
            set.retain(|sector| sector * (SECTOR as u64) < len);
        }
        self.pending.push(Change::Len { len, shrank });
    }

    pub(super) fn grow(&mut self, len: u64) {
        if len > self.len {
            self.set_len(len);
        }
    }

    pub(super) fn map(&mut self) {
        self.mapped = true;
    }

    /// Makes pending changes durable. Trailing truncations are included only if `metadata` is set.
    pub(super) fn flush(&mut self, metadata: bool) {
        let shrank = |change: &Change| matches!(change, Change::Len { shrank: true, .. });
        let shrinks = self.pending.iter().rev().take_while(|change| shrank(change)).count();
        let until = if metadata { self.pending.len() } else { self.pending.len() - shrinks };
        let rest = self.pending.split_off(until);
        let mut image = Image::new(std::mem::take(&mut self.durable));
        for change in std::mem::replace(&mut self.pending, rest) {
            image.apply(&change, &mut Choice::All);
        }
        self.durable = image.finish();
        // No store through a map reaches an empty file, so the file can be reused.
        self.mapped &= self.len > 0 || !self.pending.is_empty();
        if self.mapped && self.unwritten.is_empty() {
            // A sync also saves stores through a map.
            let _ = self.handle.read_at(&mut self.durable, 0);
        }
    }

    fn after(&self, choice: &mut Choice, scrambled: Sectors) -> Vec<u8> {
        let mut image = Image::new(self.durable.clone());
        for change in &self.pending {
            image.apply(change, choice);
        }
        let mut bytes = image.finish();
        if self.mapped {
            let mut now = vec![0; bytes.len()];
            // If the current file is shorter, the rest stays zero.
            let _ = self.handle.read_at(&mut now, 0);
            for (old, now) in bytes.chunks_mut(SECTOR).zip(now.chunks(SECTOR)) {
                if scrambled == Sectors::All || old != now {
                    choice.mapped(old, now);
                }
            }
        }
        bytes
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").field("len", &self.len).field("pending", &self.pending.len()).finish()
    }
}

/// A file's contents while changes are replayed. Bytes past `len` are stored but not visible.
struct Image {
    bytes: Vec<u8>,
    len: usize,
}

impl Image {
    fn new(bytes: Vec<u8>) -> Self {
        let len = bytes.len();
        Image { bytes, len }
    }

    fn apply(&mut self, change: &Change, choice: &mut Choice) {
        match change {
            Change::Len { len, shrank } => {
                if choice.len() {
                    self.len = *len as usize;
                    if *shrank {
                        self.bytes.truncate(self.len);
                    }
                }
            }
            Change::Write { at, bytes, grew, through } => {
                let at = *at as usize;
                let end = at + bytes.len();
                if *grew && (*through || choice.len()) {
                    self.len = self.len.max(end);
                }
                let mut from = at;
                while from < end {
                    let to = end.min((from / SECTOR + 1) * SECTOR);
                    if *through || choice.bytes() {
                        if self.bytes.len() < to {
                            self.bytes.resize(to, 0);
                        }
                        self.bytes[from..to].copy_from_slice(&bytes[from - at..to - at]);
                    }
                    from = to;
                }
            }
        }
    }

    fn finish(self) -> Vec<u8> {
        // Unoptimized, `resize` is slow for a preallocated file.
        let mut contents = vec![0; self.len];
        let written = self.bytes.len().min(self.len);
        contents[..written].copy_from_slice(&self.bytes[..written]);
        contents
    }
}

/// A policy that selects which pending changes survive.
enum Choice {
    /// All changes survive, as in a sync.
    All,
    Of(Loss, SplitMix64),
}

impl Choice {
    fn of(loss: Loss) -> Self {
        let seed = if let Loss::Random(seed) = loss { seed } else { 0 };
        Choice::Of(loss, SplitMix64(seed))
    }

    /// Returns how many of a directory's `pending` changes survive, oldest first.
    fn names(&mut self, pending: usize) -> usize {
        match self {
            Choice::All | Choice::Of(Loss::Nothing | Loss::Bytes, _) => pending,
            Choice::Of(Loss::Everything | Loss::Names, _) => 0,
            Choice::Of(Loss::Random(_), numbers) => (numbers.next() % (pending as u64 + 1)) as usize,
        }
    }

    fn len(&mut self) -> bool {
        match self {
            Choice::All | Choice::Of(Loss::Nothing | Loss::Names | Loss::Bytes, _) => true,
            Choice::Of(Loss::Everything, _) => false,
            Choice::Of(Loss::Random(_), numbers) => numbers.one_in(2),
        }
    }

    fn bytes(&mut self) -> bool {
        match self {
            Choice::All | Choice::Of(Loss::Nothing | Loss::Names, _) => true,
            Choice::Of(Loss::Everything | Loss::Bytes, _) => false,
            Choice::Of(Loss::Random(_), numbers) => numbers.one_in(2),
        }
    }

    /// Picks the surviving contents of a mapped sector from its on-disk (`old`) and in-memory (`now`)
    /// versions.
    fn mapped(&mut self, old: &mut [u8], now: &[u8]) {
        let Choice::Of(loss, numbers) = self else { return };
        match loss {
            Loss::Everything => {}
            Loss::Nothing | Loss::Names => old.copy_from_slice(now),
            Loss::Bytes => old.fill_with(|| numbers.next() as u8),
            Loss::Random(_) => match numbers.next() % 4 {
                0 => {}
                1 => old.fill(0),
                2 => old.fill_with(|| numbers.next() as u8),
                _ => old.copy_from_slice(now),
            },
        }
    }
}

/// A seeded pseudorandom number generator.
pub(super) struct SplitMix64(pub(super) u64);

impl SplitMix64 {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn one_in(&mut self, many: u64) -> bool {
        self.next().is_multiple_of(many)
    }
}

/// Returns the numbers of the sectors that overlap `range`.
fn sectors(range: &Range<u64>) -> Range<u64> {
    if range.is_empty() { 0..0 } else { range.start / SECTOR as u64..range.end.div_ceil(SECTOR as u64) }
}

/// Returns the normalised components of `path`, starting at the root.
fn parts(path: &Path) -> Vec<&OsStr> {
    let mut parts = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => parts.push(name),
            Component::ParentDir => drop(parts.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    parts
}

fn normal(path: &Path) -> PathBuf {
    parts(path).iter().collect()
}
