//! Reading records and waiting for new ones.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use kseg_format::Magic;
use kseg_io_backends::{Call, Fault, Faulty, Moment, OpenHow, Through, Watched};
use kseg_log::Isolation::{Committed, HighWatermark, LogEnd};
use kseg_log::read::Readable;
use kseg_log::record::{Bytes, Codec, LeaderEpoch, Timestamp};
use kseg_log::{Error, Log, LogDir, Offset, RecordReader, TopicPartition};

use crate::sample::some;
use crate::support::{Bench, Draft, batch, lead, marker_bytes, messages, name, options};

fn rest(reader: &mut RecordReader) -> Vec<i64> {
    reader.map(|record| record.unwrap().offset.get()).collect()
}

fn resume_from(reader: &mut RecordReader) -> i64 {
    match reader.next_ref() {
        Err(Error::Overtaken { resume_from, .. }) => resume_from.get(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn starts_at_the_exact_offset_in_every_format() {
    let log = Bench::new(&[]).open();
    let mut all = Vec::new();
    for codec in [
        Codec::None,
        #[cfg(feature = "gzip")]
        Codec::Gzip,
    ] {
        for magic in [Magic::V0, Magic::V1, Magic::V2] {
            let base = log.log_end_offset().get() + 1;
            let bytes = match magic {
                Magic::V2 => Draft::new(3).base(base).codec(codec).bytes(),
                _ => messages(magic, codec, &[(base, 1), (base + 1, 1), (base + 2, 1)]),
            };
            log.append_as_follower(bytes.freeze(), LeaderEpoch::new(0)).unwrap();
            all.extend(base..base + 3);
        }
        log.roll(None).unwrap();
    }
    for from in 0..=log.log_end_offset().get() {
        all.retain(|&offset| offset >= from);
        let mut reader = log.records(Offset::new(from), LogEnd).unwrap();
        assert_eq!((&rest(&mut reader), reader.next_offset()), (&all, log.log_end_offset()));
    }
}

#[test]
fn batches_may_straddle_or_exceed_the_buffer() {
    let log = Bench::new(&[]).open();
    for size in [100, 333, 70_000, 200, 300_000, 5000, 60_000, 100].repeat(3) {
        lead(&log, 2, 1, size);
    }
    assert_eq!(rest(&mut log.records(Offset::ZERO, LogEnd).unwrap()), Vec::from_iter(0..48));
}

#[test]
fn a_time_search_ignores_deleted_matches() {
    let log = Bench::new(&[]).open();
    Draft::new(2).times(&[90, 10]).lead(&log).unwrap();
    log.roll(None).unwrap();
    Draft::new(3).times(&[20, 50, 30]).lead(&log).unwrap();
    log.advance_high_watermark(Offset::new(5));
    log.increment_log_start_offset(Offset::new(1)).unwrap();
    let since = |time| rest(&mut log.records_since(Timestamp::new(time), LogEnd).unwrap());
    assert_eq!((since(50), since(51)), (vec![3, 4], vec![]));
}

#[test]
fn hides_markers_and_aborted_records() {
    let log = Bench::new(&[]).open();
    let send = |id, sequence| Draft::new(1).of(id, 0, sequence).transactional().lead(&log).unwrap();
    let end = |id, commit| {
        let marker = marker_bytes(log.log_end_offset().get(), (id, 0), commit, 0);
        log.append_as_follower(marker.freeze(), LeaderEpoch::new(0)).unwrap();
        log.advance_high_watermark(log.log_end_offset());
    };
    send(2, 0);
    send(1, 0);
    log.roll(None).unwrap();
    end(2, false);
    send(2, 1);
    end(2, true);
    let mut reader = log.records(Offset::ZERO, Committed).unwrap();
    assert!(rest(&mut reader).is_empty());
    send(2, 2);
    end(2, false);
    assert!(!reader.readable().wait_timeout(Duration::ZERO).unwrap());
    end(1, true);
    assert_eq!(rest(&mut reader), [1, 3]);
    assert_eq!(rest(&mut log.records(Offset::ZERO, Committed).unwrap()), [1, 3]);
    assert_eq!(rest(&mut log.records(Offset::ZERO, HighWatermark).unwrap()), [0, 1, 3, 5]);
}

#[test]
fn reports_truncation_after_regrowth_and_retention() {
    let log = Bench::new(&[]).open();
    let grow = || (log.log_end_offset().get()..6).for_each(|_| _ = lead(&log, 1, 1, 80));
    grow();
    let [mut first, mut second, mut last] = [0, 2, 4].map(|at| log.records(Offset::new(at), LogEnd).unwrap());
    for offset in [3, 2, 5] {
        log.truncate_to(Offset::new(offset)).unwrap();
        grow();
    }
    assert_eq!([resume_from(&mut last), resume_from(&mut last)], [2, 2]);
    last.seek(Offset::new(2)).unwrap();
    assert_eq!([rest(&mut last), rest(&mut second)], [[2, 3, 4, 5]; 2]);
    log.increment_log_start_offset(log.advance_high_watermark(Offset::new(3))).unwrap();
    assert_eq!(resume_from(&mut first), 3);
    log.truncate_fully_and_start_at(Offset::new(5), None).unwrap();
    grow();
    assert_eq!(resume_from(&mut last), 5);
}

#[test]
fn corruption_is_reported_with_its_position() {
    // The base offset, length, magic and value of the third batch.
    for (at, byte) in [(207, 0), (207, 9), (209, 1), (216, 9), (290, 0)] {
        let bench = Bench::new(&[]);
        let log = bench.open();
        (0..4).for_each(|_| _ = lead(&log, 1, 1, 100));
        let file = bench.backend.open(&bench.dir.join(name(0, "log")), OpenHow::Write).unwrap();
        file.write(at, Bytes::from(vec![byte]).into(), Through::No).result.unwrap();
        let items: Vec<_> = log.records(Offset::ZERO, LogEnd).unwrap().collect();
        let [Ok(_), Ok(_), Err(Error::Segment { source, .. })] = &items[..] else {
            panic!("{at}: {items:?}")
        };
        assert!(matches!(source, kseg_segment::Error::Corrupt { position: 200, .. }), "{source}");
    }
}

#[test]
fn a_high_watermark_inside_a_batch_does_not_spin_the_reader() {
    let log = Bench::new(&[]).open();
    lead(&log, 2, 1, 100);
    log.advance_high_watermark(Offset::new(1));
    let mut reader = log.records(Offset::ZERO, HighWatermark).unwrap();
    assert!(rest(&mut reader).is_empty());
    assert!(!reader.readable().wait_timeout(Duration::from_millis(1)).unwrap());
    log.advance_high_watermark(Offset::new(2));
    reader.readable().wait().unwrap();
    assert_eq!(rest(&mut reader), [0, 1]);
}

/// A waker that takes the writer lock, so it deadlocks if it is called under that lock.
struct Signal(Weak<Log>, Sender<()>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        if let Some(log) = self.0.upgrade() {
            log.producers();
        }
        self.1.send(()).unwrap();
    }
}

fn waiting(log: &Arc<Log>, offset: i64) -> (Readable, Receiver<()>) {
    let (mut readable, (sender, woken)) = (log.readable(Offset::new(offset), HighWatermark), unbounded());
    let waker = Waker::from(Arc::new(Signal(Arc::downgrade(log), sender)));
    assert!(matches!(Pin::new(&mut readable).poll(&mut Context::from_waker(&waker)), Poll::Pending));
    (readable, woken)
}

#[test]
fn wakes_exactly_the_waiters_whose_offset_is_readable() {
    let log = Arc::new(Bench::new(&[]).open());
    let waiters: Vec<_> = (0..100).map(|offset| waiting(&log, offset)).collect();
    lead(&log, 100, 1, 2000);
    log.advance_high_watermark(Offset::new(40));
    for (offset, (readable, woken)) in waiters.into_iter().enumerate() {
        assert_eq!(woken.try_recv().is_ok(), offset < 40);
        drop(readable);
        assert!(woken.try_recv().unwrap_err().is_disconnected(), "the waker was not dropped");
    }
    let (_readable, woken) = waiting(&log, 40);
    log.truncate_to(Offset::ZERO).unwrap();
    woken.try_recv().unwrap();
}

#[test]
fn close_abandon_and_drop_wake_waiters() {
    let ends: [fn(&mut Arc<Log>); 3] =
        [|log| log.close().unwrap(), |log| log.abandon(), |log| *log = Arc::new(Bench::new(&[]).open())];
    for end in ends {
        let mut log = Arc::new(Bench::new(&[]).open());
        let (readable, woken) = waiting(&log, 0);
        end(&mut log);
        woken.try_recv().unwrap();
        assert!(matches!(readable.wait(), Err(Error::Closed { .. })));
    }
}

#[test]
fn going_offline_wakes_the_waiters_of_every_log() {
    let backend = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
    let dir = LogDir::open_replica(std::path::Path::new("/data"), options(&Bench::on(backend.clone(), &[])))
        .unwrap();
    let logs = [0, 1].map(|index| dir.get_or_create(&TopicPartition::new("t", index), None).unwrap());
    let waiters = logs.each_ref().map(|log| waiting(log, 0));
    backend.inject(Fault::on(Call::Write).always().error(5));
    logs[0].append_as_follower(batch(1, 1, 100).freeze(), LeaderEpoch::new(0)).unwrap_err();
    for (readable, woken) in waiters {
        woken.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!(matches!(readable.wait(), Err(Error::Offline { .. })));
    }
}

/// Returns the offsets that the point read answers, after comparing each answer with the reader's.
fn point_reads(log: &Log) -> Vec<i64> {
    point_reads_like(log, log)
}

/// Works like [`point_reads`] with a reader of `intact`. A reader of `log` can stop at damage that the point read does not cover.
fn point_reads_like(log: &Log, intact: &Log) -> Vec<i64> {
    let (mut buffer, mut scratch) = (Vec::new(), Vec::new());
    let answered = |&offset: &i64| {
        let offset = Offset::new(offset);
        let Some(record) = log.try_record_at(offset, &mut buffer, &mut scratch) else { return false };
        assert_eq!(intact.records(offset, Committed).unwrap().next().unwrap().unwrap(), record.into());
        true
    };
    let offsets = (-1..log.log_end_offset().get() + 2).filter(answered).collect();
    assert!(buffer.capacity() <= 256 << 10);
    offsets
}

#[test]
fn point_reads_respect_gaps_bounds_transactions_and_truncation() {
    let log = Bench::new(&[]).open();
    for size in [100, 9000, 9000, 200, 5000, 100, 20_000, 100] {
        lead(&log, 2, 1, size);
    }
    log.advance_high_watermark(Offset::new(15));
    assert_eq!(point_reads(&log), Vec::from_iter(0..14));
    log.truncate_to(Offset::new(4)).unwrap();
    let follow = |bytes: Bytes| log.append_as_follower(bytes, LeaderEpoch::new(0)).unwrap();
    let codec = if cfg!(feature = "gzip") { Codec::Gzip } else { Codec::None };
    follow(Draft::new(2).base(6).codec(codec).bytes().freeze());
    Draft::new(1).of(1, 0, 0).transactional().lead(&log).unwrap();
    lead(&log, 1, 1, 100);
    log.advance_high_watermark(log.log_end_offset());
    log.increment_log_start_offset(Offset::new(1)).unwrap();
    assert_eq!(point_reads(&log), [1, 2, 3, 6, 7]);
    follow(marker_bytes(10, (1, 0), false, 0).freeze());
    log.roll(None).unwrap();
    lead(&log, 1, 1, 300_000);
    log.advance_high_watermark(log.log_end_offset());
    assert_eq!(point_reads(&log), [1, 2, 3, 6, 7, 9]);
    log.close().unwrap();
    assert!(point_reads(&log).is_empty());
}

#[test]
fn point_reads_of_damaged_files_return_only_the_original_records() {
    let intact = Bench::new(&[]).open();
    (0..8).for_each(|time| _ = lead(&intact, 2, time, 100));
    intact.advance_high_watermark(intact.log_end_offset());

    for (extension, positions) in [("log", 200..400), ("index", 0..24)] {
        for (at, mask) in some(24, positions.flat_map(|at| [(at, 1), (at, 4), (at, 0x80)])) {
            let bench = Bench::new(&[("index.interval.bytes", "150"), ("segment.index.bytes", "120")]);
            let log = bench.open();
            (0..8).for_each(|time| _ = lead(&log, 2, time, 100));
            log.advance_high_watermark(log.log_end_offset());
            let file = bench.backend.open(&bench.dir.join(name(0, extension)), OpenHow::Write).unwrap();
            let mut byte = [0];
            file.read_at(&mut byte, at).unwrap();
            file.write(at, Bytes::from(vec![byte[0] ^ mask]).into(), Through::No).result.unwrap();
            assert!(point_reads_like(&log, &intact).len() >= 2, "{extension} {at} {mask}");
        }
    }
}

#[test]
fn a_search_by_time_continues_after_concurrent_retention() {
    let armed = Arc::new(Mutex::new(None::<Arc<Log>>));
    let trigger = armed.clone();
    let backend = Watched::new(kseg_io_backends::open("memory").unwrap(), move |moment, call, _| {
        let log = trigger.lock().unwrap().take_if(|_| (moment, call) == (Moment::Done, Call::Read));
        log.into_iter().for_each(|log| _ = log.increment_log_start_offset(Offset::new(2)).unwrap());
    });
    let log = Arc::new(Bench::on(Arc::new(backend), &[]).open());
    (0..3).for_each(|_| _ = lead(&log, 1, 1, 100));
    log.advance_high_watermark(Offset::new(3));
    *armed.lock().unwrap() = Some(log.clone());
    assert_eq!(rest(&mut log.records_since(Timestamp::new(0), LogEnd).unwrap()), [2]);
}

#[test]
fn a_failed_full_truncation_does_not_overtake_new_readers() {
    let backend = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
    let log = Bench::on(backend.clone(), &[]).open();
    (0..3).for_each(|_| _ = lead(&log, 1, 1, 100));
    backend.inject(Fault::on(Call::Open).role("log").error(Fault::ENOSPC));
    log.truncate_fully_and_start_at(Offset::new(9), None).unwrap_err();
    assert_eq!(rest(&mut log.records(Offset::new(1), LogEnd).unwrap()), [1, 2]);
}
