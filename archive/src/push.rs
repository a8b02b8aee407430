//! Uploading a directory from outside the process that writes to it.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::StdBackend;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_store::internal::{Directory, Source};
use kseg_store::{Backend, Store};

use crate::writer::{Broker, Mode, Outcome, Writer};
use crate::{Archive, Error, Progress, Result, VerifyReport};

/// The result of an upload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PushReport {
    /// The number of segment objects that were uploaded.
    pub uploaded_segments: usize,
    /// Their total size.
    pub uploaded_bytes: u64,
    /// The number of objects that were removed, because neither the archive nor its history needs them.
    pub removed_objects: usize,
    /// Descriptions of gaps, skipped partitions, damage in the directory or the archive, and removed topics.
    pub warnings: Vec<String>,
    /// Whether one of the warnings is about records that are lost or left out, or objects that could not be removed.
    pub has_errors: bool,
}

/// Repeated uploads of one directory, created by [`Archive::pusher`]. It fails once another writer changes the archive.
pub struct Pusher {
    writer: Writer,
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    /// The start of the URL of each object.
    prefix: String,
    mode: Mode,
}

impl Archive {
    /// Uploads the store or the Kafka log directory `dir` once. See [`Pusher::push`].
    ///
    /// # Errors
    /// Those of [`pusher`](Self::pusher) and [`Pusher::push`].
    pub fn push(&self, dir: impl AsRef<Path>) -> Result<PushReport> {
        self.pusher(dir)?.push(|_| {})
    }

    /// Prepares uploads of the store or the Kafka log directory `dir`. Makes no request.
    ///
    /// # Errors
    /// Fails if `dir` is not a data directory, or is a store that has lost its list of topics.
    pub fn pusher(&self, dir: impl AsRef<Path>) -> Result<Pusher> {
        let (dir, backend) = (dir.as_ref(), Arc::new(StdBackend::new()));
        Store::open_read_only(dir).map_err(|error| match error {
            kseg_store::Error::InvalidInput { message } => Error::InvalidInput(message),
            other => other.into(),
        })?;
        let dir = dir.canonicalize().map_err(|error| Error::of_system(dir.display(), &error))?;
        self.check_outside(&dir)?;
        let resolver =
            ConfigResolver::read(&*backend, &dir, &ConfigSources::default()).map_err(Error::local)?;
        let mode = if resolver.is_broker_dir() { Mode::Broker } else { Mode::Store };
        if mode == Mode::Broker {
            Directory::new(backend.clone(), &dir).check_topics()?;
        }

        Ok(Pusher {
            writer: Writer::new(self, self.bucket.for_writer(), mode),
            backend,
            dir,
            prefix: self.bucket.location.url_of(""),
            mode,
        })
    }

    /// Fails if the archive is inside the data directory `dir`, where a broker would refuse to start.
    pub(crate) fn check_outside(&self, dir: &Path) -> Result<()> {
        match self.bucket.location.directory.as_ref().filter(|archive| archive.starts_with(dir)) {
            Some(_) => {
                Err(Error::invalid(format!("{}: the archive must be outside {}", self.url(), dir.display())))
            }
            None => Ok(()),
        }
    }
}

impl Pusher {
    /// Lets the directory replace archived records that it has different records for, and removes the topics that it lacks
    /// and the records before its start or after its end. Offloaded records stay. A broker's directory can then take
    /// over from another one with the same topics, and an archive whose source had no id accepts any store. The history keeps
    /// what is replaced. Default: `false`.
    #[must_use]
    pub fn force(mut self, force: bool) -> Pusher {
        self.writer.force = force;
        self
    }

    /// Sets the time for which a failed request is repeated once the server has replied during a push. Default: 5 minutes.
    #[must_use]
    pub fn retry_for(mut self, time: Duration) -> Pusher {
        self.writer.bucket_mut().set_patience(time);
        self
    }

    /// Returns a function that limits the retries of the running and all later pushes to a few seconds. Only for the `kseg` tool.
    #[doc(hidden)]
    pub fn hurry(&mut self) -> impl Fn() + Send + Sync + use<> {
        let bucket = self.writer.bucket_mut().clone();
        move || bucket.hurry()
    }

    /// Returns a function that makes the running and all later pushes abort their uploads and fail. Only for the `kseg` tool.
    #[doc(hidden)]
    pub fn cancel(&mut self) -> impl Fn() + Send + Sync + use<> {
        let bucket = self.writer.bucket_mut().clone();
        move || bucket.cancel()
    }

    /// Makes the next push replace the objects that [`Archive::verify`] has found damaged, if the directory still has their
    /// records. Objects that are missing or have another size are replaced without this call.
    pub fn repair(&mut self, report: &VerifyReport) {
        let objects =
            report.problems.iter().filter_map(|problem| problem.lost_object()?.strip_prefix(&self.prefix));
        self.writer.damaged.extend(objects.map(str::to_owned));
    }

    /// Uploads the committed records that the archive lacks, with the topics' settings and the consumer positions.
    ///
    /// The directory is only read, and its writer may be running. A running broker's records count as committed once they
    /// are below its checkpointed high watermark, which takes up to five seconds. After an error or a crash, the archive
    /// holds the previous upload or this one. After a long upload, the previous one can also have the new topics: a restore
    /// creates them empty, and names the records that it leaves out.
    ///
    /// A partition that keeps failing is left out. The others are committed, and the call then returns its error.
    ///
    /// # Errors
    /// - [`Error::Refused`] if the archive belongs to another directory, has another writer, or has records of a store
    ///   that the directory may never have had.
    /// - [`Error::Request`] if the archive is unreachable, or old objects cannot be removed.
    /// - [`Error::Local`] if the directory is unreadable, or has lost records that the archive lacks. In that case the
    ///   intact records are uploaded, and the archive lists the gaps.
    /// - [`Error::Local`] if the directory has a log that is not one of its partitions, such as a standalone log. The partitions
    ///   are uploaded.
    pub fn push(&mut self, mut progress: impl FnMut(Progress)) -> Result<PushReport> {
        let outcome = self.upload(&mut progress)?;
        outcome.check().map(|()| outcome.report)
    }

    /// Works like [`push`](Self::push), but succeeds whenever the upload is committed. Check
    /// [`has_errors`](PushReport::has_errors).
    ///
    /// # Errors
    /// Those of [`push`](Self::push), unless the upload is committed.
    #[doc(hidden)]
    pub fn push_intact(&mut self, mut progress: impl FnMut(Progress)) -> Result<PushReport> {
        Ok(self.upload(&mut progress)?.report)
    }

    fn upload(&mut self, progress: &mut dyn FnMut(Progress)) -> Result<Outcome> {
        let backend = self.backend.clone();
        let mut source: Box<dyn Source> = match self.mode {
            Mode::Broker => Box::new(Broker(Directory::new(backend, &self.dir).accept_damage())),
            _ => Box::new(Directory::open(backend, &self.dir)?.accept_damage()),
        };
        self.writer.upload(&mut *source, &BTreeSet::new(), progress)
    }
}

impl fmt::Debug for Pusher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pusher").field("dir", &self.dir).finish_non_exhaustive()
    }
}
