//! Transaction outcomes for `cat`.
//!
//! A second reader runs ahead to each marker, so no records are buffered. Transaction indexes are not used: they cannot
//! distinguish committed from open transactions, and a live writer updates them after the log.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use kseg_format::producer_snapshot::decode_snapshot;
use kseg_format::{BatchHeader, ControlKey, ControlType, Offset, ProducerId};
use kseg_log::read::ReadWarning;

use super::source::{BatchStream, Event, Input};
use crate::error::{Error, Result};
use crate::source::Located;
use crate::target::parent;

/// The most markers cached. Further markers are read again when they are needed.
const MARKERS_MAX: usize = 1 << 16;
/// The largest producer snapshot that is loaded instead of scanning the log.
const SNAPSHOT_BYTES_MAX: u64 = 32 << 20;

/// A transaction, identified by its producer and the offset of one of its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Transaction {
    pub(crate) offset: Offset,
    pub(crate) producer: ProducerId,
}

impl Transaction {
    /// Returns the transaction of a data batch. An empty batch has none, because compaction may have removed its marker.
    pub(crate) fn of(found: &Located<'_>) -> Option<Transaction> {
        let batch = &found.batch;
        let has_data = batch.is_transactional() && !batch.is_control() && batch.records_count() != Some(0);
        Some(Transaction {
            offset: found.first_offset(),
            producer: batch.producer_id().filter(|_| has_data)?,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    Aborted,
    Open,
    /// The log was truncated or replaced, so the transaction's records must be read again.
    Stale,
}

/// A reader of the transaction markers after the main reader's position.
pub(crate) struct Lookahead {
    input: Input,
    source: Option<BatchStream>,
    markers: BTreeMap<(ProducerId, Offset), Outcome>,
    /// The first marker that did not fit in the cache.
    overflow: Option<Offset>,
    /// The unexplained gaps by end offset, each with the first offsets of the transactions that were open there.
    gaps: BTreeMap<Offset, (ReadWarning, HashMap<ProducerId, Offset>)>,
}

impl Lookahead {
    pub(crate) fn new(input: &Input) -> Self {
        Self {
            input: input.clone(),
            source: None,
            markers: BTreeMap::new(),
            overflow: None,
            gaps: BTreeMap::new(),
        }
    }

    pub(crate) fn reset(&mut self) {
        *self = Self::new(&self.input);
    }

    /// Evicts a marker that the main reader has reached.
    pub(crate) fn evict(&mut self, marker: &BatchHeader) {
        if let Some(producer) = marker.producer_id() {
            self.markers.remove(&(producer, marker.last_offset()));
        }
    }

    pub(crate) fn check_tail(&self) -> Result<()> {
        self.source.as_ref().map_or(Ok(()), BatchStream::check_tail)
    }

    /// Returns the outcome of the transaction that `producer` has open at offset `at`, which must not decrease between calls.
    pub(crate) fn outcome(&mut self, producer: ProducerId, at: Offset) -> Result<Outcome> {
        self.gaps.retain(|end, _| *end > at);
        if let Some((&(_, offset), &outcome)) =
            self.markers.range((producer, at)..).next().filter(|(key, _)| key.0 == producer)
        {
            return self.check_gaps(producer, at, offset).map(|()| outcome);
        }
        let source = match &mut self.source {
            Some(source) => source,
            closed @ None => closed.insert(open_at(&self.input, at)?),
        };
        while let Some(event) = source.read()? {
            match event {
                Event::Batch(found) if found.batch.last_offset() >= at => {
                    let Some((owner, outcome)) = marker(&found)? else { continue };
                    let offset = found.batch.last_offset();
                    if owner == producer || self.markers.len() < MARKERS_MAX {
                        self.markers.insert((owner, offset), outcome);
                    } else {
                        self.overflow.get_or_insert(offset);
                    }
                    if owner == producer {
                        if let Some(offset) = self.overflow.take() {
                            source.seek(offset)?;
                        }
                        return self.check_gaps(producer, at, offset).map(|()| outcome);
                    }
                }
                // The producer's next marker may belong to a later transaction.
                Event::Warning(warning @ ReadWarning::MissingSegment { until: None, .. }) => {
                    return Err(self.unknown(producer, at, &warning));
                }
                Event::Warning(
                    ref warning @ (ReadWarning::MissingSegment { until: Some(end), .. }
                    | ReadWarning::UnexplainedGap(Range { end, .. })),
                ) if end > at => {
                    let path = &self.input.path;
                    let dir = if path.is_file() { parent(path) } else { path };
                    let found = snapshot(dir, Offset::ZERO, end).filter(|(offset, _)| *offset == end);
                    let open = found.unwrap_or_default().1;
                    let continues = open.get(&producer).is_some_and(|first| *first <= at);
                    if !continues && matches!(warning, ReadWarning::MissingSegment { .. }) {
                        return Err(self.unknown(producer, at, warning));
                    }
                    self.gaps.insert(end, (warning.clone(), open));
                }
                Event::Warning(
                    ReadWarning::Deleted(range) | ReadWarning::Offloaded { offsets: range, .. },
                ) if range.end <= at => {}
                Event::Warning(
                    ReadWarning::Deleted(_)
                    | ReadWarning::Offloaded { .. }
                    | ReadWarning::Truncated { .. }
                    | ReadWarning::Recreated,
                ) => {
                    self.reset();
                    return Ok(Outcome::Stale);
                }
                _ => {}
            }
        }
        Ok(Outcome::Open)
    }

    /// Fails unless snapshots show that the transaction at `at` was still open after each gap before `marker`.
    fn check_gaps(&self, producer: ProducerId, at: Offset, marker: Offset) -> Result<()> {
        let mut gaps = self.gaps.range(..=marker).map(|(_, gap)| gap);
        let doubtful = gaps.find(|(_, open)| open.get(&producer).is_none_or(|first| *first > at));
        doubtful.map_or(Ok(()), |(warning, _)| Err(self.unknown(producer, at, warning)))
    }

    fn unknown(&self, producer: ProducerId, at: Offset, cause: &ReadWarning) -> Error {
        Error::invalid(
            &self.input.path,
            format!("the outcome of producer {producer}'s transaction at offset {at} is unknown: {cause}"),
        )
    }
}

/// Opens `input` at `offset`. Prefers the partition of a segment file, because a marker can be in a later segment.
fn open_at(input: &Input, offset: Offset) -> Result<BatchStream> {
    let open =
        |input: &Input| BatchStream::open(input).and_then(|mut source| source.seek(offset).map(|()| source));
    let path = &input.path;
    if path.is_file()
        && named_offset(path, ".log").is_some()
        && let Ok(partition) = open(&Input::new(&path.with_file_name("."), false)?)
    {
        return Ok(partition);
    }
    open(input)
}

fn named_offset(path: &Path, suffix: &str) -> Option<Offset> {
    path.file_name()?
        .to_str()?
        .strip_suffix(suffix)
        .filter(|digits| digits.len() == 20)?
        .parse()
        .ok()
        .map(Offset::new)
}

/// Decodes a batch that ends a transaction.
fn marker(found: &Located<'_>) -> Result<Option<(ProducerId, Outcome)>> {
    let Some(producer) = found.batch.producer_id().filter(|_| found.batch.is_control()) else {
        return Ok(None);
    };
    // An unknown type may end the transaction, so the next marker does not show its outcome.
    found.batch.check_known().map_err(|error| Error::batch(found.path, found.position, None, &error))?;

    found.each(&mut Vec::new(), |record| {
        let key = ControlKey::parse(record.key().unwrap_or_default())
            .map_err(|error| Error::batch(found.path, found.position, Some(record.offset().get()), &error))?;
        Ok(match key.kind {
            ControlType::Commit => ControlFlow::Break((producer, Outcome::Committed)),
            ControlType::Abort => ControlFlow::Break((producer, Outcome::Aborted)),
            _ => ControlFlow::Continue(()),
        })
    })
}

/// Returns the transactions that have records but no marker before `end`, newest first.
pub(crate) fn open_before(input: &Input, end: Offset) -> Result<Vec<Transaction>> {
    let mut source = BatchStream::open(input)?;
    let mut open = HashMap::new();
    if let Some((offset, transactions)) = snapshot(&input.path, source.position(), end) {
        source.seek(offset)?;
        open = transactions;
    }
    while source.position() < end
        && let Some(event) = source.read()?
    {
        if let Event::Batch(found) = event
            && found.first_offset() < end
        {
            if let Some(transaction) = Transaction::of(&found) {
                open.entry(transaction.producer).or_insert(transaction.offset);
            } else if let Some((producer, _)) = marker(&found)? {
                open.remove(&producer);
            }
        }
    }
    let mut open: Vec<_> =
        open.into_iter().map(|(producer, offset)| Transaction { offset, producer }).collect();
    open.sort_unstable_by(|a, b| b.cmp(a));
    Ok(open)
}

/// Returns the offset and open transactions of the last producer snapshot in `start..=end`, if it is usable.
fn snapshot(dir: &Path, start: Offset, end: Offset) -> Option<(Offset, HashMap<ProducerId, Offset>)> {
    let (offset, path) = fs::read_dir(dir)
        .ok()?
        .flatten()
        .filter_map(|entry| Some((named_offset(&entry.path(), ".snapshot")?, entry.path())))
        .filter(|(offset, _)| (start..=end).contains(offset))
        .max()?;
    path.metadata().ok().filter(|file| file.is_file() && file.len() <= SNAPSHOT_BYTES_MAX)?;
    let entries = decode_snapshot(&fs::read(path).ok()?).ok()?;
    let open: HashMap<_, _> =
        entries.iter().filter_map(|entry| Some((entry.producer_id, entry.transaction_start?))).collect();
    open.values().all(|first| *first >= start).then_some((offset, open))
}

#[cfg(test)]
mod tests {
    use kseg_format::{BatchOptions, EndTransactionMarker, Producer, ProducerEpoch, RecordBatchBuilder};
    use kseg_log::internal::inspect::Offloaded;

    use super::*;

    #[test]
    fn an_offloaded_marker_is_not_replaced_by_a_later_one() {
        let root = tempfile::tempdir().expect("folder");
        let dir = root.path().join("t-0");
        let segment = |base: Offset| dir.join(format!("{:020}.log", base.get()));
        let (id, local_start) = (ProducerId::new(1), Offset::new(5));
        fs::create_dir(&dir).expect("partition");
        fs::write(segment(Offset::ZERO), b"").expect("segment");
        let mut lookahead = Lookahead::new(&Input::new(&dir, true).expect("input"));
        assert_eq!(lookahead.outcome(id, Offset::ZERO).expect("outcome"), Outcome::Open);

        // Offloading overtakes the lookahead. The first local marker may end a different transaction.
        let mut builder = RecordBatchBuilder::new(BatchOptions {
            base_offset: local_start,
            producer: Some(Producer { id, epoch: ProducerEpoch::new(0), base_sequence: None }),
            transactional: true,
            control: true,
            ..BatchOptions::default()
        });
        let commit = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
        builder.append_marker(None, &commit).expect("marker");
        fs::write(segment(local_start), builder.build().expect("build").expect("batch")).expect("segment");
        let offloaded = Offloaded { start: Offset::ZERO, archive: "file:///archive".into(), newest_ms: 0 };
        fs::write(dir.join(Offloaded::FILE_NAME), offloaded.to_bytes()).expect("offload");
        fs::remove_file(segment(Offset::ZERO)).expect("remove");

        assert_eq!(lookahead.outcome(id, Offset::ZERO).expect("outcome"), Outcome::Stale);
        assert_eq!(lookahead.outcome(id, local_start).expect("outcome"), Outcome::Committed);
    }
}
