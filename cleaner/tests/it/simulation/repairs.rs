//! Damages and repairs a copy of the files that a process has left, in whichever state.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Batches, Offset};
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_repair::Repair;

use super::model::{Record, read};
use super::{Kind, Life, below};

pub(super) const FOLDER: &str = "/data/t-0";

/// Checks that a flipped bit and its repair cost only that batch, compared with a recovery of the intact files.
pub(super) fn check(disk: &PowerLoss, kind: Kind) {
    let intact = Arc::new(disk.after(Loss::Nothing));
    let damaged = Arc::new(disk.after(Loss::Nothing));
    let Some(lost) = flip_a_bit(&damaged) else { return };

    repair(&damaged, kind);

    let repaired = recover(&damaged, kind);
    for (offset, record) in recover(&intact, kind).iter().filter(|(offset, _)| !lost.contains(offset)) {
        assert_eq!(repaired.get(offset), Some(record), "record {offset} after the repair of {lost:?}");
    }
}

pub(super) fn repair(disk: &Arc<PowerLoss>, kind: Kind) {
    let path = if kind.has_dir { "/data" } else { FOLDER };
    loop {
        let mut plan = Repair::new(disk.clone()).plan(Path::new(path)).unwrap();
        plan.steps().iter().for_each(|step| println!("repair: {step:?}"));
        plan.apply().unwrap();
        if !plan.needs_second_pass() {
            break;
        }
    }
}

/// Changes the last byte of a random batch, and returns the offsets of that batch.
fn flip_a_bit(disk: &PowerLoss) -> Option<Range<Offset>> {
    let mut batches = Vec::new();
    for entry in disk.names().list(Path::new(FOLDER)).unwrap() {
        let path = Path::new(FOLDER).join(entry.name);
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }

        let bytes = disk.names().read(&path, u64::MAX).unwrap().unwrap();
        let mut end = 0;
        for batch in Batches::new(&bytes).map_while(Result::ok) {
            end += batch.size();
            batches.push((path.clone(), end - 1, batch.base_offset()?..batch.next_offset()));
        }
    }
    if batches.is_empty() {
        return None;
    }

    let (path, position, offsets) = batches.swap_remove(below(batches.len() as u64) as usize);
    println!("flip a bit of {offsets:?} in a copy of {}", path.display());
    let mut bytes = disk.names().read(&path, u64::MAX).unwrap().unwrap();
    bytes[position] ^= 1;
    disk.names().write(&path, &bytes, true).unwrap();
    Some(offsets)
}

fn recover(disk: &Arc<PowerLoss>, kind: Kind) -> BTreeMap<Offset, Record> {
    read(&Life::open(disk, kind).log).unwrap()
}
