//! Replays the journal when a data directory is opened, and then removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::checkpoint_files::CLEANER_OFFSETS;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::OpenHow;
use kseg_journal::Event;
use kseg_segment::persist_cached;

use super::DirInner;
use super::checkpoints::Offsets;
use crate::error::{Error, Result};
use crate::partition::Log;
use crate::partition::journal::chunk::Chunk;
use crate::partition::journal::read_topic_id;
use crate::partition::journal::restore::{PENDING_FILE, Restore, SideFile};
use crate::partition::offset_checkpoint::OffsetCheckpoint;
use crate::read_only::journal::{is_lost, take_valid_chunk};
use crate::sync::{AtomicBool, Mutex, Ordering, for_each};

/// The number of bytes that are sorted by partition before they are applied. It bounds the memory of a replay.
const BUFFER_BYTES: usize = 16 << 20;
/// The threads mostly wait for the device.
const THREADS: usize = if cfg!(loom) { 1 } else { 8 };

/// The action to take on a journal with unreadable frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnDamage<'a> {
    Refuse,
    /// Applies the readable frames. Batches that follow lost ones are saved to `.cut` files.
    Skip {
        /// The partitions that get a pending file without an attempt to open them.
        deferred: &'a BTreeSet<TopicPartition>,
    },
}

/// A partition that the journal may have chunks for.
struct Target {
    partition: TopicPartition,
    /// Runs of consecutive batches that are not applied yet.
    runs: Vec<Run>,
    sink: Option<Sink>,
}

struct Run {
    offsets: Range<Offset>,
    batches: Vec<u8>,
    is_tail: bool,
}

enum Sink {
    Log(Box<Log>, Restore),
    /// The log cannot be opened now. Its next open applies the file.
    Pending(SideFile),
    /// The log has rejected a batch, so the later ones are skipped.
    Rejected(Box<Log>, Restore),
}

struct Replay<'d> {
    dir: &'d DirInner,
    on_damage: OnDamage<'d>,
    /// Whether any damage was skipped. Relaxed: it is read after the threads are joined.
    skipped: AtomicBool,
    compacted: Offsets,
    targets: BTreeMap<(Uuid, i32), Mutex<Target>>,
    /// The partitions that have chunks and no folder.
    absent: BTreeSet<(Uuid, i32)>,
    buffered: usize,
}

impl DirInner {
    /// Restores the records that exist only in the journal. The logs that it opens stay open.
    pub(super) fn replay_journal(&self) -> Result<()> {
        let backend = &*self.options.backend;
        if !kseg_journal::exists(backend, &self.path)? {
            return Ok(());
        }
        self.apply_journal(OnDamage::Refuse)?;
        if !self.journal.has_replayed() {
            kseg_journal::remove(backend, &self.path)?;
        }
        Ok(())
    }

    /// Applies the journal and leaves its files. Returns whether any damage was skipped.
    pub(super) fn apply_journal(&self, on_damage: OnDamage<'_>) -> Result<bool> {
        let (backend, skipped) = (&*self.options.backend, AtomicBool::new(false));
        self.config.lock().require_unique_ids(&self.path)?;
        let compacted = OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS)).read(backend.names())?;
        let mut replay = Replay {
            dir: self,
            on_damage,
            skipped,
            compacted,
            targets: BTreeMap::new(),
            absent: BTreeSet::new(),
            buffered: 0,
        };
        for partition in self.partitions()? {
            let stored = read_topic_id(backend, &self.folder(&partition))?;
            if let Some(id) = stored.or_else(|| self.config.lock().required_id(&partition.topic)) {
                let key = (id, partition.partition);
                replay.targets.insert(key, Mutex::new(Target { partition, runs: Vec::new(), sink: None }));
            }
        }
        // An atomic commit that is only in the page cache could be half applied when the power fails.
        for path in kseg_journal::FILE_NAMES.map(|name| self.path.join(name)) {
            for range in kseg_journal::unsynced_ranges(backend, &path)? {
                persist_cached(&*backend.open(&path, OpenHow::Write)?, range)?;
            }
        }
        // The caller has not yet been able to say whether recovery may truncate durable records.
        self.health.protect_durable.store(true, Ordering::Relaxed);
        // A replay that rolls must not leave a gap for the next one.
        self.health.sync_before_roll.store(true, Ordering::Relaxed);
        kseg_journal::replay(backend, &self.path, |event| match event {
            Event::Entry(entry) => replay.add(entry),
            Event::Damage { path, position, .. } => replay.damage(path, &format!("at position {position}")),
            _ => Ok(()),
        })?;
        replay.finish()?;
        self.health.protect_durable.store(false, Ordering::Relaxed);
        self.health.sync_before_roll.store(false, Ordering::Relaxed);
        Ok(replay.skipped.load(Ordering::Relaxed))
    }
}

/// Returns whether `error` comes from the device or the system instead of the data.
pub(crate) fn is_io(error: &Error) -> bool {
    matches!(
        error,
        Error::Io(_) | Error::Segment { source: kseg_segment::Error::Io(_), .. } | Error::Offline { .. }
    )
}

