//! The trade between the speed of lookups and the size of an LZ4 topic, by batch size.
//!
//! A lookup in a compressed topic decompresses a whole batch. The row writes 256 MiB of JSON-like text in batches of 64, 16 and 8 KiB, and
//! reads random cached records. The size is that of the batches, without indexes.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use kseg_format::Batches;

use crate::candidates::{self, Entry, Job, store};
use crate::report::{cell, median_cell, ratio};
use crate::rows::{Row, STORE, Target, Workload};
use crate::{Args, Result, measure, summary};

/// The first is the default of a compressed topic.
const BATCH_SIZES: [(&str, usize); 3] = [("64 KiB", 64 << 10), ("16 KiB", 16 << 10), ("8 KiB", 8 << 10)];

pub(crate) fn run(args: &Args, _rounds: usize) -> Result<String> {
    let mut lines = Vec::new();
    for (about, value_len) in [("1 KiB", 1024), ("100 bytes", 100)] {
        let time = Duration::from_millis(150);
        let row = Row {
            name: "lz4",
            about,
            workload: Workload::LOOKUP,
            value_len,
            subject: STORE,
            target: Target::None,
            time,
        };
        let candidates = BATCH_SIZES.into_iter().map(|(name, bytes)| entry(&row, name, bytes));
        let (entries, sizes): (Vec<_>, Vec<_>) = candidates.collect::<Result<_>>()?;

        let samples = measure::rounds(args, &row, &entries)?;

        for ((entry, own), size) in entries.iter().zip(&samples).zip(&sizes) {
            lines.push(vec![
                about.to_owned(),
                entry.name.to_owned(),
                median_cell(own.iter().map(|sample| sample.records_per_second / 1e3)),
                cell(ratio(own, &samples[0], |sample| sample.records_per_second)),
                format!("{:.3}", size.get()),
                format!("{:+.0} %", 100.0 * (size.get() / sizes[0].get() - 1.0)),
            ]);
        }
    }

    Ok(summary::table(
        "Rates are in thousands of lookups per second in a cached LZ4 topic. Speed and size are relative to the default of \
         64 KiB. The header of `lz4.rs` has the method.",
        &["Record", "`batch_size`", "Rate", "Speed", "Stored per byte", "Size"],
        lines.into_iter(),
    ))
}

/// Returns a store with this batch size. Opening it sets the cell to its stored bytes per byte of values.
fn entry(row: &Row, name: &'static str, batch_bytes: usize) -> Result<(Entry, Rc<Cell<f64>>)> {
    let plain = candidates::of(row, None).into_iter().find(|entry| entry.name == STORE);
    let plain = plain.ok_or("the store does not run lookups")?;
    let size = Rc::new(Cell::new(0.0));

    let measured = Rc::clone(&size);
    let open = move |job: &Job| {
        let job = Job { dir: job.dir.join(name), lz4_batch_bytes: Some(batch_bytes), ..job.clone() };
        fs::create_dir(&job.dir)?;
        let candidate = (plain.open)(&job)?;

        let bytes = stored_bytes(&job.dir.join(STORE).join(store::PARTITION))?;
        measured.set(bytes as f64 / job.stored_bytes() as f64);
        Ok(candidate)
    };
    Ok((Entry { name, about: plain.about, open: Box::new(open) }, size))
}

/// Returns the size of a partition's batches, without the zeros that can follow them while it is open.
fn stored_bytes(dir: &Path) -> Result<usize> {
    let mut total = 0;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let bytes = fs::read(path)?;
            total += Batches::new(&bytes).map_while(|batch| Some(batch.ok()?.size())).sum::<usize>();
        }
    }
    Ok(total)
}
