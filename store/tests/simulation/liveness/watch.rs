//! Checking the files against the limits while the program runs. It makes no call on the subject, which could start a task.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kseg_format::TopicPartition;
use kseg_format::checkpoint::checkpoint_files::RECOVERY_POINTS;
use kseg_format::checkpoint::parse_offsets;
use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Loss, PowerLoss};

use super::Run;
use super::load::Ledger;
use super::plan::{Api, LOAD_TIME, LONG_TIME, OLD, Topic};
use crate::run::{Checked, ROOT, Violation, require};

/// The time between two checks. It is no multiple of a period of the program.
const STEP: Duration = Duration::from_millis(1370);
/// The time by which the wall clock is set back during the load.
const CLOCK_STEP: Duration = Duration::from_secs(1800);

pub(super) struct Watch<'a> {
    run: &'a Run,
    disk: &'a PowerLoss,
    now: Duration,
}

/// A `.log` file.
struct Segment {
    base: u64,
    path: PathBuf,
    bytes: u64,
}

fn segments(disk: &PowerLoss, topic: &Topic) -> Vec<Segment> {
    let dir = topic.dir();
    let entries = disk.names().list(&dir).unwrap_or_default();

    let mut segments = Vec::from_iter(entries.iter().filter_map(|entry| {
        let base = entry.name.to_str()?.strip_suffix(".log")?.parse().ok()?;
        Some(Segment { base, path: dir.join(&entry.name), bytes: entry.len })
    }));
    segments.sort_by_key(|segment| segment.base);
    segments
}

/// Returns the offset after the last whole batch of `segment`.
fn end_offset(disk: &PowerLoss, segment: &Segment) -> u64 {
    let bytes = disk.names().read(&segment.path, u64::MAX).unwrap().unwrap();
    let batches = kseg_format::Batches::new(&bytes).map_while(Result::ok);

    batches.last().map_or(segment.base, |batch| batch.next_offset().get().unsigned_abs())
}

impl<'a> Watch<'a> {
    pub(super) fn new(run: &'a Run) -> Self {
        Watch { run, disk: &run.device.disk, now: Duration::ZERO }
    }

    pub(super) fn run_until(&mut self, end: Duration) {
        // A copy of the disk is expensive, so there are two: during the long work, and once the logs are idle.
        let plan = &self.run.plan;
        let flush_time = plan.topics.iter().map(|topic| plan.flush_time(topic)).max().unwrap_or_default();
        let mut power_cuts = vec![LOAD_TIME + flush_time, plan.long_work_start + LONG_TIME - STEP];

        // Retention by age must follow the wall clock. No other task may depend on it.
        let follows_clock = plan.topics.iter().any(|topic| topic.retention_time.is_some());
        let mut clock_steps = if follows_clock { Vec::new() } else { vec![LOAD_TIME / 4] };

        while self.now < end {
            self.run.sleep_until(self.now + STEP);
            self.now = self.run.now();

            if clock_steps.pop_if(|time| *time <= self.now).is_some() {
                env::simulation::set_wall_clock(env::now() - CLOCK_STEP);
            }

            let is_cut = power_cuts.pop_if(|time| *time <= self.now).is_some() && !flush_time.is_zero();
            let durable = is_cut.then(|| self.disk.after(Loss::Everything));
            for (topic, ledger) in plan.topics.iter().zip(&self.run.ledgers) {
                let verdicts = self.check(topic, &ledger.lock(), durable.as_ref());
                for Violation { rule, message, .. } in verdicts.into_iter().filter_map(Result::err) {
                    self.run.violate(rule, format!("{}: {message}", topic.name));
                }
            }
        }
    }

    fn check(&self, topic: &Topic, ledger: &Ledger, durable: Option<&PowerLoss>) -> Vec<Checked> {
        if topic.name == OLD {
            return vec![self.check_deleted_topic(topic)];
        }

        let segments = segments(self.disk, topic);
        vec![
            self.check_space(topic),
            self.check_retention(topic, ledger, &segments),
            self.check_compaction(topic, ledger, &segments),
            self.check_deleted_files(topic),
            self.check_checkpoint(topic, ledger),
            durable.map_or(Ok(()), |durable| self.check_flush(topic, ledger, durable)),
        ]
    }

