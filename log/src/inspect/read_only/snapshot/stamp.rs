//! The identity of a file, which is the basis of the rule for change.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::{Backend, IoError, Stat};

use crate::sync::env;

/// The longest step of a file system's clock, if it has fractions of a second, and if it does not.
const FINE_TICK: Duration = Duration::from_millis(20);
const COARSE_TICK: Duration = Duration::from_secs(2);

/// The state of a path at one moment. It differs after the file is written, replaced, created or removed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stamp(Option<Stat>);

impl Stamp {
    pub fn of(backend: &dyn Backend, path: &Path) -> Result<Stamp, IoError> {
        match backend.names().stat(path) {
            Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(Stamp(None)),
            stat => stat.map(Stamp),
        }
    }

    /// Returns the stamp of `path` if it is readable and [settled](Self::is_settled).
    pub(crate) fn settled(backend: &dyn Backend, path: &Path) -> Option<Stamp> {
        Stamp::of(backend, path).ok().filter(Stamp::is_settled)
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn stat(&self) -> Option<Stat> {
        self.0
    }

    pub(super) fn identity(&self) -> Option<u64> {
        self.0?.identity
    }

    /// Returns whether `later` is the same file, to which a writer has at most added bytes.
    pub fn is_continued_by(&self, later: &Stamp) -> bool {
        let len = |stamp: &Stamp| stamp.0.map(|stat| stat.len);
        self.exists() == later.exists() && self.identity() == later.identity() && len(self) <= len(later)
    }

    /// Returns whether any change from now on gives another stamp. Two writes within one tick can have the same time.
    pub(crate) fn is_settled(&self) -> bool {
        let Some(stat) = self.0 else { return true };
        if stat.version.is_none() {
            return false;
        }
        if stat.revision.is_some() {
            return true;
        }

        let has_fraction =
            stat.modified.duration_since(UNIX_EPOCH).is_ok_and(|time| time.subsec_millis() > 0);
        let tick = if has_fraction { FINE_TICK } else { COARSE_TICK };
        env::now().duration_since(stat.modified).is_ok_and(|age| age > tick)
    }
}

impl PartialEq for Stamp {
    fn eq(&self, other: &Stamp) -> bool {
        let fields = |stat: Stat| (stat, stat.version, stat.revision);
        self.0.map(fields) == other.0.map(fields)
    }
}
