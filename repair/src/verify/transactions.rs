//! Checks of the transaction index against the transactional batches and markers.
//!
//! An entry whose last stable offset drops into an earlier segment is harmless, and is not reported.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use kseg_format::producer_snapshot::SnapshotEntry;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{BatchHeader, ControlType, ProducerId};
use kseg_log::internal::inspect::field;

use super::entries::{Entries, Entry};
use super::problem::Problem;
use super::report::{Finding, Report};
use super::walk::span;

/// The number of producers tracked at a time. With more, older transactions are matched only with their markers.
const PRODUCERS_MAX: usize = 8192;

#[derive(Clone, Copy)]
pub(super) struct TxnEntry {
    version: i16,
    producer: i64,
    first: i64,
    last: i64,
    stable: i64,
}

impl Entry for TxnEntry {
    const LEN: u64 = AbortedTransaction::LEN as u64;
    const LENGTH: Problem = Problem::TxnLength;
    const ORDER: Problem = Problem::TxnOrder;
    const DANGLING: Problem = Problem::TxnMismatch;
    const PADDING: Option<Problem> = None;

    fn decode(bytes: &[u8], _base: i64) -> Self {
        let [producer, first, last, stable] = [2, 10, 18, 26].map(|at| i64::from_be_bytes(field(bytes, at)));
        Self { version: i16::from_be_bytes(field(bytes, 0)), producer, first, last, stable }
    }

    fn key(&self) -> i64 {
        self.last
    }

    fn precedes(&self, other: &Self) -> bool {
        self.last < other.last
    }

    fn dangling(&self) -> String {
        format!("the log has no abort marker of producer {} at offset {}", self.producer, self.last)
    }
}

/// An abort marker and its index entry.
struct Abort {
    producer: i64,
    offset: i64,
    /// The offset of the transaction's first readable batch, if the log has one.
    first: Option<i64>,
    /// The first offset according to the entry, if there is an entry.
    indexed: Option<i64>,
    bytes: Range<u64>,
    /// The offset from which every batch up to the marker was seen.
    dense_from: i64,
}

impl Abort {
    fn check(self, path: &Path, log_start: i64, report: &mut Report) {
        let Some(first) = self.first.filter(|_| self.offset > log_start) else { return };
        let (problem, message) = match self.indexed {
            None => (
                Problem::TxnMissing,
                format!(
                    "the aborted transaction of producer {} has no entry, so consumers read it as committed",
                    self.producer
                ),
            ),
            Some(indexed) if indexed > first || (self.dense_from..first).contains(&indexed) => {
                (Problem::TxnRange, format!("expected first offset {first}, found {indexed}"))
            }
            _ => return,
        };
        report.add(Finding::new(problem, path, message).at(self.bytes).covering(first..self.offset + 1));
    }
}

/// The transaction state of one segment, or of all segments up to one.
#[derive(Default)]
pub(super) struct Transactions {
    /// The first offset of each producer's open transaction.
    open: BTreeMap<i64, i64>,
    /// Each producer's first marker, whose transaction can start in an earlier segment. A commit is `None`.
    first_markers: BTreeMap<i64, Option<Abort>>,
    /// Whether markers may have been missed, which invalidates the state of earlier segments.
    interrupted: bool,
    /// An entry whose last stable offset is after its marker. A follower stores the start of a later transaction there.
    ahead: Option<(TxnEntry, Range<u64>)>,
    /// The offset after the last gap.
    pub(super) dense_from: i64,
}

impl Transactions {
    /// Forgets the open transactions, because their markers may be lost.
    pub(super) fn interrupt(&mut self, offset: i64) {
        self.open.clear();
        (self.interrupted, self.dense_from) = (true, offset);
    }

    /// Returns whether a later snapshot shows that an open transaction has ended.
    pub(super) fn lacks_marker(&self, snapshot: impl FnOnce() -> Option<Vec<SnapshotEntry>>) -> bool {
        !self.open.is_empty()
            && snapshot().iter().flatten().any(|entry| {
                self.open
                    .get(&entry.producer_id.get())
                    .is_some_and(|&first| entry.transaction_start.is_none_or(|start| start.get() > first))
            })
    }

