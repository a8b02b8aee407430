//! The random calls of one thread.
//!
//! A call that adds or removes records holds the model, which orders it with others of its kind. All other calls overlap freely.

use std::cell::Cell;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_cleaner::{Cleaner, CleanerOptions, Dirty, Pace};
use kseg_format::{BatchOptions, Batches, LeaderEpoch, Offset, Origin, RecordBatchBuilder, Timestamp};
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::Mutex;
use kseg_log::cleanup::{Compaction, Finished, Replacement, SealedSegment};
use kseg_log::read::Fetch;
use kseg_log::{BatchWriter, Error, Isolation, Log, NewRecord};

use super::model::{Model, Record};
use super::{Life, below};

const KEYS: u64 = 12;

/// Values that the callers keep for longer than they are valid, also across lives.
#[derive(Default)]
pub(super) struct Stale {
    checkpoints: Vec<Offset>,
    begun: Vec<(SealedSegment, Replacement)>,
    finished: Vec<(SealedSegment, Finished)>,
    reads: Vec<Fetch>,
}

pub(super) struct Caller {
    life: Arc<Life>,
    model: Arc<Mutex<Model>>,
    stale: Arc<Mutex<Stale>>,
    writer: BatchWriter,
    buffered: Vec<Record>,
}

/// A pace that cancels a round after a number of reads.
struct Cancel(Cell<u64>);

impl Pace for Cancel {
    fn check(&self) -> kseg_cleaner::Result<()> {
        let left = self.0.get().checked_sub(1).ok_or(kseg_cleaner::Error::ShuttingDown)?;
        self.0.set(left);
        Ok(())
    }

    fn moved(&self, _bytes: u64) {}
}

/// Prints a call with its result for the history of a failure, and returns the result.
macro_rules! traced {
    ($call:expr) => {{
        let result = $call;
        println!("{}: {:?}", stringify!($call), result.as_ref().map(drop).map_err(ToString::to_string));
        result
    }};
}

impl Caller {
    pub(super) fn new(life: Arc<Life>, model: Arc<Mutex<Model>>, stale: Arc<Mutex<Stale>>) -> Caller {
        let writer = BatchWriter::new(life.log.clone(), Default::default());
        Caller { life, model, stale, writer, buffered: Vec::new() }
    }

    pub(super) fn call(&mut self) {
        let log = self.life.log.clone();
        match below(33) {
            0..=15 => self.change_records(&log),
            16..=19 => drop(traced!(log.roll(None))),
            20..=24 => self.compact(&log),
            25 => drop(self.begin_copy(&log)),
            26 => self.swap_copy(&log),
            27 if !self.life.kind.is_replica && below(2) == 0 => self.commit(&log),
            27 => drop(traced!(log.flush(below(2) == 0))),
            28 => drop(traced!(log.delete_old_segments())),
            29 if below(2) == 0 => drop(traced!(
                log.begin_rewrite().and_then(|rewrite| rewrite.remove_unfinished_replacements())
            )),
            29 => drop(traced!(log.release_idle_segments())),
            30 => drop(self.life.dir.as_ref().map(|dir| traced!(dir.checkpoint()))),
            31 => self.keep_or_drop_read(&log),
            _ => drop(traced!(log.take_producer_snapshot())),
        }
    }

    /// Makes the records durable through the journal, if there is one.
    fn commit(&self, log: &Log) {
        match &self.life.dir {
            Some(dir) => drop(traced!(dir.commit(&[log]).remove(0))),
            None => drop(traced!(log.sync())),
        }
    }

    /// Keeps a region of the last segment, like a broker whose client is slow, or drops the earlier ones.
    fn keep_or_drop_read(&self, log: &Log) {
        if below(2) == 0 {
            let reads = std::mem::take(&mut self.stale.lock().reads);
            return println!("dropping {} reads", reads.len());
        }

        let last = Offset::new(log.log_end_offset().get() - 1);
        let read = traced!(log.read(last, 1 << 20, Isolation::LogEnd, true));
        self.stale.lock().reads.extend(read);
    }

