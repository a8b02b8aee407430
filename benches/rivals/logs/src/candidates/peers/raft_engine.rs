//! The raft-engine crate.
//!
//! It reuses a `LogBatch` and its protobuf messages. It does not verify all records when it opens, so it skips the recovery row.

use std::ops::Range;
use std::path::Path;

// Entries must be protobuf messages. This predefined one has an integer and a byte string, like a Raft entry.
pub(super) use protobuf::descriptor::UninterpretedOption as Message;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

use crate::Result;
use crate::candidates::driver::Adapter;
use crate::candidates::{Job, Values};
use crate::life::{self, PARTITIONS, Partitioned};
use crate::restart::COMMIT_RECORDS;
use crate::rows::Ack;

/// An engine with one Raft group per thread. `SEPARATE_SYNC` uses `Engine::sync` instead of a synced write.
pub(super) struct Log<const SEPARATE_SYNC: bool = false>(Engine);

pub(super) struct Indexed;

impl MessageExt for Indexed {
    type Entry = Message;

    fn index(entry: &Message) -> u64 {
        entry.get_positive_int_value()
    }
}

/// Returns the default configuration without compression.
pub(super) fn config(dir: &Path) -> Result<Config> {
    let dir = dir.to_str().ok_or("raft-engine needs a UTF-8 path")?.to_owned();
    Ok(Config { dir, batch_compression_threshold: ReadableSize(0), ..Config::default() })
}

/// Passes the values of a group to `visit`. An offset is the index counted from 0. The range may exceed the group.
pub(super) fn read_group(
    engine: &Engine,
    group: u64,
    offsets: Range<u64>,
    mut visit: impl FnMut(u64, &[u8]),
) -> Result<()> {
    let (end, mut entries) = (engine.last_index(group).unwrap_or(0).min(offsets.end) + 1, Vec::new());
    for start in (offsets.start + 1..end).step_by(64) {
        engine.fetch_entries_to::<Indexed>(group, start, end.min(start + 64), None, &mut entries)?;
        entries.drain(..).for_each(|entry| visit(Indexed::index(&entry) - 1, entry.get_string_value()));
    }
    Ok(())
}

impl<const SEPARATE_SYNC: bool> Adapter for Log<SEPARATE_SYNC> {
    fn open(job: &Job, dir: &Path) -> Result<Self> {
        let mut config = config(dir)?;
        if job.workload.ack() == Ack::Synced {
            config.prefill_for_recycle = true;
            config.target_file_size = ReadableSize::mb(2);
            config.prefill_limit = Some(ReadableSize::mb(16));
        }
        Ok(Log(Engine::open(config)?))
    }

    fn appender(&self, job: &Job, group: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        let (mut batch, mut index) = (LogBatch::default(), self.0.last_index(group).unwrap_or(0));
        let mut entries = vec![Message::new(); job.workload.batch() as usize];
        move |numbers| {
            for (entry, number) in entries.iter_mut().zip(numbers) {
                index += 1;
                entry.set_positive_int_value(index);
                job.values.get(number).clone_into(entry.mut_string_value());
            }
            batch.add_entries::<Indexed>(group, &entries)?;
            self.0.write(&mut batch, job.workload.ack() == Ack::Synced && !SEPARATE_SYNC)?;
            if SEPARATE_SYNC {
                self.0.sync()?;
            }
            Ok(())
        }
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        let groups = self.0.raft_groups();
        groups
            .into_iter()
            .try_for_each(|group| read_group(&self.0, group, 0..u64::MAX, |_, value| visit(value)))
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        Ok(self
            .0
            .get_entry::<Indexed>(0, number + 1)?
            .is_some_and(|entry| entry.get_string_value() == expected))
    }
}

/// Appends durable `commits` to `groups` in turn. With none, reads each group's last entry. Calls `finish` while still open.
pub(crate) fn restart(
    dir: &Path,
    groups: u64,
    commits: Range<u64>,
    values: &Values,
    finish: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (engine, each, mut batch) =
        (Engine::open(config(dir)?)?, COMMIT_RECORDS / groups, LogBatch::default());
    let value = |group, index: u64| values.get((index - 1) * groups + group);
    let mut entries = vec![Message::new(); each as usize];
    for commit in commits.clone() {
        for group in 0..groups {
            for (entry, index) in entries.iter_mut().zip(commit * each + 1..) {
                entry.set_positive_int_value(index);
                value(group, index).clone_into(entry.mut_string_value());
            }
            batch.add_entries::<Indexed>(group, &entries)?;
        }
        engine.write(&mut batch, true)?;
    }
    for group in (0..groups).filter(|_| commits.is_empty()) {
        let last = engine.get_entry::<Indexed>(group, commits.end * each)?;
        last.filter(|last| last.get_string_value() == value(group, commits.end * each))
            .ok_or("a last entry is wrong")?;
    }
    finish()
}

/// An engine with a Raft group for each partition.
pub(crate) struct Groups {
    engine: Engine,
    batch: LogBatch,
    entries: Vec<Message>,
    /// The engine reads a whole batch for an entry, so separate batches favour its reads. They still share a sync.
    batch_per_group: bool,
}

impl Groups {
    pub(crate) fn open(dir: &Path, batch_per_group: bool) -> Result<Groups> {
        let entries = vec![Message::new(); life::COMMIT_RECORDS as usize];
        Ok(Groups {
            engine: Engine::open(config(dir)?)?,
            batch: LogBatch::default(),
            entries,
            batch_per_group,
        })
    }
}

impl Partitioned for Groups {
    fn commit(&mut self, first: u64, values: &Values) -> Result<()> {
        for group in 0..PARTITIONS {
            for (entry, offset) in self.entries.iter_mut().zip(first..) {
                entry.set_positive_int_value(offset + 1);
                values.get(offset * PARTITIONS + group).clone_into(entry.mut_string_value());
            }
            self.batch.add_entries::<Indexed>(group, &self.entries)?;

            let is_last = group + 1 == PARTITIONS;
            if is_last || self.batch_per_group {
                self.engine.write(&mut self.batch, is_last)?;
            }
        }
        Ok(())
    }

    fn read(&self, partition: u64, visit: impl FnMut(u64, &[u8])) -> Result<()> {
        read_group(&self.engine, partition, 0..u64::MAX, visit)
    }
}
