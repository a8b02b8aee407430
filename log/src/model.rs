//! Set-up for [loom](https://docs.rs/loom) models of code that uses a [`Log`]. Requires `--cfg loom`.
//!
//! Run the model with [`check`], create its log with [`log`], and start its threads with [`spawn`]. Loom's default
//! stacks are too small for a debug build, and only `check` lets a time limit expire while other threads can run.
//!
//! In the signatures, `Builder` is `loom::model::Builder` and `JoinHandle` is `loom::thread::JoinHandle`.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{Backend, MemoryBackend};
#[cfg(loom)]
use loom::model::Builder;
#[cfg(loom)]
use loom::thread::JoinHandle;

use crate::runtime::{ManualClock, ManualScheduler};
#[cfg(loom)]
use crate::sync::env::model;
use crate::{Log, LogConfig, LogDirOptions, OpenOptions};

// Rustdoc shows this module without loom. It resolves the types of signatures, and ignores function bodies.
#[cfg(not(loom))]
struct Builder;
#[cfg(not(loom))]
struct JoinHandle<T>(T);

/// Runs `body` in every interleaving within the limits of [`builder`].
///
/// # Panics
/// Panics if an interleaving panics or deadlocks.
pub fn check(body: impl Fn() + Send + Sync + 'static) {
    check_with(&builder(), body);
}

/// Runs `body` like [`check`], with the given limits. Prints a warning if the search stops at a number of interleavings or a duration.
pub fn check_with(builder: &Builder, body: impl Fn() + Send + Sync + 'static) {
    model::check_with(builder, body);
}

/// Returns limits of 2 preemptions and 100,000 steps per interleaving.
///
/// `LOOM_MAX_PREEMPTIONS` and `LOOM_MAX_BRANCHES` override them.
pub fn builder() -> Builder {
    model::builder()
}

/// Lets at least `time` pass on kseg's clocks. The timers that become due fire meanwhile.
///
/// Repeated sleeps of the same length get longer, so that polling takes few steps. A [`ManualClock`] does not move.
pub fn sleep(time: Duration) {
    model::pass_time(time);
}

/// Starts a loom thread with a stack that is large enough for a debug build.
///
/// # Panics
/// Panics if the model has already spawned three threads. The background threads of kseg do not count.
#[track_caller]
pub fn spawn<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    model::spawn(body)
}

/// Opens an empty log in memory with [`open_options`], by the rules of [`Log::open`]. Must be called inside a model.
pub fn log() -> Arc<Log> {
    let options = open_options(Arc::new(MemoryBackend::new()));
    Arc::new(Log::open_unreplicated("/model-0", options).expect("an empty in-memory log opens"))
}

/// Works like [`log`], by the rules of [`Log::open_replica`].
pub fn replica() -> Arc<Log> {
    let options = open_options(Arc::new(MemoryBackend::new()));
    Arc::new(Log::open_replica("/model-0", options).expect("an empty in-memory log opens"))
}

/// Returns options with 48-byte indexes, a [`ManualClock`] and a [`ManualScheduler`].
///
/// `backend` must be a [`MemoryBackend`], or a wrapper of one, created inside the model.
pub fn open_options(backend: Arc<dyn Backend>) -> OpenOptions {
    let clock = Arc::new(ManualClock::new(1));
    OpenOptions {
        config: LogConfig { segment_index_bytes: 48, ..LogConfig::default() },
        clock: clock.clone(),
        scheduler: ManualScheduler::new(clock),
        ..OpenOptions::new(backend)
    }
}

/// Returns the settings of [`open_options`] for a data directory, which then shuts down on the calling thread.
pub fn dir_options(backend: Arc<dyn Backend>) -> LogDirOptions {
    let OpenOptions { backend, config, clock, scheduler, .. } = open_options(backend);
    LogDirOptions { config, clock, scheduler, shutdown_threads: 1, ..LogDirOptions::new(backend) }
}