    fn change_records(&mut self, log: &Log) {
        let model = self.model.clone();
        let mut model = model.lock();
        if model.is_stopped {
            return;
        }

        match below(20) {
            0..=7 => append(log, &mut model),
            8..=9 => self.buffer(log),
            10 => self.flush_writer(log, &mut model),
            11..=16 if !self.life.kind.is_replica => self.commit(log),
            11..=16 => _ = log.advance_high_watermark(log.log_end_offset()),
            17..=18 => self.truncate(log, &mut model),
            _ if below(4) > 0 => delete(log, &mut model),
            _ => self.close(log, &mut model),
        }
    }

    fn buffer(&mut self, log: &Log) {
        let record = random_record();
        let value = record.value.map(u64::to_be_bytes);
        let time = Some(Timestamp::new(log.now_ms()));
        if self.writer.append(time, Some(&[record.key]), value.as_ref().map(|value| &value[..]), &[]).is_ok()
        {
            self.buffered.push(record);
        }
    }

    fn flush_writer(&mut self, log: &Log, model: &mut Model) {
        let first = log.log_end_offset();
        model.append(first, &std::mem::take(&mut self.buffered));
        match traced!(self.writer.flush_durable()) {
            Ok(Some((_, handle))) => drop(traced!(handle.wait())),
            Ok(None) => {}
            Err(_) => model.stop(first),
        }
    }

    fn close(&mut self, log: &Log, model: &mut Model) {
        let end = log.log_end_offset();
        let is_closed = self.life.close();
        println!("closed: {is_closed}");
        if is_closed {
            assert_eq!(self.buffered, [], "a close has dropped buffered records in silence");
            model.note_durable(end);
        }
        model.stop(end);
    }

    fn truncate(&self, log: &Log, model: &mut Model) {
        let end = log.log_end_offset().get();
        let offset = Offset::new((end - below(12) as i64).max(0));
        let whole = if self.life.kind.is_replica { model.batch_base(offset) } else { offset };
        let committed = log.log_end_offset();
        let partition = log.partition();
        println!("truncating {log:?} to {offset}");

        let (from, is_done) = match (below(9), &self.life.dir) {
            (0, Some(dir)) => (whole, traced!(dir.truncate_to(partition, offset)).is_ok()),
            (1, Some(dir)) => (offset, traced!(dir.truncate_exactly_to(partition, offset)).is_ok()),
            (2, _) => (whole, traced!(self.truncate_paused(log, offset)).is_ok()),
            (3, _) => (Offset::ZERO, traced!(log.truncate_fully_and_start_at(offset, None)).is_ok()),
            (4..=6, _) => (whole, traced!(log.truncate_to(offset)).is_ok()),
            _ => (offset, traced!(log.truncate_exactly_to(offset)).is_ok()),
        };
        model.truncate(from, committed, is_done);
    }

    /// Truncates `log` and notifies the manager, as a data directory does.
    fn truncate_paused(&self, log: &Log, offset: Offset) -> kseg_cleaner::Result<bool> {
        let manager = &self.life.manager;
        manager.while_paused(log.partition(), || {
            let has_truncated = log.truncate_to(offset)?;
            manager.cut(log.partition(), log.active_base_offset()?)?;
            Ok(has_truncated)
        })
    }

    fn compact(&self, log: &Log) {
        let mut options = CleanerOptions::default();
        options.parallel = false;
        options.map_bytes = [240, 4096][below(2) as usize];
        let mut cleaner = Cleaner::new(options).unwrap();

        let pace = Cancel(Cell::new(below(100)));
        let any = Offset::new(below(log.log_end_offset().get() as u64 + 1) as i64);
        let earlier = pick(&self.stale.lock().checkpoints);
        let dirty =
            Dirty { first: any, first_uncleanable: log.high_watermark(), now: Timestamp::new(log.now_ms()) };
        let round = match below(5) {
            0 => traced!(cleaner.compact(log, earlier, &pace)),
            1 => traced!(cleaner.compact(log, Some(any), &pace)),
            2 => traced!(cleaner.clean(log, dirty, &pace)),
            _ => return println!("pass: {:?}", self.life.manager.pass(&mut cleaner).failed),
        };
        self.stale.lock().checkpoints.extend(round.ok().and_then(|round| round.end));
    }

