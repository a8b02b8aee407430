//! Finds the offsets that all partitions had at one moment, while another process writes.
//!
//! Only the journal shows which records form a transaction. It must not free an entry during these steps:
//!
//! 1. List the topics, and read the end of the positions and the stored deletions.
//! 2. Read the journal. This is the moment. A transaction reaches the journal before any segment.
//! 3. Read the ends of the segments. They have the freed entries, and the records that bypass the journal.
//! 4. Read the journal again, and leave out what those ends include of its new entries.
//!
//! The steps read only what was written since the previous try, so they are short and cheap to repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::internal::inspect;
use kseg_log::internal::inspect::{JournalIndex, JournalView};

use super::track::{Activity, Track};
use super::{Directory, Key, LISTINGS, repeat};
use crate::backup::cut::Cut;
use crate::backup::{Failure, open_files_max};
use crate::topics::positions::{self, Overflow};
use crate::{Error, Result};

/// The number of tries for one cut.
const TRIES: u32 = 100;

/// The recovery point of each partition, with the topic id that it belongs to.
pub(super) type Durable = BTreeMap<TopicPartition, (Uuid, Offset)>;

impl Directory {
    /// Returns a cut with the start and the end of each partition. `listed` has the topics from shortly before.
    pub(super) fn find_moment(&mut self, listed: &Cut, durable: &Durable) -> Result<Cut, Failure> {
        self.tracks.values_mut().for_each(Track::unload);
        self.track(listed);
        let resolver = ConfigResolver::read(&*self.backend, &self.path, &ConfigSources::default());
        let resolver = resolver.map_err(Error::from)?;
        let snapshot = self.snapshot()?;
        for (partition, track) in &mut self.tracks {
            track.compacts = resolver.partition(partition).effective().cleanup_policy.compact;
            track.claimed_start = snapshot.claimed_start(partition).map_err(Error::from)?;
        }

        let mut journal = JournalIndex::default();
        repeat(TRIES, || self.try_moment(&mut journal, durable))
    }

    fn try_moment(&mut self, journal: &mut JournalIndex, durable: &Durable) -> Result<Cut, Failure> {
        self.load_tracks(durable)?;
        for track in self.tracks.values_mut().filter(|track| track.activity != Activity::Idle) {
            if track.is_current()? {
                track.advance()?;
            } else {
                track.unload();
            }
        }
        self.load_tracks(durable)?;
        self.poll(journal)?;

        // Step 1.
        let version = self.journal_version()?;
        let mut cut = self.topics()?;
        self.track(&cut);
        self.load_tracks(durable)?;
        cut.overflow = Overflow::read(self.backend.clone(), &self.path)?;
        if let Some(track) = self.tracks.get_mut(&TopicPartition::new(positions::TOPIC, 0)) {
            track.advance()?;
        }
        for track in self.tracks.values_mut().filter(|track| track.activity != Activity::Idle) {
            track.read_deletion()?;
        }

        let idle = self.tracks.iter().filter(|(_, track)| track.activity == Activity::Idle);
        let idle = BTreeSet::from_iter(idle.map(|(partition, _)| partition.clone()));

        // Step 2.
        let recent = self.poll(journal)?;
        for (span, track) in cut.partitions.values_mut().zip(self.tracks.values()) {
            span.start = track.start;
            span.end = track.end();
            span.offloaded.clone_from(&track.offloaded);
        }
        self.add_new_partitions(&mut cut, recent, durable)?;
        let mut deletions = BTreeMap::new();
        for (span, (partition, track)) in cut.partitions.values_mut().zip(&self.tracks) {
            let key = (track.id, partition.partition);
            span.end = span.end.max(journal.offsets(key).unwrap_or_default().end);
            deletions.extend(journal.deleted_before(key).map(|offset| (key, offset)));
        }

        // Steps 3 and 4. A newer position could be ahead of its records.
        let public = self.tracks.iter().filter(|(partition, _)| partition.topic != positions::TOPIC);
        let busy = Vec::from_iter(public.map(|(_, track)| track.activity != Activity::Idle));
        for is_busy in [true, false] {
            let public = self.tracks.iter_mut().filter(|(partition, _)| partition.topic != positions::TOPIC);
            let mut has_grown = false;
            for ((_, track), _) in public.zip(&busy).filter(|(_, busy)| **busy == is_busy) {
                has_grown |= track.advance()?;
            }
            // An idle partition had the same end at the moment, however long it takes to check that.
            if is_busy || has_grown {
                self.poll(journal)?;
                if self.journal_version()? != version {
                    return Err(self.changed());
                }
            }
        }
        self.check_idle_deletions(&idle)?;
        self.check_removals(&cut)?;

        for (span, (partition, track)) in cut.partitions.values_mut().zip(&self.tracks) {
            if partition.topic != positions::TOPIC {
                let later = journal.after((track.id, partition.partition), span.end).first();
                let limit = later.map_or(track.end(), |(offsets, _)| offsets.start);
                span.end = span.end.max(track.end().min(limit));
            }
            let journalled = deletions.get(&(track.id, partition.partition)).copied().unwrap_or_default();
            span.delete_before(journalled.max(track.deleted_before));
        }

        if !deletions.is_empty() {
            // A power loss must not bring back records that the copy lacks.
            JournalView::new(&self.path).sync(&*self.backend).map_err(Error::storage)?;
        }
        Ok(cut)
    }

    /// Reads the new entries of the journal, and returns the partitions that they have records for.
    fn poll(&self, journal: &mut JournalIndex) -> Result<BTreeSet<Key>, Failure> {
        let mut keys = BTreeSet::new();
        journal.poll(&*self.backend, &self.path, |key| _ = keys.insert(key)).map_err(Failure::of_source)?;
        Ok(keys)
    }