    /// Processes a transactional batch. `log` extends from the log start to the highest possible end of the segment.
    pub(super) fn batch(
        &mut self,
        header: &BatchHeader,
        marker: Option<ControlType>,
        index: &mut Entries<TxnEntry>,
        log: Range<i64>,
    ) {
        let (producer, offsets) = (ProducerId::to_raw(header.producer_id()), span(header));
        if self.open.len() >= PRODUCERS_MAX
            || (!self.interrupted && self.first_markers.len() >= PRODUCERS_MAX)
        {
            self.interrupt(offsets.start);
        }
        if let Some((entry, _)) = &self.ahead
            && entry.stable < offsets.end
        {
            if entry.stable == offsets.start && !header.is_control() && !self.open.contains_key(&producer) {
                self.ahead = None;
            }
            self.reject_ahead(index);
        }
        if !header.is_control() {
            if header.records_count() == Some(0) || offsets.end <= log.start {
                self.dense_from = offsets.end;
            } else {
                self.open.entry(producer).or_insert(offsets.start);
            }
            return;
        }
        let (first, offset) = (self.open.remove(&producer), offsets.start);
        while let Some(entry) = index.before(offset) {
            index.reject(TxnEntry::DANGLING, entry.dangling());
        }
        let mut abort = None;
        if marker == Some(ControlType::Abort) {
            let entry = index.before(offsets.end);
            let bytes = if entry.is_some() { index.bytes() } else { index.at..index.at };
            let usable = match entry {
                Some(entry) => self.check_entry(entry, producer, index, log.end),
                // A rejected entry may have been the one for this marker.
                None => index.report.findings.last().is_none_or(|last| last.problem == Problem::TxnMissing),
            };
            let indexed = entry.map(|entry| entry.first);
            abort = usable.then_some(Abort {
                producer,
                offset,
                first,
                indexed,
                bytes,
                dense_from: self.dense_from,
            });
        }
        if !self.interrupted && !self.first_markers.contains_key(&producer) {
            self.first_markers.insert(producer, abort);
        } else if let Some(mut abort) = abort {
            if !self.interrupted && abort.dense_from == index.base {
                // The producer's previous marker is in this segment, so the transaction cannot start in an earlier one.
                abort.dense_from = 0;
            }
            abort.check(&index.path, log.start, &mut index.report);
        }
    }

    /// Reports the entry whose last stable offset turned out not to start a transaction.
    pub(super) fn reject_ahead(&mut self, index: &mut Entries<TxnEntry>) {
        if let Some((entry, bytes)) = self.ahead.take().filter(|(entry, _)| self.dense_from <= entry.last) {
            index.error(
                Problem::TxnRange,
                bytes,
                format!("no transaction starts at the last stable offset {}", entry.stable),
            );
        }
    }

    /// Consumes the entry of an abort marker and returns whether it is valid.
    fn check_entry(
        &mut self,
        entry: TxnEntry,
        producer: i64,
        index: &mut Entries<TxnEntry>,
        limit: i64,
    ) -> bool {
        let oldest_open = self.open.values().min().copied();
        let stable = oldest_open.unwrap_or(entry.last + 1);
        let (problem, message) = if entry.version != 0 {
            (Problem::TxnVersion, format!("expected version 0, found {}", entry.version))
        } else if entry.producer != producer {
            (
                Problem::TxnMismatch,
                format!("expected the abort marker's producer {producer}, found {}", entry.producer),
            )
        } else if !(0..=entry.last).contains(&entry.first) {
            (
                Problem::TxnRange,
                format!("expected a first offset from 0 to {}, found {}", entry.last, entry.first),
            )
        } else if !(0..=oldest_open.unwrap_or(limit)).contains(&entry.stable)
            || (self.dense_from..stable).contains(&entry.stable)
        {
            (Problem::TxnRange, format!("expected last stable offset {stable}, found {}", entry.stable))
        } else {
            if entry.stable > stable {
                self.ahead.get_or_insert((entry, index.bytes()));
                let message =
                    "the last stable offset is after the marker, which is expected only on a follower";
                index.unusual(Problem::TxnRange, index.bytes(), message);
            }
            index.accept();
            return true;
        };
        index.reject(problem, message);
        false
    }

    /// Continues with the segment at `base` and checks the transactions that may have started before it.
    pub(super) fn extend(
        &mut self,
        next: Transactions,
        base: i64,
        index: &Path,
        log_start: i64,
        report: &mut Report,
    ) {
        for (producer, abort) in next.first_markers {
            let earlier = self.open.remove(&producer);
            if let Some(abort) = abort {
                let dense_from = if abort.dense_from == base { self.dense_from } else { abort.dense_from };
                Abort { first: earlier.or(abort.first), dense_from, ..abort }.check(index, log_start, report);
            }
        }
        if next.interrupted || self.open.len() >= PRODUCERS_MAX {
            self.interrupt(next.dense_from);
        } else if next.dense_from > base {
            self.dense_from = next.dense_from;
        }
        for (producer, first) in next.open {
            self.open.entry(producer).or_insert(first);
        }
    }
}
