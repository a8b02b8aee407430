//! A queue fills the disk. The program, or its next process, must read it, delete records and append again.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::Backend;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation::{DESCRIPTOR_LIMIT, process};

use super::Run;
use super::plan::{Api, KIB, MIB, Topic};
use super::subject::{DirMode, Failure, Subject, is_disk_full};
use crate::excuses::Excuse;
use crate::run::ROOT;

/// The free space that the queue fills.
const ROOM: u64 = 2 * MIB;
/// The size of the records that must fit after the deletion.
const REFILL: u64 = 128 * KIB;
/// The time after which the program repeats a rejected append.
const RETRY_TIME: Duration = Duration::from_millis(500);
/// The free space without which XFS creates no file.
const XFS_CREATION_SPACE: u64 = 190 * KIB;
/// The files of a journal.
const JOURNAL_FILES: [&str; 2] = ["kseg-journal.0", "kseg-journal.1"];
/// The topic that the program creates and does not use.
const UNUSED: &str = "unused";

/// The rule by which the full disk refuses a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Creation {
    Allowed,
    NeedsBlocks,
    NeedsInode,
}

/// The state in which the program leaves another topic before the disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leftover {
    Nothing,
    /// The topic has no records.
    Unused,
    /// The process is killed while it creates the topic.
    Interrupted,
    /// The topic is deleted, and its folder may wait for its delay.
    Deleted,
}

/// The fate of the process that has filled the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Continues,
    Closes,
    Killed,
}

/// The records that the program deletes to make room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deletion {
    All,
    Half,
    Topic,
}

struct Stage<'a> {
    run: &'a Run,
    /// The queue comes first. The last topic takes the appends after the deletion.
    topics: Vec<Topic>,
    value: Vec<u8>,
    ending: Ending,
    deletion: Deletion,
    /// Whether another process takes the last blocks, also those that a close has released.
    is_contended: bool,
    creation: Creation,
    leftover: Leftover,
    mode: DirMode,
    /// Whether the program appends in atomic commits.
    is_atomic: bool,
    /// The number of inodes of the disk, while it is limited.
    inode_limit: Cell<Option<u64>>,
}

pub(super) fn check(run: &Run) -> Result<(), Failure> {
    let stage = Stage::new(run);
    run.device.cancel_long_work();
    run.device.disk.set_capacity(None);

    stage.run_processes().map_err(|error| {
        let Stage { ending, deletion, is_contended, topics, creation, leftover, mode, is_atomic, .. } =
            &stage;
        let disk = format!("{creation:?}, contended: {is_contended}");
        let program = format!("{mode:?}, {} topics, {leftover:?}, atomic: {is_atomic}", topics.len());
        format!("{error} ({disk}, {program}, {ending:?}, {deletion:?})").into()
    })
}

fn step<T>(name: &str, result: Result<T, Failure>) -> Result<T, Failure> {
    result.map_err(|error| format!("{name}: {error}").into())
}

/// A close may fail for lack of space, and also returns the errors that background tasks had for that reason.
pub(super) fn close(subject: &Subject) -> Result<(), Failure> {
    step("the close", subject.close().or_else(|error| if is_disk_full(&error) { Ok(()) } else { Err(error) }))
}

impl<'a> Stage<'a> {
    fn new(run: &'a Run) -> Self {
        let rng = &mut Rng::with_seed(!run.plan.seed);
        let deletion = match (rng.u8(..3), run.plan.api) {
            (0, Api::Dir | Api::Log) => Deletion::Half,
            (1, Api::Dir | Api::Store) => Deletion::Topic,
            _ => Deletion::All,
        };

        let queue = Topic {
            name: "wal",
            segment_bytes: if deletion == Deletion::Half { 128 * KIB } else { 64 * MIB },
            index_bytes: 16 * KIB,
            burst: 1,
            ..Topic::default()
        };
        let mut topics = vec![queue.clone()];
        if deletion == Deletion::Topic || (run.plan.api != Api::Log && rng.bool()) {
            topics.push(Topic { name: "next", ..queue });
        }

        let is_unreplicated = run.plan.api == Api::Dir && rng.u8(..3) > 0;
        let leftover = match (rng.u8(..4), run.plan.api) {
            (_, Api::Log) => Leftover::Nothing,
            (0, _) => Leftover::Deleted,
            // The program of a replica decides itself what to do without a partition.
            (_, Api::Dir) if !is_unreplicated => Leftover::Nothing,
            (1, _) => Leftover::Unused,
            (2, _) => Leftover::Interrupted,
            _ => Leftover::Nothing,
        };
        let ending = [Ending::Continues, Ending::Closes, Ending::Killed][rng.usize(..3)];

        Stage {
            run,
            topics,
            value: vec![7; rng.u64(8 * KIB..64 * KIB) as usize],
            ending: if leftover == Leftover::Interrupted { Ending::Killed } else { ending },
            deletion,
            is_contended: rng.bool(),
            creation: [Creation::Allowed, Creation::NeedsBlocks, Creation::NeedsInode][rng.usize(..3)],
            leftover,
            mode: if is_unreplicated { DirMode::Unreplicated } else { DirMode::Replica },
            is_atomic: is_unreplicated && (leftover == Leftover::Deleted || rng.bool()),
            inode_limit: Cell::new(None),
        }
    }

