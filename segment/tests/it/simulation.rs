//! Two threads make random calls on a `RollingLog`, in a deterministic simulation.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use kseg_format::Offset;
use kseg_io_backends::env::{RwLock, on_threads};
use kseg_segment::{Result, RollingLog, SegmentConfig};

use crate::machine::{Machine, below, for_each_seed};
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

            machine = machine.rebooted();
            let mut driver = driver.write();
            driver.log = None;
            driver.open(&machine, true).unwrap();
        }
    });
}
