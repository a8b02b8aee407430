//! A store on the `mmap` backend, as other processes see it.

use std::time::Duration;

use kseg_format::Batches;
use kseg_store::{Durability, Record, Store, TopicConfig};

use crate::real_store::available_backend;
use crate::sample::size;
use crate::topics::{builder, first};

#[test]
fn a_follower_of_mapped_appends_gets_each_record_and_no_error() {
    let count = size(8_000, 20_000);
    let dir = tempfile::tempdir().unwrap();
    let Some(backend) = available_backend("mmap", dir.path()) else { return };
    let store = builder(backend).open(dir.path()).unwrap();
    let partition =
        first(&store, "t", TopicConfig::new().durability(Durability::Buffered).segment_bytes(1 << 20));
    let files = Store::open_read_only(dir.path()).unwrap();
    let mut tail = files.topic("t").unwrap().partition(0).unwrap().tail_from(0).unwrap();

    std::thread::scope(|scope| {
        scope.spawn(|| {
            for offset in 0..count {
                // With a header, the last byte of the batch is not zero.
                partition
                    .append(Record::new(offset.to_string()).header("name", "value"))
                    .unwrap()
                    .wait()
                    .unwrap();
            }
        });
        for offset in 0..count {
            let record = tail.next_timeout(Duration::from_secs(60)).unwrap().unwrap();
            assert_eq!(record.value(), Some(offset.to_string().as_bytes()));
        }
    });
    store.close().unwrap();

    let paths = std::fs::read_dir(dir.path().join("t-0")).unwrap().map(|entry| entry.unwrap().path());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
        let bytes = std::fs::read(path).unwrap();
        assert_eq!(Batches::new(&bytes).map(|batch| batch.unwrap().size()).sum::<usize>(), bytes.len());
    }
}
