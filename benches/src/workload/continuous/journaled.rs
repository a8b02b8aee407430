//! The bare loop for durable appends to many partitions: a journal, and a file for each partition.
//!
//! Like a store, it writes each batch twice and acknowledges it after a sync of the journal, which is zeroed beforehand. A
//! thread syncs the partitions one by one, each once while half of the journal fills. It has no indexes, and a roll waits for no sync.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::load::Topic;
use super::topics::{Due, Topics};
use crate::error::BenchError;
use crate::filled::segment_file;
use crate::reference::{assign_offset, crc_is_right, wrong_crc};
use crate::workload::source::Source;

const JOURNAL_BYTES: u64 = 64 << 20;
/// Larger writes would make large folios, which each small overwrite then writes back whole.
const ZEROS_BYTES: usize = 16 << 10;

pub(super) struct JournaledTopic {
    root: PathBuf,
    source: Source,
    segment_bytes: u64,
    retention_bytes: u64,
    journal: File,
    journal_bytes: u64,
    journal_position: Mutex<u64>,
    partitions: Arc<[Partition]>,
    /// Dropping it stops the thread.
    running: mpsc::Sender<()>,
    checkpoints: JoinHandle<io::Result<()>>,
}

struct Partition {
    dir: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The path and the size of each segment.
    segments: VecDeque<(PathBuf, u64)>,
    /// The sealed files that were not synced yet, and then the active one.
    files: Vec<Arc<File>>,
    next_offset: u64,
}

impl JournaledTopic {
    /// Creates the files in `root` for a run of `duration`.
    pub(super) fn open(root: &Path, topic: &Topic, duration: Duration) -> Result<JournaledTopic, BenchError> {
        let create = || {
            let journal_bytes = topic.lane.job.volume(duration).clamp(1 << 20, JOURNAL_BYTES);
            let mut journal = File::create_new(root.join("journal"))?;
            for _ in 0..journal_bytes.div_ceil(ZEROS_BYTES as u64) {
                journal.write_all(&[0; ZEROS_BYTES])?;
            }
            journal.sync_all()?;

            let partitions: Arc<[_]> =
                topic.dirs.iter().map(|dir| Partition::create(dir)).collect::<io::Result<_>>()?;
            let bytes_per_second = topic.lane.job.volume(Duration::from_secs(1)).max(1);
            let cycle = Duration::from_secs_f64((JOURNAL_BYTES / 2) as f64 / bytes_per_second as f64);
            let (running, stop) = mpsc::channel();
            let to_sync = Arc::clone(&partitions);
            let checkpoints = thread::Builder::new().spawn(move || sync_in_turn(&to_sync, cycle, &stop))?;

            Ok(JournaledTopic {
                root: root.to_owned(),
                source: topic.source.clone(),
                segment_bytes: topic.segment_bytes,
                retention_bytes: topic.retention_bytes,
                journal,
                journal_bytes,
                journal_position: Mutex::new(0),
                partitions,
                running,
                checkpoints,
            })
        };
        create().map_err(BenchError::io("create the bare loop's files in", root))
    }

    fn write(&self, partition: usize, index: usize) -> Result<(), BenchError> {
        let mut batch = self.source.get(index).to_vec();
        if !crc_is_right(&batch) {
            return Err(wrong_crc(0));
        }

        let partition = &self.partitions[partition];
        partition
            .append(&mut batch, self.segment_bytes)
            .map_err(BenchError::io("append to", &partition.dir))?;

        let mut position = self.journal_position.lock();
        if *position + batch.len() as u64 > self.journal_bytes {
            *position = 0;
        }
        let written = self.journal.write_all_at(&batch, *position);
        *position += batch.len() as u64;
        written.map_err(BenchError::io("write the journal in", &self.root))
    }

    fn sync_journal(&self) -> Result<(), BenchError> {
        self.journal.sync_data().map_err(BenchError::io("sync the journal in", &self.root))
    }
}

impl Partition {
    fn create(dir: &Path) -> io::Result<Partition> {
        fs::create_dir_all(dir)?;
        let partition = Partition { dir: dir.to_owned(), state: Mutex::default() };
        partition.roll(&mut partition.state.lock())?;
        Ok(partition)
    }

    fn roll(&self, state: &mut State) -> io::Result<()> {
        let path = segment_file(&self.dir, state.next_offset, "log");
        state.files.push(Arc::new(File::create_new(&path)?));
        state.segments.push_back((path, 0));
        Ok(())
    }

    fn append(&self, batch: &mut [u8], segment_bytes: u64) -> io::Result<()> {
        let state = &mut *self.state.lock();
        let (_, size) = state.segments.back().expect("a partition has a segment");
        if *size > 0 && size + batch.len() as u64 > segment_bytes {
            self.roll(state)?;
        }

        assign_offset(batch, &mut state.next_offset);
        let (_, size) = state.segments.back_mut().expect("a partition has a segment");
        state.files.last().expect("the active file stays open").write_all_at(batch, *size)?;
        *size += batch.len() as u64;
        Ok(())
    }

    /// Syncs the segments, and after a roll also the folder.
    fn sync(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let files = state.files.clone();
        state.files.drain(..files.len() - 1);
        drop(state);

        files.iter().try_for_each(|file| file.sync_data())?;
        if files.len() > 1 {
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(())
    }

    /// Removes the oldest segment from the list if the later ones hold `retention_bytes`, and returns its path.
    fn take_expired(&self, retention_bytes: u64) -> Option<PathBuf> {
        let segments = &mut self.state.lock().segments;
        let later: u64 = segments.iter().skip(1).map(|(_, size)| size).sum();
        if later < retention_bytes {
            return None;
        }
        segments.pop_front().map(|(path, _)| path)
    }
}

/// Syncs each partition once in every `cycle`, until `stop` is disconnected.
fn sync_in_turn(partitions: &[Partition], cycle: Duration, stop: &mpsc::Receiver<()>) -> io::Result<()> {
    let pause = cycle / partitions.len() as u32;
    for partition in partitions.iter().cycle() {
        let start = Instant::now();
        partition.sync()?;

        if stop.recv_timeout(pause.saturating_sub(start.elapsed())) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    Ok(())
}

impl Topics for JournaledTopic {
    fn append(
        &self,
        _: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError> {
        for index in batches {
            self.write(partition, index)?;
        }
        if durable { self.sync_journal() } else { Ok(()) }
    }

    fn commit(&self, _: usize, batches: &[(usize, usize)], _: Due<'_>) -> Result<(), BenchError> {
        for &(partition, index) in batches {
            self.write(partition, index)?;
        }
        self.sync_journal()
    }

    fn sync(&self, _: usize, partition: usize) -> Result<(), BenchError> {
        let partition = &self.partitions[partition];
        partition.sync().map_err(BenchError::io("sync", &partition.dir))
    }

    fn syncs_at_intervals(&self) -> bool {
        false
    }

    fn maintain(&self) -> Result<(), BenchError> {
        for partition in self.partitions.iter() {
            while let Some(path) = partition.take_expired(self.retention_bytes) {
                fs::remove_file(&path).map_err(BenchError::io("remove", &path))?;
            }
        }
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        drop(self.running);
        let synced = self.checkpoints.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        synced.map_err(BenchError::io("sync the partitions in", &self.root))
    }
}
