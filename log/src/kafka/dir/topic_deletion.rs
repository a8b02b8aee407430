//! Deleting a topic atomically, in one data directory or in all directories of a node.
//!
//! 1. Each directory gets a durable, empty [marker](deletion_marker). The first one commits the deletion, and hides the topic from readers.
//! 2. Each directory renames the topic's folders and removes its entry.
//! 3. The markers are durably removed before the name is used again.
//!
//! The next open finishes an interrupted deletion. After an error, the topic is hidden and its name is blocked until a later call succeeds.
//!
//! | Directory | Marker |
//! |---|---|
//! | An open store | The store writes it, because it closes its queues between the first two steps. |
//! | A broker's | None. The broker would create the topic again with the same id, and the marker would then delete it. |
//! | A disk without room for an empty file | None, because the deletion may be the only way to free space. |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::{Entry, Verdict};

use super::DirInner;
use crate::embedded::hooks;
use crate::error::{Error, Result, TopicProblem};
use crate::files::config::topics_file::problem;
use crate::kafka::dir_shared::mode::Mode;
use crate::own_files::deletion_marker;

/// Deletes the topic `name` from all `dirs`.
pub(crate) fn delete(dirs: &[&Arc<DirInner>], name: &str) -> Result<()> {
    let mut markers = Vec::new();
    for dir in dirs {
        markers.push(dir.marker_of(name)?);
    }

    let deleted = delete_with_markers(dirs, &markers, name);
    for (dir, marker) in dirs.iter().zip(&markers) {
        match (&deleted, marker) {
            (Ok(()), _) => _ = dir.unfinished_deletions.lock().remove(name),
            (Err(_), Some(marker)) => dir.block_topic(name, marker),
            (Err(_), None) => {}
        }
    }
    deleted
}

fn delete_with_markers(dirs: &[&Arc<DirInner>], markers: &[Option<PathBuf>], name: &str) -> Result<()> {
    let marked = || dirs.iter().zip(markers).filter_map(|(dir, marker)| Some((dir, marker.as_ref()?)));

    for (dir, marker) in marked() {
        let names = dir.options.backend.names();
        match names.write(marker, &[], true).and_then(|()| names.sync_dir(&dir.path)) {
            Err(error) if error.verdict() == Verdict::NoSpace => {}
            written => dir.track_health(written.map_err(Error::from))?,
        }
    }

    for dir in dirs {
        dir.delete_topic(name)?;
    }

    for (dir, marker) in marked() {
        let names = dir.options.backend.names();
        let removed = names.remove(marker).and_then(|_| names.sync_dir(&dir.path));
        dir.track_health(removed.map_err(Error::from))?;
    }
    Ok(())
}

/// Returns the names of the markers among the `entries` of a data directory.
pub(super) fn markers(entries: &[Entry]) -> Vec<String> {
    let files = entries.iter().filter_map(|entry| entry.name.to_str());
    files.filter(|file| deletion_marker::is_marker(file)).map(str::to_owned).collect()
}

/// Finishes the interrupted deletions in `dirs`, which have just been opened. The other topics stay usable if one fails.
pub(crate) fn resume(dirs: &[&Arc<DirInner>]) -> Result<()> {
    let mut topics = BTreeSet::new();
    for dir in dirs.iter().filter(|dir| dir.uses_markers()) {
        topics.extend(dir.marked_topics()?);
    }

    for name in topics {
        if let Err(error) = delete(dirs, &name) {
            let warning = format!("the deletion of topic {name} is unfinished: {error}");
            dirs.iter().for_each(|dir| dir.warn(warning.clone()));
        }
    }
    Ok(())
}

impl DirInner {
    /// Returns whether the deletion of `topic` is committed and has failed.
    pub(super) fn is_blocked(&self, topic: &str) -> bool {
        self.unfinished_deletions.lock().contains_key(topic)
    }

    /// Fails if the next open would delete a topic of this name.
    pub(super) fn check_unblocked(&self, topic: &str) -> Result<()> {
        if self.is_blocked(topic) { Err(problem(topic, TopicProblem::Deleting)) } else { Ok(()) }
    }

    fn uses_markers(&self) -> bool {
        self.shared.settings.mode != Mode::Store && !self.is_broker_dir
    }

    /// Returns the path of the marker that commits the deletion of `topic`, if this directory needs one.
    fn marker_of(&self, topic: &str) -> Result<Option<PathBuf>> {
        let _call = self.serve()?;
        if !self.uses_markers() {
            return Ok(None);
        }

        // An earlier attempt may have removed the topic's id.
        if let Some(marker) = self.unfinished_deletions.lock().get(topic) {
            return Ok(Some(marker.clone()));
        }
        let id = self.track_health(self.id_of(topic))?;
        Ok(Some(self.path.join(deletion_marker::name(topic, id))))
    }

    /// Returns the topics that had a marker when the directory was opened, and removes the markers of finished deletions.
    fn marked_topics(&self) -> Result<Vec<String>> {
        if self.found_deletions.is_empty() {
            return Ok(Vec::new());
        }

        let names = self.options.backend.names();
        let mut topics = BTreeSet::from_iter(self.partitions()?.into_iter().map(|partition| partition.topic));
        topics.extend(self.config.lock().topics.0.keys().cloned());

        let mut marked = Vec::new();
        for file in &self.found_deletions {
            match topics.iter().find(|topic| deletion_marker::marks(file, topic)) {
                Some(topic) if deletion_marker::name(topic, self.id_of(topic)?) == *file => {
                    marked.push(topic.clone());
                }
                _ => _ = names.remove(&self.path.join(file))?,
            }
        }
        names.sync_dir(&self.path)?;
        Ok(marked)
    }

    /// Keeps a topic from taking records that the next open would delete.
    fn block_topic(&self, name: &str, marker: &Path) {
        self.unfinished_deletions.lock().insert(name.to_owned(), marker.to_owned());

        for (partition, log) in self.open_logs_of(name) {
            // The next attempt repeats these steps.
            let _ = hooks::before_removing_partition(self, &partition, Some(&log));
            self.logs.lock().remove(&partition);
            let _ = self.notify_removal(&partition);
            log.abandon();
        }
    }
}
