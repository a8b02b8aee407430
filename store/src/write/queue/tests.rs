//! The decisions of a queue. Most tests keep a commit running, so that nothing starts on the pool.

use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use kseg_format::{BATCH_OVERHEAD, Timestamp};
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_log::internal::store::{StoreDir, Until};
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{LogDirOptions, TopicPartition};

use super::group::{Group, Route};
use super::*;
use crate::space::remote::{Chunks, Key, Remote};
use crate::sync::block_on;
use crate::write::ack::Ack;
use crate::write::record::Record;
use crate::write::save::{Save, Saved};

const LIMITS: Limits = Limits {
    batch_bytes: 8192,
    splits_batches: false,
    queue_bytes: 160_000,
    journal_bytes: 64 << 20,
    tail_bytes: 32 << 20,
    self_repair: false,
};

struct Fixture {
    faulty: Arc<Faulty>,

    timer: Arc<ManualScheduler>,
    dir: Arc<StoreDir>,
    committer: Arc<Committer>,
    queues: [Arc<Queue>; 3],
}

impl Fixture {
    fn new() -> Fixture {
        let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));

        let timer = ManualScheduler::new(Arc::new(ManualClock::new(0)));
        let options = LogDirOptions { scheduler: timer.clone(), ..LogDirOptions::new(faulty.clone()) };

        let options = LogDirOptions { journal_bytes: Some(LIMITS.journal_bytes), ..options };
        let dir = Arc::new(StoreDir::open("/d".as_ref(), options, None, None).unwrap());
        dir.limit_tails(LIMITS.tail_bytes, LIMITS.batch_bytes);
        dir.create_topic("t", 3, []).unwrap();

        let committer = Committer::new(dir.clone(), timer.clone());
        let queues = [0, 1, 2].map(|index| {
            let log = dir.get_or_create(&TopicPartition::new("t", index)).unwrap();
            Queue::new(log, timer.clone(), Some(committer.clone()), LIMITS, None, super::Cleanup::default())
        });
        Fixture { faulty, timer, dir, committer, queues }
    }

    /// Queues a transaction with a record of `size` bytes for each of the given queues.
    fn transaction(&self, indexes: &[usize], size: usize) -> Result<Ack> {
        let parts = indexes.iter().map(|&index| part(&self.queues[index], &[size])).collect();
        block_on(self.committer.submit(parts, 0))
    }

    fn ends(&self) -> [u64; 3] {
        self.queues.each_ref().map(|queue| queue.log_end())
    }
}

fn record(size: usize) -> Record<'static> {
    Record::new(vec![7; size])
}

fn append(queue: &Arc<Queue>, size: usize) -> Ack {
    queue.append(&record(size)).unwrap()
}

fn part(queue: &Arc<Queue>, sizes: &[usize]) -> Part {
    let mut part = Part::new(queue);
    sizes.iter().for_each(|&size| part.push(&record(size)).unwrap());
    part
}

/// Takes the next commit for its segment, and does not run it.
fn hold(queue: &Arc<Queue>) -> Group<'_> {
    let mut group = Group::new(Route::Segment(Until::Durable), 1);
    group.take(queue, queue.state.lock());
    group
}

fn demand(queue: &Queue) -> Demand {
    queue.state.lock().demand
}

fn is_pending(future: impl Future, waker: &Waker) -> bool {
    std::pin::pin!(future).poll(&mut Context::from_waker(waker)).is_pending()
}

#[test]
fn a_full_batch_starts_a_durable_commit_only_for_a_stream() {
    // Eight records fill a batch, and 40 a quarter of the queue.
    for (durable, records) in [(false, 9), (true, 40)] {
        let fixture = Fixture::new();
        let queue = &fixture.queues[0];
        queue.set_durable(durable);
        let _running = hold(queue);

        let lingers = |_: &u32| {
            drop(append(queue, 1000));
            demand(queue) == Demand::Lingering
        };
        let count = 1 + (0..100).take_while(lingers).count();

        assert!(count.abs_diff(records) <= 1, "{count} records, durable: {durable}");
        assert_eq!(queue.state.lock().is_listed, durable);
    }
}

#[test]
fn polling_an_ack_starts_only_its_own_commit() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    let first = append(queue, 10);
    let _running = hold(queue);
    let second = append(queue, 10);

    assert!(is_pending(first, Waker::noop()));
    assert_eq!(demand(queue), Demand::Lingering);
    assert!(is_pending(second, Waker::noop()));
    assert_eq!(demand(queue), Demand::Due);
}

