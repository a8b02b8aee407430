//! A bounded list of background errors that the caller has not seen yet.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kseg_log::diagnostics::BackgroundError;

use crate::error::kind_of_class;
use crate::sync::Mutex;
use crate::{Error, ErrorKind};

const MAX_ERRORS: usize = 100;

#[derive(Default)]
pub(crate) struct BackgroundErrors(Mutex<State>);

#[derive(Default)]
struct State {
    errors: Vec<Error>,
    omitted: u64,
    /// Whether one of the omitted errors has another cause than a full disk.
    omits_other_cause: bool,
    /// The message of the last error, even if it has been taken.
    last: Option<String>,
    /// The last error polled from each log or directory.
    polled: BTreeMap<PathBuf, BackgroundError>,
}

impl BackgroundErrors {
    pub(crate) fn push(&self, error: Error) {
        tracing::warn!(%error, "background task failed");
        self.0.lock().push(error);
    }

    /// Adds the most recent error of the log or directory at `path`, unless it has already been added.
    pub(crate) fn push_if_new(&self, path: &Path, latest: Option<BackgroundError>) {
        let Some(latest) = latest else { return };
        let mut state = self.0.lock();
        if state.polled.get(path) != Some(&latest) {
            state.push(Error::with_kind(kind_of_class(latest.class), &latest));
            state.polled.insert(path.to_owned(), latest);
        }
    }

    pub(crate) fn last(&self) -> Option<String> {
        self.0.lock().last.clone()
    }

    pub(crate) fn take(&self) -> Vec<Error> {
        let mut state = self.0.lock();
        let omitted = std::mem::take(&mut state.omitted);
        if omitted > 0 {
            let has_other_cause = std::mem::take(&mut state.omits_other_cause);
            let kind = if has_other_cause { ErrorKind::Other } else { ErrorKind::DiskFull };
            state.errors.push(Error::with_kind(kind, format!("{omitted} more background errors omitted")));
        }
        std::mem::take(&mut state.errors)
    }
}

impl State {
    fn push(&mut self, error: Error) {
        let message = error.to_string();
        if self.errors.len() == MAX_ERRORS {
            self.omitted += 1;
            self.omits_other_cause |= !error.is_disk_full();
        } else if self.errors.iter().all(|known| known.to_string() != message) {
            self.errors.push(error);
        }
        self.last = Some(message);
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;

    #[test]
    fn omitted_errors_count_as_a_full_disk_only_if_all_of_them_do() {
        let errors = BackgroundErrors::default();
        for kind in [ErrorKind::Other, ErrorKind::DiskFull] {
            (0..MAX_ERRORS).for_each(|number| errors.push(Error::with_kind(ErrorKind::DiskFull, number)));
            errors.push(Error::with_kind(kind, "first omitted"));
            errors.push(Error::with_kind(ErrorKind::DiskFull, "second omitted"));

            let summary = errors.take().pop().unwrap();
            assert_eq!((summary.kind(), &*summary.to_string()), (kind, "2 more background errors omitted"));
        }
    }
}
