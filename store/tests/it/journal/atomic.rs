//! `LogDir::commit_atomically`: the buffered records of several logs are appended all or none.

use std::sync::Arc;

use kseg_format::{Batches, Codec, LeaderEpoch, Timestamp};
use kseg_io_backends::{Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_log::append::WriterOptions;
use kseg_log::{BatchWriter, Error, Isolation, Log, LogDir, LogDirOptions, Offset, Result, TopicPartition};

use super::dir::{append, create, log, open, tags};
use super::{ROOT, losses};
use crate::sweep::{simulated_disk, sweep};

/// Returns a writer with one buffered record.
fn writer_with(log: &Arc<Log>, options: WriterOptions, value: &[u8]) -> BatchWriter {
    let mut writer = BatchWriter::new(log.clone(), options);
    assert!(writer.try_buffer(Some(Timestamp::new(1)), Some(b"key"), Some(value), &[]).unwrap());
    writer
}

fn writer(log: &Arc<Log>, tag: u8) -> BatchWriter {
    writer_with(log, WriterOptions::default(), &[tag; 600])
}

/// Commits `writers`, and clears them as the documentation requires.
fn commit(dir: &LogDir, logs: &[&Log], mut writers: Vec<BatchWriter>) -> Result<()> {
    let result = dir.commit_atomically(logs, &mut Vec::from_iter(&mut writers));
    if result.is_ok() {
        assert!(writers.iter().all(|writer| writer.waiting() == 0));
    }
    writers.iter_mut().for_each(BatchWriter::clear);
    result
}

fn transfer(dir: &LogDir, logs: &[Arc<Log>; 2], tag: u8) -> Result<()> {
    commit(dir, &[], vec![writer(&logs[1], tag), writer(&logs[0], tag)])
}

fn tags_after(disk: &PowerLoss, loss: Loss) -> [Vec<u8>; 2] {
    let dir = open(Arc::new(disk.after(loss))).unwrap();
    [0, 1].map(|index| tags(&log(&dir, index).unwrap()))
}

#[test]
fn one_sync_covers_the_writers_and_all_earlier_records() {
    let disk = Arc::new(PowerLoss::new());
    let metered = Arc::new(Metered::new(disk.clone()));
    let dir = open(metered.clone()).unwrap();
    let logs = create(&dir);
    transfer(&dir, &logs, 1).unwrap();
    append(&logs[0], 2..3).unwrap();
    append(&logs[1], 2..3).unwrap();

    metered.reset();
    commit(&dir, &[&logs[1], &logs[0]], vec![writer(&logs[0], 3), writer(&logs[0], 4)]).unwrap();

    let tallies = metered.tallies().into_iter();
    let syncs = tallies.filter(|((call, _), _)| matches!(call, Call::Flush | Call::SyncDir));
    assert_eq!(syncs.map(|(_, tally)| tally.calls).sum::<u64>(), 1);
    assert_eq!(metered.calls(Call::Write, "log").calls, 1);
    assert_eq!([tags(&logs[0]), tags(&logs[1])], [vec![1, 2, 3, 4], vec![1, 2]]);
    assert_eq!(logs.each_ref().map(|log| log.durable_offset().get()), [4, 2]);
    assert_eq!(tags_after(&disk, Loss::Everything), [vec![1, 2, 3, 4], vec![1, 2]]);
}

#[test]
fn the_caller_keeps_control_of_the_high_watermark() {
    let dir = open(Arc::new(PowerLoss::new())).unwrap();
    let logs = create(&dir);

    transfer(&dir, &logs, 1).unwrap();
    dir.checkpoint_journal().unwrap();

    assert_eq!((logs[0].log_end_offset().get(), logs[0].high_watermark().get()), (1, 0));
}

#[test]
fn batches_get_the_epoch_of_their_writer_and_the_codec_of_their_topic() {
    let dir = open(Arc::new(PowerLoss::new())).unwrap();
    dir.create_topic("t", 1, [("compression.type", "lz4")]).unwrap();
    let log = log(&dir, 0).unwrap();
    let options = WriterOptions { leader_epoch: Some(LeaderEpoch::new(7)), ..WriterOptions::default() };

    commit(&dir, &[], vec![writer_with(&log, options, &[1; 600])]).unwrap();

    let region = log.read(Offset::ZERO, 1 << 20, Isolation::LogEnd, true).unwrap().region.unwrap();
    let bytes = region.to_bytes().unwrap();
    let batch = Batches::new(&bytes).next().unwrap().unwrap();
    assert_eq!((batch.leader_epoch(), batch.codec().ok()), (Some(LeaderEpoch::new(7)), Some(Codec::Lz4)));
    assert_eq!(log.latest_epoch(), Some(LeaderEpoch::new(7)));
}

#[test]
fn batches_that_exceed_a_segment_are_spread_over_several() {
    let disk = Arc::new(PowerLoss::new());
    let metered = Arc::new(Metered::new(disk.clone()));
    let dir = open(metered.clone()).unwrap();
    dir.create_topic("t", 2, [("retention.ms", "-1"), ("segment.bytes", "1048576")]).unwrap();
    let first = log(&dir, 0).unwrap();
    let large = |tag: u8| writer_with(&first, WriterOptions::default(), &vec![tag; 400 << 10]);

    commit(&dir, &[], (1..=5).map(large).collect()).unwrap();

    assert_eq!((first.segment_count(), metered.calls(Call::Write, "log").calls), (3, 3));
    assert_eq!(tags_after(&disk, Loss::Everything), [vec![1, 2, 3, 4, 5], vec![]]);
}

#[test]
fn an_oversized_commit_appends_nothing() {
    let dir = open(Arc::new(PowerLoss::new())).unwrap();
    let logs = create(&dir);
    let value = vec![1; 1_000_000];
    let large = |index: usize| writer_with(&logs[index % 2], WriterOptions::default(), &value);

    let error = commit(&dir, &[], (0..17).map(large).collect()).unwrap_err();

    assert!(matches!(error, Error::RecordSetTooLarge { .. }), "{error}");
    assert_eq!([tags(&logs[0]), tags(&logs[1])], [[0_u8; 0]; 2]);
    commit(&dir, &[], (0..11).map(large).collect()).unwrap();
}

#[test]
fn a_journal_a_topic_id_and_the_same_directory_are_required() {
    let is_refused = |result: Result<()>, reason: &str| match result {
        Err(Error::InvalidArgument { what }) => what.contains(reason),
        _ => false,
    };
    let plain = LogDir::open_replica(ROOT, LogDirOptions::new(crate::topics::memory())).unwrap();
    let foreign = create(&plain);
    let dir = open(Arc::new(PowerLoss::new())).unwrap();
    let logs = create(&dir);
    let without_id = dir.get_or_create(&TopicPartition::new("u", 0), None).unwrap();

    assert!(is_refused(transfer(&plain, &foreign, 1), "requires the journal"));
    assert!(is_refused(commit(&dir, &[&foreign[1]], vec![writer(&logs[0], 1)]), "is not a log of"));
    assert!(is_refused(commit(&dir, &[], vec![writer(&logs[0], 1), writer(&without_id, 1)]), "topic id"));
    assert_eq!([tags(&logs[0]), tags(&without_id)], [[0_u8; 0]; 2]);

    // A log without an id may take part with earlier records.
    append(&without_id, 1..2).unwrap();
    commit(&dir, &[&without_id], vec![writer(&logs[0], 1)]).unwrap();
    assert_eq!((tags(&logs[0]), without_id.recovery_point().get()), (vec![1], 1));
}

#[test]
fn a_closed_log_fails_the_whole_commit() {
    let dir = open(Arc::new(PowerLoss::new())).unwrap();
    let logs = create(&dir);
    let writers = vec![writer(&logs[0], 1), writer(&logs[1], 1)];
    assert!(matches!(logs[1].close(), Err(Error::Unflushed { .. })));

    let error = commit(&dir, &[], writers).unwrap_err();

    assert!(matches!(error, Error::Closed { .. }), "{error}");
    assert!(tags(&logs[0]).is_empty());
}

#[test]
fn a_full_disk_appends_nothing_and_the_next_commit_works() {
    let disk = Arc::new(PowerLoss::new());
    let backend = Arc::new(Faulty::new(disk.clone()));
    let dir = open(backend.clone()).unwrap();
    let logs = create(&dir);
    transfer(&dir, &logs, 1).unwrap();

    backend.inject(Fault::on(Call::Write).always().error(Fault::ENOSPC));
    transfer(&dir, &logs, 2).unwrap_err();
    backend.clear();
    transfer(&dir, &logs, 3).unwrap();

    assert_eq!(tags_after(&disk, Loss::Everything), [[1, 3], [1, 3]]);
}

#[test]
fn a_segment_that_fails_after_the_entry_is_completed_by_the_replay() {
    let disk = Arc::new(PowerLoss::new());
    let backend = Arc::new(Faulty::new(disk.clone()));
    let dir = open(backend.clone()).unwrap();
    let logs = create(&dir);
    transfer(&dir, &logs, 1).unwrap();

    backend.inject(Fault::on(Call::Write).under(logs[1].dir()).always().error(Fault::ENOSPC));
    let error = transfer(&dir, &logs, 2).unwrap_err();

    assert!(matches!(error, Error::Offline { .. }), "{error}");
    assert!(dir.checkpoint_journal().is_err());
    assert_eq!(tags_after(&disk, Loss::Everything), [[1, 2], [1, 2]]);
}

#[test]
fn power_loss_at_any_call_keeps_each_commit_whole() {
    sweep(0.., 2, |call| {
        let disk = Arc::new(simulated_disk());
        let dir = open(disk.clone()).unwrap();
        let logs = create(&dir);

        disk.cut_at(disk.calls() + call);
        let step =
            |tag: &u8| transfer(&dir, &logs, *tag).is_ok() && (*tag != 3 || logs[0].roll(None).is_ok());
        let acknowledged = (1..=8).take_while(step).count();

        for loss in losses(call) {
            let [first, second] = tags_after(&disk, loss);
            assert_eq!(first, second, "{loss:?} at call {call}");
            assert_eq!(first, Vec::from_iter(1..=first.len() as u8), "{loss:?} at call {call}");
            assert!((acknowledged..=acknowledged + 1).contains(&first.len()), "{loss:?} at call {call}");
        }
        assert!(disk.is_off() || (acknowledged == 8 && call > 40), "only {call} calls");
        disk.is_off()
    });
}
