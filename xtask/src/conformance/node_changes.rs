//! A seeded generator that removes, empties, swaps and duplicates the files and folders of a node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use fastrand::Rng;

use super::broker_node::{LOG_DIRS, METADATA_DIR};
use crate::shell;

/// The kinds that are chosen three times as often as the others.
const FREQUENT: &[&str] = &[
    "directory",
    "partition",
    "meta.properties",
    "partition.metadata",
    ".log",
    "metadata partition",
    "metadata .log",
    "metadata .checkpoint",
    "metadata quorum-state",
];

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    Remove,
    Empty,
    /// Removes one line from `meta.properties`.
    RemoveDirectoryId,
    SwapWith(PathBuf),
    /// Replaces the destination if it exists.
    CopyTo(PathBuf),
}

/// A change to a path relative to the node's root.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Change(pub(super) PathBuf, pub(super) Action);

/// Returns one to three changes to the node in `root`. No change touches the paths of another, so any subset can be
/// applied.
pub(super) fn generate(root: &Path, rng: &mut Rng) -> Result<Vec<Change>, String> {
    let found =
        shell::output(shell::command("find").arg(root).args(["-path", "*/disk-*", "-printf", "%P\n"]))?;
    let mut kinds = BTreeMap::<String, Vec<&Path>>::new();
    for path in found.lines().map(Path::new) {
        kinds.entry(kind(path)).or_default().push(path);
    }
    kinds.values_mut().for_each(|paths| paths.sort());
    if let Some(missing) = FREQUENT.iter().find(|kind| !kinds.contains_key(**kind)) {
        return Err(format!("{} has no {missing}", root.display()));
    }
    let weighted: Vec<&str> = kinds.keys().map(String::as_str).chain(FREQUENT.repeat(2)).collect();
    let (count, mut changes) = (rng.usize(1..=3), Vec::<Change>::new());
    while changes.len() < count {
        let peers = &kinds[weighted[rng.usize(..weighted.len())]];
        let [path, peer] = [(); 2].map(|()| peers[rng.usize(..peers.len())]);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let action = match rng.u8(..10) {
            _ if name == "meta.properties" && rng.u8(..4) == 0 => Action::RemoveDirectoryId,
            0..=1 => Action::Remove,
            2..=3 => Action::Empty,
            4..=5 => Action::SwapWith(peer.to_owned()),
            6 => Action::CopyTo(peer.to_owned()),
            7 => Action::CopyTo(peer.with_file_name(&*name)),
            8 if path.iter().count() == 2 => Action::CopyTo(Path::new(LOG_DIRS[rng.usize(..2)]).join(&*name)),
            8 => Action::CopyTo(peer.with_file_name(&*name)),
            _ => Action::CopyTo(path.with_file_name(format!("{name}{}", [".bak", "7"][rng.usize(..2)]))),
        };
        let change = Change(path.to_owned(), action);
        let paths: Vec<&Path> = changes.iter().chain([&change]).flat_map(Change::paths).collect();
        if paths.iter().all(|a| paths.iter().filter(|b| b.starts_with(a)).count() == 1) {
            changes.push(change);
        }
    }
    Ok(changes)
}

/// Classifies a path. Files that differ only in their offset have the same kind.
pub(super) fn kind(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let kind = match path.iter().count() {
        _ if LOG_DIRS.contains(&&*name) || name == METADATA_DIR => "directory",
        2 if name.ends_with(|c: char| c.is_ascii_digit()) => "partition",
        _ => name.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-'),
    };
    let metadata = path.iter().any(|part| part == "__cluster_metadata-0");
    format!("{}{kind}", if metadata { "metadata " } else { "" })
}

impl Change {
    fn paths(&self) -> Vec<&Path> {
        match &self.1 {
            Action::SwapWith(other) | Action::CopyTo(other) => vec![&self.0, other],
            _ => vec![&self.0],
        }
    }

    /// Returns whether `text` names a changed partition, or a changed path outside the partitions.
    pub(super) fn is_named_in(&self, text: &str) -> bool {
        // The source of a copy does not change.
        let changed = self.paths().into_iter().skip(matches!(self.1, Action::CopyTo(_)).into());
        changed.filter_map(|path| path.iter().take(2).last()?.to_str()).any(|name| text.contains(name))
    }

    pub(super) fn apply(&self, root: &Path) -> io::Result<()> {
        let path = root.join(&self.0);
        match &self.1 {
            Action::Remove => remove(&path),
            Action::Empty if path.is_dir() => remove(&path).and_then(|()| fs::create_dir(&path)),
            Action::Empty => fs::write(path, ""),
            Action::RemoveDirectoryId => {
                let text = fs::read_to_string(&path)?;
                let kept = text.split_inclusive('\n').filter(|line| !line.starts_with("directory.id"));
                fs::write(path, kept.collect::<String>())
            }
            Action::SwapWith(other) => {
                let (other, spare) = (root.join(other), root.join("spare"));
                [(&path, &spare), (&other, &path), (&spare, &other)]
                    .iter()
                    .try_for_each(|(a, b)| fs::rename(a, b))
            }
            Action::CopyTo(other) => {
                let other = root.join(other);
                if other.exists() {
                    remove(&other)?;
                }
                shell::output(shell::command("cp").arg("-a").arg(path).arg(other))
                    .map(drop)
                    .map_err(io::Error::other)
            }
        }
    }
}

fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}
