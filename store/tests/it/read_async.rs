//! `get_async`, and streams and topic readers whose records are cached or on the disk.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Wake};
use std::thread;

use futures::executor::{block_on, block_on_stream};
use futures::{FutureExt, StreamExt};
use kseg_io_backends::{Advice, Backend, Call, Fault, Faulty, Op, OpenHow, StdBackend, Watched};
use kseg_store::{Durability, ErrorKind, Record, Store, StoredRecord, Topic, TopicConfig};

use crate::own_process::passed_in_own_process;
use crate::read::{append, memory, open, small_segments};
use crate::sample::some_available;
use crate::{real_files, real_store};

const PARTITIONS: u32 = 20;
const RECORDS: u64 = 60;

/// Returns a value that identifies its place. The sizes fall on both sides of the index interval and of the largest read.
fn value(partition: u32, offset: u64) -> Vec<u8> {
    let len =
        if offset == 50 { 300_000 } else { [10, 3000, 20, 70_000, 5000, 40, 30_000][offset as usize % 7] };
    vec![(u64::from(partition) * 61 + offset) as u8; len]
}

fn check(partition: u32, offset: u64, record: &StoredRecord) {
    assert!(
        record.offset() == offset && record.value().unwrap() == value(partition, offset),
        "{partition}/{offset}"
    );
}

/// Removes the files of all partitions from the page cache, except those that are mapped.
fn evict(root: &Path) {
    let folders = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    for entry in folders.flat_map(|folder| fs::read_dir(folder).unwrap()) {
        let path = entry.unwrap().path();
        File::open(&path).unwrap().sync_all().unwrap();
        let file = StdBackend::new().open(&path, OpenHow::Read).unwrap();
        file.submit(Op::Advise { range: 0..1 << 30, how: Advice::DontNeed }).wait().result.unwrap();
    }
}

/// Calls `test` with a filled topic on each kind of backend. Each record has a batch of its own.
fn with_filled_topic(test: impl Fn(&Store, &Topic)) {
    let open = |spec: &str| {
        let dir = tempfile::tempdir().unwrap();
        Some((real_store::available_backend(spec, dir.path())?, dir))
    };

    for (backend, dir) in some_available(1, ["std", "mmap", "uring", "uring+direct"], open) {
        let store = crate::topics::builder(backend).batch_size(1).open(dir.path()).unwrap();
        let config = small_segments().partitions(PARTITIONS).durability(Durability::Buffered);
        let topic = store.topic_with("t", config).unwrap();

        for partition in topic.partitions() {
            (0..RECORDS).for_each(|offset| {
                drop(partition.append(Record::new(value(partition.index(), offset))).unwrap())
            });
        }
        store.flush().unwrap();
        test(&store, &topic);
    }
}

#[test]
fn uncached_records_are_the_same_by_every_way_of_reading() {
    with_filled_topic(|store, topic| {
        evict(store.path());
        let partitions = topic.partitions();
        let get = |(index, offset): (u32, u64)| {
            let partition = &partitions[index as usize];
            // A read that is dropped must not disturb the others.
            drop(partition.get_async((offset + 7) % RECORDS).now_or_never());
            async move { check(index, offset, &partition.get_async(offset).await.unwrap().unwrap()) }
        };
        let places = (0..RECORDS).flat_map(|offset| (0..4).map(move |index| (index, offset)));
        block_on(futures::stream::iter(places).for_each_concurrent(32, get));

        let stream =
            block_on_stream(topic.stream_from([]).unwrap()).take(PARTITIONS as usize * RECORDS as usize);
        let readers: [Box<dyn Iterator<Item = _>>; 2] =
            [Box::new(topic.read_all().unwrap()), Box::new(stream)];
        for items in readers {
            evict(store.path());
            let mut next = [0; PARTITIONS as usize];
            for (index, record) in items.map(Result::unwrap) {
                check(index, next[index as usize], &record);
                next[index as usize] += 1;
            }
            assert_eq!(next, [RECORDS; PARTITIONS as usize]);
        }
    });
}

