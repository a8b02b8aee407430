//! A reader that follows a log and sleeps until new records are committed.
//!
//! `cargo run -p kseg-log --example tail` prints the records of a concurrent writer.

use std::error::Error;
use std::thread;

use kseg_log::{Isolation, Log, Offset, OpenOptions};

fn write(log: &Log, count: i64) -> kseg_log::Result<()> {
    for n in 0..count {
        log.append_record(None, Some(format!("line {n}").as_bytes()))?;
        if n % 7 == 6 {
            log.sync()?; // makes the records durable, and so commits them
        }
    }
    log.close() // also commits the last ones
}

fn run(count: i64) -> Result<Vec<(Offset, String)>, Box<dyn Error>> {
    let backend = kseg_io_backends::open("memory")?;
    let log = Log::open_unreplicated("/data/lines", OpenOptions::new(backend))?;
    let mut reader = log.records(Offset::ZERO, Isolation::Committed)?;
    let writer = thread::spawn(move || write(&log, count));

    let mut seen = Vec::new();
    loop {
        // In async code, await `readable()` instead.
        match reader.readable().wait() {
            Err(kseg_log::Error::Closed { .. }) => break, // all committed records have been read
            waited => waited?,
        }
        while let Some(record) = reader.next_ref()? {
            let line = String::from_utf8_lossy(record.value().unwrap_or_default());
            seen.push((record.offset(), line.into_owned()));
        }
    }

    writer.join().map_err(|_| "the writer panicked")??;
    Ok(seen)
}

fn main() -> Result<(), Box<dyn Error>> {
    for (offset, line) in run(100)? {
        println!("{offset}: {line}");
    }
    Ok(())
}

#[test]
fn each_record_is_seen_once_and_in_order() {
    let expected: Vec<_> = (0..1000).map(|n| (Offset::new(n), format!("line {n}"))).collect();
    assert_eq!(run(1000).expect("a run"), expected);
}
