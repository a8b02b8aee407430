//! Injects a power loss or an I/O error at each call in a partition's lifecycle. Acknowledged data must
//! survive byte for byte, and the log must contain only data that was written.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{Batches, LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Backend, Fault, Faulty, Loss, PowerLoss};
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, Result, TopicPartition};

use crate::sample::points;
use crate::support::*;
use crate::sweep::{simulated_disk, sweep};

const DATA: &str = "/mnt/disk/data";
/// Random loss patterns per power loss. `KSEG_LIVES` increases this.
const SEEDS: u64 = 1;

fn lives() -> Option<u64> {
    std::env::var("KSEG_LIVES").ok().map(|n| n.parse().expect("KSEG_LIVES: a number of random losses"))
}

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

fn bench(disk: Arc<dyn Backend>) -> Bench {
    Bench::on(
        disk,
        &[
            ("internal.segment.bytes", "1500"),
            ("segment.index.bytes", "120"),
            ("index.interval.bytes", "300"),
            ("retention.bytes", "6000"),
            ("retention.ms", "-1"),
        ],
    )
}

fn open(bench: &Bench) -> Result<(LogDir, Arc<Log>)> {
    let dir = LogDir::open_replica(
        Path::new(DATA),
        LogDirOptions {
            config: bench.config.clone(),
            clock: bench.clock.clone(),
            scheduler: bench.scheduler.clone(),
            ..LogDirOptions::new(bench.backend.clone())
        },
    )?;
    let log = dir.get_or_create(&partition(), None)?;
    Ok((dir, log))
}

/// The expected contents of the log.
#[derive(Default)]
struct Expected {
    /// Every batch that was ever given an offset, by that offset.
    written: BTreeMap<i64, Vec<Bytes>>,
    /// Batches appended and not truncated since.
    live: BTreeMap<i64, Bytes>,
    /// Batches that must survive a power loss.
    durable: BTreeMap<i64, Bytes>,
}

impl Expected {
    fn append(&mut self, log: &Log, count: usize, tag: i64) -> Result<()> {
        let end = log.log_end_offset().get();
        // The timestamp distinguishes batches that reuse an offset.
        let mut sent = batch(count, 1000 + tag, 260);
        let info = log.append_as_leader(sent.clone(), LeaderEpoch::new(0), Origin::Client);
        let stored = {
            let mut batch = kseg_format::BatchMut::parse(&mut sent).expect("a batch");
            batch.set_last_offset(Offset::new(end + count as i64 - 1));
            sent.freeze()
        };
        // A failed append may still have written the batch.
        self.written.entry(end).or_default().push(stored.clone());
        assert_eq!(info?.first_offset, Some(Offset::new(end)));
        self.live.insert(end, stored);
        Ok(())
    }

    /// Like [`append`](Self::append), then waits until this and all earlier batches are durable.
    fn append_durable(&mut self, log: &Log, count: usize, tag: i64) -> Result<()> {
        self.append(log, count, tag)?;
        // Wait on the log end, so the result cannot refer to a different batch.
        log.durability()?.wait()?;
        self.durable = self.live.clone();
        Ok(())
    }

    /// Appends two batches, with a roll between the second one and the wait for the first.
    fn append_durable_over_a_roll(&mut self, log: &Log, tag: i64) -> Result<()> {
        self.append(log, 1, tag)?;
        let handle = log.durability()?;
        let promised = self.live.clone();
        log.roll(None)?;
        self.append(log, 1, tag)?;
        handle.wait()?;
        self.durable = promised;
        Ok(())
    }

    fn flush(&mut self, log: &Log) -> Result<()> {
        log.flush(true)?;
        self.durable = self.live.clone();
        Ok(())
    }

    fn truncate(&mut self, dir: &LogDir, to: i64) -> Result<()> {
        // Batches after the truncation point may disappear as soon as the call starts.
        self.live.split_off(&to);
        self.durable.split_off(&to);
        dir.truncate_to(&partition(), Offset::new(to))?;
        Ok(())
    }

    fn retain(&mut self, log: &Log) -> Result<()> {
        let before = self.durable.clone();
        self.durable.clear();
        log.update_high_watermark(log.log_end_offset());
        let retained = log.delete_old_segments();
        let start = log.log_start_offset().get();
        self.live = self.live.split_off(&start);
        retained?;
        self.durable = before;
        self.durable = self.durable.split_off(&start);
        Ok(())
    }
}

