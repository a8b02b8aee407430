//! Runs a continuous workload on one backend.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use kseg_io_backends::Backend;
use parking_lot::Mutex;

use super::load::{Load, Reader, Subject, Topic};
use super::recording::Recording;
use super::session::Session;
use super::timeline::{Schedule, Timeline};
use super::topics::Follower;
use super::writer::{Writer, Written};
use super::{consumer, eviction, monitor, settle};
use crate::bench::Bench;
use crate::contest::{Slice, Work};
use crate::device::DeviceMeter;
use crate::error::BenchError;
use crate::recorder::Recorder;
use crate::usage::{Meter, page_cache_bytes};
use crate::workload::producer::GRACE;
use crate::workload::spec::SyncPolicy;
use crate::workload::threads::{Team, join};
use crate::workload::writeback::Writeback;

const WARM_UP_MAX: Duration = Duration::from_millis(400);

pub(super) struct Continuous {
    load: Load,
    /// One instance serves all topics, as in a program.
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    soak: bool,
    stop: Arc<AtomicBool>,
    /// The length of a measured slice.
    slice: Duration,
    /// The topics between two slices.
    session: Option<Session>,
    kept_bytes_max: u64,
    recorder: Recorder,
}

impl Continuous {
    pub(super) fn new(load: Load, backend: Arc<dyn Backend>, bench: &Bench) -> Continuous {
        Continuous {
            load,
            backend,
            dir: bench.dir().to_owned(),
            soak: bench.soak.is_some(),
            stop: Arc::clone(&bench.stop),
            slice: bench.slice,
            session: None,
            kept_bytes_max: bench.kept_bytes_max(),
            recorder: Recorder::default(),
        }
    }

