//! A reader that follows a log and sleeps until new records are committed.
//!
//! `cargo run -p kseg-log --example tail` prints the records of a concurrent writer. An observer signals each
//! high watermark change through a channel, so a change during a read is not missed.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use crossbeam_channel::{Receiver, bounded};
use kseg_format::{Batches, Offset};
use kseg_log::{BatchWriter, Isolation, Log, Observer, OpenOptions, WriterOptions};

/// A reader that follows the end of a log.
struct Tail {
    log: Arc<Log>,
    next: Offset,
    moved: Receiver<()>,
    scratch: Vec<u8>,
}

impl Tail {
    /// Installs the log's only observer. With several readers, that observer would notify them all.
    fn new(log: Arc<Log>, from: Offset) -> Tail {
        // One pending notification covers any number of changes.
        let (notify, moved) = bounded(1);
        log.observe(Some(Observer::new(move |_| {
            // Sending fails only if a notification is pending or the reader is gone.
            notify.try_send(()).unwrap_or(());
        })));
        Tail { log, next: from, moved, scratch: Vec::new() }
    }

    /// Passes new committed records to `record`, blocking until there are some.
    fn records(&mut self, mut record: impl FnMut(Offset, &[u8])) -> Result<(), Box<dyn Error>> {
        let region = loop {
            match self.log.read(self.next, 1 << 20, Isolation::HighWatermark, true)?.region {
                Some(region) => break region,
                None => self.moved.recv()?,
            }
        };
        for batch in Batches::new(&region.to_bytes()?) {
            let batch = batch?.verify()?;
            for each in batch.records(&mut self.scratch, 1 << 30)? {
                let each = each?;
                // The first batch may start before the requested offset.
                if each.offset() >= self.next {
                    record(each.offset(), each.value().unwrap_or_default());
                }
            }
            self.next = batch.header().next_offset();
        }
        Ok(())
    }
}

fn run(count: i64) -> Result<Vec<(Offset, String)>, Box<dyn Error>> {
    let backend = kseg_io_backends::open("memory")?;
    let log = Arc::new(Log::open(Path::new("/data/lines-0"), OpenOptions::new(backend))?);
    let mut tail = Tail::new(Arc::clone(&log), Offset::ZERO);
    let writer = thread::spawn(move || {
        let mut writer = BatchWriter::new(log, WriterOptions::default());
        for n in 0..count {
            writer.append(None, None, Some(format!("line {n}").as_bytes()), &[])?;
            if n % 7 == 6 || n + 1 == count {
                writer.flush()?;
                // Without replicas, every appended record is committed.
                writer.log().advance_high_watermark(writer.log().log_end_offset());
            }
        }
        Ok::<_, kseg_log::Error>(())
    });
    let mut seen = Vec::new();
    while tail.next.get() < count {
        tail.records(|offset, value| seen.push((offset, String::from_utf8_lossy(value).into_owned())))?;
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
