//! Checkpoints that bound the work of a restart, and the partitions that need not be opened by it.
//!
//! A partition gets a new point only if it has grown by 1/4096 of `recovery_size`, which is 64 KiB by default. Points are saved at these times:
//!
//! - After a volume of appends that grows with the number of partitions to sync. By default, it is 66 MiB for one partition, 2 MiB more for
//!   each further one, and at most 256 MiB. It scales with `recovery_size`.
//! - 30 seconds after an append
//! - In `Store::run_maintenance`, and at a clean shutdown
//!
//! When a store with several partitions shuts down, it saves the offsets of each partition, and a checksum of the
//! file names and sizes in its folder. The next open leaves a partition closed in these cases:
//!
//! - The last shutdown was clean, the folder exists, the directory is not a copy, and no broker or repair has opened it since.
//!   The folder is not read. With up to 8 partitions, the segments must have their sizes, and be older than the close.
//! - Otherwise, the store has more than 8 partitions, and the names and sizes in the folder are unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{LEADER_EPOCHS, RECOVERY_POINTS};
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition, crc32c_append};
use kseg_io_backends::internal::{JobClass, as_deferred};
use kseg_segment::{FileKind, Suffix, file_name};

use crate::embedded::dir_shared::resume::{ClosedLog, Due, Entry, Key};
use crate::embedded::partition::resume::UnsyncedPoint;
use crate::error::{Error, Result};
use crate::files::manifest::modified_ns;
use crate::files::offloaded::Offloaded;
use crate::kafka::dir::{DirInner, LogDir};
use crate::kafka::partition::Log;
use crate::own_files::{DAMAGED_PREFIX, LOG_START};
use crate::sync::{Mutex, Ordering, for_each};

/// A partition gets a new point for this part of the size limit. Scanning less is cheaper than the syncs.
const PARTS_PER_POINT: u64 = 4096;
/// A checkpoint is due after a quarter of the size limit, plus this part of it for each partition that it must sync.
const PARTS_PER_LOG: u64 = 128;
/// The recovery points are stored after a checkpoint of the journal, if the backlog is this part of the size limit.
const PARTS_PER_FLUSH: u64 = 16;
/// The number of partitions up to which an open checks the segments of all of them.
pub(crate) const CHECKED_PARTITIONS: usize = 8;
/// The number of folders for each thread that lists them.
const FOLDERS_PER_THREAD: usize = 64;
const LIST_THREADS: usize = 4;

/// The resume point of a log that is being closed.
pub(crate) type ClosingPoint = (Key, UnsyncedPoint);

impl DirInner {
    /// Starts to save resume points, which keep the work of a recovery below about `bytes`. Later calls and 0 do nothing.
    pub(crate) fn start_resume_points(self: &Arc<Self>, bytes: u64) {
        let (dir, resume) = (self, &self.shared.store.resume);
        let mut size_max = dir.store.resume_size.lock();
        if *size_max > 0 || bytes == 0 {
            return;
        }
        *size_max = bytes;
        drop(size_max);
        let weak = Arc::downgrade(dir);
        *resume.trigger.lock() = Some(Arc::new(move |due| {
            let Some(scheduler) = weak.upgrade().map(|dir| Arc::clone(&dir.options.scheduler)) else {
                return;
            };
            let weak = weak.clone();
            let task = move || {
                if let Some(dir) = weak.upgrade() {
                    as_deferred(|| dir.save_in_background(due));
                }
            };
            JobClass::Due.scope(|| scheduler.spawn_blocking("resume-points", Box::new(task)));
        }));
        resume.limit.store(bytes.div_ceil(4), Ordering::SeqCst);
        count_recovered(self);
    }
}

/// # Restarting quickly
impl LogDir {
    /// Syncs the logs that have grown, with their indexes and producer state, and records where they end. Recovery then
    /// checks only later batches. Does nothing without [`recovery_bytes`](crate::LogDirOptions::recovery_bytes).
    ///
    /// # Errors
    /// Those of [`Log::flush`] and [`checkpoint`](Self::checkpoint). The earlier points stay valid.
    #[doc(hidden)]
    pub fn save_resume_points(&self) -> Result<()> {
        let _call = self.inner.serve()?;
        let size_max = self.inner.store.resume_size.lock();
        if *size_max == 0 { Ok(()) } else { self.inner.save_points(*size_max) }
    }
}