    /// Runs the writers and returns one slice per window. Unless the topics stay open, they are verified and removed.
    fn run(&mut self, schedule: Schedule) -> Result<Vec<Slice>, BenchError> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.open(schedule)?,
        };

        session.topics.prepare()?;
        consumer::prepare_backlog(&mut session, self.slice.max(schedule.after(schedule.steps)))?;
        let cached = page_cache_bytes();
        let mut recording = self.record(&session, schedule)?;
        let batches = |lane: &Vec<Written>| lane.iter().map(|written| written.batches.clone()).collect();
        session.appended = recording.written.iter().map(batches).collect();

        if self.load.stays_open
            && let Some((before, after)) = cached.zip(page_cache_bytes())
        {
            // In the steady state, retention frees as much of the cache as a slice fills.
            session.cached_bytes = (session.cached_bytes + after).saturating_sub(before);
            recording.usage.page_cache = None;
            self.recorder.record_cache(session.cached_bytes, session.stored_bytes());
        }

        // Relaxed: the flag publishes no other data.
        if self.stop.load(Ordering::Relaxed) {
            // The finished rounds are reported, so their records must be verified.
            if self.load.stays_open {
                session.close(&*self.backend)?;
            }
            return Err(BenchError::Stopped);
        }

        self.record_trend_and_reads(&mut recording);
        let slices = recording.summarise(&session.layout, schedule, &mut self.recorder);

        if self.load.stays_open && session.stored_bytes() <= self.kept_bytes_max {
            self.session = Some(session);
        } else {
            let series = self.recorder.series.last_mut().expect("the summary has added a series");
            series.compacted_records = session.close(&*self.backend)?;
        }
        Ok(slices)
    }

    fn open(&self, schedule: Schedule) -> Result<Session, BenchError> {
        if !self.load.stays_open {
            let mut session = Session::open(&self.load, &self.backend, &self.dir, schedule)?;
            if self.load.has_journal_reference {
                session.use_each_partition()?;
            }
            return Ok(session);
        }

        let mut session = Session::open(&self.load, &self.backend, &self.dir, Schedule::slice(self.slice))?;
        session.warm_up((4 * self.slice).min(WARM_UP_MAX))?;
        Ok(session)
    }

    fn record_trend_and_reads(&mut self, recording: &mut Recording) {
        let workload = &self.load.lanes[0].job.workload;
        let syncs_in_background = (self.load.subject == Subject::Store || self.load.has_sync_thread)
            && matches!(workload.sync, SyncPolicy::Interval(_));
        if workload.rate.is_some() && !syncs_in_background {
            self.recorder.record_trend(recording.timelines[0].trend);
        }

        let writers = &mut recording.written[0];
        let reads = writers.iter().flat_map(|written| &written.read_ns).map(|ns| ns.len()).sum();
        let elapsed = writers.iter().map(|written| written.elapsed).max().unwrap_or_default();
        self.recorder.record_read_rate(reads, elapsed, recording.usage);
        for written in writers {
            self.recorder.record_reads(written.read_ns.take());
        }
    }

    /// Runs the producers and a maintenance thread, while this thread observes them.
    fn record(&self, session: &Session, schedule: Schedule) -> Result<Recording, BenchError> {
        let topics = &*session.topics;
        let layout = &session.layout[..];
        let timelines: Vec<_> = layout.iter().map(|_| Mutex::new(Timeline::new(schedule))).collect();
        eviction::prefill(topics, &layout[0], schedule.after(schedule.steps))?;
        let followers = (0..layout[0].lane.job.workload.consumers).map(|_| topics.follower(0));
        let followers = followers.collect::<Result<Vec<_>, _>>()?;

        let team = Team::default();
        // Relaxed: the flag publishes no other data.
        let stopped = || team.has_failed() || self.stop.load(Ordering::Relaxed);
        let writer = |lane: usize, producer: usize, start| Writer {
            topics,
            topic: &layout[lane],
            lane,
            producer,
            earlier: &session.appended[lane][producer],
            is_last: !self.load.stays_open,
            timeline: &timelines[lane],
            start,
            duration: schedule.after(schedule.steps),
            stopped: &stopped,
            grace: if lane == 0 { GRACE } else { Duration::ZERO },
        };
        let write = |lane: usize, producer, start| match layout[lane].lane.catches_up() {
            true => consumer::catch_up(&writer(lane, producer, start)),
            false => writer(lane, producer, start).run(),
        };
        let tail = |lane, start| consumer::tail(&writer(lane, 0, start), schedule);

        let device = DeviceMeter::start(&self.dir);
        let meter = Meter::start();
        let (series, written, delays) = thread::scope(|scope| {
            let needs_writeback = !self.soak && layout[0].lane.job.needs_writeback();
            let writeback = needs_writeback.then(|| Writeback::start(scope, layout[0].dirs.clone()));
            let _writeback = writeback.transpose()?;

            let (rolled, rolls) = mpsc::sync_channel(1);
            let maintenance =
                team.spawn(scope, move |_| rolls.iter().try_for_each(|()| topics.maintain()))?;
            let spawn_lane = |(lane, topic): (usize, &Topic)| {
                let spawn = |producer| team.spawn(scope, move |start| write(lane, producer, start));
                (0..topic.lane.job.workload.producers).map(spawn).collect::<Result<Vec<_>, _>>()
            };
            let writers = layout.iter().enumerate().map(spawn_lane).collect::<Result<Vec<_>, _>>()?;
            let tailed = layout.iter().position(|topic| topic.lane.reader == Some(Reader::Tailing));
            let tailing = tailed.map(|lane| team.spawn(scope, move |start| tail(lane, start))).transpose()?;
            let (writing, done) = oneshot::channel();
            let done = done.shared();
            let spawn_follower = |mut follower: Box<_>| {
                let done = done.clone();
                team.spawn(scope, move |_| Follower::follow(&mut *follower, done))
            };
            let following = followers.into_iter().map(spawn_follower).collect::<Result<Vec<_>, _>>()?;
            let mut syncing = Vec::new();
            for (lane, topic) in layout.iter().enumerate().filter(|_| self.load.has_sync_thread) {
                let SyncPolicy::Interval(interval) = topic.lane.job.workload.sync else { continue };
                let (running, ended) = mpsc::channel();
                let sync =
                    move |_| sync_at_intervals(interval, &ended, || topics.sync_all(lane, topic.dirs.len()));
                syncing.push((running, team.spawn(scope, sync)?));
            }

            let series = monitor::observe(layout, schedule, team.start(), &rolled, &stopped);
            drop(rolled);

            let written = writers.into_iter().map(|lane| lane.into_iter().map(join).collect());
            let written = written.collect::<Result<Vec<Vec<_>>, BenchError>>()?;
            drop(writing);
            for (running, thread) in syncing {
                drop(running);
                join(thread)?;
            }

            let mut delays = Vec::from_iter(tailing.map(join).transpose()?);
            for follower in following {
                delays.extend(join(follower)?);
            }
            join(maintenance).map(|()| (series, written, delays))
        })?;
        let usage = meter.stop();
        let device = device.stop();
        Ok(Recording {
            series,
            timelines: timelines.into_iter().map(Mutex::into_inner).collect(),
            written,
            delays,
            usage,
            device,
        })
    }
}