    /// Starts an unchanged copy of a segment, as a cleaner of the caller's own would.
    fn begin_copy(&self, log: &Log) -> Result<(), Box<dyn std::error::Error>> {
        let Some(old) = pick(&log.sealed_segments()?.0) else { return Ok(()) };
        let copy =
            traced!(log.begin_rewrite().and_then(|rewrite| rewrite.begin_replacement(old.base_offset())))?;
        let bytes = old.segment().region_from(None)?.to_bytes()?;
        if let Some(last) = Batches::partial(&bytes).last() {
            copy.append(last?.last_offset(), bytes.clone())?;
        }
        self.stale.lock().begun.push((old, copy));
        Ok(())
    }

    fn swap_copy(&self, log: &Log) {
        let begun = self.stale.lock().begun.pop();
        let finished = begun.and_then(|(old, copy)| Some((old, traced!(copy.finish(None)).ok()?)));
        self.stale.lock().finished.extend(finished.clone());

        let chosen = if below(2) == 0 { finished } else { pick(&self.stale.lock().finished) };
        if let Some((old, new)) = chosen {
            drop(traced!(log.begin_rewrite().and_then(|rewrite| rewrite.replace_segments(&[old], &[new]))));
        }
    }
}

impl Drop for Caller {
    /// Drops the writer without a flush.
    fn drop(&mut self) {
        let log = &self.life.log;
        let mut model = self.model.lock();
        if model.is_stopped {
            return self.writer.clear();
        }

        let first = log.log_end_offset();
        model.append(first, &self.buffered);
        self.writer = BatchWriter::new(log.clone(), Default::default());
        if log.log_end_offset().get() < first.get() + self.buffered.len() as i64 {
            assert!(!self.life.close(), "a dropped writer has lost its records in silence");
            model.stop(first);
        }
    }
}

fn append_all(log: &Log, records: &[Record]) -> kseg_log::Result<()> {
    let encoded = Vec::from_iter(records.iter().map(|one| ([one.key], one.value.map(u64::to_be_bytes))));
    let records = encoded.iter().map(|(key, value)| match value {
        Some(value) => NewRecord::new(value).key(key),
        None => NewRecord::tombstone(key),
    });
    log.append_all(records).map(drop)
}

fn append(log: &Log, model: &mut Model) {
    let first = log.log_end_offset();
    let epoch = LeaderEpoch::new(0);
    let is_follower = below(3) == 0;
    let base_offset = if is_follower { first } else { Offset::ZERO };
    let records = Vec::from_iter((0..=below(3)).map(|_| random_record()));

    let mut builder = RecordBatchBuilder::new(BatchOptions {
        base_offset,
        leader_epoch: Some(epoch),
        ..BatchOptions::default()
    });
    for record in &records {
        let value = record.value.map(u64::to_be_bytes);
        let time = Some(Timestamp::new(log.now_ms()));
        builder.append(time, Some(&[record.key]), value.as_ref().map(|value| &value[..]), &[]).unwrap();
    }
    let mut batch = BytesMut::new();
    builder.finish(&mut batch).unwrap();

    println!(
        "appending {:?} at {first}",
        Vec::from_iter(records.iter().map(|one| (one.key, one.value.is_some())))
    );
    model.append(first, &records);
    let appended = match is_follower {
        true => traced!(log.append_as_follower(batch.freeze(), epoch)).map(drop),
        false if records.len() == 2 => traced!(append_all(log, &records)),
        false => traced!(log.append_as_leader(batch, epoch, Origin::Client)).map(drop),
    };
    if appended.is_err() {
        model.stop(first);
    }
}

fn delete(log: &Log, model: &mut Model) {
    let offset = Offset::new(below(log.log_end_offset().get() as u64 + 1) as i64);
    let is_durable = below(2) == 0;
    println!("deleting before {offset}");
    let deleted = match is_durable {
        true => traced!(log.delete_records_before_durable(offset)),
        false => traced!(log.delete_records_before(Some(offset))),
    };
    if !matches!(deleted, Err(Error::OffsetOutOfRange { .. })) {
        model.delete_before(offset, is_durable && deleted.is_ok());
    }
}

fn random_record() -> Record {
    Record { key: below(KEYS) as u8, value: (below(4) > 0).then(env::random) }
}

fn pick<T: Clone>(items: &[T]) -> Option<T> {
    items.get(below(items.len().max(1) as u64) as usize).cloned()
}
