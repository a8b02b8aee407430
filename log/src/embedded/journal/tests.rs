//! Checkpoints, stalled logs and the manifest's claim.

use std::thread;

use kseg_format::Offset;
use kseg_io_backends::{Backend, Call, Fault, Loss};

use super::claim::After;
use super::schedule::Task;
use crate::embedded::commit::fixture::Fixture;
use crate::error::Error;
use crate::sync::Ordering;

/// The size of a record whose frame takes 64 KiB.
const FRAME_RECORD: usize = 62 << 10;

#[test]
fn a_checkpoint_starts_at_a_size_that_grows_with_the_logs() {
    // 4 MiB, and 1 MiB for each written log or 256 KiB for each open one.
    for (open, written, mib) in [(2, 2, 6), (12, 1, 7)] {
        let fixture = Fixture::new(open, &[]);
        let synced = || fixture.logs[0].recovery_point();

        for _ in 0..2 {
            let before = synced();
            let commit = |count: &usize| {
                fixture.commit(count % written, FRAME_RECORD);
                synced() == before
            };
            let commits = (0..200).take_while(commit).count();
            assert!((mib * 16 - 2..=mib * 16).contains(&commits), "{commits} commits for {mib} MiB");
        }
    }
}

#[test]
fn a_commit_to_a_full_journal_waits_only_for_the_running_checkpoint() {
    // Each half of the journal takes 31 records.
    let fixture = Fixture::new(1, &[]);
    fixture.faulty.report_space(Some(32 << 20));
    let shared = fixture.journal();
    assert!(shared.begin(Task::Recycle));
    (0..32).for_each(|_| fixture.commit(0, FRAME_RECORD));
    let journal = shared.created().unwrap();
    assert!(journal.needs_checkpoint());

    thread::scope(|scope| {
        let _freeing = shared.lock_freeing();
        let flush = || {
            assert!(shared.flush_touched(None).unwrap().is_empty());
            scope.spawn(|| (0..40).for_each(|_| fixture.commit(0, FRAME_RECORD)));
            while shared.freeing_waiters.load(Ordering::Relaxed) == 0 {
                thread::yield_now();
            }
            Ok::<_, kseg_journal::Error>(())
        };
        journal.recycle(flush).unwrap();
    });

    let [synced, _, visible] = fixture.ends(0);
    assert_eq!((synced, visible), (32, 72));
}

#[test]
fn an_idle_journal_waits_longer_to_compress_and_after_a_checkpoint() {
    let fixture = Fixture::new(1, &[("compression.type", "lz4")]);
    let seconds_until_checkpoint = || {
        let waits = |_: &u32| {
            fixture.timer.advance(1000);
            fixture.dir.journal_bytes() > 0
        };
        1 + (0..100).take_while(waits).count()
    };

    fixture.commit(0, 10);
    assert_eq!(seconds_until_checkpoint(), 31);

    fixture.timer.advance(50_000);
    fixture.commit(0, 10_000);
    assert_eq!(seconds_until_checkpoint(), 2);

    fixture.timer.advance(50_000);
    fixture.commit(0, 10);
    fixture.logs[0].write_tail().unwrap();
    assert_eq!(seconds_until_checkpoint(), 2);

    fixture.commit(0, 10_000);
    assert_eq!(seconds_until_checkpoint(), 50);
}

#[test]
fn a_journal_that_is_never_idle_has_a_checkpoint_after_50_seconds() {
    let fixture = Fixture::new(1, &[]);
    let is_empty_after_commit = |_: &u32| {
        fixture.commit(0, 10);
        fixture.timer.advance(1000);
        fixture.dir.journal_bytes() == 0
    };

    assert_eq!((1..100).find(is_empty_after_commit), Some(50));
}

#[test]
fn zeros_are_written_after_the_commit_that_runs_short() {
    let fixture = Fixture::new(1, &[]);
    for frames in 1..=40 {
        fixture.commit(0, 10);
        let ahead = fixture.file("kseg-journal.0").unwrap().len() / 4096 - (1 + frames);
        assert!(frames < 6 || (4..=16).contains(&ahead), "{ahead} blocks after {frames} frames");
    }
}

#[test]
fn a_task_is_pending_once() {
    let fixture = Fixture::new(1, &[]);
    let journal = fixture.journal();

    assert!(journal.begin(Task::Retry) && journal.begin(Task::Recycle));
    assert!(!journal.begin(Task::Retry));
    journal.end(Task::Retry);
    assert!(journal.begin(Task::Retry));
}

