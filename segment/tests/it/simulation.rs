//! Two threads make random calls on a `RollingLog`, in a deterministic simulation.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{Batch, Offset};
use kseg_io_backends::internal::env::{RwLock, on_threads, random};
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_segment::{Error, Result, RollingLog, SegmentConfig};

use crate::copy_over::copied_over;
use crate::machine::{Machine, below, for_each_seed};
use crate::rolling::files;
use crate::support::{DIR, config, sized};

/// The log, and the records that it may have.
#[derive(Default)]
struct Driver {
    log: Option<RollingLog>,
    /// The batch of each offset.
    batches: BTreeMap<i64, Bytes>,
    /// The failed appends since the last successful one, which a recovery may find.
    refused: Vec<Bytes>,
    end: i64,
    durable: i64,
    /// The offsets below which records are known to be deleted, and may be deleted.
    start_min: i64,
    start_max: i64,
    /// The disk at an earlier moment.
    earlier: Option<Moment>,
}

/// A copy of the disk.
struct Moment {
    disk: PowerLoss,
    is_closed: bool,
}

impl Driver {
    fn open(&mut self, machine: &Machine, may_lose: bool) -> Result<()> {
        let config = SegmentConfig { preallocate: (below(6) == 0).then_some(4096), ..config(300, 240) };
        let opened = RollingLog::open(machine.backend.clone(), Path::new(DIR), config, 500 + below(5000));
        if self.log.is_some() {
            assert!(opened.is_err(), "a second writer");
            return Ok(());
        }

        let log = opened?;
        let start = log.offsets().start.get();
        let end = log.offsets().end.get();
        assert!((self.start_min..=self.start_max).contains(&start), "the log starts at {start}");
        assert!(
            end >= if may_lose { self.durable } else { self.end },
            "records from {end} on are lost: {:?}",
            log.cut()
        );

        for offset in start..end {
            let batch = log.read(Offset::new(offset))?.unwrap();
            let is_known = if offset < self.end {
                self.batches[&offset] == batch
            } else {
                self.refused.contains(&batch)
            };
            assert!(is_known, "record {offset} is wrong or revived");
            self.batches.insert(offset, batch);
        }
        self.end = end;
        self.durable = end;
        self.log = Some(log);
        Ok(())
    }

    /// Damages or removes a file in a copy of the crashed log. The copy must then have all flushed records, or fail.
    fn check_damage(&self, machine: &Machine) {
        let loss = if below(3) == 0 { Loss::Random(random()) } else { Loss::Nothing };
        let disk: Arc<dyn Backend> = Arc::new(machine.disk_after(loss));
        let dir = Path::new(DIR);

        // Only a power loss or a shortage lets the checkpoint lag.
        let claimed = RollingLog::checkpointed_end(&*disk, dir).unwrap().map(Offset::get);
        let is_exact = matches!(loss, Loss::Nothing) && !machine.has_faults;
        let Some(claimed) = claimed.or(is_exact.then_some(0)) else { return };
        let flushed = if is_exact { self.durable } else { self.durable.min(claimed) };

        let Some(damage) = damage_a_file(&*disk) else { return };
        let before = files(&*disk);
        let log = match RollingLog::open(disk.clone(), dir, config(300, 240), 5000) {
            Ok(log) => log,
            Err(Error::Lost { .. }) => return assert!(files(&*disk) == before, "{damage} changed the files"),
            Err(Error::Newer { .. }) => return,
            Err(error) => panic!("{damage}: {error}"),
        };

        let offsets = log.offsets().start.get()..log.offsets().end.get();
        assert!(
            offsets.start <= self.start_max && offsets.end >= flushed,
            "{damage} left {offsets:?} of {flushed}"
        );
        for offset in offsets.start..offsets.end.min(self.end) {
            let Ok(batch) = log.read(Offset::new(offset)) else { continue };
            let batch = batch.unwrap();
            if Batch::parse(&batch).and_then(Batch::verify).is_ok() {
                // The leader epoch is not a part of any record.
                let right = &self.batches[&offset];
                assert!(
                    batch[..12] == right[..12] && batch[16..] == right[16..],
                    "{damage} changed record {offset}"
                );
            }
        }
    }

    /// Copies a closed log over the folder of an earlier or a later moment.
    fn check_copies(&mut self, machine: &Machine, is_closed: bool) {
        let now = Moment { disk: machine.disk_after(Loss::Nothing), is_closed };

        if let Some(earlier) = &self.earlier {
            for (top, below) in [(earlier, &now), (&now, earlier)] {
                if top.is_closed {
                    check_copy(&top.disk, &below.disk);
                }
            }
        }

        if self.earlier.is_none() || below(2) == 0 {
            self.earlier = Some(now);
        }
    }

    /// Returns an offset in or near the log.
    fn any_offset(&self) -> i64 {
        self.start_min - 2 + below((self.end - self.start_min + 5) as u64) as i64
    }

    fn scan(&self) -> Result<()> {
        let Some(log) = &self.log else { return Ok(()) };
        for offset in (self.any_offset()..).take(6) {
            let read = log.read(Offset::new(offset));
            if offset < log.offsets().start.get() {
                assert!(read.is_err(), "deleted record {offset} is readable");
            } else {
                assert!(
                    read?.as_ref() == (offset < self.end).then(|| &self.batches[&offset]),
                    "record {offset}"
                );
            }
        }
        Ok(())
    }

