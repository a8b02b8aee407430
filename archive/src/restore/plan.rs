//! Selecting the topics and records of a restore.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use bytes::BytesMut;
use kseg_format::{
    Batch, BatchOptions, Batches, Offset, Producer, RecordBatchBuilder, Timestamp, TopicPartition,
};
use kseg_log::CLUSTER_METADATA_TOPIC;
use kseg_log::file_scan::DECOMPRESSED_MAX;
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};

use super::Restore;
use crate::blocks::Block;
use crate::manifest::{Manifest, Partition, Segment, Topic, folder};
use crate::read::Scan;
use crate::{Error, Result};

pub(super) struct Plan {
    /// The manifest without what is left out.
    pub(super) manifest: Manifest,
    /// The number of leading segments that stay in the archive.
    pub(super) offloaded: BTreeMap<TopicPartition, usize>,
    /// The place at which the last segment of a partition ends early.
    pub(super) cuts: BTreeMap<TopicPartition, Cut>,
}

/// The end of a segment that holds newer records than a restore includes.
pub(super) struct Cut {
    /// The position of the first batch with such a record.
    pub(super) position: u64,
    /// A batch with the earlier records of that batch, if there are any.
    pub(super) rest: BytesMut,
}

impl Restore {
    /// Fails if the options do not fit the archive.
    pub(super) fn check(&self, manifest: &Manifest) -> Result<()> {
        if self.keep_offloaded && (self.until.is_some() || manifest.origin.broker) {
            return Err(Error::invalid(
                "segments can stay offloaded only for a store, and only without a time limit",
            ));
        }
        self.select(manifest).map(drop)
    }

    fn select(&self, manifest: &Manifest) -> Result<BTreeMap<String, Topic>> {
        let (newest, url) = (manifest.by_name(), self.archive.url());
        let mut chosen: BTreeMap<_, _> = newest.clone();
        chosen.retain(|name, _| self.topics.is_empty() || *name == CLUSTER_METADATA_TOPIC);
        for wanted in &self.topics {
            let by_id = manifest.topics.get_key_value(wanted).map(|(key, topic)| (key.as_str(), topic));
            let (key, topic) = newest
                .get(wanted.as_str())
                .copied()
                .or(by_id)
                .ok_or_else(|| Error::invalid(format!("{url}: the archive has no topic {wanted:?}")))?;
            if chosen.insert(&topic.name, (key, topic)).is_some_and(|(other, _)| other != key) {
                return Err(Error::invalid(format!(
                    "{url}: two of the chosen topics are named {}; restore them separately",
                    topic.name
                )));
            }
        }
        Ok(chosen.into_values().map(|(key, topic)| (key.to_owned(), topic.clone())).collect())
    }
}

impl Plan {
    pub(super) fn new(options: &Restore, manifest: &Manifest) -> Result<Plan> {
        let mut manifest = Manifest { topics: options.select(manifest)?, ..manifest.clone() };
        let (mut offloaded, mut cuts, mut positions) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let until = options.until.map(|time| {
            time.duration_since(UNIX_EPOCH).map_or(-1, |age| age.as_millis().try_into().unwrap_or(i64::MAX))
        });
        for (key, topic) in &mut manifest.topics {
            let config = kseg_log::LogConfig::default()
                .with_pairs(topic.entry.config.iter().map(|(key, value)| (&**key, &**value)));
            let offloads = config.is_ok_and(|config| {
                !config.cleanup_policy.compact
                    && config.local_retention_bytes.max(config.local_retention_ms) >= 0
            });
            for (&index, log) in &mut topic.logs {
                let partition = TopicPartition::new(&*topic.name, index);
                if options.keep_offloaded && offloads {
                    offloaded.insert(partition, log.segments.len().saturating_sub(1));
                } else if let Some(until) = until.filter(|_| topic.name != CLUSTER_METADATA_TOPIC) {
                    cuts.extend(cut(options, &folder(key, index), log, until)?.map(|cut| (partition, cut)));
                }
                let (prefix, end) =
                    (format!("{}:{}:{index}:", topic.name, topic.entry.id), log.end().unsigned_abs());
                let saved = manifest
                    .positions
                    .range(prefix.clone()..)
                    .take_while(|(key, _)| key.starts_with(&prefix));
                positions.extend(saved.map(|(key, &position)| (key.clone(), position.min(end))));
            }
        }
        Ok(Plan { manifest: Manifest { positions, ..manifest }, offloaded, cuts })
    }
}

/// Returns the name of an empty last segment, if the partition needs one to keep its end offset or to seal a compacted segment.
pub(super) fn empty_segment(log: &Partition, local: &[Segment]) -> Option<String> {
    let written = local.last().and_then(|last| last.bounds).map(|[_, last]| last.0.saturating_add(1));
    let is_compacted = local.last().is_some_and(|last| last.base < log.compacted.min(log.end()));
    (written < Some(log.end()) || is_compacted)
        .then(|| file_name(Offset::new(log.end()), FileKind::Log, Suffix::None))
}

/// Ends `log` before its first record that is newer than `until`.
fn cut(options: &Restore, folder: &str, log: &mut Partition, until: i64) -> Result<Option<Cut>> {
    let (bucket, start, newer) =
        (&options.archive.bucket, Offset::new(log.start), Timestamp::new(until.saturating_add(1)));
    let Some(end) = Scan::find_time(bucket, folder, &log.segments, start, newer)? else { return Ok(None) };
    log.segments.retain(|segment| segment.base < end.get() && start < end);
    let Some(last) = log.segments.last_mut().filter(|last| last.end > end.get()) else { return Ok(None) };
    let chunk =
        Scan::new(bucket, folder, std::slice::from_ref(last), move |block: &Block| block.end <= end.get())
            .next()?;
    let name = last.name(folder, "log");
    let damaged =
        |cause: &dyn std::fmt::Display| bucket.location.damaged(&name, format_args!("offset {end}: {cause}"));
    let chunk = chunk.ok_or_else(|| damaged(&"the batch is missing"))?;
    let mut position = chunk.position;
    for batch in Batches::new(&chunk.bytes).flatten() {
        if batch.last_offset() >= end {
            last.end = end.get();
            last.bounds = None;
            return Ok(Some(Cut {
                position,
                rest: records_before(&batch, end).map_err(|error| damaged(&error))?,
            }));
        }
        position += batch.size() as u64;
    }
    Err(damaged(&"the batch is missing"))
}

/// Returns a batch with the records of `batch` below `end`, or no bytes if there are none.
fn records_before(batch: &Batch<'_>, end: Offset) -> Result<BytesMut, Box<dyn std::error::Error>> {
    let producer = batch.producer_id().zip(batch.producer_epoch());
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        codec: batch.codec()?,
        base_offset: batch.base_offset().unwrap_or_default(),
        leader_epoch: batch.leader_epoch(),
        producer: producer.map(|(id, epoch)| Producer { id, epoch, base_sequence: batch.base_sequence() }),
        transactional: batch.is_transactional(),
        ..BatchOptions::default()
    });
    let (mut scratch, mut bytes) = (Vec::new(), BytesMut::new());
    for record in batch.records(&mut scratch, DECOMPRESSED_MAX)? {
        let record = record?;
        if record.offset() < end {
            let headers: Vec<_> = record.headers().map(|header| (header.key, header.value)).collect();
            builder.append_at(record.offset(), record.timestamp(), record.key(), record.value(), &headers)?;
        }
    }
    builder.finish(&mut bytes)?;
    Ok(bytes)
}