fn stop(dir: LogDir) -> Result<()> {
    match dir.shutdown()?.failed.pop() {
        Some((_, error)) => Err(error),
        None => Ok(()),
    }
}

/// Runs every operation that changes files: rolls, flushes, checkpoints, truncation, retention, delayed
/// deletion, clean shutdown and restart.
fn lifecycle(bench: &Bench, expected: &mut Expected) -> Result<()> {
    let (dir, log) = open(bench)?;
    for n in 0..4 {
        expected.append(&log, 2, n)?;
    }
    expected.flush(&log)?;
    for n in 4..12 {
        expected.append(&log, 3, n)?;
    }
    bench.scheduler.advance(0);
    expected.flush(&log)?;
    dir.checkpoint()?;
    for n in 12..16 {
        expected.append(&log, 1, n)?;
    }
    expected.truncate(&dir, 17)?;
    for n in 16..19 {
        expected.append(&log, 2, n)?;
    }
    expected.flush(&log)?;
    expected.append_durable(&log, 1, 50)?;
    expected.append_durable_over_a_roll(&log, 51)?;
    expected.append(&log, 2, 19)?;
    bench.scheduler.advance(60_000);
    stop(dir)?;

    let (dir, log) = open(bench)?;
    for n in 20..40 {
        expected.append(&log, 1, n)?;
    }
    expected.flush(&log)?;
    expected.retain(&log)?;
    dir.checkpoint()?;
    bench.scheduler.advance(60_000);
    for n in 40..43 {
        expected.append(&log, 1, n)?;
    }
    expected.append_durable(&log, 2, 52)?;
    expected.append(&log, 5, 43)?;
    stop(dir)?;
    Ok(())
}

/// Returns a file system that simulates power loss.
fn disk() -> Arc<PowerLoss> {
    Arc::new(simulated_disk())
}

/// The batches of a log, by base offset.
fn batches(log: &Log, what: &str) -> BTreeMap<i64, Bytes> {
    let mut found = BTreeMap::new();
    let mut next = log.log_start_offset();
    while next < log.log_end_offset() {
        let fetch = log.read(next, 1 << 20, Isolation::LogEnd, true).expect("a read");
        let Some(region) = fetch.region else {
            // A sealed segment may lose its tail while the next one is empty. The log then ends after the
            // gap.
            assert_eq!(fetch.offset, log.log_end_offset(), "{what}: nothing at {next}");
            break;
        };
        let bytes = region.to_bytes().expect("bytes");
        for batch in Batches::partial(&bytes) {
            let batch = batch.expect("framing").verify().expect("checksum");
            let at = batch.as_bytes().as_ptr() as usize - bytes.as_ptr() as usize;
            let base = batch.base_offset().expect("a batch of magic 2").get();
            found.insert(base, bytes.slice(at..at + batch.as_bytes().len()));
            next = batch.last_offset().next();
        }
    }
    found
}

/// Checks that the log contains `must` and only batches that were written.
fn check(found: Arc<dyn Backend>, expected: &Expected, must: &BTreeMap<i64, Bytes>, what: &str) {
    let bench = bench(found);
    let (dir, log) = open(&bench).unwrap_or_else(|e| panic!("{what}: it does not open: {e}"));
    let there = batches(&log, what);
    let start = log.log_start_offset().get();
    for (base, bytes) in must.range(start..) {
        assert_eq!(there.get(base), Some(bytes), "{what}: the batch at {base}");
    }
    if let Some((first, _)) = must.first_key_value() {
        assert!(start <= *first, "{what}: the log begins at {start}, {first} must survive");
    }
    let mut after = start;
    for (base, bytes) in &there {
        let written = expected.written.get(base).is_some_and(|all| all.contains(bytes));
        assert!(written, "{what}: the batch at {base} was never written");
        assert!(*base >= after || after == start, "{what}: offsets go back at {base}");
        let last = Batches::new(bytes).next().expect("one").expect("framing").last_offset();
        for offset in *base..=last.get() {
            let fetch = log.read(Offset::new(offset.max(start)), 1, Isolation::LogEnd, true).expect("a read");
            assert_eq!(fetch.offset.get(), *base, "{what}: offset {offset}");
        }
        after = last.get() + 1;
    }
    // The recovered log accepts appends.
    let end = log.log_end_offset();
    assert_eq!(lead(&log, 1, 9999, 200).first_offset, Some(end), "{what}");
    log.flush(true).unwrap_or_else(|e| panic!("{what}: {e}"));
    assert!(dir.shutdown().unwrap_or_else(|e| panic!("{what}: {e}")).clean, "{what}");
    let (_dir, log) = open(&bench).unwrap_or_else(|e| panic!("{what}: second reopen failed: {e}"));
    assert_eq!(log.log_end_offset(), end.next(), "{what}");
}

