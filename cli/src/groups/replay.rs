//! Replays one partition of `__consumer_offsets` by the rules of Kafka's group coordinator.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use kseg_format::internal_topics::{InternalRecordError, InternalTopic, Value};
use kseg_format::{
    Batch, DecodeError, EndTransactionMarker, Offset, ProducerId, Record, TopicPartition, Uuid,
};
use kseg_log::LogReader;
use kseg_log::read::{ReadEvent, ReadWarning};

use super::roster::Roster;
use crate::error::{Error, Result, undecoded};
use crate::read::DECOMPRESSED_MAX;
use crate::stderr::errln;
use crate::ui;

/// A group and a partition that it consumes.
pub(super) type Key = (String, TopicPartition);

#[derive(Debug)]
pub(super) struct Commit {
    pub(super) offset: i64,
    pub(super) timestamp: Option<i64>,
    pub(super) metadata: String,
    pub(super) topic_id: Option<Uuid>,
    /// The offset of the commit record in `__consumer_offsets`.
    written_at: Offset,
}

/// The commits of one key.
#[derive(Debug, Default)]
pub(super) struct Commits {
    pub(super) committed: Option<Commit>,
    /// The commits of open transactions, oldest first.
    pub(super) pending: Vec<(ProducerId, Commit)>,
}

#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) offsets: BTreeMap<Key, Commits>,
    /// Whether records were lost or could not be decoded.
    pub(super) incomplete: bool,
    pub(super) roster: Roster,
    /// The offset of the first record of an unknown type.
    pub(super) first_skipped: Option<Offset>,
    /// The keys that each open transaction has written.
    transactions: HashMap<ProducerId, Vec<Key>>,
}

/// Only record types 0 and 1 are offset commits. Deleting a group writes a tombstone for each of them.
fn is_commit(record: &Record<'_>) -> bool {
    matches!(record.key(), Some([0, 0 | 1, ..]))
}

fn unknown_type(record: &Record<'_>) -> Option<InternalRecordError> {
    if is_commit(record) {
        return None;
    }
    InternalTopic::ConsumerOffsets.decode(record.key(), None).err().filter(|error| error.newer().is_some())
}

impl Replay {
    /// Replays the partition folder or segment file at `path` up to its current end.
    pub(super) fn log(&mut self, path: &Path, mut reader: LogReader) -> Result<()> {
        let mut scratch = Vec::new();
        // If the end is unreadable, the reader reports the damage when it gets there.
        let end = reader.log_end_offset().ok();
        while end.is_none_or(|end| reader.position() <= end) {
            match reader.next_event()? {
                Some(ReadEvent::Batch { batch, from, path, position, .. }) => self
                    .batch(path, &batch, from, &mut scratch)
                    .map_err(|error| Error::batch(path, position, Some(from.get()), &error))?,
                // The topic is compacted, so gaps are normal.
                Some(ReadEvent::Warning(warning)) if !matches!(warning, ReadWarning::UnexplainedGap(_)) => {
                    errln!("kseg: {}: {warning}", ui::path(path));
                    self.incomplete = true;
                }
                Some(_) => {}
                None => return Ok(reader.check_tail()?),
            }
        }
        Ok(())
    }

    fn batch(
        &mut self,
        path: &Path,
        batch: &Batch<'_>,
        from: Offset,
        scratch: &mut Vec<u8>,
    ) -> Result<(), DecodeError> {
        let producer = batch.producer_id().filter(|_| batch.is_transactional());
        let mut records = batch.scan_records(scratch, DECOMPRESSED_MAX)?;
        while let Some(record) = records.next() {
            let record = record?;
            if record.offset() < from {
                continue;
            }
            if batch.is_control() {
                if let Some(producer) = producer {
                    batch.check_known()?;
                    self.end_transaction(
                        producer,
                        EndTransactionMarker::parse(record.key(), record.value())?.committed,
                    );
                }
                continue;
            }

            self.roster.apply(record.key().unwrap_or_default(), record.value().is_none());
            if let Some(error) = unknown_type(&record) {
                if self.first_skipped.is_none() {
                    self.first_skipped = Some(record.offset());
                    errln!(
                        "kseg: {}: skipped records from offset {}, which may be commits: {}",
                        ui::path(path),
                        record.offset(),
                        undecoded(&error)
                    );
                }
            } else if let Err(error) = self.record(&record, producer)
                && !std::mem::replace(&mut self.incomplete, true)
            {
                errln!(
                    "kseg: {}: cannot decode the commit at offset {}: {}",
                    ui::path(path),
                    record.offset(),
                    undecoded(&error)
                );
            }
        }
        Ok(())
    }

    fn record(
        &mut self,
        record: &Record<'_>,
        producer: Option<ProducerId>,
    ) -> Result<(), InternalRecordError> {
        if !is_commit(record) {
            return Ok(());
        }
        let decoded = InternalTopic::ConsumerOffsets.decode(record.key(), record.value())?;
        let text = |value: &Value<'_>, name| value.text(name).unwrap_or_default().to_owned();
        let partition = decoded.key.int("partition").unwrap_or_default() as i32;
        let key = (text(&decoded.key, "group"), TopicPartition::new(text(&decoded.key, "topic"), partition));
        let Some(offset) = decoded.value.int("offset") else {
            // A tombstone also removes the commits of open transactions.
            self.offsets.remove(&key);
            return Ok(());
        };
        let commit = Commit {
            offset,
            timestamp: decoded.value.int("commitTimestamp").filter(|ms| *ms >= 0),
            metadata: text(&decoded.value, "metadata"),
            topic_id: if let Some(Value::Uuid(id)) = decoded.value.get("topicId") { Some(*id) } else { None },
            written_at: record.offset(),
        };
        let Some(producer) = producer else {
            self.offsets.entry(key).or_default().committed = Some(commit);
            return Ok(());
        };
        let commits = self.offsets.entry(key.clone()).or_default();
        if commits.take_pending(producer).is_none() {
            self.transactions.entry(producer).or_default().push(key);
        }
        commits.pending.push((producer, commit));
        Ok(())
    }

    fn end_transaction(&mut self, producer: ProducerId, committed: bool) {
        for key in self.transactions.remove(&producer).unwrap_or_default() {
            let Some(commits) = self.offsets.get_mut(&key) else { continue };
            // The later record wins regardless of marker order, because compaction keeps that record.
            let candidates = [commits.take_pending(producer).filter(|_| committed), commits.committed.take()];
            commits.committed = candidates.into_iter().flatten().max_by_key(|commit| commit.written_at);
            if commits.committed.is_none() && commits.pending.is_empty() {
                self.offsets.remove(&key);
            }
        }
    }
}

impl Commits {
    fn take_pending(&mut self, producer: ProducerId) -> Option<Commit> {
        let at = self.pending.iter().position(|(id, _)| *id == producer)?;
        Some(self.pending.remove(at).1)
    }
}
