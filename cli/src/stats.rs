//! `kseg stats`: statistics about batches, records, indexes and keys.
//!
//! After unreadable data, the scan resumes at the next segment. `payload` counts uncompressed keys, values and headers, and
//! `mean_interval` the log bytes between index entries. A key is shown up to 256 bytes, and a longer one is not decoded.

mod top_keys;

use std::collections::BTreeMap;

use clap::Args;
use kseg_format::internal_topics::InternalTopic;
use kseg_format::{Codec, Offset, Timestamp, TopicPartition};
use kseg_io_backends::StdBackend;
use kseg_log::internal::inspect;

use crate::compat::Json;
use crate::error::Result;
use crate::groups::slowest_consumers;
use crate::rows::{Cell, Rows};
use crate::source::{Located, Scan, Selection};
use crate::target::Target;
use crate::ui;
use top_keys::{Counter, TopKeys};

/// Shows record counts, batch sizes, codecs, index density and the most frequent keys.
///
/// Sizes and codecs are also shown for each topic. Keys of __consumer_offsets and __transaction_state are decoded.
/// In a store, compaction keeps the tombstones that a consumer has yet to read. The slowest such consumer of each partition is shown.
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
    max_batch: u64,
}

impl Volume {
    fn add(&mut self, other: &Volume) {
        self.batches += other.batches;
        self.records += other.records;
        self.size += other.size;
        self.payload += other.payload;
        self.max_batch = self.max_batch.max(other.max_batch);
    }

    fn bytes_per(&self, count: u64) -> Cell<'static> {
        Cell::Size(self.size.checked_div(count).unwrap_or(0))
    }

    fn batch_cells(&self) -> [(&'static str, Cell<'static>); 2] {
        [("mean_batch", self.bytes_per(self.batches)), ("max_batch", Cell::Size(self.max_batch))]
    }

    fn cells(&self) -> [(&'static str, Cell<'static>); 4] {
        [
            ("batches", Cell::Count(self.batches)),
            ("records", Cell::Count(self.records)),
            ("size", Cell::Size(self.size)),
            ("payload", Cell::Size(self.payload)),
        ]
    }
}

/// A total and its share for each codec.
#[derive(Default)]
struct Volumes {
    total: Volume,
    codecs: BTreeMap<&'static str, Volume>,
}

#[derive(Default)]
struct Stats {
    all: Volumes,
    /// Batches by size, rounded up to a power of two.
    sizes: BTreeMap<u64, Volume>,
    null_keys: u64,
    tombstones: u64,
    /// The position of the slowest consumer of the current partition, and the number of tombstones from there on.
    unread_tombstones: Option<(Offset, u64)>,
    control_records: u64,
    min_ts: Option<Timestamp>,
    max_ts: Option<Timestamp>,
    segments: u64,
    index_entries: u64,
}

impl Stats {
    fn add(
        &mut self,
        topic: &mut Volumes,
        found: &Located<'_>,
        scratch: &mut Vec<u8>,
        mut key: impl FnMut(&[u8]),
    ) -> Result<()> {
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
            let is_tombstone = record.key().is_some() && record.value().is_none();
            self.tombstones += u64::from(is_tombstone);
            if let Some((position, count)) = &mut self.unread_tombstones {
                *count += u64::from(is_tombstone && record.offset() >= *position);
            }
            match record.key() {
                Some(bytes) => key(bytes),
                None => self.null_keys += 1,
            }
            Ok(())
        })?;
        let size = found.batch.size() as u64;
        let batch = Volume { batches: 1, records, size, payload: payload as u64, max_batch: size };
        let codec = found.batch.codec().map_or("unknown", Codec::name);

        for volumes in [&mut self.all, topic] {
            volumes.total.add(&batch);
            volumes.codecs.entry(codec).or_default().add(&batch);
        }
        self.sizes.entry(size.next_power_of_two()).or_default().add(&batch);
        Ok(())
    }

    fn print(&self, rows: &mut Rows) -> Result<()> {
        let Volumes { total, codecs } = &self.all;
        rows.push("total", &[&total.cells()[..], &total.batch_cells()].concat())?;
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
            ("mean_interval", total.bytes_per(self.index_entries + self.segments)),
        ];
        rows.push("index", &index)?;
        for (name, volume) in codecs {
            rows.push("codec", &[&[("codec", Cell::Text(name))][..], &volume.cells()].concat())?;
        }
        for (size, volume) in &self.sizes {
            rows.push("batch_size", &[&[("batch_up_to", Cell::Size(*size))][..], &volume.cells()].concat())?;
        }
        Ok(())
    }
}

