//! The archive of an open store: its upload thread, retention, and reads of offloaded records.
//!
//! The statistics show an error once a request has failed for a second, or has had no reply for ten seconds. `flush_archive` returns
//! the error of a request that has failed for 30 seconds, but keeps waiting for one that hangs. Closing the store shortens the
//! retries to five seconds.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kseg_format::{Batches, Offset, Timestamp};
use kseg_log::runtime::{Clock, SystemClock};
use kseg_store::ArchiveHook;
use kseg_store::internal::{Attached, Chunk, Chunks, Key, OpenStore, Remote, Source, archive_error};

use crate::bucket::Bucket;
use crate::manifest::{ArchiveManifest, Partition, Stored, folder};
use crate::read::Scan;
use crate::report::offsets_text;
use crate::sync::{Condvar, Instant, JoinHandle, Mutex, spawn};
use crate::writer::{Mode, Outcome, Writer};
use crate::{Archive, Error, Result};

/// The time for which opening a store waits for the archive to accept or refuse it.
const CLAIM_WAIT: Duration = Duration::from_secs(5);
/// The time between checks of whether a partition has exceeded its local limit.
const POLL: Duration = Duration::from_millis(50);
/// The first pause after a failure. It doubles up to the upload interval or [`RETRY_PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The time without a reply after which the archive counts as unresponsive.
const SILENCE: Duration = Duration::from_secs(10);
/// The time after which a request that is repeated counts as an error in the statistics.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// The time for which a flush waits for a request that keeps failing. The upload itself waits longer.
const FLUSH_PATIENCE: Duration = Duration::from_secs(30);
/// The time limit of the last upload, and its limit for the time without a reply.
const CLOSE_WAIT: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(5));

impl ArchiveHook for Archive {
    fn connect(&self) -> Arc<dyn Attached> {
        let state = State {
            manifest: None,
            claimed: None,
            started: 0,
            finished: 0,
            wanted: 0,
            error: None,
            damage: None,
            is_stuck: false,
            running_since: Some(Instant::now()),
            current_at: Instant::now(),
            stopping: false,
            stopped: false,
        };
        let shared =
            Shared { state: Mutex::new(state), changed: Condvar::default(), bucket: self.bucket.clone() };
        let (uploads, thread) = (self.bucket.for_writer(), Mutex::new(None));
        Arc::new(Uploader { archive: self.clone(), uploads, shared: Arc::new(shared), thread })
    }
}

struct Uploader {
    archive: Archive,
    /// The handle of the upload thread. Cancelling it does not affect readers.
    uploads: Bucket,
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    bucket: Bucket,
    /// Never held across I/O.
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    /// The newest manifest that is known to belong to this store.
    manifest: Option<Arc<ArchiveManifest>>,
    claimed: Option<Result<()>>,
    /// The numbers of the last upload that has started, that has finished, and that a flush waits for.
    started: u64,
    finished: u64,
    wanted: u64,
    error: Option<Error>,
    /// The error of the last upload that was committed. It does not hold up the next one.
    damage: Option<Error>,
    /// Whether damage keeps a partition from being offloaded.
    is_stuck: bool,
    running_since: Option<Instant>,
    /// The start of the last upload that succeeded.
    current_at: Instant,
    stopping: bool,
    stopped: bool,
}

/// A guard that releases the waiters when the upload thread ends, even by a panic.
struct Exit<'s>(&'s Shared);

impl Drop for Exit<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.stopped = true;
        if !state.stopping {
            state.error = Some(Error::local("the upload thread panicked; reopen the store"));
        }
        self.0.changed.notify_all();
    }
}

fn partition(manifest: &ArchiveManifest, (id, index): Key) -> Option<&Partition> {
    manifest.partition(&id.to_string(), index)
}

fn folder_of((id, index): Key) -> String {
    folder(&id.to_string(), index)
}

