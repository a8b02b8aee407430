//! Lookups and single writes with default settings and on `mmap`, each against the logs that are built for it.
//!
//! One thread works in the page cache. The store chooses its own batches, and its topic is `Buffered`.
//!
//! | Workload | Candidates | Reference |
//! |---|---|---|
//! | Lookups of random 1 KiB and 100-byte records | The store, by default and on `mmap` | seglog, given each position, and commonware |
//! | One 100-byte record per write, without a sync | `kseg-log` and the store, each on its default backend and on `mmap` | wal-db |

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
    let readers = [store, mapped("store, mmap", store)];
    let writers = [log, mapped("kseg-log, mmap", log), store, mapped("store, mmap", store)];
    let other_readers = [
        Variant::plain("seglog"),
        #[cfg(feature = "commonware")]
        Variant::plain("commonware"),
    ];
    let other_writers = [Variant::plain("wal-db")];
    let write = Workload::Append { threads: 1, batch: 1, ack: Ack::Written };

    let mut lines = Vec::new();
    for (about, workload, value_len, references, subjects, ms) in [
        ("Cached lookups", Workload::LOOKUP, 1024, &other_readers[..], &readers[..], 150),
        ("Cached lookups of 100 bytes", Workload::LOOKUP, 100, &other_readers, &readers, 150),
        ("Small appends", write, 100, &other_writers, &writers, 500),
    ] {
        let time = Duration::from_millis(ms);
        let row =
            Row { name: "small", about, workload, value_len, subject: STORE, target: Target::None, time };
        let variants = references.iter().chain(subjects);
        let entries = variants.map(|variant| variant.entry(&row)).collect::<Result<Vec<_>>>()?;
        let samples = measure::rounds(args, &row, &entries)?;

        let (reference_samples, subject_samples) = samples.split_at(references.len());
        for (reference, other) in references.iter().zip(reference_samples) {
            for (subject, own) in subjects.iter().zip(subject_samples) {
                lines.push(vec![
                    about.to_owned(),
                    subject.name.to_owned(),
                    format!("{}: {}", reference.name, rate(other)),
                    cell(ratio(own, other, |sample| sample.records_per_second)),
                ]);
            }
        }
    }

    Ok(summary::table(
        "Rates are in thousands of records per second, in the page cache. The [backends' figures](figures.md#backends) have the store's own rates. The store chooses its own batches, and its topic is \
         `Buffered`. The header of `small.rs` has the method.",
        &["Workload", "Candidate", "Reference", "Ratio"],
        lines.into_iter(),
    ))
}

fn rate(samples: &[measure::Sample]) -> String {
    median_cell(samples.iter().map(|sample| sample.records_per_second / 1e3))
}