    fn run_processes(&self) -> Result<(), Failure> {
        let end = process(DESCRIPTOR_LIMIT, || -> Result<u64, Failure> {
            let subject = step("the first open", self.open_first())?;
            let end = step("the filling", self.fill(&subject))?;
            if self.leftover == Leftover::Interrupted {
                self.interrupt_creation(&subject)?;
            }

            match self.ending {
                Ending::Continues => {
                    self.take_last_blocks();
                    self.recover(&subject, end)?;
                }
                Ending::Closes => close(&subject)?,
                Ending::Killed => self.run.device.kill(),
            }
            Ok(end)
        })?;
        if self.ending == Ending::Continues {
            return Ok(());
        }

        self.take_last_blocks();
        process(DESCRIPTOR_LIMIT, || self.recover(&*step("the open", self.open())?, end))
    }

    fn open(&self) -> Result<Arc<Subject>, Failure> {
        Subject::open_as(&self.run.plan, self.run.device.backend(), &self.topics, self.mode)
    }

    /// Opens the subject while the disk has space, and prepares the leftover.
    fn open_first(&self) -> Result<Arc<Subject>, Failure> {
        if self.leftover != Leftover::Deleted {
            let subject = self.open()?;
            if self.leftover == Leftover::Unused {
                subject.create_unused(UNUSED, 3)?;
            }
            return Ok(subject);
        }

        let deleted = Topic { name: "deleted", ..self.topics[0].clone() };
        let topics = [&self.topics[..], std::slice::from_ref(&deleted)].concat();
        let subject = Subject::open_as(&self.run.plan, self.run.device.backend(), &topics, self.mode)?;
        for _ in 0..8 {
            subject.append(&deleted, 0, &self.value)?;
        }
        subject.delete_topic(&deleted)?;
        Ok(subject)
    }

    /// Kills the process while it creates a topic, for which the disk briefly has space.
    fn interrupt_creation(&self, subject: &Subject) -> Result<(), Failure> {
        let device = &self.run.device;
        device.disk.set_capacity(None);
        device.kill_in(Path::new(ROOT).join(format!("{UNUSED}-1")));

        if subject.create_unused(UNUSED, 60).is_ok() {
            return Err("the creation of a topic has survived the kill".into());
        }
        self.leave_free(0);
        Ok(())
    }

    fn append(&self, subject: &Subject, topic: &Topic) -> Result<u64, Failure> {
        if self.is_atomic {
            subject.append_atomically(topic, &self.value)
        } else {
            subject.append(topic, 0, &self.value)
        }
    }

    fn leave_free(&self, bytes: u64) {
        let disk = &self.run.device.disk;
        disk.set_capacity(Some(disk.used_space() + bytes));
    }

    fn take_last_blocks(&self) {
        if self.is_contended {
            self.leave_free(0);
        }
        if self.creation == Creation::NeedsInode {
            self.leave_inodes(Some(0));
        }
    }

    /// Leaves this many free inodes, or any number.
    fn leave_inodes(&self, count: Option<u64>) {
        let disk = &self.run.device.disk;
        self.inode_limit.set(count.map(|count| disk.used_inodes() + count));
        disk.set_inode_limit(self.inode_limit.get());
    }

    /// Appends until the disk is full, and returns the acknowledged end offset.
    fn fill(&self, subject: &Subject) -> Result<u64, Failure> {
        self.leave_free(ROOM);
        if self.creation == Creation::NeedsBlocks {
            self.run.device.disk.set_creation_space(XFS_CREATION_SPACE);
        }

        let mut end = 0;
        loop {
            match self.append(subject, &self.topics[0]) {
                Ok(offset) => end = offset,
                Err(error) if is_disk_full(&error) => break,
                Err(error) => return Err(error),
            }
        }

        let entries = self.run.device.disk.names().list_names(Path::new(ROOT))?;
        match entries.iter().find(|entry| entry.name.to_string_lossy().ends_with("-delete")) {
            Some(entry) => {
                Err(format!("an append is refused while {:?} waits for its removal", entry.name).into())
            }
            None => Ok(end),
        }
    }