#[test]
fn the_timer_of_a_queue_starts_commits_that_are_not_shared() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    append(queue, 10).wait().unwrap();
    fixture.timer.advance(10);

    // The armed timer has the long period of a durable queue.
    queue.set_durable(false);
    let _running = hold(queue);
    drop(append(queue, 10));
    fixture.timer.advance(10);

    assert_eq!(demand(queue), Demand::Due);
}

#[test]
fn an_idle_queue_frees_its_buffers_and_stops_its_timer() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    let unused = Arc::strong_count(queue.log());
    let buffers = || Arc::strong_count(queue.log()) - unused;
    append(queue, 10).wait().unwrap();

    // A commit was taken in the first period.
    fixture.timer.advance(500);
    assert_eq!((buffers(), queue.state.lock().timer_armed), (1, true));
    fixture.timer.advance(500);
    assert_eq!((buffers(), queue.state.lock().timer_armed), (0, false));
}

#[test]
fn a_queue_keeps_the_batches_that_it_needs_when_it_is_full() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    let unused = Arc::strong_count(queue.log());
    let mut running = hold(queue);
    let append_whole = |_| block_on(queue.append_all(None, [record(10)])).unwrap();
    let acks: Vec<_> = (0..30).map(append_whole).collect();
    assert_eq!(queue.queued_bytes(), 30 * 4096);

    running.run().wake();
    assert!(acks.into_iter().map(|ack| ack.wait().unwrap()).eq(0..30));
    assert_eq!(Arc::strong_count(queue.log()) - unused, 2 + 160_000 / 8192);
}

#[test]
fn a_whole_batch_counts_the_buffer_that_it_ends_early() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    drop(append(queue, 10));
    let before = queue.queued_bytes();

    drop(block_on(queue.append_all(None, [record(10)])).unwrap());

    assert_eq!(queue.queued_bytes(), before + 8192 + 4096);
}

#[test]
fn a_batch_is_reused_until_the_settings_change() {
    let fixture = Fixture::new();
    let log = fixture.queues[0].log();
    let mut batch = Batches::default().empty_batch(log, 8192);
    assert!(batch.reuse(log, 8192) && !batch.reuse(log, 4096));

    fixture.dir.alter_topic("t", [("compression.type", "lz4")], []).unwrap();

    assert!(!batch.reuse(log, 8192));
}

#[test]
fn the_cap_counts_a_running_commit_once() {
    let size = record(100).size() + BATCH_OVERHEAD;
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    let fits = |cap: usize, bytes| {
        queue.set_cap(Some(cap as u64));
        queue.check_cap(&mut queue.state.lock(), bytes)
    };
    assert!(matches!(fits(size - 1, record(100).size()), Err(Error::RecordTooLarge { .. })));
    assert!(fits(size, record(100).size()).is_ok() && fits(1, 0).is_ok());

    queue.set_cap(Some(1 << 20));
    drop(append(queue, 100));
    let mut running = hold(queue);
    assert!(matches!(fits(2 * size - 1, record(100).size()), Err(Error::PartitionFull { .. })));
    assert!(fits(2 * size, record(100).size()).is_ok());

    // The log has the record, and its commit is still running.
    running.run().wake();
    let stored = queue.log.sizes().readable as usize;
    let _running = hold(queue);
    assert!(fits(stored + size, record(100).size()).is_ok());
}

#[test]
fn a_flush_starts_a_commit_early_only_if_it_has_its_own_sync() {
    for (durable, expected) in [(true, Demand::Lingering), (false, Demand::Due)] {
        let fixture = Fixture::new();
        let queue = &fixture.queues[0];
        queue.set_durable(durable);
        let _running = hold(queue);
        drop(append(queue, 10));

        Queue::lead_together(&Vec::from_iter(queue.has_unshared_commit().then(|| Arc::clone(queue))));

        assert_eq!(demand(queue), expected);
    }
}

#[test]
fn a_flush_joins_a_commit_only_if_the_queue_is_busy_or_behind() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    append(queue, 10).wait().unwrap();
    drop(queue.begin_flush(Goal::Durable).unwrap());
    assert_eq!(demand(queue), Demand::Empty);

    let _running = hold(queue);
    drop(queue.begin_flush(Goal::Durable).unwrap());
    assert_eq!(demand(queue), Demand::Lingering);
}

