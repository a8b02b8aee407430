//! Removing a topic or the history from an archive. A writer may be running, and continues afterwards.

use kseg_log::{Clock, SystemClock};

use crate::manifest::{Manifest, Stored, topic_of};
use crate::writer::Head;
use crate::{Archive, Error, Result};

/// The number of times that a removal starts again because a writer has committed first.
const ATTEMPTS: u32 = 20;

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
        self.change(|manifest| match manifest.topics.get(id) {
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
        self.change(|manifest| {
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
        self.change(|manifest| {
            let keys_in = |state: &Manifest| {
                let topics =
                    state.topics.iter().filter(|(key, topic)| *key == name_or_id || topic.name == name_or_id);
                Vec::from_iter(topics.map(|(key, _)| key.clone()))
            };
            let mut keys = keys_in(manifest);
            for point in &manifest.history.points {
                match Stored::read(&self.bucket, point.sequence) {
                    Err(error) if error.lost_object().is_some() => {}
                    stored => keys.extend(keys_in(&stored?.manifest)),
                }
            }
            if keys.is_empty() {
                return Err(Error::invalid(format!(
                    "{}: no state of the archive has the topic {name_or_id:?}",
                    self.url()
                )));
            }
            manifest.staged.retain(|folder, _| keys.iter().all(|key| topic_of(folder) != Some(key)));
            manifest.history.expired.extend(keys.into_iter().map(|key| (key, manifest.sequence)));
            Ok(())
        })
    }

    /// Commits the newest manifest with a change, and removes what it no longer needs.
    fn change(&self, edit: impl Fn(&mut Manifest) -> Result<()>) -> Result<()> {
        let mut attempts = 1;
        loop {
            let stored = Stored::require(&self.bucket)?;
            if let Some(warning) = stored.warning().filter(|_| stored.is_outdated()) {
                return Err(self.bucket.location.refused(format_args!("{warning}; upload first")));
            }
            let (mut draft, sequence) = (Manifest::clone(&stored.manifest), stored.newest);
            edit(&mut draft)?;
            let mut head = Head::for_removal(self.bucket.clone(), Some(stored));
            match head.remove_old_manifests().and_then(|()| head.publish(draft, std::iter::empty())) {
                Ok(_) => return head.removal_error.map_or(Ok(()), Err),
                Err(_) if attempts < ATTEMPTS && head.is_behind(sequence)? => attempts += 1,
                Err(error) => return Err(error),
            }
        }
    }
}