impl Uploader {
    fn run(&self, mut store: OpenStore) {
        let (shared, mut writer) =
            (&*self.shared, Writer::new(&self.archive, self.uploads.clone(), Mode::Attached));
        let _exit = Exit(shared);
        let claimed = writer.claim(&mut store);
        let mut state = shared.state.lock();
        state.manifest = writer.manifest();
        (state.error, state.claimed, state.running_since) = (claimed.clone().err(), Some(claimed), None);
        drop(state);
        shared.changed.notify_all();
        let (mut due, mut pause, mut is_last) = (Instant::now(), RETRY_PAUSE, false);
        let (mut urgent, mut stuck) = (BTreeSet::new(), BTreeSet::new());
        while !is_last {
            let mut state = shared.state.lock();
            if state.stopping || state.wanted > state.started || Instant::now() >= due {
                urgent.clear();
            } else if urgent.is_empty() {
                shared.changed.wait_for(&mut state, POLL.min(due.saturating_duration_since(Instant::now())));
                let is_healthy = state.error.is_none();
                drop(state);
                let tiers = store.tiers().into_iter().filter(|tier| is_healthy && tier.is_over_limit());
                urgent = tiers.map(|tier| folder_of(tier.key)).filter(|one| !stuck.contains(one)).collect();
                continue;
            }
            let start = Instant::now();
            (state.started, state.running_since, is_last) = (state.started + 1, Some(start), state.stopping);
            drop(state);
            let result = self.upload(&mut writer, &mut store, &std::mem::take(&mut urgent));
            let mut state = shared.state.lock();
            state.manifest = writer.manifest();
            let delay = match &result {
                Ok(outcome) if outcome.is_ahead => due.saturating_duration_since(Instant::now()),
                Ok(outcome) => {
                    stuck.clone_from(&outcome.skipped);
                    (state.current_at, state.damage, state.is_stuck) =
                        (start, outcome.check().err(), !stuck.is_empty());
                    pause = RETRY_PAUSE;
                    self.archive.interval.saturating_sub(start.elapsed())
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to upload to the archive");
                    pause = (pause * 2).min(self.archive.interval).min(RETRY_PAUSE_MAX);
                    pause
                }
            };
            // An interval such as `Duration::MAX` does not fit in an `Instant`.
            due = Instant::now() + delay.min(Duration::from_secs(u32::MAX.into()));
            (state.finished, state.running_since, state.error) = (state.started, None, result.err());
            shared.changed.notify_all();
        }
    }

    /// Returns the time for which the running upload has had no reply, once that is too long.
    fn silence(&self, state: &State) -> Option<Duration> {
        let last_sign = state.running_since?.max(self.uploads.last_reply().or(state.running_since)?);
        Some(last_sign.elapsed()).filter(|&silence| silence >= SILENCE / self.uploads.wait_divisor)
    }

    fn is_healthy(&self, state: &State) -> bool {
        state.claimed.is_some() && state.error.is_none() && !state.stopped && self.silence(state).is_none()
    }

    /// Uploads, and applies retention to the records that are then archived.
    fn upload(
        &self,
        writer: &mut Writer,
        store: &mut OpenStore,
        urgent: &BTreeSet<String>,
    ) -> Result<Outcome> {
        let (outcome, has_expired) = self.upload_once(writer, store, urgent)?;
        // The second round removes the records that have expired from the archive.
        if has_expired { Ok(self.upload_once(writer, store, &BTreeSet::new())?.0) } else { Ok(outcome) }
    }

