//! Checking that the store works again once the faults stop.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation;
use kseg_store::{Error, Health, StoredRecord};

use crate::calls::{Called, Caller, Halt, Handle, Program};
use crate::coverage::RarePath;
use crate::driver::{Driver, RESTARTS};
use crate::excuses::Excuse;
use crate::host::files;
use crate::plan::{DAY, HOUR, Operator, Stop};
use crate::run::{Checked, ROOT, Rule, Violation, require};

const MIB: u64 = 1 << 20;
/// The endings and parts of the names that only unfinished work leaves.
const TEMPORARY: [&str; 6] =
    [".deleted", ".cleaned", ".swap", "-delete/", "kseg-deleting-", "kseg-backup.held"];

fn stuck<T>(work: &str, result: Called<T>) -> Result<T, Violation> {
    result.map_err(|halt| Violation {
        rule: Rule::Progress,
        message: format!("cannot {work}: {halt:?}"),
        symptom: None,
    })
}

/// Repeats a call that only reports the earlier failure of a dropped acknowledgement, as the next one does once.
fn after_report<T>(mut call: impl FnMut() -> Called<T>) -> Called<T> {
    match call() {
        Err(Halt::Failed(Error::RecordsLost { .. })) => call(),
        result => result,
    }
}

impl Driver {
    /// Stops the faults, and checks the running store. Returns `false` if the faults require a restart first.
    pub(crate) fn settle(&mut self, program: &Arc<Program>) -> bool {
        let run = Arc::clone(&self.run);
        run.note("the faults stop");
        run.calm();
        run.wait_for_tools();

        let writer = run.host.get().writer;
        if writer.is_dead
            || writer.loses_power
            || writer.has_failed_sync
            || run.is_damaged()
            || run.config.has_short_runs
        {
            return false;
        }
        if writer.has_met_full_disk || writer.has_lacked_descriptors {
            run.reach(RarePath::ProgressAfterShortage);
        }

        let verdict = self.check_progress(program);
        run.judge(|_| verdict);
        run.host.get().is_calm = false;
        true
    }

    /// Checks the progress of new processes, and then the closed store.
    pub(crate) fn settle_with_restarts(&mut self) {
        let run = Arc::clone(&self.run);
        if run.is_damaged() && run.config.operator != Operator::Absent {
            self.repair();
        }
        if run.config.has_short_runs {
            simulation::advance(2 * DAY);
        }

        let attempts = if run.is_damaged() || run.config.has_short_runs { RESTARTS } else { 1 };
        let mut verdict = Ok(());
        for _ in 0..attempts {
            if verdict.is_err() {
                run.excused.note(Excuse::ProgressAfterRestart);
            }
            self.live(|driver, program| {
                verdict = driver.check_progress(program);
                Stop::Close
            });
            let Err(violation) = &verdict else { break };
            run.report(&violation.message);
        }
        run.judge(|_| verdict);

        // A store does not repair the files that it never reads.
        if run.is_damaged() && run.config.operator == Operator::Absent && self.verify().is_err() {
            run.excused.note(Excuse::UnreadDamage);
            self.repair();
        }
        let verified = self.verify();
        run.judge(|_| verified);

        if run.is_damaged() {
            // Lost saves of positions show only in the next process.
            self.live(|_, _| Stop::Close);
            run.reach(RarePath::ProgressAfterDamage);
            run.oracle.get().forget_damage();
            run.host.get().circumstances = Default::default();
        }
        run.host.get().is_calm = false;
    }

    fn check_progress(&mut self, program: &Arc<Program>) -> Checked {
        let store = &program.store;
        let wait = |time| {
            if !self.run.config.has_short_runs {
                self.run.note(format_args!("wait {time:?}"));
                simulation::advance(time);
            }
        };

        // The store reports earlier failures once.
        wait(Duration::from_secs(25));
        store
            .flush()
            .err()
            .iter()
            .chain(&store.take_background_errors())
            .for_each(|error| self.run.explain(error));

        let mut caller = Caller::new(&self.run, program, self.rng.u64(..));
        let handles = stuck("open a topic", caller.all_handles())?;
        for handle in &handles {
            stuck("read", caller.read_whole(handle))?;
            if handle.plan.has_cap {
                stuck(
                    "delete",
                    after_report(|| caller.delete_before(handle, handle.partition.end_offset())),
                )?;
            }
            let has_room = stuck("append", after_report(|| caller.append_one(handle)))?;
            require!(Progress, has_room, "the empty partition {} is full", handle.place);
            stuck("save a position", after_report(|| caller.save_position(handle)))?;
        }
        stuck("commit", caller.transact(&handles[..1]))?;

        wait(2 * DAY);
        for handle in &handles {
            let records = stuck("read", caller.read_whole(handle))?;
            self.check_limits(handle, &records)?;
        }

        let (errors, stats) = (store.take_background_errors(), store.stats());
        require!(Progress, errors.is_empty(), "background work fails: {errors:?}");
        require!(
            Progress,
            stats.state == Health::Healthy,
            "the store is {:?}: {:?}",
            stats.state,
            stats.last_error
        );
        self.check_leftovers()
    }

    /// Checks the limits of the guide for retention, deletion and compaction.
    fn check_limits(&self, Handle { plan, place, .. }: &Handle, records: &[StoredRecord]) -> Checked {
        let files = files(&*self.run.disk(), &Path::new(ROOT).join(place.to_string())).unwrap_or_default();
        let segments =
            files.iter().filter(|(path, _)| path.extension().is_some_and(|ending| ending == "log"));
        // An active segment can end with zeros.
        let stored = segments.map(|(_, size)| size).sum::<u64>().saturating_sub(260 << 10);
        let readable: u64 =
            records.iter().map(|record| record.value().map_or(0, <[u8]>::len) as u64 + 200).sum();

        // A short run ends before its own records are due.
        let slack = if self.run.config.has_short_runs { MIB } else { 0 };
        if let Some(limit) = plan.retention_bytes {
            require!(
                DiskUse,
                stored <= limit + MIB + slack,
                "{place} takes {stored} bytes with a limit of {limit}"
            );
        }
        if self.run.config.has_short_runs {
            return Ok(());
        }
        require!(
            DiskUse,
            stored <= readable + readable.max(MIB),
            "{place} takes {stored} bytes for {readable}"
        );

        // Records from before the clock was set back are not due yet, and hold back their segments.
        if self.run.oracle.get().latest_timestamp() + DAY + HOUR > env::now() {
            return Ok(());
        }
        require!(
            DiskUse,
            !plan.expires || records.is_empty(),
            "{place} keeps {} expired records",
            records.len()
        );

        // At most half of the bytes are uncompacted, and the rest has each of the six keys once.
        let largest = records.iter().map(|record| record.value().map_or(0, <[u8]>::len) as u64 + 200).max();
        let limit = 2 * 2 * 6 * largest.unwrap_or(0) + 20_000;
        require!(
            DiskUse,
            !plan.is_compacted || readable <= limit,
            "{place} keeps {readable} bytes for six keys"
        );
        Ok(())
    }

    fn check_leftovers(&self) -> Checked {
        if self.run.config.has_short_runs {
            return Ok(());
        }

        for (path, _) in files(&*self.run.disk(), Path::new(ROOT)).unwrap() {
            let name = path.to_str().unwrap();
            let is_temporary = TEMPORARY.iter().any(|part| name.contains(part)) && !name.contains(".cut");
            require!(DiskUse, !is_temporary, "{name} is never removed");
        }
        Ok(())
    }
}
