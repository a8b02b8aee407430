//! A reader that follows a log and sleeps until new records are committed.
//!
//! `cargo run -p kseg-log --example tail` prints the records of a concurrent writer.

use std::error::Error;
use std::sync::Arc;
use std::thread;

use kseg_log::append::WriterOptions;
use kseg_log::{BatchWriter, Isolation, Log, Offset, OpenOptions};

fn run(count: i64) -> Result<Vec<(Offset, String)>, Box<dyn Error>> {
    let backend = kseg_io_backends::open("memory")?;
    let log = Arc::new(Log::open_unreplicated("/data/lines", OpenOptions::new(backend))?);
    let mut reader = log.records(Offset::ZERO, Isolation::HighWatermark)?;
    let writer = thread::spawn(move || {
        let mut writer = BatchWriter::new(log, WriterOptions::default());
        for n in 0..count {
            writer.append(None, None, Some(format!("line {n}").as_bytes()), &[])?;
            if n % 7 == 6 || n + 1 == count {
                writer.sync()?; // makes the records durable, and so commits them
            }
        }
        Ok::<_, kseg_log::Error>(())
    });
    let mut seen = Vec::new();
    while reader.next_offset().get() < count {
        reader.readable().wait()?; // or `.await`
        while let Some(record) = reader.next_ref()? {
            seen.push((
                record.offset(),
                String::from_utf8_lossy(record.value().unwrap_or_default()).into_owned(),
            ));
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
