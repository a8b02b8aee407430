//! Lookups and single writes with default settings and on `mmap`, each against the log that is built for it.

use std::time::Duration;

use crate::candidates::{self, Entry, Job};
use crate::report::{cell, median_cell, ratio};
use crate::rows::{Ack, LOG, Row, STORE, Target, Workload};
use crate::{Args, Result, measure, summary};

/// A candidate of the other rows, with other settings.
#[derive(Clone, Copy)]
struct Variant {
    name: &'static str,
    of: &'static str,
    backend: Option<&'static str>,
}

impl Variant {
    fn plain(name: &'static str) -> Variant {
        Variant { name, of: name, backend: None }
    }

    fn entry(self, row: &Row) -> Result<Entry> {
        let entry = candidates::of(row, None)
            .into_iter()
            .find(|entry| entry.name == self.of)
            .ok_or("no such candidate")?;
        let open = move |job: &Job| {
            let dir = job.dir.join(self.name);
            std::fs::create_dir(&dir)?;
            let backend = self.backend.map(str::to_owned).or(job.backend.clone());
            (entry.open)(&Job { dir, backend, ..job.clone() })
        };
        Ok(Entry { name: self.name, about: entry.about, open: Box::new(open) })
    }
}

pub(crate) fn run(args: &Args, _rounds: usize) -> Result<String> {
    let [store, log] = [STORE, LOG].map(Variant::plain);
    let mapped = |name, variant| Variant { name, backend: Some("mmap"), ..variant };
    let readers = [Variant::plain("seglog"), store, mapped("store, mmap", store)];
    let writers =
        [Variant::plain("wal-db"), log, mapped("kseg-log, mmap", log), store, mapped("store, mmap", store)];
    let write = Workload::Append { threads: 1, batch: 1, ack: Ack::Written };

    let mut lines = Vec::new();
    for (about, workload, value_len, variants, ms) in [
        ("Random 1 KiB reads", Workload::LOOKUP, 1024, &readers[..], 150),
        ("Random 100-byte reads", Workload::LOOKUP, 100, &readers, 150),
        ("One 100-byte record per write", write, 100, &writers, 500),
    ] {
        let time = Duration::from_millis(ms);
        let row =
            Row { name: "small", about, workload, value_len, subject: STORE, target: Target::None, time };
        let entries = variants.iter().map(|variant| variant.entry(&row)).collect::<Result<Vec<_>>>()?;
        let samples = measure::rounds(args, &row, &entries)?;

        let rate =
            |index: usize| median_cell(samples[index].iter().map(|sample| sample.records_per_second / 1e3));
        for (index, variant) in variants.iter().enumerate().skip(1) {
            let reference = format!("{}: {}", variants[0].name, rate(0));
            let ratio = ratio(&samples[index], &samples[0], |sample| sample.records_per_second);
            lines.push(vec![about.to_owned(), variant.name.to_owned(), rate(index), reference, cell(ratio)]);
        }
    }

    Ok(summary::table(
        "Rates are in thousands of records per second, in the page cache. The store chooses its own batches, and its topic is \
         `Buffered`. See the [method](benchmark-method.md#small-operations).",
        &["Workload", "Candidate", "Rate", "Reference", "Ratio"],
        lines.into_iter(),
    ))
}