impl Replay<'_> {
    /// Refuses or skips damage.
    fn damage(&self, path: &Path, detail: &str) -> Result<()> {
        if self.on_damage == OnDamage::Refuse {
            let cause = format!(
                "the journal is damaged {detail}, so acknowledged records may be missing; run `kseg repair`"
            );
            return Err(Error::Metadata { path: path.to_owned(), cause });
        }
        self.skipped.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Reports the records of a partition without a folder. Unless it was deleted, that is damage to a store.
    fn drop_absent(&self, id: Uuid, index: i32) -> Result<()> {
        let config = self.dir.config.lock();
        let name = config.topics.0.iter().find(|(_, topic)| topic.id == id).map(|(name, _)| name.clone());
        drop(config);
        let folder = name.map(|name| self.dir.folder(&TopicPartition::new(name, index)));
        match folder.filter(|folder| is_lost(&*self.dir.options.backend, folder, id)) {
            Some(_) if self.on_damage != OnDamage::Refuse => self.skipped.store(true, Ordering::Relaxed),
            // Other callers may delete a single partition.
            Some(path) if self.dir.embedded => {
                let cause = "the folder is missing, and the journal has records for it; put it back, or run `kseg repair`";
                return Err(Error::Metadata { path, cause: cause.to_owned() });
            }
            _ => self
                .dir
                .warn(format!("dropped journalled records of partition {index} of the deleted topic {id}")),
        }
        Ok(())
    }

    fn add(&mut self, mut entry: &[u8]) -> Result<()> {
        self.buffered += entry.len();
        while !entry.is_empty() {
            let Some(chunk) = take_valid_chunk(&mut entry) else {
                return self.damage(&self.dir.path, "(an entry is invalid or from a later version)");
            };
            let Some(target) = self.targets.get(&(chunk.topic_id, chunk.partition)) else {
                if self.absent.insert((chunk.topic_id, chunk.partition)) {
                    self.drop_absent(chunk.topic_id, chunk.partition)?;
                }
                continue;
            };
            let runs = &mut target.lock().runs;
            match runs.last_mut() {
                Some(run) if (run.offsets.end, run.is_tail) == (chunk.offsets.start, chunk.is_tail) => {
                    run.offsets.end = chunk.offsets.end;
                    run.batches.extend_from_slice(chunk.batches);
                }
                _ => runs.push(Run {
                    offsets: chunk.offsets,
                    batches: chunk.batches.to_vec(),
                    is_tail: chunk.is_tail,
                }),
            }
        }
        if self.buffered >= BUFFER_BYTES {
            self.buffered = 0;
            self.each_target(|key, target| self.apply(key, target))?;
        }
        Ok(())
    }

    /// Runs `work` for all partitions on several threads, and returns the first error.
    fn each_target(&self, work: impl Fn((Uuid, i32), &mut Target) -> Result<()> + Sync) -> Result<()> {
        let first_error = Mutex::new(None);
        for_each(THREADS, &self.targets.iter().collect::<Vec<_>>(), |(key, target)| {
            if let Err(error) = work(**key, &mut target.lock()) {
                first_error.lock().get_or_insert(error);
            }
        });
        first_error.lock().take().map_or(Ok(()), Err)
    }

    fn apply(&self, key: (Uuid, i32), target: &mut Target) -> Result<()> {
        for Run { offsets, batches, is_tail } in std::mem::take(&mut target.runs) {
            let sink = match &mut target.sink {
                Some(sink) => sink,
                none => none.insert(self.open(&target.partition)?),
            };
            match sink {
                Sink::Log(log, restore) => match restore.apply(log, offsets.start, batches.into(), is_tail) {
                    Err(error) if !is_io(&error) => {
                        self.damage(log.dir(), &format!("({error})"))?;
                        if let Some(Sink::Log(log, restore)) = target.sink.take() {
                            target.sink = Some(Sink::Rejected(log, restore));
                        }
                    }
                    applied => applied?,
                },
                Sink::Rejected(..) => {}
                Sink::Pending(file) => {
                    let header = Chunk::header(key, &offsets, batches.len(), is_tail).to_vec();
                    [header, batches].into_iter().try_for_each(|bytes| file.write(Bytes::from(bytes)))?;
                }
            }
        }
        Ok(())
    }

    fn open(&self, partition: &TopicPartition) -> Result<Sink> {
        let compacted = self.compacted.get(partition).copied().unwrap_or(Offset::ZERO);
        let opened = match self.on_damage {
            OnDamage::Skip { deferred } if deferred.contains(partition) => Ok(None),
            _ => self.dir.open_log(partition, None).map(Arc::into_inner),
        };
        match opened {
            Ok(Some(log)) => {
                // A repair removes the journal afterwards.
                let journal = (self.on_damage == OnDamage::Refuse).then(|| Arc::clone(&self.dir.journal));
                Ok(Sink::Log(Box::new(log), Restore::new(compacted, journal, self.dir.embedded)))
            }
            Err(error) if is_io(&error) => Err(error),
            // The caller gets the error when it opens the log. The other partitions stay usable.
            _ => {
                let path = self.dir.folder(partition).join(PENDING_FILE);
                SideFile::create(&*self.dir.options.backend, &path).map(Sink::Pending)
            }
        }
    }

    fn finish(&self) -> Result<()> {
        self.each_target(|key, target| {
            self.apply(key, target)?;
            match target.sink.take() {
                None => Ok(()),
                Some(Sink::Pending(file)) => {
                    file.finish(&*self.dir.options.backend, &self.dir.folder(&target.partition))
                }
                Some(Sink::Log(mut log, restore) | Sink::Rejected(mut log, restore)) => {
                    restore.finish(&mut log)?;
                    self.dir.logs.lock().insert(target.partition.clone(), Arc::from(log));
                    Ok(())
                }
            }
        })
    }
}
