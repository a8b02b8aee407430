//! Two complete wrappers of a backend. One [counts](counting) writes and syncs, and one [changes the bytes](scrambling).
//!
//! ```sh
//! cargo run -p kseg-bench --example wrappers -- /tmp/scrambled
//! cargo test -p kseg-bench --example wrappers
//! ```

mod counting;
mod scrambling;

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::Backend;
use kseg_io_backends::custom::Wrapped;
use kseg_store::{Record, Store, StoredRecord};

use self::counting::Counting;
use self::scrambling::Scrambling;

const KEY: u64 = 0x5eed;
const VALUE: &str = "2 coffees for table 7";

fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::args_os().nth(1).ok_or("usage: wrappers DIRECTORY")?;

    let counting = Arc::new(Wrapped::new(kseg_io_backends::open("default")?, Counting::default()));
    let records = append_and_read(Path::new(&dir), counting.clone())?;

    let Counting { bytes, syncs } = counting.wrapper();
    println!("{} records, {bytes:?} bytes written, {syncs:?} syncs", records.len());
    Ok(())
}

/// Appends a record to a store that scrambles its files on `backend`, and returns all its records.
fn append_and_read(dir: &Path, backend: Arc<dyn Backend>) -> Result<Vec<StoredRecord>, Box<dyn Error>> {
    let scrambling = Wrapped::new(backend, Scrambling { key: KEY });
    let store = Store::builder().custom_backend(Arc::new(scrambling)).open(dir)?;

    let orders = store.topic("orders")?.partition(0)?;
    orders.append(Record::new(VALUE))?.wait()?;
    let records = orders.read_all()?.collect::<Result<_, _>>()?;

    store.close()?;
    Ok(records)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use kseg_io_backends::conformance;

    use super::*;

    fn check(wrap: fn(Arc<dyn Backend>) -> Arc<dyn Backend>) {
        let root = tempfile::tempdir().unwrap();
        let inner = || kseg_io_backends::open("std").unwrap();

        conformance::run_suite(&|| (wrap(inner()), tempfile::tempdir_in(&root).unwrap().keep()));
        conformance::run_durability(&wrap);
    }

    #[test]
    fn the_counting_wrapper_passes_both_suites() {
        check(|inner| Arc::new(Wrapped::new(inner, Counting::default())));
    }

    #[test]
    fn the_scrambling_wrapper_passes_both_suites() {
        check(|inner| Arc::new(Wrapped::new(inner, Scrambling { key: KEY })));
    }

    #[test]
    fn a_store_reopens_and_its_segment_has_no_plain_text() {
        let dir = tempfile::tempdir().unwrap();
        let counting =
            Arc::new(Wrapped::new(kseg_io_backends::open("default").unwrap(), Counting::default()));

        append_and_read(dir.path(), counting.clone()).unwrap();
        let records = append_and_read(dir.path(), counting.clone()).unwrap();

        let values = Vec::from_iter(records.iter().map(|record| record.value()));
        let segment = std::fs::read(dir.path().join("orders-0/00000000000000000000.log")).unwrap();
        assert_eq!(values, [Some(VALUE.as_bytes()); 2]);
        assert!(segment.len() > 2 * VALUE.len());
        assert!(!segment.windows(VALUE.len()).any(|bytes| bytes == VALUE.as_bytes()));
        assert!(counting.wrapper().bytes.load(Ordering::Relaxed) >= segment.len() as u64);
        assert!(counting.wrapper().syncs.load(Ordering::Relaxed) >= 2);
    }
}