impl DirInner {
    /// See [`StoreDir::contents_at_open`](crate::embedded::store_api::StoreDir::contents_at_open).
    pub(crate) fn find_untouched(&self) -> Result<BTreeMap<TopicPartition, ClosedLog>> {
        let _call = self.serve()?;
        let store = &self.shared.store;
        let partitions = self.config.lock().partitions();
        let is_small = partitions.len() <= CHECKED_PARTITIONS;
        if !self.damaged_checkpoints.is_empty() || (is_small && !self.store.trusts_folders) {
            return Ok(BTreeMap::new());
        }
        let found = Mutex::new(BTreeMap::new());
        let threads = if self.store.trusts_folders {
            1
        } else {
            partitions.len().div_ceil(FOLDERS_PER_THREAD).min(LIST_THREADS)
        };
        for_each(threads, &partitions, |partition| {
            if let Some((listing, log)) = self.key(partition).and_then(|key| store.resume_entry(key).closed)
                && self.marks.lock().recovery_points.get(partition).is_some_and(|&point| point <= log.end)
                && store.manifest.read(|manifest| log.is_claimed_in(manifest, partition))
                && !self.logs.lock().contains_key(partition)
                && (self.store.trusts_folders || self.listing(partition) == Some(listing))
                && (!is_small || self.has_old_segments(partition))
            {
                found.lock().insert(partition.clone(), log);
            }
        });
        let found = std::mem::take(&mut *found.lock());
        *self.store.untouched.lock() = found.keys().cloned().collect();
        Ok(found)
    }

    /// Returns whether the claimed segments of a partition have their sizes, and were last changed before the store's close.
    fn has_old_segments(&self, partition: &TopicPartition) -> bool {
        let claimed =
            self.shared.store.manifest.read(|manifest| manifest.partitions.get(partition)?.segments.clone());
        claimed.unwrap_or_default().iter().all(|segment| {
            let path =
                self.folder(partition).join(file_name(segment.offsets.start, FileKind::Log, Suffix::None));
            let stat = self.options.backend.names().stat(&path).unwrap_or_default();
            stat.is_some_and(|stat| stat.len == segment.size) && modified_ns(stat) < self.store.modified[0]
        })
    }

    fn key(&self, partition: &TopicPartition) -> Option<Key> {
        Some((self.config.lock().folder_id(partition)?, partition.partition))
    }

    /// Returns the checksum of the names and sizes in a partition's folder, unless opening it takes more than its files.
    fn listing(&self, partition: &TopicPartition) -> Option<u32> {
        let mut files = self.options.backend.names().list(&self.folder(partition)).ok()?;
        files.sort_by(|a, b| a.name.cmp(&b.name));
        let mut bytes = Vec::new();
        for file in &files {
            if file.name == Offloaded::FILE_NAME
                || file.name.as_encoded_bytes().starts_with(DAMAGED_PREFIX.as_bytes())
            {
                return None;
            }
            if !file.name.to_str().is_some_and(is_checked_on_use) {
                bytes.extend(row(file.name.as_encoded_bytes(), file.len));
            }
            // This file is overwritten in place.
            if file.name == LOG_START {
                let path = self.folder(partition).join(&file.name);
                bytes.extend(self.options.backend.names().read(&path, 4096).ok()??);
            }
        }
        Some(crc32c_append(0, &bytes))
    }

    /// Returns the open logs that should get a new point, with the bytes that they have after the old one.
    fn behind(&self, size_max: u64) -> Vec<(Key, Arc<Log>, u64)> {
        let behind =
            |(_, log): (_, Arc<Log>)| self.backlog(&log, size_max).map(|(key, bytes)| (key, log, bytes));
        self.open_logs().into_iter().filter_map(behind).collect()
    }

    fn backlog(&self, log: &Log, size_max: u64) -> Option<(Key, u64)> {
        let size_min = size_max.div_ceil(PARTS_PER_POINT);
        let end = log.inner.marks().log_end.place.filter(|end| size_max > 0 && end.position >= size_min)?;
        let key = self.key(log.partition())?;
        let point = self.shared.store.resume_entry(key).point;
        let covered = point.map(|point| point.segment).filter(|point| point.base == end.segment);
        let bytes = end.position.saturating_sub(covered.map_or(0, |point| point.size));
        (bytes >= size_min).then_some((key, bytes))
    }

