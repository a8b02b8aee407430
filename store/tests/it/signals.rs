//! States of real files that would raise `SIGBUS` in a process that maps them. `disk_full` has those of a full disk.

use std::fs::{self, File};
use std::path::Path;

use kseg_store::{Durability, Partition, Record, Store, StoreBuilder, TopicConfig};

use crate::own_process::passed_in_own_process;
use crate::real_store::available_backend;
use crate::sample::some_available;
use crate::topics::first;

const RECORDS: u64 = 1500;

/// Returns the number of maps of files under `dir`.
fn maps_under(dir: &Path) -> usize {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines().filter(|line| line.contains(dir.to_str().unwrap())).count()
}

/// Returns a partition that has an index entry for each record, and about 1,000 records in a segment.
pub(crate) fn densely_indexed(store: &Store) -> Partition {
    let config = TopicConfig::new().durability(Durability::Buffered).segment_bytes(1 << 20);
    first(store, "t", config.set("index.interval.bytes", 1))
}

fn append_and_look_up(partition: &Partition) {
    for _ in 0..RECORDS {
        partition.append(Record::new(vec![1; 1000])).unwrap().wait().unwrap();
    }
    for offset in (0..partition.end_offset()).step_by(50) {
        assert_eq!(partition.get(offset).unwrap().unwrap().offset(), offset);
    }
}

#[test]
fn a_store_maps_no_file_and_survives_shortened_indexes() {
    if passed_in_own_process() {
        return;
    }

    let specs = [StoreBuilder::DEFAULT_BACKEND, "uring", "std+direct", "uring+direct"];
    let open = |spec| {
        let dir = tempfile::tempdir().unwrap();
        available_backend(spec, dir.path())?;
        Some((spec, Store::builder().backend(spec).open(&dir).unwrap(), dir))
    };

    for (spec, store, dir) in some_available(1, specs, open) {
        let partition = densely_indexed(&store);
        append_and_look_up(&partition);
        assert_eq!(maps_under(dir.path()), 0, "{spec}");

        let paths = fs::read_dir(dir.path().join("t-0")).unwrap().map(|entry| entry.unwrap().path());
        let indexes = Vec::from_iter(paths.filter(|path| path.to_str().unwrap().ends_with("index")));
        assert_eq!(indexes.len(), 4, "{spec}");
        indexes.iter().for_each(|path| drop(File::create(path).unwrap()));

        append_and_look_up(&partition);
        store.close().expect(spec);
        assert!(indexes.iter().all(|path| path.metadata().unwrap().len() > 0), "{spec}");
    }
}

#[test]
fn a_backend_option_selects_mapped_indexes() {
    if passed_in_own_process() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let store = Store::builder().backend("std,index=mmap").open(&dir).unwrap();
    append_and_look_up(&densely_indexed(&store));
    assert!(maps_under(&dir.path().join("t-0")) >= 3);
}
