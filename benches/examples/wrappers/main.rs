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

use kseg_store::{Record, Store};

use self::counting::{Counting, Counts};
use self::scrambling::Scrambling;

const KEY: u64 = 0x5eed;
const VALUE: &str = "2 coffees for table 7";

fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::args_os().nth(1).ok_or("usage: wrappers DIRECTORY")?;

    let counts = Arc::default();
    let records = append_and_read(Path::new(&dir), &counts)?;

    println!("{} records; {counts:?}", records.len());
    Ok(())
}

/// Appends a record to a store on both wrappers, and returns all its records.
fn append_and_read(
    dir: &Path,
    counts: &Arc<Counts>,
) -> Result<Vec<kseg_store::StoredRecord>, Box<dyn Error>> {
    let counting = Counting::new(kseg_io_backends::open("default")?, Arc::clone(counts));
    let scrambling = Scrambling::new(Arc::new(counting), KEY);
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

    use kseg_io_backends::{Backend, conformance};

    use super::*;

    fn check(wrap: fn(Arc<dyn Backend>) -> Arc<dyn Backend>) {
        let root = tempfile::tempdir().unwrap();
        let inner = || kseg_io_backends::open("std").unwrap();

        conformance::run_suite(&|| (wrap(inner()), tempfile::tempdir_in(&root).unwrap().keep()));
        conformance::run_durability(&wrap);
    }

    #[test]
    fn the_counting_wrapper_passes_both_suites() {
        check(|inner| Arc::new(Counting::new(inner, Arc::default())));
    }

    #[test]
    fn the_scrambling_wrapper_passes_both_suites() {
        check(|inner| Arc::new(Scrambling::new(inner, KEY)));
    }

    #[test]
    fn a_store_reopens_and_its_segment_has_no_plain_text() {
        let dir = tempfile::tempdir().unwrap();
        let counts = Arc::default();

        append_and_read(dir.path(), &counts).unwrap();
        let records = append_and_read(dir.path(), &counts).unwrap();

        let values = Vec::from_iter(records.iter().map(|record| record.value()));
        let segment = std::fs::read(dir.path().join("orders-0/00000000000000000000.log")).unwrap();
        assert_eq!(values, [Some(VALUE.as_bytes()); 2]);
        assert!(segment.len() > 2 * VALUE.len());
        assert!(!segment.windows(VALUE.len()).any(|bytes| bytes == VALUE.as_bytes()));
        assert!(counts.bytes_submitted.load(Ordering::Relaxed) >= segment.len() as u64);
        assert!(counts.syncs.load(Ordering::Relaxed) >= 2);
    }
}