#[test]
fn the_buffer_of_an_entry_is_reused_unless_it_is_large() {
    let fixture = Fixture::new(1, &[]);
    for (capacity, kept) in [(1 << 20, 1 << 20), (2 << 20, 0)] {
        fixture.journal().keep_buffer(vec![1; capacity]);
        let buffer = fixture.journal().take_buffer();
        assert_eq!((buffer.len(), buffer.capacity()), (0, kept));
    }
}

/// Returns two logs with a journalled record. The second one cannot be written.
fn stalling() -> Fixture {
    let fixture = Fixture::new(2, &[]);
    (0..2).for_each(|index| fixture.commit(index, 10));
    Fixture::fill_segments(&fixture.faulty, 1);
    fixture
}

#[test]
fn a_stalled_log_is_reported_and_tried_until_it_works() {
    let fixture = stalling();
    let reported_at = || fixture.logs[1].last_background_error().map(|error| error.at_ms);

    fixture.timer.advance(2000);
    assert_eq!([fixture.ends(0), fixture.ends(1)], [[1, 1, 1], [0, 0, 1]]);
    assert_eq!(reported_at(), Some(2001));

    // The attempts neither repeat the report nor rewrite the journal.
    let journal = ["kseg-journal.0", "kseg-journal.1"].map(|name| fixture.file(name));
    fixture.timer.advance(4000);
    assert_eq!(reported_at(), Some(2001));
    assert!(journal == ["kseg-journal.0", "kseg-journal.1"].map(|name| fixture.file(name)));

    fixture.faulty.clear();
    fixture.timer.advance(2000);
    assert_eq!((fixture.ends(1), fixture.dir.journal_bytes()), ([1, 1, 1], 0));
}

#[test]
fn a_stalled_log_commits_a_deletion_that_a_later_checkpoint_stores() {
    let fixture = stalling();
    let log = &fixture.logs[1];
    let end = Offset::new(1);
    fixture.faulty.report_space(Some(0));
    fixture.timer.advance(2000);

    log.journal_deletion(end).unwrap();

    assert_eq!((log.readable_start(), log.sizes().readable, log.log_start_offset()), (end, 0, Offset::ZERO));
    assert_eq!(fixture.restart(Loss::Everything, |_| {}).logs[1].log_start_offset(), end);

    fixture.faulty.clear();
    fixture.faulty.report_space(None);
    fixture.timer.advance(2000);
    assert_eq!((log.log_start_offset(), fixture.dir.journal_bytes()), (end, 0));
}

#[test]
fn a_closed_journal_neither_retries_nor_takes_commits() {
    let fixture = stalling();
    fixture.timer.advance(2000);
    fixture.faulty.clear();

    fixture.journal().close();
    fixture.timer.advance(10_000);
    fixture.commit(0, 10);

    assert_eq!([fixture.ends(0), fixture.ends(1)], [[2, 2, 2], [0, 0, 1]]);
}

#[test]
fn the_chunks_of_a_stalled_log_are_copied_only_if_they_fit() {
    for (missing, frames) in [(1, 2), (0, 1)] {
        let fixture = stalling();
        fixture.logs[0].flush(false).unwrap();
        let needed = 2 * fixture.dir.tail_bytes() + (1 << 20);
        fixture.faulty.report_space(Some(needed - missing));

        fixture.dir.checkpoint_journal().unwrap_err();

        assert_eq!(fixture.dir.journal_bytes(), frames * 4096);
    }
}

#[test]
fn the_start_of_a_refused_frame_is_no_damage_to_a_checkpoint() {
    for written in [8, 20, 100] {
        // After these commits, the journal has zeros ahead of its frames.
        let fixture = Fixture::new(2, &[]);
        (0..8).for_each(|count| fixture.commit(count % 2, 10));
        fixture.faulty.set_space(Some(written));
        fixture.commit_batches(0, vec![fixture.writer(0, 200)], None).0.unwrap_err();
        fixture.faulty.set_space(None);
        Fixture::fill_segments(&fixture.faulty, 1);

        let error = fixture.dir.checkpoint_journal().unwrap_err();

        assert!(error.is_disk_full(), "{written} bytes: {error}");
        assert_eq!(fixture.restart(Loss::Everything, |_| {}).ends(1)[2], 4);
    }
}