    fn check_space(&self, topic: &Topic) -> Checked {
        let (used, limit) = (self.disk.used_space_of(&topic.dir()), self.run.plan.partition_bytes(topic));

        require!(DiskUse, used <= limit, "the files take {used} bytes of {limit}");
        Ok(())
    }

    fn check_retention(&self, topic: &Topic, ledger: &Ledger, segments: &[Segment]) -> Checked {
        let limit = self.run.plan.retention_time(topic);

        // The records below this offset have been due for longer than the limit.
        let expired = match (topic.retention_bytes, topic.retention_time) {
            (Some(bytes), _) => {
                ledger.end.before(self.now, limit).saturating_sub(bytes.div_ceil(topic.value_bytes))
            }
            (_, Some(time)) => ledger.end.before(self.now, limit + time),
            _ => ledger.deleted.before(self.now, limit),
        };

        // Only expiry by age includes the active segment. A segment that ends at `expired` may just have been sealed.
        let is_all_expired =
            topic.retention_time.is_some() && expired == ledger.end.before(self.now, Duration::ZERO);
        let is_late = match segments {
            [] => false,
            [first, ..] if is_all_expired => first.base < expired,
            [_] => false,
            [_, second, ..] => second.base < expired,
        };
        require!(Retention, !is_late, "segment {} has been due for more than {limit:.1?}", segments[0].base);
        Ok(())
    }

    fn check_compaction(&self, topic: &Topic, ledger: &Ledger, segments: &[Segment]) -> Checked {
        if topic.keys.is_none() {
            return Ok(());
        }

        let (time, limit) = (self.run.plan.compaction_time(topic), self.run.plan.compacted_bytes(topic));
        let end = ledger.end.before(self.now, time);
        let old: u64 = segments.windows(2).filter(|pair| pair[1].base < end).map(|pair| pair[0].bytes).sum();

        require!(Compaction, old <= limit, "the segments sealed {time:.1?} ago have {old} bytes of {limit}");
        Ok(())
    }

    fn check_deleted_files(&self, topic: &Topic) -> Checked {
        let (dir, limit) = (topic.dir(), self.run.plan.removal_time(topic));

        for entry in self.disk.names().list(&dir).unwrap() {
            let Some(name) = entry.name.to_str().and_then(|name| name.strip_suffix(".deleted")) else {
                continue;
            };
            let renamed = self.run.device.renamed_at(&dir.join(name)).unwrap_or_default();
            require!(Removal, self.now <= renamed + limit, "{name}.deleted is older than {limit:.1?}");
        }
        Ok(())
    }

    fn check_deleted_topic(&self, topic: &Topic) -> Checked {
        let limit = self.run.plan.removal_time(topic);
        if self.now <= self.run.plan.long_work_start + limit {
            return Ok(());
        }

        for entry in self.disk.names().list(Path::new(ROOT)).unwrap() {
            let name = entry.name.to_string_lossy();
            require!(Removal, !name.starts_with(topic.name), "{name} is left {limit:.1?} after its deletion");
        }
        Ok(())
    }

    fn check_checkpoint(&self, topic: &Topic, ledger: &Ledger) -> Checked {
        // A standalone log has no periodic checkpoint.
        if self.run.plan.api == Api::Log {
            return Ok(());
        }

        let file = self.disk.names().read(&Path::new(ROOT).join(RECOVERY_POINTS), u64::MAX).unwrap();
        let offsets = file.map(|bytes| parse_offsets(&bytes).unwrap()).unwrap_or_default();
        let found =
            offsets.get(&TopicPartition::new(topic.name, 0)).map_or(0, |offset| offset.get().unsigned_abs());

        let limit = self.run.plan.checkpoint_time(topic);
        let due = ledger.end.before(self.now, limit);
        require!(
            Checkpoint,
            found >= due,
            "the checkpoint has {found}, but the end was {due} {limit:.1?} ago"
        );
        Ok(())
    }

    fn check_flush(&self, topic: &Topic, ledger: &Ledger, durable: &PowerLoss) -> Checked {
        if topic.flush_interval.is_none() {
            return Ok(());
        }

        let found = segments(durable, topic).iter().map(|segment| end_offset(durable, segment)).max();
        let limit = self.run.plan.flush_time(topic);
        let (found, due) = (found.unwrap_or(0), ledger.end.before(self.now, limit));

        require!(
            Flush,
            found >= due,
            "a power loss ends the log at {found}, but the end was {due} {limit:.1?} ago"
        );
        Ok(())
    }
}