    /// Fails if a partition that was `idle` in step 1 has stored a deletion, which may precede the moment.
    fn check_idle_deletions(&mut self, idle: &BTreeSet<TopicPartition>) -> Result<(), Failure> {
        let mut has_changed = false;
        for (_, track) in self.tracks.iter_mut().filter(|(partition, _)| idle.contains(partition)) {
            if track.read_deletion()? {
                track.activity = Activity::Volatile;
                track.unload();
                has_changed = true;
            }
        }

        if has_changed { Err(self.changed()) } else { Ok(()) }
    }

    /// Gives each partition of `cut` a track, and removes the others.
    fn track(&mut self, cut: &Cut) {
        // A topic that was created during the backup may be gone as quickly.
        let activity = if self.tracks.is_empty() { Activity::Idle } else { Activity::Volatile };
        self.tracks.retain(|partition, track| {
            cut.partitions.contains_key(partition) && cut.topics[&partition.topic].id == track.id
        });
        if self.tracks.len() == cut.partitions.len() {
            return;
        }

        for partition in cut.partitions.keys() {
            if !self.tracks.contains_key(partition) {
                let folder = self.path.join(partition.to_string());
                let track =
                    Track::new(self.backend.clone(), folder, cut.topics[&partition.topic].id, activity);
                self.tracks.insert(partition.clone(), track);
            }
        }
        debug_assert!(self.tracks.keys().eq(cut.partitions.keys()));
    }

    /// Loads the tracks that need it. Pins take about half of the descriptor limit at most.
    fn load_tracks(&mut self, durable: &Durable) -> Result<(), Failure> {
        let budget = 8 * open_files_max();
        let mut free = budget.saturating_sub(self.tracks.values().map(Track::pins).sum());
        let volatile = self.tracks.values().filter(|track| track.activity == Activity::Volatile).count();
        let share = budget.div_ceil(volatile + 1);

        let mut failure = None;
        for (partition, track) in self.tracks.iter_mut().filter(|(_, track)| !track.is_loaded()) {
            let intact = durable.get(partition).filter(|(id, _)| *id == track.id);
            // Retention takes the oldest segments first, and compaction any of them.
            let pins = if track.compacts { free } else { share.min(free) };
            let mut compacted = None;
            let mut before_pinning = || {
                let mut checkpoint = OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS));
                compacted = checkpoint.read(self.backend.names()).map_err(Error::from)?.remove(partition);
                Ok(pins)
            };
            let intact = intact.map_or(Offset::ZERO, |(_, offset)| *offset);
            let loaded = repeat(LISTINGS, || track.load(intact, &mut before_pinning));
            track.compacted = compacted;
            free -= track.pins();

            match loaded {
                Err(changed @ Failure::Changed(_)) => failure = Some(changed),
                loaded => loaded?,
            }
        }

        let Some(failure) = failure else { return Ok(()) };
        // The folder may belong to a newer topic.
        let listed = self.topics()?;
        self.track(&listed);
        Err(failure)
    }

    /// Adds the topics that have `journalled` partitions and were created after the listing. A transaction may include them.
    fn add_new_partitions(
        &mut self,
        cut: &mut Cut,
        mut journalled: BTreeSet<Key>,
        durable: &Durable,
    ) -> Result<(), Failure> {
        for (partition, track) in &self.tracks {
            journalled.remove(&(track.id, partition.partition));
        }
        for partition in self.unreadable.keys() {
            if let Some(topic) = cut.topics.get(&partition.topic) {
                journalled.remove(&(topic.id, partition.partition));
            }
        }
        if journalled.is_empty() {
            return Ok(());
        }

        let now = self.topics()?;
        for id in BTreeSet::from_iter(journalled.into_iter().map(|(id, _)| id)) {
            let (name, topic) =
                now.topics.iter().find(|(_, topic)| topic.id == id).ok_or_else(|| self.changed())?;
            if cut.topics.insert(name.clone(), topic.clone()).is_some_and(|old| old.id != id) {
                return Err(self.changed());
            }
            for partition in now.partitions.keys().filter(|partition| partition.topic == *name) {
                cut.partitions.entry(partition.clone()).or_default();
            }
        }
        self.track(cut);
        self.load_tracks(durable)?;

        // Records may have been deleted after the moment.
        let is_whole =
            cut.partitions.values().zip(self.tracks.values()).all(|(span, track)| span.start == track.start);
        if is_whole { Ok(()) } else { Err(self.changed()) }
    }

    /// Fails if a position has left the overflow table, where it would hide a newer one, or if a deleted topic looks empty.
    fn check_removals(&self, cut: &Cut) -> Result<(), Failure> {
        let overflow = Overflow::read(self.backend.clone(), &self.path)?;
        if !cut.overflow.keys().all(|key| overflow.contains_key(key)) {
            return Err(self.changed());
        }

        // Without a pin, a track may also have read the files of the topic's successor.
        let now = self.topics()?.topics;
        let mut unpinned = self.tracks.iter().filter(|(_, track)| track.pins() == 0);
        if unpinned.any(|(partition, track)| now.get(&partition.topic).is_none_or(|now| now.id != track.id)) {
            return Err(self.changed());
        }
        Ok(())
    }

    /// Returns a value that changes if the journal loses an entry.
    fn journal_version(&self) -> Result<(Vec<[u8; 32]>, Option<SystemTime>)> {
        let headers = inspect::journal_version(&*self.backend, &self.path).map_err(Error::storage)?;
        // A journal can also come and go.
        let root = self.backend.names().stat(&self.path).map_err(Error::storage)?;
        let modified = root.filter(|_| headers.is_empty()).map(|root| root.modified);
        Ok((headers, modified))
    }
}
