//! The state that a forwarder's thread shares with the application.

use std::time::Duration;

use kseg_store::Partition;

use crate::error::{Result, Stop};
use crate::settings::Settings;
use crate::status::Status;
use crate::sync::{Condvar, Instant, Mutex, MutexGuard};
use crate::token::TokenSource;

/// The most warnings that a status lists. Further ones are only logged.
const WARNINGS_MAX: usize = 1000;

/// The application's latest request. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Request {
    Follow,
    Finish,
    Cancel,
}

pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) state: Mutex<State>,
    changed: Condvar,
}

pub(crate) struct State {
    pub(crate) status: Status,
    /// The open partition for each entry of `status.partitions`, so that the lag is current while a request blocks.
    pub(crate) live: Vec<Option<Partition>>,
    request: Request,
    result: Option<Result<()>>,
}

impl Shared {
    pub(crate) fn new(settings: Settings, request: Request) -> Shared {
        let state = State { status: Status::default(), live: Vec::new(), request, result: None };
        Shared { settings, state: Mutex::new(state), changed: Condvar::default() }
    }

    pub(crate) fn status(&self) -> Status {
        let state = self.state.lock();
        let mut status = state.status.clone();
        for (partition, live) in status.partitions.iter_mut().zip(&state.live) {
            partition.end_offset = live.as_ref().map_or(partition.end_offset, Partition::end_offset);
        }
        status.lag = status.partitions.iter().map(|one| one.end_offset.saturating_sub(one.next_offset)).sum();
        status
    }

    pub(crate) fn request(&self, request: Request) {
        let mut state = self.state.lock();
        state.request = state.request.max(request);
        self.changed.notify_all();
    }

    /// Returns whether the forwarder should end once it has caught up, or fails if it should end at once.
    pub(crate) fn is_finishing(&self) -> Result<bool, Stop> {
        match self.state.lock().request {
            Request::Cancel => Err(Stop::Cancelled),
            request => Ok(request == Request::Finish),
        }
    }

    /// Waits for `time`, or until the application makes another request.
    pub(crate) fn pause(&self, time: Duration) {
        let mut state = self.state.lock();
        let before = state.request.min(Request::Finish);
        self.wait_while(&mut state, time, |state| state.request == before);
    }

    pub(crate) fn warn(&self, warning: String) {
        let warning = self.settings.redact(&warning);
        let warnings = &mut self.state.lock().status.warnings;
        if warnings.contains(&warning) {
            return;
        }

        tracing::warn!("{warning}");
        if warnings.len() < WARNINGS_MAX {
            warnings.push(warning);
        }
    }

    pub(crate) fn set_error(&self, error: Option<&str>) {
        let failure = self.settings.token.as_ref().and_then(TokenSource::failure);
        let error = error.map(|error| match failure {
            Some(failure) if !error.contains(&failure) => {
                self.settings.redact(&format!("{failure}; {error}"))
            }
            _ => self.settings.redact(error),
        });
        self.state.lock().status.error = error;
    }

    pub(crate) fn end(&self, mut result: Result<()>) {
        let mut state = self.state.lock();
        if let Err(error) = &mut result {
            error.message = self.settings.redact(&error.message);
            state.status.error = Some(error.message.clone());
        }

        // The handles would keep the store open.
        state.live.clear();
        state.result.get_or_insert(result);
        self.changed.notify_all();
    }

    pub(crate) fn wait(&self, timeout: Duration) -> Option<Result<()>> {
        let mut state = self.state.lock();
        self.wait_while(&mut state, timeout, |state| state.result.is_none());
        state.result.clone()
    }

    fn wait_while(
        &self,
        state: &mut MutexGuard<'_, State>,
        timeout: Duration,
        holds: impl Fn(&State) -> bool,
    ) {
        let started = Instant::now();
        while holds(state) && started.elapsed() < timeout {
            self.changed.wait_for(state, timeout.saturating_sub(started.elapsed()));
        }
    }
}