fn print_topics(rows: &mut Rows, topics: &BTreeMap<&str, Volumes>) -> Result<()> {
    for (topic, Volumes { total, .. }) in topics {
        let name = [("topic", Cell::Text(topic))];
        rows.push("topic", &[&name[..], &total.cells(), &total.batch_cells()].concat())?;
    }

    for (topic, Volumes { codecs, .. }) in topics {
        for (codec, volume) in codecs {
            let names = [("topic", Cell::Text(topic)), ("codec", Cell::Text(codec))];
            rows.push("topic_codec", &[&names[..], &volume.cells()].concat())?;
        }
    }
    Ok(())
}

fn print_key(rows: &mut Rows, counter: &Counter, is_approximate: bool) -> Result<()> {
    // A key that is unknown or longer than the prefix is shown as bytes.
    let record = counter.topic.and_then(|topic| topic.decode(Some(&counter.prefix), None).ok());
    let decoded = record.map(|record| (record.name, Json(&record.key).to_string()));
    let label = decoded.as_ref().filter(|_| !rows.is_json()).map(|(name, key)| format!("{name} {key}"));

    let mut cells = vec![
        ("key", label.as_deref().map_or(Cell::Bytes(Some(&counter.prefix)), Cell::Text)),
        ("key_size", Cell::Size(counter.key_size as u64)),
        ("records", Cell::Count(counter.min)),
    ];
    if rows.is_json() || is_approximate {
        cells.extend([("at_most", Cell::Count(counter.max)), ("approximate", Cell::Flag(is_approximate))]);
    }
    if rows.is_json()
        && let Some((name, key)) = &decoded
    {
        cells.extend([("record_type", Cell::Text(name)), ("decoded_key", Cell::Json(key))]);
    }
    rows.push("key", &cells)
}

pub(crate) fn run(args: &StatsArgs) -> Result<bool> {
    let sources = args.selection.served()?;
    let mut scan = Scan::new(ui::progress_bytes("reading", 0));
    let (mut stats, mut keys, mut scratch) = (Stats::default(), TopKeys::new(args.max_keys), Vec::new());
    let mut topics: BTreeMap<&str, Volumes> = BTreeMap::new();
    let slowest = scan.check(slowest_consumers(Target::resolve(&args.selection.path)?.data_dir()))?;
    let mut holders = Vec::new();
    for source in &sources {
        let Some(mut reader) = scan.open(source)? else { continue };
        for segment in inspect::segments(&reader) {
            stats.segments += 1;
            stats.index_entries += inspect::index_entries(&StdBackend::new(), segment);
        }

        let topic = topics.entry(source.partition.topic()).or_default();
        let internal = InternalTopic::from_name(source.partition.topic());
        let id =
            source.partition.number().map(|number| TopicPartition::new(source.partition.topic(), number));
        let holder = id.and_then(|id| slowest.as_ref()?.get_key_value(&id));
        stats.unread_tombstones = holder.map(|(_, slowest)| (slowest.position, 0));
        scan.batches(source, &mut reader, |found| {
            stats.add(topic, found, &mut scratch, |key| {
                if args.top > 0 {
                    keys.add(key, internal);
                }
            })?;
            Ok(true)
        })?;
        holders
            .extend(holder.zip(stats.unread_tombstones.map(|(_, count)| count).filter(|&count| count > 0)));
    }
    let mut rows = Rows::new(args.selection.json, &scan.bar);
    stats.print(&mut rows)?;
    if rows.is_json() || topics.len() > 1 {
        print_topics(&mut rows, &topics)?;
    }
    for ((partition, slowest), count) in holders {
        let partition = partition.to_string();
        let names = [("partition", Cell::Text(&partition)), ("consumer", Cell::Text(&slowest.consumer))];
        rows.push("unread", &[&names[..], &[("unread_tombstones", Cell::Count(count))]].concat())?;
    }
    for counter in keys.ranked().into_iter().take(args.top) {
        print_key(&mut rows, counter, keys.error > 0)?;
    }
    rows.flush()?;
    if keys.error > 0 {
        scan.note(format_args!(
            "top keys are approximate: a key with up to {} may be missing; raise --max-keys for exact counts",
            ui::count(keys.error, "record")
        ));
    }
    Ok(scan.complete && args.selection.report_losses()?)
}