#[test]
fn queued_records_are_committed_on_request_or_by_the_timer() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    queue.commit_queued();
    drop(append(queue, 10));
    queue.commit_queued();
    assert_eq!(fixture.ends(), [1, 0, 0]);

    for end in 2..4 {
        let ack = append(queue, 10);
        let number = queue.state.lock().next.number;
        fixture.timer.advance(10);
        queue.sleep_until(number);
        assert_eq!(fixture.ends()[0], end);
        ack.wait().unwrap();
    }
}

#[test]
fn the_free_space_is_checked_after_each_mebibyte() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    let size = record(100_000).size();

    for count in 1..=25 {
        append(queue, 100_000).wait().unwrap();
        assert_eq!(queue.state.lock().unchecked_bytes, count * size % (1 << 20));
    }
}

#[test]
fn a_lack_of_space_rolls_a_segment_only_from_four_mebibytes() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    fixture.faulty.report_space(Some(500_000));

    for _ in 0..60 {
        append(queue, 100_000).wait().unwrap();
    }

    // The fifth check is the first that finds more than 4 MiB.
    assert_eq!(queue.log().active_base_offset().unwrap().get(), 52);
}

#[test]
fn a_failed_commit_degrades_its_partition_until_one_succeeds() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    fixture.faulty.inject(Fault::on(Call::Write).role("log").always().error(Fault::ENOSPC));
    append(queue, 100_000).wait().unwrap_err();
    assert_eq!(queue.health().0, Health::Degraded);

    fixture.faulty.clear();
    assert_eq!(append(queue, 10).wait().unwrap(), 0);
    assert_eq!(queue.health().0, Health::Healthy);

    assert!(Queue::close_all([queue]).is_empty());
    assert_eq!(queue.health().0, Health::Closed);
}

#[test]
fn a_failure_cancels_the_transaction_behind_it_and_nothing_else() {
    let fixture = Fixture::new();
    let [first, second, third] = &fixture.queues;
    // This opens the segment. The transaction would otherwise be at risk, and the append after it would wait.
    drop(append(first, 10));
    hold(first).run().wake();

    let failing = append(first, 10);
    let mut running = hold(first);
    let before = append(second, 10);
    let transaction = fixture.transaction(&[0, 1], 10).unwrap();
    let after = append(second, 10);
    let other = append(third, 10);

    fixture.faulty.inject(Fault::on(Call::Write).role("log").error(Fault::ENOSPC));
    running.run().wake();

    let results = [failing, transaction, before, after, other].map(|ack| ack.wait().ok());
    assert_eq!((results, fixture.ends()), ([None, None, Some(0), None, Some(0)], [1, 1, 1]));
    assert!(third.state.lock().lost.cause.is_none());
    assert_eq!(fixture.queues.each_ref().map(|queue| append(queue, 10).wait().unwrap()), [1, 1, 1]);
}

#[test]
fn a_position_takes_effect_only_with_its_record() {
    let fixture = Fixture::new();
    let table = Saved::new(Ok(Default::default()));
    let save = block_on(fixture.queues[0].append_save(Save::new(&table, "key".into(), Some(1)))).unwrap();

    fixture.faulty.inject(Fault::on(Call::Write).role("log").error(Fault::ENOSPC));
    hold(&fixture.queues[0]).run().wake();

    assert!(save.wait().is_err() && table.lock().as_ref().unwrap().is_empty());
}

#[test]
fn transactions_and_the_records_after_them_share_a_sync_up_to_a_size() {
    let fixture = Fixture::new();
    let queue = &fixture.queues[0];
    let mut acks = vec![fixture.transaction(&[0, 1], 10).unwrap(), fixture.transaction(&[1, 2], 10).unwrap()];
    acks.push(append(queue, 10));

    // Each batch and each later record counts 256 bytes more.
    let used = 5 * (record(10).size() + 256);
    assert!(fixture.committer.take_room(atomic::GROUP_BYTES_MAX - used - record(10).size() - 256));
    acks.push(append(queue, 10));
    assert!(!fixture.committer.take_room(1));
    assert_eq!(fixture.dir.journal_syncs().0, 0);

    // This one waits until the others are taken.
    acks.push(append(queue, 10));
    assert_eq!(acks.into_iter().map(|ack| ack.wait().unwrap()).collect::<Vec<_>>(), [0, 1, 1, 2, 3]);
    assert_eq!(fixture.dir.journal_syncs().0, 2);
}

