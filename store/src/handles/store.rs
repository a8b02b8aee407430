//! The store handle and its shutdown.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use kseg_log::runtime::Scheduler;

use crate::space::removals::Removing;
use crate::sync::{Mutex, note_drops};
use crate::tasks::worker::Lane;
use crate::topics::catalog::Catalog;
use crate::topics::positions::{self, Overflow, Positions};
use crate::upkeep::maintenance::Maintenance;
use crate::upkeep::overdue;
use crate::{Error, ErrorKind, Result, Topic, TopicConfig};

/// A directory of topics, open for reading and writing.
///
/// Clones share one store. It shuts down cleanly when the last handle is dropped, including topics,
/// partitions and tails. Call [`close`](Self::close) to see the errors.
///
/// Opening, closing and changing topics block on I/O. Each of these calls has an async form that works on any executor.
#[derive(Clone)]
pub struct Store {
    pub(crate) shared: Arc<Shared>,
    pub(crate) recovery: Arc<RecoveryReport>,
}

note_drops!(Store);

/// The problems found and repairs made when a store was opened. Displays as one line per warning.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Whether the store was new or had been shut down cleanly.
    pub clean_shutdown: bool,
    /// Descriptions of truncated files, missing records and other repairs. Each is also logged through `tracing`.
    pub warnings: Vec<String>,
    /// The consumer positions that may have moved back. The open that finds one also has a warning.
    ///
    /// After the loss of a save, each open lists the position until it changes or its consumer starts.
    pub position_losses: Vec<crate::PositionLoss>,
    /// The topics whose settings were lost with a damaged file. They have no retention limit, and may lack their other settings.
    ///
    /// Each open lists such a topic until [`Store::topic_with`] has configured it again.
    pub lost_settings: Vec<String>,
}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.warnings.iter().try_for_each(|warning| writeln!(f, "{warning}"))
    }
}

/// The state owned by the handles. Periodic tasks do not hold it, so the last handle runs the shutdown.
pub(crate) struct Shared {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) maintenance: Arc<Maintenance>,
    /// The scheduler of `maintenance`. It is separate so that compaction cannot delay appends.
    pub(crate) scheduler: Arc<dyn Scheduler>,
    pub(crate) positions: Arc<Positions>,
    pub(crate) overflow: Arc<Overflow>,
    /// The result of the shutdown. Locked while the shutdown runs.
    pub(crate) closed: Mutex<Option<Result<()>>>,
}

impl Store {
    /// Returns the store's directory.
    pub fn path(&self) -> &Path {
        self.shared.catalog.dir.path()
    }

    /// Returns an existing topic unchanged, or creates a durable one with one partition and no retention limit.
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if the name is reserved or is not a valid Kafka topic name: up to 249 ASCII
    /// letters, digits, `.`, `_` and `-`.
    pub fn topic(&self, name: &str) -> Result<Topic> {
        self.topic_with(name, TopicConfig::new())
    }

    /// Creates a topic, or durably changes the settings that `config` names and keeps the others.
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if the name or a setting is invalid, or if the topic exists with another
    /// partition count. Nothing is changed in these cases.
    pub fn topic_with(&self, name: &str, config: TopicConfig) -> Result<Topic> {
        check_not_reserved(name)?;
        self.shared.catalog.worker.wait_for_cancelled(Lane::Topics, name);
        Ok(Topic { state: self.shared.catalog.configure(name, &config)?, store: self.shared.clone() })
    }

    /// Returns the names of the topics in ascending order.
    pub fn topics(&self) -> Vec<String> {
        self.shared.catalog.names().into_iter().filter(|name| name != positions::TOPIC).collect()
    }

    /// Deletes a topic with its records and saved positions. Its handles then return [`Error::Closed`].
    ///
    /// The deletion is atomic: after an error or a crash, the topic is either whole or gone. It works on a full disk,
    /// and the space is free when the call returns. The next upload moves the topic to the history of the store's archive.
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if the topic does not exist.
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        self.shared.catalog.worker.wait_for_cancelled(Lane::Topics, name);
        check_not_reserved(name)?;

