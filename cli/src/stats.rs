//! `kseg stats`: statistics about batches, records, indexes and keys.

mod top_keys;

use std::collections::BTreeMap;

use clap::Args;
use kseg_format::{Codec, Timestamp};
use kseg_io_backends::StdBackend;
use kseg_log::file_scan;

use crate::error::Result;
use crate::rows::{Cell, Rows};
use crate::source::{Located, Scan, Selection};
use crate::ui;
use top_keys::TopKeys;

/// Shows record counts, batch sizes, codecs, index density and the most frequent keys.
///
/// Reads every record from the log start offset on, including those of aborted transactions. Key counts are exact up to
/// --max-keys distinct keys. Beyond that they are marked as approximate: the true count is between RECORDS and AT_MOST.
///
/// Exit codes: 0 success, 1 some data could not be read and is not counted, 2 usage error.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kseg stats data/orders-0\n  kseg stats data --topic orders --top 20")]
pub(crate) struct StatsArgs {
    #[command(flatten)]
    selection: Selection,
    /// The number of keys to show
    #[arg(long, default_value_t = 10, value_name = "N")]
    top: usize,
    /// The number of distinct keys to track, at up to about 400 bytes each
    #[arg(long, default_value_t = 50_000, value_name = "N")]
    max_keys: usize,
}

#[derive(Default)]
struct Volume {
    batches: u64,
    records: u64,
    size: u64,
    /// The uncompressed size of keys, values and headers.
    payload: u64,
}

impl Volume {
    fn cells(&self) -> [(&'static str, Cell<'static>); 4] {
        [
            ("batches", Cell::Count(self.batches)),
            ("records", Cell::Count(self.records)),
            ("size", Cell::Size(self.size)),
            ("payload", Cell::Size(self.payload)),
        ]
    }
}

#[derive(Default)]
struct Stats {
    total: Volume,
    codecs: BTreeMap<&'static str, Volume>,
    /// Batches by size, rounded up to a power of two.
    sizes: BTreeMap<u64, Volume>,
    max_batch: u64,
    null_keys: u64,
    tombstones: u64,
    control_records: u64,
    min_ts: Option<Timestamp>,
    max_ts: Option<Timestamp>,
    segments: u64,
    index_entries: u64,
}

impl Stats {
    fn add(&mut self, found: &Located<'_>, scratch: &mut Vec<u8>, mut key: impl FnMut(&[u8])) -> Result<()> {
        let (mut records, mut payload) = (0, 0);
        let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        found.records(scratch, |record| {
            if found.batch.is_control() {
                self.control_records += 1;
                return Ok(());
            }
            records += 1;
            payload += len(record.key()) + len(record.value());
            payload += record.headers().map(|header| header.key.len() + len(header.value)).sum::<usize>();
            self.min_ts = self.min_ts.into_iter().chain(record.timestamp()).min();
            self.max_ts = self.max_ts.max(record.timestamp());
            self.tombstones += u64::from(record.key().is_some() && record.value().is_none());
            match record.key() {
                Some(bytes) => key(bytes),
                None => self.null_keys += 1,
            }
            Ok(())
        })?;
        let size = found.batch.size() as u64;
        self.max_batch = self.max_batch.max(size);
        let codec = self.codecs.entry(found.batch.codec().map_or("unknown", Codec::name)).or_default();
        for volume in [&mut self.total, codec, self.sizes.entry(size.next_power_of_two()).or_default()] {
            volume.batches += 1;
            volume.records += records;
            volume.size += size;
            volume.payload += payload as u64;
        }
        Ok(())
    }

    fn print(&self, rows: &mut Rows) -> Result<()> {
        let bytes_per = |n| Cell::Size(self.total.size.checked_div(n).unwrap_or(0));
        let batches =
            [("mean_batch", bytes_per(self.total.batches)), ("max_batch", Cell::Size(self.max_batch))];
        rows.push("total", &[&self.total.cells()[..], &batches].concat())?;
        let records = [
            ("null_keys", Cell::Count(self.null_keys)),
            ("tombstones", Cell::Count(self.tombstones)),
            ("control_records", Cell::Count(self.control_records)),
            ("min_ts", Cell::Time(self.min_ts)),
            ("max_ts", Cell::Time(self.max_ts)),
        ];
        rows.push("records", &records)?;
        let index = [
            ("segments", Cell::Count(self.segments)),
            ("index_entries", Cell::Count(self.index_entries)),
            // The entries divide each segment into one more interval than it has entries.
            ("mean_interval", bytes_per(self.index_entries + self.segments)),
        ];
        rows.push("index", &index)?;
        for (name, volume) in &self.codecs {
            rows.push("codec", &[&[("codec", Cell::Text(name))][..], &volume.cells()].concat())?;
        }
        for (size, volume) in &self.sizes {
            rows.push("batch_size", &[&[("batch_up_to", Cell::Size(*size))][..], &volume.cells()].concat())?;
        }
        Ok(())
    }
}

pub(crate) fn run(args: &StatsArgs) -> Result<bool> {
    let sources = args.selection.served()?;
    let mut scan = Scan::new(ui::progress_bytes("reading", 0));
    let (mut stats, mut keys, mut scratch) = (Stats::default(), TopKeys::new(args.max_keys), Vec::new());
    for source in &sources {
        let Some(mut reader) = scan.open(source)? else { continue };
        for segment in file_scan::segments(&reader) {
            stats.segments += 1;
            stats.index_entries += file_scan::index_entries(&StdBackend::new(), segment);
        }
        scan.batches(source, &mut reader, |found| {
            stats.add(found, &mut scratch, |key| {
                if args.top > 0 {
                    keys.add(key);
                }
            })?;
            Ok(true)
        })?;
    }
    let mut rows = Rows::new(args.selection.json, &scan.bar);
    stats.print(&mut rows)?;
    for counter in keys.ranked().into_iter().take(args.top) {
        let cells = [
            ("key", Cell::Bytes(Some(&counter.prefix))),
            ("key_size", Cell::Size(counter.key_size as u64)),
            ("records", Cell::Count(counter.min)),
            ("at_most", Cell::Count(counter.max)),
            ("approximate", Cell::Flag(keys.error > 0)),
        ];
        rows.push("key", if args.selection.json || keys.error > 0 { &cells } else { &cells[..3] })?;
    }
    rows.flush()?;
    if keys.error > 0 {
        scan.note(format_args!(
            "top keys are approximate: a key with up to {} may be missing; raise --max-keys for exact counts",
            ui::count(keys.error, "record")
        ));
    }
    Ok(scan.complete)
}