#[test]
fn a_damaged_journal_is_not_rewritten_for_a_stalled_log() {
    // The damaged frame is that of the other log, or the last one, which looks like a torn write.
    for frame in [1, 2] {
        let fixture = stalling();
        let file = fixture.disk.open("/d/kseg-journal.0".as_ref(), kseg_io_backends::OpenHow::Write).unwrap();
        kseg_io_backends::write_all(&*file, frame * 4096, bytes::Bytes::from(vec![0; 4096]).into()).unwrap();

        let error = fixture.dir.checkpoint_journal().unwrap_err().to_string();

        assert!(error.contains("the journal is damaged"), "{error}");
    }
}

#[test]
fn a_replayed_journal_stays_until_its_records_fit() {
    let crashed = Fixture::new(2, &[]);
    (0..2).for_each(|index| crashed.commit(index, 10));
    assert!(crashed.restart(Loss::Everything, |_| {}).file("kseg-journal.0").is_none());

    let fixture = crashed.restart(Loss::Everything, |faulty| Fixture::fill_segments(faulty, 1));
    fixture.commit(0, 10);
    fixture.timer.advance(2000);
    assert_eq!([fixture.ends(0), fixture.ends(1)], [[2, 2, 2], [0, 0, 1]]);
    assert_eq!(fixture.restart(Loss::Everything, |_| {}).ends(1), [1, 1, 1]);

    fixture.faulty.clear();
    fixture.timer.advance(2000);
    assert_eq!((fixture.ends(1), fixture.file("kseg-journal.0")), ([1, 1, 1], None));
    fixture.commit(1, 10);
    assert_eq!(fixture.ends(1), [1, 1, 2]);
}

#[test]
fn the_manifest_grows_only_for_marks_that_must_survive_a_power_loss() {
    let fixture = Fixture::new(1, &[]);
    let journal = fixture.journal();
    let claim = || journal.shared.store.manifest.read(|manifest| manifest.journal);
    let current = || journal.created().map(|journal| journal.mark());
    let grows = |step: &dyn Fn()| {
        let before = fixture.file("kseg-manifest").unwrap().len();
        step();
        fixture.file("kseg-manifest").unwrap().len() > before
    };

    assert!(grows(&|| fixture.commit(0, 10)));
    assert!(!grows(&|| fixture.commit(0, 10)));
    assert!(grows(&|| journal.claim_progress(After::Checkpoint)));
    assert!(!grows(&|| journal.claim_progress(After::Checkpoint)));
    assert_eq!(claim(), current());

    // The journal has changed files.
    fixture.dir.checkpoint_journal().unwrap();
    assert!(grows(&|| journal.claim_progress(After::Commit)));
    assert_eq!(claim(), current());

    // The next commit to an empty journal must not need a sync of the manifest.
    journal.claim_progress(After::Checkpoint);
    assert_eq!(claim(), current());
}

#[test]
fn a_stalled_log_that_is_deleted_stops_holding_the_journal() {
    let fixture = stalling();
    fixture.timer.advance(2000);
    assert!(fixture.dir.journal_bytes() > 0);

    fixture.dir.delete(fixture.logs[1].partition()).unwrap();
    fixture.timer.advance(2000);

    assert_eq!(fixture.dir.journal_bytes(), 0);
}

#[test]
fn a_checkpoint_returns_the_device_error_that_has_stopped_it() {
    let fixture = Fixture::new(1, &[]);
    fixture.commit(0, 10);
    fixture.faulty.inject(Fault::on(Call::Flush).role("log"));

    let error = fixture.dir.checkpoint_journal().unwrap_err();

    assert!(matches!(error, Error::Segment { .. }) && fixture.dir.offline().is_some(), "{error:?}");
}

#[test]
fn a_checkpoint_starts_threads_only_when_it_needs_more() {
    let fixture = Fixture::new(40, &[]);
    let logs = Vec::from_iter(fixture.logs.iter().map(|log| log.inner.clone()));
    (0..logs.len()).for_each(|index| fixture.commit(index, 10));
    fixture.journal().checkpoint().unwrap();

    let visits = crate::sync::Mutex::new(Vec::new());
    let threads = || if visits.lock().len() < 20 { 2 } else { 3 };
    super::for_each_log_on(threads, logs, |log| {
        visits.lock().push((log.partition.partition, thread::current().id()));
    });

    let visits = visits.lock();
    let mut partitions = Vec::from_iter(visits.iter().map(|visit| visit.0));
    partitions.sort_unstable();
    assert_eq!(partitions, Vec::from_iter(0..40));
    // The caller's thread, one more at first, and then two.
    let used = std::collections::HashSet::<_>::from_iter(visits.iter().map(|visit| visit.1));
    assert!(used.len() <= 4, "{} threads", used.len());
}