        let (removing, deleted) = self.shared.catalog.delete(name);
        self.finish_topic_deletion(removing, deleted)
    }

    /// Frees the space and the positions of a topic, after its deletion has returned `deleted`.
    pub(crate) fn finish_topic_deletion(&self, removing: Removing, deleted: Result<()>) -> Result<()> {
        let name = &removing.topic().to_owned();
        self.shared.catalog.remove_folders(removing);
        deleted?;
        crate::handles::consumers::forget_topic(&self.shared, name)
    }

    /// Returns the problems found and repairs made when the store was opened.
    pub fn recovery(&self) -> &RecoveryReport {
        &self.recovery
    }

    /// Runs the retention, compaction and checkpoints that are due, and waits for them.
    ///
    /// The store does this in the background. The space of deleted
    /// segments is free when the call returns. Work that does not fit on a full disk is left for a later run.
    /// With an archive, the call also uploads, because retention deletes only archived records.
    ///
    /// # Errors
    /// [`Error::Closed`] if the store is closed. Otherwise the errors of the partitions whose work failed, after the others are done.
    pub fn run_maintenance(&self) -> Result<()> {
        let Shared { catalog, maintenance, positions, .. } = &*self.shared;
        let maintained = maintenance.run();
        if maintained
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::Closed || catalog.dir.offline().is_some())
        {
            return maintained;
        }

        // A topic that fails must not hold back the others.
        let saved = catalog.unless_disk_full(catalog.dir.save_resume_points().map_err(Into::into));
        if let Some(archive) = &catalog.archive {
            archive.flush_while_responsive();
        }
        let drained = positions.drain_if_space(catalog);
        maintained.and(saved).and(drained)
    }

    /// Removes and returns the errors of background tasks. [`close`](Self::close) returns those not taken.
    ///
    /// Repeated errors are returned once. After 100 errors, further ones are only counted and logged.
    pub fn take_background_errors(&self) -> Vec<Error> {
        self.shared.catalog.poll_errors();
        self.shared.catalog.errors.take()
    }

    /// Makes all appended records durable, stops background tasks and releases the lock.
    ///
    /// Other handles then return [`Error::Closed`]. A second call returns the result of the first.
    ///
    /// A last upload to the archive takes at most 30 seconds, and its failure is only logged. Call
    /// [`flush_archive`](Self::flush_archive) first to be sure of it.
    ///
    /// # Errors
    /// Returns all shutdown and background errors, as [`Error::Multiple`] if there are several. The store is
    /// closed regardless. A full disk alone is not an error once the records are durable.
    pub fn close(&self) -> Result<()> {
        self.shared.closed.lock().get_or_insert_with(|| self.shared.shut_down()).clone()
    }
}

pub(crate) fn check_not_reserved(name: &str) -> Result<()> {
    // Kafka treats `.` and `_` as the same character when it checks for name collisions.
    if name.replace('.', "_") == positions::TOPIC || kseg_log::TopicPartition::new(name, 0).is_internal() {
        return Err(Error::invalid(format!("topic {name}: the name is reserved for internal use")));
    }
    Ok(())
}

impl Shared {
    fn shut_down(&self) -> Result<()> {
        self.maintenance.stop();
        if let Some(archive) = &self.catalog.archive {
            self.catalog.commit_queued();
            archive.stop();
        }

        let closed = [self.positions.close(&self.catalog), self.catalog.close(overdue::upkeep)];
        Error::combine(closed.into_iter().filter_map(Result::err).collect())
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if self.closed.lock().is_some() {
            return;
        }

        // The thread may be unwinding from a panic of the backend, and a second one would abort the process.
        match catch_unwind(AssertUnwindSafe(|| self.shut_down())) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the store was dropped with errors"),
            Err(_) => tracing::error!("the shutdown of a dropped store panicked; the next open recovers it"),
        }
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("path", &self.catalog.dir.path()).finish_non_exhaustive()
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.shared.fmt(f)
    }
}