    /// Also returns whether retention has deleted records.
    fn upload_once(
        &self,
        writer: &mut Writer,
        store: &mut OpenStore,
        urgent: &BTreeSet<String>,
    ) -> Result<(Outcome, bool)> {
        let (mut outcome, mut has_expired) = (writer.upload(store, urgent, &mut |_| {})?, false);
        outcome.report.warnings.iter().for_each(|warning| tracing::warn!(archive = self.url(), "{warning}"));
        let manifest = writer.manifest().unwrap_or_default();
        self.shared.state.lock().manifest = Some(manifest.clone());
        let mut first_error = None;
        for tier in store.tiers() {
            let (Some(archived), folder) = (partition(&manifest, tier.key), folder_of(tier.key)) else {
                continue;
            };
            if outcome.failed.contains(&folder) {
                continue;
            }

            // The error of one partition does not keep the segments of the others on disk.
            let mut maintain = || {
                for gap in archived.gaps.iter().filter(|gap| gap.cause >= crate::manifest::Cause::Missing) {
                    tier.examine(Offset::new(gap.base));
                }

                let start = archived.retained_from(&tier.config(), SystemClock.now_ms());
                if start > archived.start && !outcome.is_ahead {
                    tier.delete_before(Offset::new(start))?;
                    writer.expired.insert(folder.clone(), start);
                    has_expired = true;
                }
                let archived = archived.with_ahead();
                let mut offloadable = tier.offloadable(Offset::new(archived.end_with_gaps()))?;
                if let Some(offsets) = &offloadable {
                    let held = writer.held_until(&folder, &archived, offsets.start.get());
                    if held < offsets.end.get() {
                        offloadable = tier.offloadable(Offset::new(held))?;
                        outcome.skipped.insert(folder.clone());
                    }
                }
                if let Some(offsets) = offloadable {
                    // The manifest is no proof that nobody has removed an object since.
                    writer.check_stored(&folder, &archived, offsets.start.get()..offsets.end.get())?;
                    tier.offload(offsets.end)?;
                }
                Ok::<_, Error>(())
            };
            if let Err(error) = maintain() {
                // During an outage, the other checks need not wait too.
                self.uploads.expect_reply();
                first_error.get_or_insert(error);
            }
        }
        first_error.map_or(Ok((outcome, has_expired)), Err)
    }
}

impl Shared {
    /// Calls `read` with the folder and the segments of a partition. Repeats it if an upload has replaced an object.
    fn with_segments<T>(&self, key: Key, mut read: impl FnMut(&str, &Partition) -> Result<T>) -> Result<T> {
        let known = self.state.lock().manifest.clone();
        let mut manifest =
            known.map_or_else(|| Stored::require(&self.bucket).map(|stored| stored.manifest), Ok)?;
        loop {
            let result = read(
                &folder_of(key),
                &partition(&manifest, key).map(Partition::with_ahead).unwrap_or_default(),
            );
            if !matches!(result, Err(Error::Missing { .. })) {
                return result;
            }
            let latest = Stored::require(&self.bucket)?.manifest;
            if partition(&latest, key) == partition(&manifest, key) {
                return result;
            }
            manifest = latest;
        }
    }
}