/// Calls `sync` after each `interval`, until the sender of `ended` is dropped.
fn sync_at_intervals(
    interval: Duration,
    ended: &mpsc::Receiver<()>,
    sync: impl Fn() -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    while ended.recv_timeout(interval) == Err(mpsc::RecvTimeoutError::Timeout) {
        sync()?;
    }
    Ok(())
}

impl Work for Continuous {
    fn check(&mut self) -> Result<u64, BenchError> {
        Ok(self.load.lanes[0].job.source()?.hash())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        Ok(self.run(Schedule::slice(at_least))?[0])
    }

    fn windows(&mut self, at_least: Duration) -> Result<Vec<Slice>, BenchError> {
        if self.soak && at_least > settle::QUIET {
            // Relaxed: the flag publishes no other data.
            settle::wait(&self.dir, at_least, || self.stop.load(Ordering::Relaxed))?;
        }
        self.run(if self.soak { Schedule::soak(at_least) } else { Schedule::slice(at_least) })
    }

    fn finish(&mut self) -> Result<(), BenchError> {
        if let Some(session) = self.session.take() {
            session.close(&*self.backend)?;
        }
        Ok(())
    }

    fn take_samples(&mut self) -> Recorder {
        std::mem::take(&mut self.recorder)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Instant;

    use kseg_format::{Batch, Codec};
    use kseg_io_backends::{Call, Moment, Watched, open};

    use super::*;
    use crate::bench::Scale;
    use crate::workload::{Job, Lane, Workload};

    /// Returns one producer of 200 batches per second.
    fn paced(subject: Subject, batch_bytes: usize, sync: &str) -> Load {
        let sync = sync.parse().unwrap();
        let workload = Workload { batch_bytes, sync, rate: Some(200.0), ..Workload::default() };
        Load::new(subject, Lane::of(Job::new(workload)))
    }

    /// Runs the producer until it has no due batch left, however long that takes.
    fn write(session: &mut Session, schedule: Schedule) -> (Timeline, Duration) {
        let timeline = Mutex::new(Timeline::new(schedule));
        let writer = Writer {
            topics: &*session.topics,
            topic: &session.layout[0],
            lane: 0,
            producer: 0,
            earlier: &session.appended[0][0],
            is_last: true,
            timeline: &timeline,
            start: Instant::now(),
            duration: schedule.after(schedule.steps),
            grace: Duration::from_secs(3600),
            stopped: &|| false,
        };
        let written = writer.run().unwrap();
        session.appended[0][0] = written.batches;

        let mut timeline = timeline.into_inner();
        timeline.finish();
        (timeline, written.elapsed)
    }

    fn first_segment(session: &Session) -> PathBuf {
        session.layout[0].dirs[0].join("00000000000000000000.log")
    }

    #[test]
    fn every_due_batch_is_appended_across_rolls_and_retention() {
        for subject in [Subject::Log, Subject::Store] {
            let dir = tempfile::tempdir().unwrap();
            let backend = open("std").unwrap();
            let load = paced(subject, 128 << 10, "end");
            let schedule = Schedule::slice(Duration::from_millis(350));
            let mut session = Session::open(&load, &backend, dir.path(), schedule).unwrap();

            let (timeline, elapsed) = write(&mut session, schedule);
            session.topics.maintain().unwrap();

            assert_eq!(timeline.steps.iter().map(|step| step.batches).sum::<u64>(), 70, "{subject:?}");
            assert!(elapsed >= Duration::from_millis(345), "{subject:?}: the last batch was early");
            assert!(!first_segment(&session).exists(), "{subject:?}");
            // This compares the retained records with the appends.
            session.close(&*backend).unwrap();
        }
    }

    #[test]
    fn an_overloaded_writer_can_end_after_each_bounded_commit() {
        let dir = tempfile::tempdir().unwrap();
        let workload = Workload { sync: SyncPolicy::EveryAppend, rate: Some(1e6), ..Workload::default() };
        let schedule = Schedule::slice(Duration::from_millis(15));
        let load = Load::new(Subject::Log, Lane::of(Job::new(workload)));
        let session = Session::open(&load, &open("std").unwrap(), dir.path(), schedule).unwrap();

        // The run and its grace have ended, and all 15,000 batches are overdue.
        let written = Writer {
            topics: &*session.topics,
            topic: &session.layout[0],
            lane: 0,
            producer: 0,
            earlier: &session.appended[0][0],
            is_last: true,
            timeline: &Mutex::new(Timeline::new(schedule)),
            start: Instant::now() - 2 * GRACE,
            duration: schedule.after(schedule.steps),
            grace: GRACE,
            stopped: &|| false,
        };

        let batches = written.run().unwrap().batches[0].1.len();
        assert_eq!(batches, (8 << 20) / session.layout[0].source.largest());
    }

    #[test]
    fn the_bare_journal_keeps_every_batch_across_rolls_and_retention() {
        let dir = tempfile::tempdir().unwrap();
        let backend = open("std").unwrap();
        let load = paced(Subject::Store, 128 << 10, "always").against_a_journal().bare();
        let schedule = Schedule::slice(Duration::from_millis(350));
        let mut session = Session::open(&load, &backend, dir.path(), schedule).unwrap();

        write(&mut session, schedule);
        session.topics.maintain().unwrap();

        assert!(!first_segment(&session).exists());
        session.close(&*backend).unwrap();
    }

    #[test]
    fn a_store_replays_the_keys_and_the_codec_of_a_partition() {
        let dir = tempfile::tempdir().unwrap();
        let source = kseg_store::Store::open(dir.path().join("source")).unwrap();
        let topic = source.topic_with("t", kseg_store::TopicConfig::new().codec(Codec::Zstd)).unwrap();
        topic.append(kseg_store::Record::new([b'v'; 5000]).key("the key")).unwrap().wait().unwrap();
        source.close().unwrap();
        let mut job = Job::new(Workload { rate: Some(10.0), ..Workload::default() });
        job.replay = Some(crate::workload::replay::load(&dir.path().join("source/t-0")).unwrap());
        let load = Load::new(Subject::Store, Lane::of(job));
        let schedule = Schedule::slice(Duration::from_millis(1));
        let mut session = Session::open(&load, &open("std").unwrap(), dir.path(), schedule).unwrap();

        write(&mut session, schedule);

        let bytes = std::fs::read(first_segment(&session)).unwrap();
        let batch = Batch::parse(&bytes).unwrap();
        assert_eq!(batch.header().codec().unwrap(), Codec::Zstd);
        let mut scratch = Vec::new();
        let record = batch.records(&mut scratch, 1 << 20).unwrap().next().unwrap().unwrap();
        assert_eq!(record.key(), Some(&b"the key"[..]));
        assert!(load.summary().contains("only the values and keys are replayed"));
    }

    #[test]
    fn a_run_applies_retention_after_its_rolls() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::new(Vec::new(), dir.path(), Scale::TINY, u64::MAX).unwrap();
        let run = Continuous::new(paced(Subject::Log, 128 << 10, "end"), open("std").unwrap(), &bench);
        // The short schedule gives small segments. The long one is only a deadline.
        let session = run.open(Schedule::slice(Duration::from_millis(100))).unwrap();
        let deadline = Schedule::slice(Duration::from_secs(120));
        let segment = first_segment(&session);

        let recording = thread::scope(|scope| {
            scope.spawn(|| {
                while segment.exists() && !bench.stop.load(Ordering::Relaxed) {
                    thread::sleep(Duration::from_millis(5));
                }
                bench.stop.store(true, Ordering::Relaxed);
            });
            let recording = run.record(&session, deadline);
            bench.stop.store(true, Ordering::Relaxed);
            recording.unwrap()
        });

        assert!(!recording.series.rolls.is_empty());
        assert!(!segment.exists());
    }