#[test]
fn a_read_ahead_does_not_return_records_that_were_deleted_since() {
    with_filled_topic(|store, topic| {
        evict(store.path());
        let mut reader = topic.read_from((0..PARTITIONS).map(|index| (index, 55))).unwrap();
        assert_eq!(reader.next().unwrap().unwrap().0, 0);

        topic.partition(1).unwrap().delete_before(57).unwrap();

        let next = reader.find(|item| !matches!(item, Ok((0, _)))).unwrap();
        assert_eq!(next.unwrap_err().kind(), ErrorKind::OffsetOutOfRange);
    });
}

#[test]
fn a_cached_record_is_returned_at_the_first_poll() {
    // Other tests could evict the segment from the cache of the process.
    if passed_in_own_process() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = real_store::open(dir.path()).unwrap();
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    append(&partition, 0..20, 1000);
    store.flush_to_segments().unwrap();
    append(&partition, 20..21, 1000);
    if real_files::selected().cache == kseg_io_backends::Cache::DontCache {
        // The flush has evicted the records.
        fs::read(dir.path().join("t-0/00000000000000000000.log")).unwrap();
    }

    for offset in [0, 19, 20] {
        let record = partition.get_async(offset).now_or_never().expect("the read took a thread");
        assert_eq!(record.unwrap().unwrap().offset(), offset);
    }
}

#[test]
fn get_async_finds_what_get_finds() {
    let (store, partition) = open(memory(), small_segments().compacted(true));
    (0..8).for_each(|offset| append(&partition, offset..offset + 1, 400_000));
    store.run_maintenance().unwrap();
    let offset_of = |record: Option<StoredRecord>| record.map(|record| record.offset());

    let offsets = (0..10).chain([u64::MAX]);
    let found: Vec<_> =
        offsets.clone().map(|at| offset_of(block_on(partition.get_async(at).boxed()).unwrap())).collect();

    assert_eq!(found, Vec::from_iter(offsets.map(|at| offset_of(partition.get(at).unwrap()))));
    assert_eq!([found[2], found[7], found[8]], [None, Some(7), None]);
    store.close().unwrap();
    assert_eq!(block_on(partition.get_async(7)).unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn get_async_reports_a_read_error_and_blocks_no_caller() {
    let (caller, is_armed) = (thread::current().id(), Arc::new(AtomicBool::new(false)));
    let armed = Arc::clone(&is_armed);
    let faulty = Arc::new(Faulty::new(memory()));
    let backend = Arc::new(Watched::new(faulty.clone(), move |_, call, path| {
        assert!(!armed.load(Ordering::SeqCst) || thread::current().id() != caller, "{call:?} {path:?}");
    }));
    let (store, partition) = open(backend, TopicConfig::new());
    append(&partition, 0..3, 1000);
    store.flush_to_segments().unwrap();

    is_armed.store(true, Ordering::SeqCst);
    let found = block_on(partition.get_async(1));
    faulty.inject(Fault::on(Call::Read).always().error(Fault::EIO));
    let failed = block_on(partition.get_async(1));
    is_armed.store(false, Ordering::SeqCst);

    assert_eq!(found.unwrap().unwrap().offset(), 1);
    assert!(failed.unwrap_err().to_string().contains("00000000000000000000.log"));
}

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_stream_of_cached_records_yields_between_buffers() {
    let (_store, partition) = open(memory(), TopicConfig::new().durability(Durability::Buffered));
    (0..200).for_each(|offset| append(&partition, offset..offset + 1, 10_000));
    let wakes = Arc::new(Wakes::default());
    let waker = Arc::clone(&wakes).into();

    let mut stream = partition.stream_from(0).unwrap();
    let mut runs = vec![0];
    while stream.next_offset() < 200 {
        match stream.poll_next_unpin(&mut Context::from_waker(&waker)).is_ready() {
            true => *runs.last_mut().unwrap() += 1,
            false => runs.push(0),
        }
    }

    assert!(runs.iter().all(|run| (1..=26).contains(run)), "{runs:?}");
    assert_eq!(wakes.0.load(Ordering::SeqCst), runs.len() - 1);
}