#[test]
fn a_part_fills_large_batches_and_checks_them_against_a_lowered_limit() {
    let fixture = Fixture::new();
    let [queue, other, _] = &fixture.queues;
    let size = record(20_000).size();
    let batch_size = BATCH_OVERHEAD + 3 * size;
    assert_eq!(part(queue, &[20_000; 7]).size(), 7 * size + 3 * 256);
    assert!(part(queue, &[]).is_of(queue) && !part(queue, &[]).is_of(other));

    for (limit, is_accepted) in [(batch_size + 1000, true), (batch_size, true), (batch_size - 1, false)] {
        fixture.dir.alter_topic("t", [("max.message.bytes", "1000000")], []).unwrap();
        let part = part(queue, &[20_000; 3]);
        fixture.dir.alter_topic("t", [("max.message.bytes", &*limit.to_string())], []).unwrap();

        let result = block_on(fixture.committer.submit(vec![part], 0)).and_then(Ack::wait);
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
}

#[test]
fn a_waker_that_panics_affects_no_other_waiter() {
    struct Panicking;
    impl Wake for Panicking {
        fn wake(self: Arc<Self>) {
            std::panic::resume_unwind(Box::new("a bug in the executor"));
        }
    }
    let waker = Waker::from(Arc::new(Panicking));
    let fixture = Fixture::new();

    for (queue, durable) in fixture.queues.iter().zip([true, false]) {
        queue.set_durable(durable);
        let mut running = hold(queue);
        assert!(is_pending(append(queue, 170_000), &waker));
        assert!(is_pending(queue.append_async(&record(10)), &waker));
        running.run().wake();

        for offset in 1..3 {
            assert_eq!(block_on(append(queue, 10)).unwrap(), offset);
        }
    }
}

/// An archive that works and has nothing.
#[derive(Debug)]
struct EmptyArchive;

impl Remote for EmptyArchive {
    fn url(&self) -> &str {
        "memory:"
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn flush_while_responsive(&self) {}

    fn stop(&self) {}

    fn read(&self, _: Key, _: Offset) -> Result<Box<dyn Chunks>> {
        Err(Error::invalid("the archive is empty"))
    }

    fn find_time(&self, _: Key, _: Offset, _: Timestamp) -> Result<Option<Offset>> {
        Ok(None)
    }

    fn end(&self, _: Key) -> Option<Offset> {
        None
    }

    fn status(&self) -> (Duration, Option<String>) {
        (Duration::ZERO, None)
    }

    fn is_responsive(&self) -> bool {
        true
    }
}

#[test]
fn appends_pause_until_the_disk_has_space_or_the_queue_is_closed() {
    let fixture = Fixture::new();
    let topic = fixture.dir.alter_topic("t", [("local.retention.bytes", "1")], []).unwrap();
    let log = fixture.queues[0].log().clone();
    let archive: Arc<dyn Remote> = Arc::new(EmptyArchive);
    let offload = Offload::open(&log, topic.id, Some(&archive)).unwrap();
    let queue = Queue::new(log, fixture.timer.clone(), None, LIMITS, offload, super::Cleanup::default());
    for _ in 0..2 {
        queue.log.roll(None).unwrap();
        append(&queue, 10).wait().unwrap();
    }
    let is_paused = || is_pending(queue.resumed(super::pause::Attempt::Later), Waker::noop());

    for closes in [false, true] {
        fixture.faulty.report_space(Some(1000));
        queue.pause_if_needed(0);
        fixture.timer.advance(100);
        assert!(is_paused());

        match closes {
            true => assert!(Queue::close_all([&queue]).is_empty()),
            false => fixture.faulty.report_space(None),
        }
        fixture.timer.advance(10);
        assert!(!is_paused());
    }
}

#[test]
fn a_flush_of_the_store_visits_a_queue_only_until_its_records_are_durable() {
    let fixture = Fixture::new();
    let unflushed = &fixture.committer.unflushed;
    let queue = &fixture.queues[1];
    assert_eq!(unflushed.len(), 0);

    for is_durable in [true, false] {
        queue.set_durable(is_durable);
        let ack = append(queue, 10);
        // A flush that is cancelled leaves the queue to the next one.
        for _ in 0..2 {
            assert!(matches!(&unflushed.due()[..], [due] if Arc::ptr_eq(due, queue)));
        }

        ack.wait().unwrap();
        assert_eq!(unflushed.due().len(), usize::from(!is_durable));
        queue.begin_flush(Goal::Durable).unwrap().wait().unwrap();
        assert_eq!((unflushed.due().len(), unflushed.len()), (0, 0));
    }

    drop(append(queue, 10));
    assert!(Queue::close_all([queue]).is_empty());
    assert_eq!(unflushed.len(), 0);
}
