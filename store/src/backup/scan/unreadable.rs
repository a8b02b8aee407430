//! Finds the partitions that make a cut fail, so that an upload can continue without them. A backup never does.

use std::collections::{BTreeMap, BTreeSet};

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::directory::{DirKind, check_topic_name};
use kseg_log::internal::inspect::{Backlog, DirSnapshot, FolderState};

use super::track::{Activity, Track};
use super::{Directory, LISTINGS, check_count, repeat};
use crate::backup::Failure;
use crate::backup::cut::Source;
use crate::{Error, Result};

impl Directory {
    /// Works like [`Source::leave_out_unreadable`]. Trusts the records below the offsets in `intact`, as the cut does.
    pub fn leave_out_unreadable_from(
        &mut self,
        intact: &BTreeMap<TopicPartition, Offset>,
        includes_changing: bool,
    ) -> Result<bool> {
        // Their descriptors must not make a healthy partition fail.
        self.tracks.values_mut().for_each(Track::unload);

        let snapshot = self.snapshot()?;
        let folders = snapshot.folders().map_err(Error::storage)?.into_iter();
        let current = folders.filter(|one| one.kind == DirKind::Current && one.state != FolderState::Deleted);
        let mut partitions = BTreeSet::from_iter(current.map(|folder| folder.partition));
        partitions.extend(intact.keys().cloned());
        partitions.retain(|one| check_topic_name(&one.topic).is_ok() && !self.unreadable.contains_key(one));

        let (known, is_idle) = (self.unreadable.len(), !self.is_locked());
        for partition in partitions {
            let intact = intact.get(&partition).copied().unwrap_or_default();
            let examine = || repeat(LISTINGS, || self.examine(&snapshot, &partition, intact, is_idle));

            // One failed read must not commit a state that lacks a partition.
            let cause = match examine().or_else(|_| examine()) {
                Err(Failure::Fatal(error)) => error.to_string(),
                Err(Failure::Changed(path)) if includes_changing => {
                    format!("{}: changed or was missing in each attempt to read it", path.display())
                }
                Ok(()) | Err(Failure::Changed(_)) => continue,
            };
            self.unreadable.insert(partition, cause);
        }
        Ok(self.unreadable.len() > known)
    }

    /// Returns whether cuts leave out `partition`.
    pub fn is_left_out(&self, partition: &TopicPartition) -> bool {
        self.unreadable.contains_key(partition)
    }

    /// Reads each file of one partition that a cut needs.
    fn examine(
        &self,
        snapshot: &DirSnapshot,
        partition: &TopicPartition,
        intact: Offset,
        is_idle: bool,
    ) -> Result<(), Failure> {
        let (backend, folder) = (&*self.backend, self.path.join(partition.to_string()));
        let registered = snapshot.topics().map_err(Error::from)?.get(&partition.topic);
        let id = match registered.filter(|topic| topic.id != Uuid::ZERO) {
            Some(topic) => {
                check_count(&self.path, partition, topic.partitions)?;
                topic.id
            }
            None => self.folder_id(&folder)?,
        };

        let mut track = Track::new(self.backend.clone(), folder.clone(), id, Activity::Idle);
        track.load(intact, || Ok(0))?;
        super::check_id(backend, &folder, id)?;
        snapshot.partition_losses(backend, partition).map_err(Error::from)?;

        let key = (id, partition.partition);
        let mut backlog = Backlog::of([(key, track.end())]);
        backlog.read_pending(backend, key, &folder).map_err(Failure::of_source)?;

        if is_idle {
            snapshot.check_last_batch(backend, partition).map_err(Error::from)?;
            self.end_after_damage(partition, track.end())?;
        }
        Ok(())
    }
}