    #[test]
    fn the_monitor_records_each_roll_and_each_deletion() {
        let dir = tempfile::tempdir().unwrap();
        let schedule = Schedule::slice(Duration::from_secs(3600));
        let layout = paced(Subject::Log, 1 << 10, "end").layout(dir.path(), schedule).unwrap();
        let segment = |base: u64| layout[0].dirs[0].join(format!("{base:020}.log"));
        std::fs::create_dir(&layout[0].dirs[0]).unwrap();
        std::fs::write(segment(0), "").unwrap();

        // The monitor calls this before each of its checks.
        let checks = std::cell::Cell::new(0);
        let stopped = || {
            checks.set(checks.get() + 1);
            match checks.get() {
                1 | 2 => std::fs::write(segment(checks.get()), "").unwrap(),
                3 => std::fs::remove_file(segment(0)).unwrap(),
                _ => {}
            }
            checks.get() > 4
        };
        let (rolled, rolls) = mpsc::sync_channel(5);
        let series = monitor::observe(&layout, schedule, Instant::now(), &rolled, &stopped);

        assert_eq!((series.rolls.len(), series.deletions.len()), (2, 1));
        assert_eq!(rolls.try_iter().count(), 2);
    }

    #[test]
    fn the_monitor_counts_the_rolls_of_all_partitions() {
        let dir = tempfile::tempdir().unwrap();
        let schedule = Schedule::slice(Duration::from_secs(3600));
        let load =
            Load::new(Subject::Log, Lane::of(Job::new(Workload { partitions: 100, ..Workload::default() })));
        let layout = load.layout(dir.path(), schedule).unwrap();
        layout[0].dirs.iter().for_each(|dir| std::fs::create_dir(dir).unwrap());

        let has_rolled = std::cell::Cell::new(false);
        let stopped = || {
            layout[0].dirs.iter().for_each(|dir| std::fs::write(dir.join("1.log"), "").unwrap());
            has_rolled.replace(true)
        };
        let series = monitor::observe(&layout, schedule, Instant::now(), &mpsc::sync_channel(1).0, &stopped);

        assert_eq!(series.rolls.len(), 100);
    }

    #[test]
    fn a_stalled_write_delays_the_batches_that_become_due_during_it() {
        const STALL: Duration = Duration::from_millis(200);
        let has_stalled = AtomicBool::new(false);
        let stalling = Watched::new(open("std").unwrap(), move |moment, call, path: &Path| {
            let is_append =
                (moment, call, path.extension()) == (Moment::Done, Call::Write, Some("log".as_ref()));
            if is_append && !has_stalled.swap(true, Ordering::Relaxed) {
                thread::sleep(STALL);
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let backend: Arc<dyn Backend> = Arc::new(stalling);
        let load = paced(Subject::Log, 1 << 10, "1");
        let schedule = Schedule::slice(STALL);
        let mut session = Session::open(&load, &backend, dir.path(), schedule).unwrap();

        let (timeline, _) = write(&mut session, schedule);

        // All batches are due during the stall. Timing each call instead would show one slow batch among fast ones.
        assert!(timeline.measured.max_us() >= 2e5);
        assert!(timeline.measured.percentile_us(50.0) >= 1e5);
    }
}
