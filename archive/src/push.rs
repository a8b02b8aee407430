//! Uploading a directory from outside the process that writes to it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::StdBackend;
use kseg_log::{ConfigResolver, ConfigSources};
use kseg_store::archive_parts::{Directory, Source};
use kseg_store::{Backend, Store};

use crate::writer::{Broker, Mode, Writer};
use crate::{Archive, Error, Progress, Result, VerifyReport};

/// The result of an upload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PushReport {
    /// The number of segment objects that were uploaded.
    pub uploaded_segments: usize,
    /// Their total size.
    pub uploaded_bytes: u64,
    /// The number of objects that were removed, because the archive no longer needs them.
    pub removed_objects: usize,
    /// Descriptions of the partitions that were skipped or have a gap, and of damaged objects that cannot be replaced.
    pub warnings: Vec<String>,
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
    pub fn push(&self, dir: impl AsRef<Path>) -> Result<PushReport> {
        self.pusher(dir)?.push(|_| {})
    }

    /// Prepares uploads of the store or the Kafka log directory `dir`. Makes no request.
    ///
    /// # Errors
    /// Fails if `dir` is not a data directory.
    pub fn pusher(&self, dir: impl AsRef<Path>) -> Result<Pusher> {
        let (dir, backend) = (dir.as_ref(), Arc::new(StdBackend::new()));
        Store::open_read_only(dir).map_err(|error| match error {
            kseg_store::Error::InvalidInput { message } => Error::InvalidInput(message),
            other => other.into(),
        })?;
        let dir = dir.canonicalize().map_err(|error| Error::local(format!("{}: {error}", dir.display())))?;
        self.check_outside(&dir)?;
        let resolver =
            ConfigResolver::read(&*backend, &dir, &ConfigSources::default()).map_err(Error::local)?;
        let mode = if resolver.is_broker_dir() { Mode::Broker } else { Mode::Store };
        Ok(Pusher {
            writer: Writer::new(self.bucket.clone(), mode),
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
    /// Lets the directory replace archived records that it lacks or has different records for, and lets a broker's
    /// directory take over from another one with the same topics. An archive whose source had no id then accepts any store. Default: `false`.
    #[must_use]
    pub fn force(mut self, force: bool) -> Pusher {
        self.writer.force = force;
        self
    }

    /// Makes the next push replace the objects that [`Archive::verify`] has found damaged, if the directory still has their
    /// records. Objects that are missing or have another size are replaced without this call.
    pub fn repair(&mut self, report: &VerifyReport) {
        for problem in &report.problems {
            if let Error::Missing { object } | Error::Damaged { object, .. } = problem {
                self.writer.damaged.extend(object.strip_prefix(&self.prefix).map(str::to_owned));
            }
        }
    }

    /// Uploads the committed records that the archive lacks, with the topics' settings and the consumer positions.
    ///
    /// The directory is only read, and its writer may be running. A broker's records count as committed once they are
    /// below its checkpointed high watermark, which takes up to five seconds. After an error or a crash, the archive holds
    /// the previous upload or this one.
    ///
    /// # Errors
    /// - [`Error::Refused`] if the archive belongs to another directory, has another writer, or has records of a store
    ///   that the directory lacks.
    /// - [`Error::Request`] if the archive is unreachable.
    /// - [`Error::Local`] if the directory is unreadable. A corrupt batch stops only its own partition.
    pub fn push(&mut self, mut progress: impl FnMut(Progress)) -> Result<PushReport> {
        let backend = self.backend.clone();
        let mut source: Box<dyn Source> = match self.mode {
            Mode::Broker => Box::new(Broker(Directory::new(backend, &self.dir))),
            _ => Box::new(Directory::open(backend, &self.dir)?),
        };
        self.writer.upload(&mut *source, &mut progress)
    }
}

impl fmt::Debug for Pusher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pusher").field("dir", &self.dir).finish_non_exhaustive()
    }
}