    fn recover(&self, subject: &Subject, end: u64) -> Result<(), Failure> {
        let queue = &self.topics[0];
        let count = step("the read", subject.count(queue))?;
        if count < end {
            return Err(format!("the read: expected {end} records, found {count}").into());
        }

        let deleted = match self.deletion {
            Deletion::All => subject.delete_before(queue, count),
            Deletion::Half => subject.delete_before(queue, count / 2),
            Deletion::Topic => subject.delete_topic(queue),
        };
        step("the deletion", deleted)?;
        step("retention", subject.apply_retention(queue))?;

        let mut refilled = self.refill(subject);
        for &excuse in Excuse::OF_PROGRESS {
            if refilled.as_ref().is_err_and(is_disk_full) && self.lift(excuse, subject)? {
                self.run.excused.note(excuse);
                refilled = self.refill(subject);
            }
        }
        step("the next append", refilled)?;
        close(subject)
    }

    /// Gives the disk what it lacks if `excuse` explains a refused append, and returns whether it does.
    fn lift(&self, excuse: Excuse, subject: &Subject) -> Result<bool, Failure> {
        match excuse {
            // Deleting one segment adds files.
            Excuse::ReserveLacksInodes
                if self.run.plan.api == Api::Store && self.inode_limit.get().is_some() =>
            {
                self.leave_inodes(None);
            }
            Excuse::JournalLacksInodes if self.lacks_inodes_for_journal()? => {
                let topic = self.topics.last().expect("the stage has a topic");
                step("an append without the journal", subject.append(topic, 0, &self.value))?;
                self.leave_inodes(Some(JOURNAL_FILES.len() as u64));
            }
            Excuse::SpaceKeptForCompaction if self.has_only_reserved_space() => {
                self.leave_free(self.run.plan.compaction_space() + ROOM);
            }
            Excuse::CompactionUnderWay
                if self.run.plan.api == Api::Store && self.fits_only_reserved_space() =>
            {
                let plan = &self.run.plan;
                env::sleep(
                    plan.topics.iter().map(|topic| plan.compaction_time(topic)).max().unwrap_or_default(),
                );
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns whether a record would fit, but only into the space for a compaction that the other process has blocked.
    ///
    /// A `LogDir` still has the compacted topics of the earlier stages. Its writers must leave their space, also if rounds fail.
    fn has_only_reserved_space(&self) -> bool {
        let is_blocked =
            self.run.plan.api == Api::Dir && self.is_contended && self.creation != Creation::Allowed;
        is_blocked && self.fits_only_reserved_space()
    }

    /// Returns whether a record would fit, but only into the space for a compaction.
    fn fits_only_reserved_space(&self) -> bool {
        let free = self.run.device.disk.names().available_space(Path::new(ROOT)).unwrap_or(u64::MAX);

        let record = self.value.len() as u64;
        (record..record + self.run.plan.compaction_space()).contains(&free)
    }

    /// A close or a recovery removes the journal, and the deletion of one segment may leave no inodes for a new one.
    fn lacks_inodes_for_journal(&self) -> Result<bool, Failure> {
        let Some(limit) = self.inode_limit.get().filter(|_| self.is_atomic) else { return Ok(false) };
        let disk = &self.run.device.disk;

        let mut missing = 0;
        for name in JOURNAL_FILES {
            missing += u64::from(disk.names().stat(&Path::new(ROOT).join(name))?.is_none());
        }
        Ok(missing > limit.saturating_sub(disk.used_inodes()))
    }

    fn refill(&self, subject: &Subject) -> Result<(), Failure> {
        let topic = self.topics.last().expect("the stage has a topic");
        // The limit has no share for `file.delete.delay.ms`, because a lack of space ends that delay.
        let deadline = self.run.now() + self.run.plan.retention_time(topic);

        for _ in 0..REFILL.div_ceil(self.value.len() as u64) {
            while let Err(error) = self.append(subject, topic) {
                if !is_disk_full(&error) || self.run.now() > deadline {
                    return Err(error);
                }
                env::sleep(RETRY_TIME);
            }
        }
        Ok(())
    }
}
