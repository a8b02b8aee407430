//! The shared journal: commits to several partitions, checkpoints and replay.

mod atomic;
mod deletions;
mod dir;
mod dir_crashes;
mod kept;
mod store;
mod store_crashes;
mod tails;

use std::path::Path;

use kseg_io_backends::{Backend, Kind, Loss};

const ROOT: &str = "/data";
/// A journal size at which each of the two files holds three small frames.
const SMALL: u64 = 32 << 10;

/// Returns whether the journal's files have more than their headers.
fn has_frames(disk: &dyn Backend) -> bool {
    let names = disk.names().list(ROOT.as_ref()).unwrap();
    names.iter().any(|entry| entry.name.to_string_lossy().starts_with("kseg-journal.") && entry.len > 4096)
}

fn has_journal(disk: &dyn Backend) -> bool {
    let names = disk.names().list(ROOT.as_ref()).unwrap();
    names.iter().any(|entry| entry.name.to_string_lossy().starts_with("kseg-journal."))
}

/// Returns the names of the `.cut` files under `dir`.
fn cut_files(disk: &dyn Backend, dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in disk.names().list(dir).unwrap() {
        let name = entry.name.to_string_lossy().into_owned();
        if entry.kind == Kind::Dir {
            found.extend(cut_files(disk, &dir.join(name)));
        } else if name.contains(".cut") {
            found.push(name);
        }
    }
    found
}

/// Returns the loss patterns for a power loss at `call`. `cargo xtask nightly` asks for more.
pub(crate) fn losses(call: u64) -> Vec<Loss> {
    let mut losses = vec![Loss::Everything, Loss::Random(call)];
    if let Ok(count) = std::env::var("KSEG_LOSSES") {
        losses.extend([Loss::Names, Loss::Bytes]);
        losses.extend((1..count.parse().unwrap()).map(|n: u64| Loss::Random((n << 32) | call)));
    }
    losses
}
