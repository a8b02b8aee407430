//! Opening all logs of a directory at once, on several threads.
//!
//! A directory opens logs on demand, or all at once with `load_all`. Tools touch only what they need. After a crash, it is
//! clean again only when every log has been opened.

use std::fmt;
use std::sync::Arc;

use kseg_format::{TopicPartition, Uuid};

use super::LogDir;
use crate::extensible::Extensible;
use tracing::{error, info};

use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::partition::Log;
use crate::sync::{AtomicUsize, Mutex, Ordering, for_each};

/// Options for [`LogDir::load_all`].
#[derive(Clone, Copy)]
pub struct LoadOptions<'a> {
    /// The number of threads that open logs (`num.recovery.threads.per.data.dir`). Default: 2. 0 is treated
    /// as 1. More than two are used only with 32 descriptors of `ulimit -n` for each.
    pub threads: usize,
    /// A predicate called with each partition and its stored topic id. If it returns true, the partition is
    /// renamed to `-stray` instead of being opened. Default: always false.
    pub is_stray: &'a (dyn Fn(&TopicPartition, Option<Uuid>) -> bool + Sync),
    /// A callback invoked on the loading thread after each attempt to open a log. Default: does nothing.
    pub progress: &'a (dyn Fn(LoadProgress<'_>) + Sync),
    /// Keeps a literal without `..` from compiling, so that releases can add fields.
    #[doc(hidden)]
    pub extensible: Extensible,
}

impl Default for LoadOptions<'_> {
    fn default() -> Self {
        LoadOptions {
            threads: 2,
            is_stray: &|_, _| false,
            progress: &|_| (),
            extensible: Extensible::default(),
        }
    }
}

impl fmt::Debug for LoadOptions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoadOptions").field("threads", &self.threads).finish_non_exhaustive()
    }
}

/// A progress report for one attempt to open a log.
#[derive(Clone, Copy, Debug)]
pub struct LoadProgress<'a> {
    /// The partition.
    pub partition: &'a TopicPartition,
    /// The number of logs processed so far in this data directory, including this one.
    pub done: usize,
    /// The total number of logs in this data directory.
    pub of: usize,
    /// The opened log, or the error from opening it.
    pub result: Result<&'a Log, &'a Error>,
}

/// The outcome of [`LogDir::load_all`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LoadSummary {
    /// The number of logs opened.
    pub opened: usize,
    /// The partitions that were renamed to `-stray`.
    pub stray: Vec<TopicPartition>,
    /// Logs that could not be opened, with the error.
    pub failed: Vec<(TopicPartition, Error)>,
}

impl LoadSummary {
    /// Sorts by partition, so that the result does not depend on thread timing.
    pub(crate) fn sort(&mut self) {
        self.stray.sort();
        self.failed.sort_by(|a, b| a.0.cmp(&b.0));
    }
}

impl LogDir {
    /// Opens all logs of the directory in parallel. A log that fails does not stop the others.
    ///
    /// After a clean shutdown no recovery is needed. Otherwise each log is recovered from its recovery point.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory cannot be listed, or [`Error::Offline`]. Errors of individual logs are
    /// returned in the summary.
    ///
    /// Source: Kafka `LogManager.loadLogs`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let dir = fixture::dir()?;
    /// use kseg_log::directory::LoadOptions;
    ///
    /// let summary = dir.load_all(LoadOptions { threads: 4, ..LoadOptions::default() })?;
    /// for (partition, error) in &summary.failed {
    ///     eprintln!("cannot open {partition}: {error}");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn load_all(&self, options: LoadOptions<'_>) -> Result<LoadSummary> {
        let _call = self.inner.serve()?;
        let summary = self.load_partitions(&self.inner.track_health(self.partitions())?, options)?;

        hooks::after_loading_all(&self.inner);
        Ok(summary)
    }

    /// Works like [`load_all`](Self::load_all) for some partitions. Those without a folder are not created.
    ///
    /// # Errors
    /// [`Error::Offline`]. Errors of individual logs are returned in the summary.
    #[doc(hidden)]
    pub fn load_partitions(
        &self,
        partitions: &[TopicPartition],
        options: LoadOptions<'_>,
    ) -> Result<LoadSummary> {
        let inside = self.inner.serve()?;
        let done = AtomicUsize::new(0);
        let summary = Mutex::new(LoadSummary::default());
        for_each(options.threads, partitions, |partition| {
            let _call = inside.here();
            let loaded = self.load_one(partition, &options, &summary);
            // Relaxed: the counter publishes no other data.
            let done = done.fetch_add(1, Ordering::Relaxed) + 1;
            let Some(loaded) = loaded.transpose() else { return };

            (options.progress)(LoadProgress {
                partition,
                done,
                of: partitions.len(),
                result: loaded.as_deref(),
            });
            let mut summary = summary.lock();
            match loaded {
                Ok(_) => summary.opened += 1,
                Err(error) => summary.failed.push((partition.clone(), error)),
            }
        });
        let mut summary = std::mem::take(&mut *summary.lock());
        for (partition, error) in &summary.failed {
            error!(%partition, %error, "failed to open log");
        }
        let (dir, opened) = (self.path().display(), summary.opened);
        info!(%dir, opened, failed = summary.failed.len(), clean = self.was_clean(), "all logs loaded");
        summary.sort();
        Ok(summary)
    }

    /// Returns `None` if the partition is absent or stray.
    fn load_one(
        &self,
        partition: &TopicPartition,
        options: &LoadOptions<'_>,
        summary: &Mutex<LoadSummary>,
    ) -> Result<Option<Arc<Log>>> {
        let known = if hooks::knows_folders(&self.inner) {
            self.inner.config.lock().folder_id(partition)
        } else {
            None
        };
        let id = if known.is_some() { known } else { self.inner.track_health(self.topic_id(partition))? };
        if (options.is_stray)(partition, id) {
            self.mark_stray(partition)?;
            summary.lock().stray.push(partition.clone());
            return Ok(None);
        }
        self.get(partition)
    }
}
