//! Rebuilding a data directory from an archive.
//!
//! Until all records are durable, a notice takes the place of `kseg-topics.json` and a broker's `meta.properties` is
//! missing, so nothing opens the directory. The files are therefore written without syncs, and then synced together. Only after
//! that are the partitions moved into place, and only after the sync of that move is the notice replaced. After a kill or a power
//! loss, the next restore checks each file that it keeps against its checksum, syncs it again, and removes all others.
//!
//! The indexes and leader epochs are built from the batches, because an uploaded index may be from another moment than its
//! segment. A store then gets a sealed manifest, as a backup does. Recovery runs instead for a broker, and if any partition has producer
//! state or lost records.

mod download;
mod folders;
mod later;
mod plan;
mod target;
#[cfg(test)]
mod tests;
mod until;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kseg_io_backends::StdBackend;
use kseg_log::LogDir;
use kseg_log::directory::DirContents;
use kseg_store::internal::Import;

use self::plan::Plan;
use self::target::Target;
use crate::bucket::PATIENCE;
use crate::manifest::{ArchiveManifest, RELOADS_MAX, Stored, topic_of};
use crate::report::{time_text, to_ms};
use crate::{Archive, ArchivedTopic, Error, Gap, Progress, Result};

/// Options for a restore, created by [`Archive::restorer`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Restore {
    archive: Archive,
    topics: Vec<String>,
    as_of: Option<SystemTime>,
    until: Option<SystemTime>,
    keep_offloaded: bool,
    partial: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The restored topics with their offsets. A topic that was added to an existing store has its new id.
    pub topics: Vec<ArchivedTopic>,
    /// The number of bytes downloaded.
    pub bytes: u64,
    /// The time of the upload whose state was restored.
    pub uploaded: SystemTime,
    /// The offsets that are not restored, because the source had lost them or the archive has.
    pub gaps: Vec<Gap>,
    /// Descriptions of everything else that is left out.
    pub warnings: Vec<String>,
    /// Whether nothing that was asked for is known to be lost.
    pub is_complete: bool,
}

/// The state that is restored.
struct State {
    manifest: Arc<ArchiveManifest>,
    /// The sequence number of the newest manifest.
    newest: u64,
    warnings: Vec<String>,
    /// Whether it stands in for a newer state that is unreadable.
    is_outdated: bool,
    /// The newest readable manifest.
    latest: Arc<ArchiveManifest>,
}

impl State {
    /// Returns the name of the topic of `object`, if this is a restore point that has given it up.
    fn expired_topic(&self, object: &str) -> Option<&str> {
        let (history, key) = (&self.latest.history, topic_of(object)?);
        let point = history.points.iter().find(|point| point.sequence == self.manifest.sequence)?;
        self.manifest.topics.get(key).filter(|_| !history.holds(point, Some(key))).map(|topic| &*topic.name)
    }
}

impl Archive {
    /// Restores everything into the missing or empty directory `dir`. See [`Restore::run`].
    ///
    /// # Errors
    /// The same as [`Restore::run`](Restore::run).
    pub fn restore(&self, dir: impl AsRef<Path>) -> Result<RestoreReport> {
        self.restorer().run(dir, |_| {})
    }

    /// Returns the options for a restore of everything.
    pub fn restorer(&self) -> Restore {
        let (archive, topics) = (self.clone(), Vec::new());
        Restore { archive, topics, as_of: None, until: None, keep_offloaded: false, partial: false }
            .retry_for(PATIENCE)
    }
}

impl Restore {
    /// Restores only this topic and those of other calls. A name selects the newest topic of that name, and an
    /// [id](ArchivedTopic::id) any topic.
    pub fn topic(mut self, name_or_id: impl Into<String>) -> Self {
        self.topics.push(name_or_id.into());
        self
    }

    /// Restores the last [state](crate::Contents::restore_points) that was uploaded at or before `time`, with the topics,
    /// records, settings and consumer positions that were deleted or changed since.
    ///
    /// Older states are thinned out. The report has a warning if the one at `time` is no longer kept.
    pub fn as_of(mut self, time: SystemTime) -> Self {
        self.as_of = Some(time);
        self
    }

