//! Damages or removes a file in a copy of what a killed process has left, and requires all synced records or an error.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Batches, Offset};
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::internal::own_files::PENDING;

use super::model::read;
use super::repairs::{FOLDER, repair};
use super::{Kind, Life, below};

const SECTOR: usize = 512;

/// A limit of the guarantees, which `docs/simulation.md` lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Excuse {
    /// A damaged file decides whether an interrupted compaction is finished.
    DamagedSwap,
    /// An interrupted truncation inside a batch has left the earlier records of that batch only in a file that is then removed.
    LostPendingFile,
}

/// Compares a damaged copy with an intact one. The records in `durable` were synced, and not deleted.
///
/// Returns the excuse for a difference, if there is one.
pub(super) fn check(disk: &PowerLoss, kind: Kind, durable: Range<Offset>) -> Option<Excuse> {
    let damaged = Arc::new(disk.after(Loss::Nothing));
    let path = choose_file(&damaged, kind)?;
    damage(&damaged, &path);
    let has_lost_pending_file = path.ends_with(PENDING) && damaged.names().stat(&path).unwrap().is_none();

    let intact = Life::open(&Arc::new(disk.after(Loss::Nothing)), kind);
    let (start, expected) = (intact.log.log_start_offset(), read(&intact.log).unwrap());

    let contents = |life: Life| Ok((read(&life.log)?, life.log.log_end_offset()));
    let (found, end) = match Life::try_open(&damaged, kind).and_then(contents) {
        Ok(found) => found,
        Err(error) => {
            println!("the damaged copy fails: {error}");
            repair(&damaged, kind);
            let repaired = Life::try_open(&damaged, kind).and_then(|life| read(&life.log));
            repaired.expect("a repair is the remedy");
            return None;
        }
    };

    let mut excuse = None;
    for (offset, record) in
        expected.range(durable).filter(|&(offset, record)| found.get(offset) != Some(record))
    {
        if has_lost_pending_file && *offset >= end {
            excuse = Some(Excuse::LostPendingFile);
            continue;
        }

        let is_replaced = found.range(offset.next()..).any(|(_, later)| later.key == record.key);
        let is_compacted = !found.contains_key(offset) && (is_replaced || record.value.is_none());
        assert!(is_compacted && is_of_swap(&path), "record {offset} is lost without an error");
        excuse = Some(Excuse::DamagedSwap);
    }
    for (offset, record) in found.range(start..intact.log.log_end_offset().max(start)) {
        if expected.get(offset) != Some(record) {
            assert!(is_of_swap(&path), "record {offset} is wrong");
            excuse = Some(Excuse::DamagedSwap);
        }
    }
    excuse
}

fn is_of_swap(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "swap" || extension == "cleaned")
}

/// Returns a segment in two of three cases, and otherwise any file.
fn choose_file(disk: &PowerLoss, kind: Kind) -> Option<PathBuf> {
    let mut files = Vec::new();
    for folder in [FOLDER, "/data"].into_iter().take(1 + usize::from(kind.has_dir)) {
        let entries = disk.names().list(Path::new(folder)).unwrap().into_iter();
        let of_files = entries.filter(|entry| entry.kind == kseg_io_backends::Kind::File);
        files.extend(of_files.map(|entry| Path::new(folder).join(entry.name)));
    }

    if below(3) > 0 {
        files.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    }
    files.get(below(files.len().max(1) as u64) as usize).cloned()
}

fn damage(disk: &PowerLoss, path: &Path) {
    let names = disk.names();
    let mut bytes = names.read(path, u64::MAX).unwrap().unwrap();
    let mut batch_starts = vec![0];
    for batch in Batches::new(&bytes).map_while(Result::ok) {
        batch_starts.push(batch_starts.last().unwrap() + batch.size());
    }

    let data_len = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
    let position = below(data_len.max(1) as u64) as usize;
    let batch_start = batch_starts[below((batch_starts.len() - 1).max(1) as u64) as usize];
    let is_segment = path.extension().is_some_and(|extension| extension == "log");

    let choice = if data_len == 0 { 0 } else { below(if is_segment { 7 } else { 3 }) };
    println!("damage {choice} in a copy of {}, at {position} or the batch at {batch_start}", path.display());
    match choice {
        0 => return assert!(names.remove(path).unwrap()),
        1 => bytes[position] ^= 1 << below(8),
        2 => bytes.chunks_mut(SECTOR).nth(position / SECTOR).unwrap().fill(0),
        3 => bytes.truncate(position),
        4 => bytes.truncate(batch_start),
        // The lowest bits of a base offset, which no checksum covers.
        5 => bytes.iter_mut().skip(batch_start + 7).take(1).for_each(|byte| *byte ^= 1 << below(5)),
        _ => {
            for extension in ["log", "index", "timeindex", "snapshot"] {
                names.remove(&path.with_extension(extension)).unwrap();
            }
            return;
        }
    }

    names.remove(path).unwrap();
    names.write(path, &bytes, true).unwrap();
}