impl Attached for Uploader {
    fn start(self: Arc<Self>, store: OpenStore) -> kseg_store::Result<()> {
        self.archive.check_outside(store.path())?;
        let this = self.clone();
        let thread = spawn("kseg-upload", move || this.run(store));
        *self.thread.lock() =
            Some(thread.map_err(|error| Error::of_system("failed to start the upload thread", &error))?);

        let deadline = Instant::now() + CLAIM_WAIT / self.uploads.wait_divisor;
        let mut state = self.shared.state.lock();
        while state.claimed.is_none() && !state.stopped && Instant::now() < deadline {
            self.shared.changed.wait_for(&mut state, deadline.saturating_duration_since(Instant::now()));
        }

        match state.claimed.clone() {
            Some(Err(error @ Error::Refused { .. })) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

impl Remote for Uploader {
    fn url(&self) -> &str {
        self.archive.url()
    }

    fn flush(&self) -> kseg_store::Result<()> {
        let called = Instant::now();
        let mut state = self.shared.state.lock();
        let wanted = state.started + 1;
        state.wanted = wanted;
        self.shared.changed.notify_all();
        while state.finished < wanted && !state.stopped {
            self.shared.changed.wait_for(&mut state, POLL);
            if let Some(failure) = self.uploads.failure_after(FLUSH_PATIENCE)
                && failure.latest > called
            {
                return Err(failure.error.into());
            }
        }
        match state.error.clone().or_else(|| state.damage.clone()) {
            Some(error) => Err(error.into()),
            None if state.finished < wanted => {
                Err(archive_error(format!("{}: the store was closed", self.url())))
            }
            None => Ok(()),
        }
    }

    fn flush_while_responsive(&self) {
        let mut state = self.shared.state.lock();
        let wanted = state.started + 1;
        if self.is_healthy(&state) {
            state.wanted = wanted;
            self.shared.changed.notify_all();
        }
        while state.finished < wanted && self.is_healthy(&state) {
            self.shared.changed.wait_for(&mut state, POLL);
        }
    }

    fn stop(&self) {
        let Some(thread) = self.thread.lock().take() else { return };
        let (mut state, start) = (self.shared.state.lock(), Instant::now());
        state.stopping = true;
        self.uploads.hurry();
        self.shared.changed.notify_all();
        let silence = || self.uploads.last_reply().map_or(start, |reply| reply.max(start)).elapsed();
        let silence_max = CLOSE_WAIT.1 / self.uploads.wait_divisor;
        while !state.stopped && start.elapsed() < CLOSE_WAIT.0 && silence() < silence_max {
            self.shared.changed.wait_for(&mut state, POLL);
        }
        drop(state);
        self.uploads.cancel();
        // A panic of the thread is in the statistics.
        let _ = thread.join();
    }

    fn read(&self, key: Key, offset: Offset) -> kseg_store::Result<Box<dyn Chunks>> {
        Ok(Box::new(Reader { shared: self.shared.clone(), key, offset: offset.get(), scan: None }))
    }

    fn find_time(&self, key: Key, from: Offset, time: Timestamp) -> kseg_store::Result<Option<Offset>> {
        let bucket = &self.shared.bucket;
        Ok(self
            .shared
            .with_segments(key, |folder, log| Scan::find_time(bucket, folder, &log.segments, from, time))?)
    }

    fn end(&self, key: Key) -> Option<Offset> {
        let manifest = self.shared.state.lock().manifest.clone()?;
        Some(Offset::new(partition(&manifest, key)?.end()))
    }

    fn status(&self) -> (Duration, Option<String>) {
        let state = self.shared.state.lock();
        let silence =
            || Some(format!("{}: no reply for {} seconds", self.url(), self.silence(&state)?.as_secs()));
        let text = |error: &Option<Error>| error.as_ref().map(Error::to_string);
        let error = self
            .uploads
            .failure_after(FAILURE_DELAY)
            .map(|failure| failure.error)
            .or_else(|| state.error.clone());
        (state.current_at.elapsed(), text(&error).or_else(silence).or_else(|| text(&state.damage)))
    }

    fn is_responsive(&self) -> bool {
        let state = self.shared.state.lock();
        self.is_healthy(&state) && !state.is_stuck
    }
}

impl fmt::Debug for Uploader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.archive.fmt(f)
    }
}

/// A sequential read that continues in the newest manifest when its own has ended or is outdated.
struct Reader {
    shared: Arc<Shared>,
    key: Key,
    /// The offset after the returned batches.
    offset: i64,
    scan: Option<Scan>,
}

impl Chunks for Reader {
    fn next_chunk(&mut self) -> kseg_store::Result<Option<Chunk>> {
        let chunk = match self.scan.as_mut().map_or(Ok(None), Scan::next) {
            Ok(None) | Err(Error::Missing { .. }) => self.shared.with_segments(self.key, |folder, log| {
                let offset = self.offset;
                let segments = log.run_from(offset).map_err(|gap| {
                    let cause = format!(
                        "{} {}; continue at offset {}",
                        offsets_text(&gap.offsets()),
                        gap.cause.text(),
                        gap.end
                    );
                    self.shared.bucket.location.damaged(folder, cause)
                })?;
                self.scan
                    .insert(Scan::new(&self.shared.bucket, folder, segments, move |block| {
                        block.end <= offset
                    }))
                    .next()
            }),
            other => other,
        }?;
        let last = chunk.iter().flat_map(|chunk| Batches::new(&chunk.bytes).flatten()).last();
        match last.map(|batch| batch.next_offset().get()) {
            Some(end) if end > self.offset => self.offset = end,
            // The segment ends with a gap.
            Some(_) => return self.scan.as_mut().map_or(Ok(None), |scan| Ok(scan.next()?)),
            None => {}
        }
        Ok(chunk)
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("offset", &self.offset).finish_non_exhaustive()
    }
}
