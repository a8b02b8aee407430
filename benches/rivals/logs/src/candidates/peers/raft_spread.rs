//! raft-engine in the rows that spread durable records over partitions. A partition is a Raft group.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Instant;

use raft_engine::{Engine, LogBatch, ReadableSize};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::raft_engine::{Indexed, Message, config, read_group};
use crate::Result;
use crate::candidates::{Candidate, Entry, Job, Receipt, Visit, Work, global, on_threads};
use crate::rows::{Producers, Workload};

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    let Workload::Spread { partitions, producers } = workload else { return Vec::new() };
    if matches!(producers, Producers::Paced(_)) {
        return Vec::new();
    }
    let entry = |name: &'static str, about, recycle: bool| {
        let peak_rate = Rc::new(Cell::new(0.0));
        Entry::new(name, about, move |job| {
            let dir = job.dir.join(name);
            let mut config = config(&dir)?;
            if recycle {
                reserve_files(&dir)?;
                // The first file is never a recycled one, so it must be a small part of the round.
                let mib = if matches!(producers, Producers::Threads(_)) { 2 } else { 32 };
                config.target_file_size = ReadableSize::mb(mib);
                // The engine prepares one and a half times this limit.
                config.prefill_limit = Some(ReadableSize((peak_rate.get() * job.time.as_secs_f64()) as u64));
                config.prefill_for_recycle = true;
            } else if dir.exists() {
                fs::remove_dir_all(&dir)?;
            }
            Ok(Spread {
                engine: Engine::open(config)?,
                groups: partitions.min(job.partitions_max).into(),
                producers,
                runtime: matches!(producers, Producers::Tasks(_)).then(Runtime::new).transpose()?,
                task_groups: Vec::new(),
                peak_rate: peak_rate.clone(),
            })
        })
    };
    vec![
        entry("raft-engine", "recycled files, no compression", true),
        entry("raft-engine-new", "new files, no compression", false),
    ]
}

/// Turns the files of the previous round into reserved ones, which an empty engine overwrites.
fn reserve_files(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    let mut kept = Vec::new();
    for path in fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()? {
        if path.extension().is_some_and(|extension| extension == "raftlog" || extension == "reserved") {
            // The final name may still be in use.
            let moved = dir.join(kept.len().to_string());
            fs::rename(path, &moved)?;
            kept.push(moved);
        } else {
            fs::remove_file(path)?;
        }
    }
    (1..).zip(kept).try_for_each(|(number, path): (u64, _)| {
        Ok(fs::rename(path, dir.join(format!("{number:016}.raftlog.reserved")))?)
    })
}

struct Spread {
    engine: Engine,
    groups: u64,
    producers: Producers,
    runtime: Option<Runtime>,
    /// The group of each record that a task appended, in the order of the writes.
    task_groups: Vec<u32>,
    /// The most bytes per second in any round so far.
    peak_rate: Rc<Cell<f64>>,
}

fn set(entry: &mut Message, offset: u64, value: &[u8]) {
    entry.set_positive_int_value(offset + 1);
    value.clone_into(entry.mut_string_value());
}

impl Spread {
    /// Writes each fan-out as one batch.
    fn fan_out(&self, job: &Job, records: u64) -> Result<Work> {
        let (groups, mut batch) = (self.groups, LogBatch::default());
        let mut entries = vec![Message::new(); (records / groups) as usize];
        job.fan_out(records, groups, |numbers| {
            for group in 0..groups {
                for (entry, offset) in entries.iter_mut().zip(numbers.start / groups..) {
                    set(entry, offset, job.values.get(offset * groups + group));
                }
                batch.add_entries::<Indexed>(group, &entries)?;
            }
            Ok(self.engine.write(&mut batch, true).map(drop)?)
        })
    }

    /// Gives each thread its own group, because threads that share one would need a lock to number its entries.
    fn threads(&self, job: &Job, count: u64) -> Result<Work> {
        let engine = &self.engine;
        on_threads(job, count, |group| {
            let (mut batch, mut entry) = (LogBatch::default(), [Message::new()]);
            move |offset, value| {
                set(&mut entry[0], offset, value);
                batch.add_entries::<Indexed>(group, &entry)?;
                engine.write(&mut batch, true)?;
                Ok(global(group, offset))
            }
        })
    }