    /// Ends each partition before its first record that is newer than `time`, and lowers later consumer positions.
    ///
    /// Each partition is cut separately, so a transaction or an atomic append around that time may be restored in part.
    /// The restore fails if a deletion or compaction has removed earlier records since `time`. Add [`as_of`](Self::as_of) to
    /// get them back. It then fails if records up to `time` were uploaded after that state, and names the time to use.
    pub fn until(mut self, time: SystemTime) -> Self {
        self.until = Some(time);
        self
    }

    /// Downloads only the newest segment of each partition that has local retention, so that the store fits on its old
    /// disk. Open it with the same archive. Default: `false`.
    pub fn keep_offloaded(mut self, keep: bool) -> Self {
        self.keep_offloaded = keep;
        self
    }

    /// Restores the rest if objects are missing or damaged, or records before [`until`](Self::until) are gone. The report
    /// names the loss. Empty batches take the place of lost records, so that readers pass them. If the latest upload has lost
    /// its manifest and the copy, the previous state is restored. Default: `false`.
    ///
    /// With [`topic`](Self::topic), it also includes the records that were uploaded ahead of the last full upload. Their
    /// transactions may be incomplete.
    pub fn partial(mut self, partial: bool) -> Self {
        self.partial = partial;
        self
    }

    /// Sets the time for which a failed request is repeated once the manifest is read. Default: 5 minutes.
    ///
    /// Before that, only a throttled request is repeated, for at most 15 seconds.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.archive.bucket.set_patience(time);
        self
    }

    /// Creates a store, or a broker's log directory, in `dir`. It is durable when the call returns.
    ///
    /// The archive is only read, and its writer may be running. Gaps that it already lists do not fail the call, so check
    /// [`is_complete`](RestoreReport::is_complete).
    ///
    /// Only its owner can access `dir` afterwards. If its mode cannot be changed, the call fails, unless `dir` is no more readable
    /// than a `file://` archive.
    ///
    /// After an error or a crash, `dir` does not open. The next restore into it keeps
    /// what was downloaded before a crash or a failed request, and any download of more than 16 MiB.
    ///
    /// With [`topic`](Self::topic), `dir` can also be a closed store that lacks those topics. They are added with new ids, as
    /// by [`restore_topic`](kseg_store::ReadOnlyStore::restore_topic). After an error or a crash, the store opens with each
    /// topic whole or absent, and the download is discarded.
    ///
    /// # Errors
    /// - [`Error::InvalidInput`] if `dir` has other contents or is open, or the archive, a topic or a state does not exist.
    /// - [`Error::Missing`] or [`Error::Damaged`] with the name of the object.
    pub fn run(&self, dir: impl AsRef<Path>, mut progress: impl FnMut(Progress)) -> Result<RestoreReport> {
        let dir = dir.as_ref();
        let dir = std::path::absolute(dir)
            .map_err(|error| Error::invalid(format!("invalid directory {dir:?}: {error}")))?;
        let mut target = Target::new(Arc::new(StdBackend::new()), dir);
        if let Err(error) = target.check_unused() {
            let is_data_dir =
                matches!(LogDir::inspect(&*target.backend, &target.dir), Ok(DirContents::DataDir));
            if is_data_dir && !self.topics.is_empty() {
                return self.add_to_store(&target, &mut progress);
            }
            return Err(error);
        }

        let state = self.find_state()?;
        self.check(&state.manifest)?;
        self.fill(target, state, &mut progress)
    }

    /// Restores the topics into a staging folder of an existing store, and moves them from there.
    fn add_to_store(&self, store: &Target, progress: &mut dyn FnMut(Progress)) -> Result<RestoreReport> {
        let refuse = |reason| Err(Error::invalid(format!("{}: {reason}", store.dir.display())));
        if self.keep_offloaded {
            return refuse("a topic that is added to an existing store cannot stay offloaded");
        }
        let state = self.find_state()?;
        if state.manifest.origin.broker {
            return refuse("a broker's topics can be restored only to an empty directory");
        }

        let names = self.select(&state.manifest)?.into_values().map(|topic| topic.name).collect();
        let import =
            Import::begin(store.backend.clone(), &store.dir, names).map_err(|error| match error {
                kseg_store::Error::InvalidInput { message } => Error::InvalidInput(message),
                kseg_store::Error::Locked { .. } => {
                    Error::invalid(format!("{}: the store is open; close it first", store.dir.display()))
                }
                other => other.into(),
            })?;
        let mut report =
            self.fill(Target::new(store.backend.clone(), import.staging.clone()), state, progress)?;
        let (recovery, ids) = import.finish()?;

        report.warnings.extend(recovery.warnings);
        for topic in &mut report.topics {
            if let Some(id) = ids.get(&topic.name) {
                topic.id = id.to_string();
            }
        }
        Ok(report)
    }

    /// Restores `state` into an unused directory.
    fn fill(
        &self,
        mut target: Target,
        mut state: State,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<RestoreReport> {
        let bucket = &self.archive.bucket;
        target.lock(&self.archive)?;
        let (mut reloads, mut unusable) = (0, BTreeMap::new());
        let mut restore = || loop {
            let plan = bucket.retry(|| Plan::new(self, &state, &unusable));
            let error = match plan.and_then(|plan| target.restore(&self.archive, plan, progress)) {
                Ok(report) => return Ok(report),
                Err(error) => error,
            };
            let Some(name) = bucket.location.lost_name(&error) else { return Err(error) };
            // A writer may have replaced the object.
            let latest = bucket.retry(|| self.find_state())?;
            if latest.newest != state.newest
                && reloads < RELOADS_MAX
                && !latest.manifest.objects().contains_key(name)
            {
                (state, reloads) = (latest, reloads + 1);
            } else if !self.partial {
                return Err(match latest.expired_topic(name) {
                    Some(topic) => Error::invalid(format!(
                        "{}: the history has given up topics of this restore point, including {topic}, because of `kseg \
                         archive expire` or its size limit; select others with --topic, or restore the rest with --partial",
                        bucket.url()
                    )),
                    None => {
                        state.manifest.explain(name, error.clone()).with_effect("--partial restores the rest")
                    }
                });
            } else if unusable.insert(name.to_owned(), error.clone()).is_some() {
                return Err(error);
            }
        };
        restore().map_err(Error::escaped).inspect_err(|error| target.abandon(error))
    }

    fn find_state(&self) -> Result<State> {
        let bucket = &self.archive.bucket;
        let stored = Stored::finished(bucket)?;
        let (history, mut warnings) = (&stored.manifest.history, Vec::from_iter(stored.warning()));
        let (newest, is_outdated) = (stored.newest, stored.is_outdated());
        let Some(time) = self.as_of.map(to_ms).filter(|&time| time < stored.manifest.written_ms) else {
            if !self.partial {
                stored.check_current()?;
            }
            let latest = stored.manifest.clone();
            return Ok(State { manifest: stored.manifest, newest, warnings, is_outdated, latest });
        };
        let Some(point) = history.points.iter().rfind(|point| point.from_ms <= time) else {
            let oldest = history.points.first().map_or(stored.manifest.written_ms, |point| point.from_ms);
            let reason = if history.grace_ms == 0 { ", because it has no grace period" } else { "" };
            return Err(Error::invalid(format!(
                "{}: the archive keeps no state as of {}{reason}; its oldest one is from {}",
                bucket.url(),
                time_text(time),
                time_text(oldest)
            )));
        };
        if point.until_ms < time {
            warnings.push(format!(
                "the state as of {} is no longer kept, so this is the one from {}; it lacks the uploads from {} on",
                time_text(time),
                time_text(point.from_ms),
                time_text(point.until_ms)
            ));
        }
        let manifest = Stored::read(bucket, point.sequence)
            .map_err(|error| error.with_effect("choose another time"))?
            .manifest;
        Ok(State { manifest, newest, warnings, is_outdated: false, latest: stored.manifest.clone() })
    }
}