    /// Saves points if the backlog is large enough for their cost, or old enough.
    fn save_in_background(&self, due: Due) {
        let (Ok(_call), resume) = (self.serve(), &self.shared.store.resume) else { return };
        let size_max = self.store.resume_size.lock();
        let mut is_due = due == Due::Age(resume.round.load(Ordering::SeqCst));
        // Only a backlog above the least limit is worth a visit to every open log.
        if !is_due && resume.backlog.load(Ordering::SeqCst) >= size_max.div_ceil(4) {
            let for_syncs = (*size_max / PARTS_PER_LOG).saturating_mul(self.behind(*size_max).len() as u64);
            let limit = size_max.div_ceil(4).saturating_add(for_syncs).min(*size_max);
            resume.limit.store(limit, Ordering::SeqCst);
            is_due = resume.backlog.load(Ordering::SeqCst) >= limit;
        }
        let saved = match due {
            _ if is_due => self.save_points(*size_max),
            // Recovery must read the bytes after the stored recovery points back from the device.
            Due::Flushed if resume.backlog.load(Ordering::SeqCst) >= *size_max / PARTS_PER_FLUSH => {
                self.write_checkpoints(&[RECOVERY_POINTS])
            }
            _ => Ok(()),
        };
        match saved {
            Err(error) if error.is_disk_full() && self.shared.health.check().is_ok() => {}
            saved => self.background_errors.note("resume-points", saved),
        }
    }

    /// The caller holds `resume_size`.
    fn save_points(&self, size_max: u64) -> Result<()> {
        let resume = &self.shared.store.resume;
        resume.round.fetch_add(1, Ordering::SeqCst);
        resume.limit.store(size_max.div_ceil(4), Ordering::SeqCst);
        let backlog = resume.backlog.swap(0, Ordering::SeqCst);
        let saved = self.sync_points(size_max, backlog);
        if saved.is_err() && backlog > 0 {
            // The bytes still count. They stay just below the limit, so that only further appends or the timer retry.
            let again = resume.add(backlog.min(size_max.div_ceil(4) - size_max.div_ceil(PARTS_PER_LOG)));
            self.schedule_points(again);
        }
        saved
    }

    fn schedule_points(&self, checkpoints: [Option<(u64, Due)>; 2]) {
        for (delay_ms, due) in checkpoints.into_iter().flatten() {
            self.options.scheduler.schedule(
                "resume-points",
                delay_ms,
                Box::new(self.shared.store.resume.task(due)),
            );
        }
    }

