//! Removing a topic or the history from an archive. A writer may be running, and continues afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kseg_log::runtime::{Clock, SystemClock};

use crate::manifest::{ArchiveManifest, Stored, topic_of};
use crate::sync::{Instant, sleep};
use crate::writer::{Head, Ledger};
use crate::{Archive, Error, Result};

/// The number of times that a removal starts again because a writer has committed first.
const ATTEMPTS: u32 = 200;
/// The pause between checks for the writer's next commit.
const POLL: Duration = Duration::from_millis(1);

/// Whether a change is committed, or only prepared to find its errors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Check,
    Commit,
}

impl Archive {
    /// Removes the topic with the given [id](crate::ArchivedTopic::id) and its consumer positions from the newest state. The
    /// history keeps them until they [expire](Self::expire_history).
    ///
    /// A push keeps a topic that is gone from the directory, because it may have been lost. [`contents`](Self::contents)
    /// shows what this call would remove.
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if there is no such topic. Without `force`, also if the source still had it at the last upload.
    /// That source would upload it again, or lose its offloaded records.
    pub fn remove_topic(&self, id: &str, force: bool) -> Result<()> {
        self.change(Mode::Commit, |manifest| match manifest.topics.get(id) {
            None => Err(Error::invalid(format!("{}: the archive has no topic with the id {id:?}", self.url()))),
            Some(topic) if topic.missing_since.is_none() && !force => Err(Error::invalid(format!(
                "{}: the source still had the topic {} at the last upload; delete it there and upload, or force the removal",
                self.url(),
                topic.name
            ))),
            Some(_) => {
                manifest.remove_topic(id, SystemClock.now_ms());
                Ok(())
            }
        })
    }

    /// Removes all earlier states now, with the records that the newest one lacks. The grace period stays as it is.
    ///
    /// Upload the deletion or the compaction first. Use [`expire_topic_history`](Self::expire_topic_history) to keep the
    /// restore points of the other topics.
    ///
    /// # Errors
    /// [`Error::Request`] unless all objects were removed. The call can be repeated.
    pub fn expire_history(&self) -> Result<()> {
        self.change(Mode::Commit, |manifest| {
            (manifest.history.points, manifest.history.unlisted) = (Vec::new(), None);
            manifest.staged.clear();
            Ok(())
        })
    }

    /// Works like [`expire_history`](Self::expire_history) for the records of one topic. A name selects every topic of that
    /// name in any state, and an [id](crate::ArchivedTopic::id) one topic.
    ///
    /// # Errors
    /// Also fails with [`Error::InvalidInput`] if no state has the topic.
    pub fn expire_topic_history(&self, name_or_id: &str) -> Result<()> {
        self.expire_topic(Mode::Commit, name_or_id)
    }

    /// Checks that the archive allows a removal, and changes nothing. With a `topic`, the check is that of
    /// [`expire_topic_history`](Self::expire_topic_history).
    ///
    /// # Errors
    /// Fails if the latest upload has lost its manifests, or if no state has the `topic`. Write access is not checked.
    #[doc(hidden)]
    pub fn check_removal(&self, topic: Option<&str>) -> Result<()> {
        match topic {
            Some(name_or_id) => self.expire_topic(Mode::Check, name_or_id),
            None => self.change(Mode::Check, |_| Ok(())),
        }
    }

    fn expire_topic(&self, mode: Mode, name_or_id: &str) -> Result<()> {
        let (mut keys, mut searched) = (BTreeSet::new(), 0);
        self.change(mode, |manifest| {
            let keys_in = |state: &ArchiveManifest| {
                let topics =
                    state.topics.iter().filter(|(key, topic)| *key == name_or_id || topic.name == name_or_id);
                Vec::from_iter(topics.map(|(key, _)| key.clone()))
            };
            keys.extend(keys_in(manifest));
            for point in manifest.history.points.iter().filter(|point| point.sequence > searched) {
                match Stored::read(&self.bucket, point.sequence) {
                    Err(error) if error.lost_object().is_some() => {}
                    stored => keys.extend(keys_in(&stored?.manifest)),
                }
            }
            searched = manifest.sequence;
            if keys.is_empty() {
                return Err(Error::invalid(format!(
                    "{}: no state of the archive has the topic {name_or_id:?}",
                    self.url()
                )));
            }
            manifest.staged.retain(|folder, _| keys.iter().all(|key| topic_of(folder) != Some(key)));
            manifest.history.expired.extend(keys.iter().map(|key| (key.clone(), manifest.sequence)));
            Ok(())
        })
    }

    /// Commits the newest manifest with a change, and removes what it no longer needs.
    fn change(&self, mode: Mode, mut edit: impl FnMut(&mut ArchiveManifest) -> Result<()>) -> Result<()> {
        // Each attempt reads only the new restore points and lists no objects again, so that it fits between two commits of
        // a busy writer.
        let (mut ledger, mut previous, mut lost) =
            (Ledger::default(), None::<Arc<ArchiveManifest>>, BTreeSet::new());
        let mut prepare = || {
            let stored = Stored::require(&self.bucket)?;
            if let Some(warning) = stored.warning().filter(|_| stored.is_outdated()) {
                return Err(self.bucket.location.refused(format_args!("{warning}; upload first")));
            }
            let mut draft = ArchiveManifest::clone(&stored.manifest);
            edit(&mut draft)?;
            let (followed, errors) =
                std::mem::take(&mut ledger).follow(&self.bucket, previous.as_deref(), &stored.manifest)?;
            (ledger, previous) = (followed, Some(stored.manifest.clone()));
            lost.extend(errors.into_keys());
            draft.history.points.retain(|point| !lost.contains(&point.sequence));
            Ok((stored, ledger.clone(), draft))
        };
        if mode == Mode::Check {
            return prepare().map(drop);
        }

        let (mut head, mut attempts) = (Head::for_removal(self.bucket.clone()), 1);
        loop {
            let started = Instant::now();
            let (stored, ledger, draft) = prepare()?;
            let sequence = stored.newest;
            head.start_from(stored, ledger);
            match head.remove_old_manifests().and_then(|()| head.publish(draft, std::iter::empty())) {
                Ok(_) => return head.removal_error.map_or(Ok(()), Err),
                Err(_) if attempts < ATTEMPTS && head.is_behind(sequence)? => attempts += 1,
                Err(error) => return Err(error),
            }
            // An attempt has the most time right after a commit.
            let (patience, sequence) = (started.elapsed(), prepare()?.0.newest);
            let waiting = Instant::now();
            while waiting.elapsed() < patience && !head.is_behind(sequence)? {
                sleep(POLL);
            }
        }
    }
}