    /// Writes the records of all waiting tasks as one batch on this thread, because the engine's calls block.
    fn tasks(&mut self, job: &Job, count: u64) -> Result<Work> {
        let runtime = self.runtime.as_ref().ok_or("the row has no runtime")?;
        let (end, (sender, requests)) = (Instant::now() + job.time, mpsc::channel());
        let spawn = |task: u64| {
            let (sender, group) = (sender.clone(), task % self.groups);
            runtime.spawn(async move {
                let (mut receipts, mut start) = (Vec::new(), Instant::now());
                for value in (task..).step_by(count as usize) {
                    let (reply, ack) = oneshot::channel();
                    sender.send((group, value, reply)).ok()?;
                    let (offset, now) = (ack.await.ok()?, Instant::now());
                    receipts.push(Receipt { offset, value, latency: now - start });
                    start = now;
                    if now >= end {
                        break;
                    }
                }
                Some(receipts)
            })
        };
        let tasks: Vec<_> = (0..count).map(spawn).collect();
        drop(sender);
        let (mut batch, mut entry, mut replies) = (LogBatch::default(), [Message::new()], Vec::new());
        let mut ends = vec![0; self.groups as usize];
        while let Ok(first) = requests.recv() {
            for (group, value, reply) in [first].into_iter().chain(requests.try_iter()) {
                let offset = &mut ends[group as usize];
                set(&mut entry[0], *offset, job.values.get(value));
                batch.add_entries::<Indexed>(group, &entry)?;
                replies.push((reply, global(group, *offset)));
                *offset += 1;
                self.task_groups.push(group as u32);
            }
            self.engine.write(&mut batch, true)?;
            for (reply, offset) in replies.drain(..) {
                reply.send(offset).map_err(|_| "a task stopped waiting")?;
            }
        }
        let receipts = tasks.into_iter().map(|task| Ok(runtime.block_on(task)?.ok_or("a task failed")?));
        Ok(Work::durable(receipts.collect::<Result<_>>()?))
    }
}

impl Candidate for Spread {
    fn run(&mut self, job: &Job) -> Result<Work> {
        let start = Instant::now();
        let work = match self.producers {
            Producers::FanOut(records) => self.fan_out(job, records),
            Producers::Threads(count) => self.threads(job, count),
            Producers::Tasks(count) => self.tasks(job, count),
            Producers::Paced(_) => Err("raft-engine does not run this workload".into()),
        }?;
        let rate = self.engine.get_used_size() as f64 / start.elapsed().as_secs_f64();
        self.peak_rate.set(self.peak_rate.get().max(rate));
        Ok(work)
    }

    fn read_back(self: Box<Self>, _: &Job, visit: Visit<'_>) -> Result<()> {
        let mut ends =
            vec![0; self.engine.raft_groups().into_iter().max().map_or(0, |last| last as usize + 1)];
        let mut read = |group: u64, count: u64| {
            let start = ends[group as usize];
            ends[group as usize] = count.saturating_add(start);
            let offsets = start..ends[group as usize];
            read_group(&self.engine, group, offsets, |offset, value| visit(global(group, offset), value))
        };
        // The engine reads a whole batch for each entry and caches only the last one, so follow the order of the writes.
        if let Producers::FanOut(records) = self.producers {
            let each = records / self.groups;
            for _ in 0..self.engine.last_index(0).unwrap_or(0) / each {
                (0..self.groups).try_for_each(|group| read(group, each))?;
            }
        }
        self.task_groups.iter().try_for_each(|&group| read(group.into(), 1))?;
        self.engine.raft_groups().into_iter().try_for_each(|group| read(group, u64::MAX / 2))?;
        // That cache belongs to the thread and could match a batch of the next engine. No batch is as short as this one.
        let (unused, mut batch, mut entry) = (ends.len() as u64, LogBatch::default(), [Message::new()]);
        set(&mut entry[0], 0, &[]);
        batch.add_entries::<Indexed>(unused, &entry)?;
        self.engine.write(&mut batch, true)?;
        read_group(&self.engine, unused, 0..1, |_, _| {})
    }
}
