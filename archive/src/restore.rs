//! Rebuilding a data directory from an archive.
//!
//! Until all records are durable, a notice takes the place of `kseg-topics.json` and a broker's `meta.properties` is
//! missing, so nothing opens the directory. Recovery then builds the indexes, leader epochs and producer state from the
//! batches, because an uploaded index may be from another moment than its segment.

mod plan;
mod target;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use kseg_io_backends::OpenHow;
use kseg_log::LogDir;

use self::plan::Plan;
use self::target::Target;
use crate::manifest::{Manifest, RELOADS_MAX};
use crate::{Archive, ArchivedTopic, Error, Progress, Result};

/// The contents of `kseg-topics.json` during a restore. A parser reports the unknown field by its name.
const NOTICE: &[u8] = b"{\"this restore is unfinished; empty the directory and run it again\": true}\n";

/// Options for a restore, created by [`Archive::restorer`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Restore {
    archive: Archive,
    topics: Vec<String>,
    until: Option<SystemTime>,
    keep_offloaded: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The restored topics with their offsets.
    pub topics: Vec<ArchivedTopic>,
    /// The number of bytes downloaded.
    pub bytes: u64,
}

impl Archive {
    /// Restores everything into the missing or empty directory `dir`. See [`Restore::run`].
    pub fn restore(&self, dir: impl AsRef<Path>) -> Result<RestoreReport> {
        self.restorer().run(dir, |_| {})
    }

    /// Returns the options for a restore of everything.
    pub fn restorer(&self) -> Restore {
        Restore { archive: self.clone(), topics: Vec::new(), until: None, keep_offloaded: false }
    }
}

impl Restore {
    /// Restores only this topic and those of other calls. A name selects the newest topic of that name, and an
    /// [id](ArchivedTopic::id) any topic.
    pub fn topic(mut self, name_or_id: impl Into<String>) -> Self {
        self.topics.push(name_or_id.into());
        self
    }

    /// Ends each partition before its first record that is newer than `time`, and lowers later consumer positions.
    ///
    /// Each partition is cut separately, so a transaction or an atomic append around that time may be restored in part.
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

    /// Creates a store, or a broker's log directory, in `dir`. It is durable when the call returns.
    ///
    /// The archive is only read, and its writer may be running. After an error, `dir` is empty again. After a crash, it
    /// either is complete or does not open.
    ///
    /// # Errors
    /// - [`Error::InvalidInput`] if `dir` is not empty, or the archive or a topic does not exist.
    /// - [`Error::Missing`] or [`Error::Damaged`] with the name of the object.
    pub fn run(&self, dir: impl AsRef<Path>, mut progress: impl FnMut(Progress)) -> Result<RestoreReport> {
        let (bucket, dir) = (&self.archive.bucket, dir.as_ref());
        let dir = std::path::absolute(dir)
            .map_err(|error| Error::invalid(format!("invalid directory {dir:?}: {error}")))?;
        let mut target = Target::new(dir);
        target.check_empty()?;
        let mut manifest = Manifest::require(bucket)?;
        self.check(&manifest)?;
        let names = target.backend.names();
        names.create_dir_durably(&target.dir).map_err(Error::local)?;
        // Of two concurrent restores, only one creates the file.
        let notice = target.dir.join(LogDir::TOPICS_FILE);
        target.backend.open(&notice, OpenHow::CreateNew).map_err(Error::local)?;
        let mut restore = || {
            target.write(LogDir::TOPICS_FILE, NOTICE)?;
            let mut reloads = 0;
            loop {
                let result = Plan::new(self, &manifest)
                    .and_then(|plan| target.restore(&self.archive, &plan, &mut progress));
                if !matches!(result, Err(Error::Missing { .. })) || reloads == RELOADS_MAX {
                    return result;
                }
                // A writer may have replaced the object.
                let latest = Manifest::require(bucket)?;
                if latest.sequence == manifest.sequence {
                    return result;
                }
                (manifest, reloads) = (latest, reloads + 1);
            }
        };
        restore().map_err(Error::escaped).inspect_err(|_| {
            // The first error matters more, and a directory that keeps the notice does not open.
            let _ = target
                .clear(&target.dir, &BTreeSet::new())
                .and_then(|()| target.backend.names().remove(&notice));
        })
    }
}