    fn change(&mut self, machine: &Machine) -> Result<()> {
        let offset = self.any_offset();
        let Some(log) = &mut self.log else { return self.open(machine, machine.has_faults) };

        match below(22) {
            0 => self.open(machine, false)?,
            1 | 2 => self.log = None,
            3 => {
                self.log.take().unwrap().close()?;
                self.durable = self.end;

                // A close without space or descriptors cannot record itself.
                self.check_copies(machine, !machine.may_be_short());
            }
            4..=6 => {
                log.flush()?;
                self.durable = self.end;
            }
            7 if offset > self.end => assert!(log.delete_before(Offset::new(offset)).is_err()),
            7 => {
                let allowed = self.start_max.max(offset);
                self.start_max = allowed;
                self.start_min = log.delete_before(Offset::new(offset))?.get();
                assert!(self.start_min <= allowed);
                self.start_max = self.start_min;
            }
            8 | 9 => self.truncate(offset)?,
            10 | 11 => machine.disturb(),
            _ => self.append()?,
        }
        Ok(())
    }

    fn truncate(&mut self, offset: i64) -> Result<()> {
        let log = self.log.as_mut().unwrap();
        let is_valid = offset == self.end
            || (log.offsets().contains(&Offset::new(offset))
                && self.batches[&offset][..8] == offset.to_be_bytes());
        let result = log.truncate_to(Offset::new(offset));
        if !is_valid {
            assert!(result.is_err(), "a truncation to {offset}");
            return Ok(());
        }

        self.durable = if result.is_ok() { offset } else { self.durable.min(offset) };
        self.end = if result.is_ok() { offset } else { log.offsets().end.get() };
        result
    }

    fn append(&mut self) -> Result<()> {
        let log = self.log.as_mut().unwrap();
        let count = 1 + below(3) as usize;
        let time = below(1 << 40) as i64;
        let size = 300 + 100 * below(8) as usize;
        let result = log.append(sized(below(9) as i64, count, time, size).into());

        let first = self.end;
        let batch = sized(first, count, time, size);
        if result.is_ok() || log.offsets().end.get() != first {
            self.end += count as i64;
            self.batches.extend((first..self.end).map(|offset| (offset, batch.clone())));
            self.refused.clear();
        } else {
            self.refused.push(batch);
        }

        assert_eq!(log.offsets().end.get(), self.end);
        assert_eq!(result?.get(), first);
        Ok(())
    }
}

/// Checks that the `closed` log has the same batches after a copy over `below`, also at the second open.
fn check_copy(closed: &PowerLoss, below: &PowerLoss) {
    let dir = Path::new(DIR);
    let contents = |disk: &Arc<PowerLoss>| {
        let log = RollingLog::open(disk.clone(), dir, config(300, 240), 5000).expect("the closed log opens");
        let offsets = log.offsets().start.get()..log.offsets().end.get();
        let batches = Vec::from_iter(offsets.clone().map(|offset| log.read(Offset::new(offset)).unwrap()));
        (offsets, batches)
    };
    let expected = contents(&Arc::new(closed.after(Loss::Nothing)));

    let mixed = copied_over(closed, below, dir);
    for _ in 0..2 {
        let found = contents(&mixed);
        assert!(found == expected, "a copy of {:?} over another moment has {:?}", expected.0, found.0);
    }
}

/// Removes, shortens or overwrites one file, or removes a whole segment. Returns a description.
fn damage_a_file(disk: &dyn Backend) -> Option<String> {
    let mut all = files(disk);
    if below(3) > 0 {
        all.retain(|(name, _)| name.ends_with(".log"));
    }
    let chosen =
        if below(2) == 0 { all.len().checked_sub(1)? } else { below(all.len().max(1) as u64) as usize };
    let (name, mut bytes) = all.into_iter().nth(chosen)?;
    let path = Path::new(DIR).join(&name);

    let at = below(if below(4) == 0 { 8 } else { bytes.len().max(1) as u64 }) as usize;
    let kind = if at < bytes.len() { below(5) } else { 0 };
    match kind {
        0 => _ = disk.names().remove(&path).unwrap(),
        1 => ["log", "index", "timeindex"]
            .iter()
            .for_each(|end| _ = disk.names().remove(&path.with_extension(end))),
        2 => bytes[at] ^= 1 << below(8),
        3 => bytes.chunks_mut(512).nth(at / 512)?.fill(0),
        _ => bytes.truncate(at / 100 * 100),
    }
    if kind > 1 {
        disk.names().write(&path, &bytes, true).unwrap();
    }
    Some(format!("damage {kind} at byte {at} of {name}"))
}

#[test]
fn no_order_of_calls_loses_or_revives_a_record() {
    for_each_seed(|mut machine| {
        let driver = RwLock::new(Driver::default());
        for _ in 0..3 {
            on_threads(2, &|| {
                for _ in 0..35 {
                    let result =
                        if below(4) == 0 { driver.read().scan() } else { driver.write().change(&machine) };
                    assert!(result.is_ok() || machine.has_faults, "{result:?}");
                }
            });

            let mut driver = driver.write();
            (0..4).for_each(|_| driver.check_damage(&machine));
            driver.check_copies(&machine, false);

            machine = machine.rebooted();
            driver.log = None;
            driver.open(&machine, true).unwrap();
        }
    });
}
