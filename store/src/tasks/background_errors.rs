//! A bounded list of background errors that the caller has not seen yet.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kseg_log::BackgroundError;

use crate::Error;
use crate::error::kind_of_class;
use crate::sync::Mutex;

const MAX_ERRORS: usize = 100;

pub(crate) struct BackgroundErrors(Mutex<State>);

#[derive(Default)]
struct State {
    errors: Vec<Error>,
    omitted: u64,
    /// The message of the last error, even if it has been taken.
    last: Option<String>,
    /// The last error polled from each log or directory.
    polled: BTreeMap<PathBuf, BackgroundError>,
}

impl BackgroundErrors {
    pub(crate) fn new() -> Self {
        BackgroundErrors(Mutex::new(State::default()))
    }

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
            state.errors.push(Error::storage(format!("{omitted} more background errors omitted")));
        }
        std::mem::take(&mut state.errors)
    }
}

impl State {
    fn push(&mut self, error: Error) {
        let message = error.to_string();
        if self.errors.len() == MAX_ERRORS {
            self.omitted += 1;
        } else if self.errors.iter().all(|known| known.to_string() != message) {
            self.errors.push(error);
        }
        self.last = Some(message);
    }
}