#[test]
fn durable_records_survive_power_loss_at_every_call() {
    let whole = disk();
    let mut expected = Expected::default();
    lifecycle(&bench(whole.clone()), &mut expected).expect("a run without power loss");
    let calls = whole.calls();
    assert!(calls > 150 && expected.written.len() > 30, "{calls} calls, {} batches", expected.written.len());
    check(Arc::new(whole.after(Loss::Nothing)), &expected, &expected.durable, "without a cut");

    let seeds = lives().unwrap_or(SEEDS);
    for n in points(0..=calls, 8) {
        let disk = disk();
        disk.cut_at(n);
        let mut expected = Expected::default();
        let outcome = lifecycle(&bench(disk.clone()), &mut expected);
        assert!(outcome.is_err() || n == calls, "cut at {n} without an error");
        let losses = [Loss::Everything, Loss::Names, Loss::Bytes];
        for loss in losses.into_iter().chain((0..seeds).map(|seed| Loss::Random(n << 32 | seed))) {
            check(
                Arc::new(disk.after(loss)),
                &expected,
                &expected.durable,
                &format!("cut at call {n}, {loss:?}"),
            );
        }
    }
}

#[test]
fn records_flushed_after_a_failed_sync_survive_power_loss() {
    sweep(1.., 1, |nth| {
        let (disk, mut expected) = (disk(), Expected::default());
        disk.fail_sync(nth);
        let outcome = lifecycle(&bench(disk.clone()), &mut expected);
        if disk.will_fail_sync() {
            outcome.expect("a run without a failure");
            assert!(nth > 50, "only {nth} syncs");
            return false;
        }
        let what = format!("sync {nth} failed");
        let (dir, log) = open(&bench(disk.clone())).expect(&what);
        expected.append(&log, 1, 60).expect(&what);
        log.flush(false).expect(&what);
        dir.checkpoint().expect(&what);
        check(Arc::new(disk.after(Loss::Everything)), &expected, &batches(&log, &what), &what);
        true
    });
}

/// The errno of an interrupted call.
const EINTR: i32 = 4;

#[test]
fn acknowledged_records_survive_any_failed_call() {
    let faults = [
        ("EIO", Fault::on_any().error(Fault::EIO)),
        ("ENOSPC", Fault::on_any().error(Fault::ENOSPC)),
        ("EINTR", Fault::on_any().error(EINTR)),
        ("EIO after 100 bytes", Fault::on_any().error_after(100, Fault::EIO)),
        ("short", Fault::on_any().short(100)),
    ];
    for (name, fault) in faults {
        sweep(1.., 20, |n| {
            let memory = kseg_io_backends::open("memory").expect("memory");
            let faulty = Arc::new(Faulty::new(memory.clone()));
            faulty.inject(fault.clone().nth(n));
            let mut expected = Expected::default();
            let outcome = lifecycle(&bench(faulty.clone()), &mut expected);
            if faulty.fired() == 0 {
                outcome.unwrap_or_else(|e| panic!("{name} at no call: {e}"));
                assert!(n > 100, "{name}: only {n} calls");
                return false;
            }
            let what = format!("{name} at call {n}");
            if let Err(error) = outcome {
                assert!(
                    error.to_string().contains("/mnt") || error.to_string().contains("of /:"),
                    "{what}: the error names no file: {error}"
                );
            }
            // The process exits without a shutdown, so cached writes survive.
            check(memory, &expected, &expected.live, &what);
            true
        });
    }
}
