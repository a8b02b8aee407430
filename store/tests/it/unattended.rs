//! A store without an operator: damage stays in its partition, self-repair ends it, and passing conditions pass.

mod active_files;
mod coincidences;
mod contained;
mod evidence;
mod known_damage;
mod outside_readers;
mod overlap;
mod passing;
mod position_updates;
mod positions;
mod self_repair;
mod shortages;
mod torn_writes;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{Backend, Kind};
use kseg_io_backends::{Loss, PowerLoss};
use kseg_store::{Partition, Record, Store, StoreBuilder, TopicConfig};

const ROOT: &str = "/data";
const FIRST_SEGMENT: &str = "/data/jobs-0/00000000000000000000.log";
const POSITIONS_SEGMENT: &str = "/data/__kseg_positions-0/00000000000000000000.log";
const POSITIONS_COPY: &str = "/data/kseg-positions.copy";
/// Positions in a batch.
const MAGIC: usize = 16;
const VALUE: usize = 90;

/// Returns options with which only `run_maintenance` starts maintenance.
fn builder(disk: Arc<dyn Backend>) -> StoreBuilder {
    Store::builder().custom_backend(disk).maintenance_interval(Duration::from_secs(100_000))
}

fn open(disk: &Arc<PowerLoss>) -> Store {
    builder(disk.clone()).open(ROOT).unwrap()
}

fn open_repairing(disk: &Arc<PowerLoss>) -> Store {
    builder(disk.clone()).self_repair(true).open(ROOT).unwrap()
}

/// Returns the disk as a kill would leave it now.
fn killed(disk: &PowerLoss) -> Arc<PowerLoss> {
    Arc::new(disk.after(Loss::Nothing))
}

fn first(store: &Store, topic: &str) -> Partition {
    store.topic(topic).unwrap().partition(0).unwrap()
}

/// Appends records with five keys, waits for each, and returns the last offset.
fn append(partition: &Partition, count: u64) -> u64 {
    let record = || Record::new([b'.'; 200]).key((partition.end_offset() % 5).to_string());
    (0..count).fold(0, |_, _| partition.append(record()).unwrap().wait().unwrap())
}

/// Returns a closed store with 40 jobs, each in its own batch, after `more` has used it.
fn closed_store(config: TopicConfig, more: impl FnOnce(&Store)) -> Arc<PowerLoss> {
    let disk = Arc::new(crate::sweep::simulated_disk());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    append(&store.topic_with("jobs", config).unwrap().partition(0).unwrap(), 40);
    more(&store);
    store.close().unwrap();
    disk
}

/// Returns settings with which a few batches fill a segment.
fn rolling() -> TopicConfig {
    TopicConfig::new().set("segment.index.bytes", 48).set("index.interval.bytes", 500)
}

fn widen(store: &Store) {
    store.topic_with("idle", TopicConfig::new().partitions(64)).unwrap();
}

/// Changes the batch with this index in a segment.
fn edit(disk: &dyn Backend, path: &str, batch: usize, change: impl FnOnce(&mut [u8])) {
    let mut bytes = disk.names().read(path.as_ref(), u64::MAX).unwrap().unwrap();
    let end_of =
        |at: usize| at + 12 + u32::from_be_bytes(bytes[at + 8..at + 12].try_into().unwrap()) as usize;
    let start = (0..batch).fold(0, |at, _| end_of(at));
    let end = end_of(start);

    change(&mut bytes[start..end]);
    disk.names().write(path.as_ref(), &bytes, true).unwrap();
}

fn flip(disk: &PowerLoss, batch: usize, position: usize) {
    edit(disk, FIRST_SEGMENT, batch, |bytes| bytes[position] ^= 4);
}

/// Returns the sorted files under `dir` whose names contain `part`, with their sizes.
fn files(disk: &dyn Backend, dir: impl AsRef<Path>, part: &str) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    for entry in disk.names().list(dir.as_ref()).unwrap() {
        let path = dir.as_ref().join(&entry.name);
        match entry.kind {
            Kind::Dir => found.extend(files(disk, path, part)),
            _ => found.extend(entry.name.to_str().unwrap().contains(part).then_some((path, entry.len))),
        }
    }
    found.sort();
    found
}

/// Removes the segment of the jobs with this index, which must not be the last, and returns its offsets.
fn remove_segment(disk: &PowerLoss, index: usize) -> Range<u64> {
    let segments = files(disk, "/data/jobs-0", ".log");
    let base = |index: usize| segments[index].0.file_stem().unwrap().to_str().unwrap().parse().unwrap();

    disk.names().remove(&segments[index].0).unwrap();
    disk.names().sync_dir("/data/jobs-0".as_ref()).unwrap();
    base(index)..base(index + 1)
}

fn offsets(partition: &Partition) -> Vec<u64> {
    partition.read_all().unwrap().map(|record| record.unwrap().offset()).collect()
}

fn all_but(lost: Range<u64>) -> Vec<u64> {
    (0..lost.start).chain(lost.end..40).collect()
}

fn lost_offsets(store: &Store) -> Vec<u64> {
    store.losses().into_iter().flat_map(|loss| loss.offsets).collect()
}