    fn sync_points(&self, size_max: u64, backlog: u64) -> Result<()> {
        let (mut synced, mut result) = (Vec::new(), Ok(()));
        // One log at a time, so that a commit's sync queues behind at most one of theirs.
        for (key, log, _) in self.behind(size_max) {
            let sync = |pending: UnsyncedPoint| log.inner.sync_resume_point(&pending).map(|()| pending);
            match log.inner.take_resume_point().and_then(|pending| pending.map(sync).transpose()) {
                Ok(pending) => synced.extend(pending.map(|pending| (key, log, pending))),
                Err(Error::Closed { .. }) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        // Recovery accepts no point above the recovery point. Segments that were sealed meanwhile need only that one.
        if !synced.is_empty() || backlog >= size_max.div_ceil(4) {
            self.write_checkpoints(&[RECOVERY_POINTS])?;
        }

        let live = self.live_keys();
        let _changing = self.shared.store.resume.changing.lock();
        synced.retain(|(_, log, pending)| log.inner.marks().truncations == pending.truncations);
        let entries =
            synced.iter().map(|(key, _, pending)| (*key, Entry { point: Some(pending.point), closed: None }));
        if !self.record_entries(entries.collect(), live) {
            return result;
        }

        let stored = self.track_health(self.shared.store.manifest.sync());
        result.and(stored)
    }

    /// Returns the keys of all partitions, unless none can have been deleted.
    fn live_keys(&self) -> Option<BTreeSet<Key>> {
        if self.overview().is_some() {
            return None;
        }
        let partitions = self.config.lock().partitions();
        Some(partitions.iter().filter_map(|partition| self.key(partition)).collect())
    }

    /// Records the `entries` that differ, and returns whether there are any. Then it also removes the rows that are not `live`.
    fn record_entries(&self, mut entries: BTreeMap<Key, Entry>, live: Option<BTreeSet<Key>>) -> bool {
        let store = &self.shared.store;
        entries.retain(|key, entry| store.resume_entry(*key) != *entry);
        if entries.is_empty() {
            return false;
        }

        if let Some(live) = live {
            let mut keys =
                store.manifest.read(|manifest| Vec::from_iter(manifest.resume_points.keys().copied()));
            keys.extend(entries.keys());
            keys.retain(|key| !live.contains(key));
            entries.extend(keys.into_iter().map(|key| (key, Entry::default())));
        }
        store.manifest.record(entries.into_iter().map(|(key, entry)| entry.change(key)));
        true
    }

    /// Records the `points` and the state of the closed `logs` for the manifest's next sync. Returns whether that is a change.
    ///
    /// They can become durable before the recovery points, because an open uses neither unless its recovery point covers it.
    pub(crate) fn record_closed(
        &self,
        points: Vec<ClosingPoint>,
        logs: &[(TopicPartition, Arc<Log>)],
    ) -> bool {
        let is_lazy = *self.store.resume_size.lock() > 0
            && self.is_only_copy()
            && self.config.lock().partition_count() > 1;

        let mut entries = BTreeMap::new();
        for (partition, log) in logs {
            let Some(key) = self.key(partition) else { continue };
            let Entry { point, closed } = self.shared.store.resume_entry(key);
            let now = ClosedLog::of(log);

            // A log with foreign files is opened at once, so that each open warns about them.
            let closed = match closed {
                _ if !is_lazy || !log.load_report().unknown.is_empty() => None,
                // A wrong checksum only makes the next recovery open the log.
                Some((_, stored)) if stored == now && log.inner.is_unchanged() => closed,
                _ => listing_of_new(log).or_else(|| self.listing(partition)).map(|listing| (listing, now)),
            };
            entries.insert(key, Entry { point, closed });
        }
        for (key, pending) in points {
            entries.entry(key).or_default().point = Some(pending.point);
        }

        self.record_entries(entries, self.live_keys())
    }
}

/// Counts the bytes that recovery has scanned towards the next points. A series of short runs would otherwise add up.
pub(crate) fn count_recovered(dir: &Arc<DirInner>) {
    let bytes = *dir.store.resume_size.lock();
    if bytes == 0 {
        return;
    }

    let backlog = dir.behind(bytes).iter().map(|(.., bytes)| bytes).sum();
    if backlog > 0 {
        dir.schedule_points(dir.shared.store.resume.add(backlog));
    }
}

/// Takes a point for a shutdown, which then syncs its batches and indexes.
pub(crate) fn point_before_close(dir: &DirInner, log: &Log) -> Result<Option<ClosingPoint>> {
    let size_max = *dir.store.resume_size.lock();
    let backlog = dir.backlog(log, size_max).filter(|_| log.dir() == dir.folder(log.partition()));
    let Some((key, _)) = backlog else { return Ok(None) };
    let sync = |pending: UnsyncedPoint| match pending.point.has_producers {
        true => log.inner.sync_snapshot(pending.point.segment.next_offset).map(|()| pending),
        false => Ok(pending),
    };
    match log.inner.take_resume_point().and_then(|pending| pending.map(sync).transpose()) {
        Ok(pending) => Ok(pending.map(|pending| (key, pending))),
        // The point is optional, so only the error that took the directory offline fails the shutdown.
        Err(error) => dir.shared.health.check().map(|()| None).map_err(|_| error),
    }
}

/// Returns whether the first use of a log checks or rebuilds this file, so that a listing can leave it out.
fn is_checked_on_use(name: &str) -> bool {
    [PartitionMetadata::FILE_NAME, LEADER_EPOCHS].contains(&name)
        || name.ends_with(".index")
        || name.ends_with(".timeindex")
}

fn row(name: &[u8], len: u64) -> Vec<u8> {
    [name, &len.to_be_bytes()].concat()
}

/// Returns the checksum of the listing without any I/O, if this run has found the log empty and has not rolled it.
fn listing_of_new(log: &Log) -> Option<u32> {
    let segments = log.inner.segments();
    let [segment] = segments.as_slice() else { return None };
    let report = log.load_report();
    let is_plain = log.inner.store.opened_end.load(Ordering::Relaxed) == 0
        && !report.is_offloaded
        && report.damaged_segments.is_empty()
        && segment.base_offset() == Offset::ZERO
        && log.log_start_offset() == Offset::ZERO;

    let name = file_name(Offset::ZERO, FileKind::Log, Suffix::None);
    is_plain.then(|| crc32c_append(0, &row(name.as_bytes(), segment.size())))
}
