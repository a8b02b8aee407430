//! Interrupts a workload at every modifying backend call, and checks what the reopened store contains.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::custom::AppendPlan;
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_store::{Durability, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use crate::losses::remove_evidence;
use crate::sweep::{QUEUED, imitation, simulated_disk, sweep};
use crate::topics::{settle, with_fixed_schedule};

const TOPIC: &str = "events";
const CONSUMER: &str = "consumer";

/// The progress of a workload.
#[derive(Debug, Default, Clone)]
struct History {
    created: bool,
    /// The end offset of each attempted append.
    ends: Vec<u64>,
    /// The end of the records that were acknowledged or read.
    durable: u64,
    /// The last position that was acknowledged or read.
    position: Option<u64>,
    attempted_position: Option<u64>,
}

fn open(disk: &Arc<PowerLoss>) -> Result<Store> {
    // Separate batches make the segments roll at fixed offsets.
    crate::topics::builder(disk.clone()).batch_size(1).open("/parent/store")
}

/// Opens a store whose commits write and sync their segments.
fn open_without_journal(disk: &Arc<PowerLoss>) -> Partition {
    let store = crate::topics::builder(disk.clone()).journal_size(0).open("/parent/store").unwrap();
    store.topic_with(TOPIC, defaults()).unwrap().partition(0).unwrap()
}

/// Returns a value that spans sectors, so that its write can be torn.
fn value(offset: u64) -> String {
    format!("{offset:04}").repeat(150)
}

/// Returns records three days apart, so that segments roll at the default age of seven days.
fn record(offset: u64) -> Record<'static> {
    Record::new(value(offset)).timestamp(UNIX_EPOCH + Duration::from_secs((offset + 1) * 3 * 86_400))
}

/// Checks each visible record and advances `end` past it.
fn read(partition: &Partition, end: &mut u64) -> Result<()> {
    for (offset, record) in (0..).zip(partition.read_all()?) {
        let record = record?;
        assert_eq!((record.offset(), record.value()), (offset, Some(value(offset).as_bytes())));
        *end = (offset + 1).max(*end);
    }
    Ok(())
}

/// Creates a store, writes to it and closes it, then does the same with the existing store.
fn workload(disk: &Arc<PowerLoss>, history: &mut History) -> Result<()> {
    for counts in [&[1, 3, 1][..], &[2]] {
        let store = open(disk)?;
        let partition = store.topic_with(TOPIC, defaults())?.partition(0)?;
        history.created = true;
        for &count in counts {
            let (first, end) = (history.durable, history.durable + count);
            history.ends.push(end);
            let ack = match count {
                1 => partition.append(record(first))?,
                _ => partition.append_all((first..end).map(record))?,
            };
            let acknowledged = ack.wait();
            // Reads fail without power, but the end offset still shows what a reader could have seen.
            history.durable = history.durable.max(partition.end_offset());
            assert_eq!(acknowledged?, first);
            assert_eq!(history.durable, end, "acknowledged records are hidden");
            history.attempted_position = Some(end);
            partition.save_position(CONSUMER, end)?;
            history.position = Some(end);
        }
        store.close()?;
    }
    Ok(())
}

/// Opens the store, checks it against `history`, and adds what it read to `history`.
fn recover(disk: &Arc<PowerLoss>, history: &mut History, case: &str) -> Partition {
    let case = format!("{case}, {history:?}");
    let store = open(disk).expect(&case);
    assert!(!history.created || store.topics().len() == 1, "the topic is lost: {case}");
    let topic = store.topic_with(TOPIC, defaults()).expect(&case);
    assert_eq!(topic.kafka_config()["retention.ms"], "-1", "{case}");
    let partition = topic.partition(0).expect(&case);

    let mut end = 0;
    read(&partition, &mut end).expect(&case);
    assert!(end >= history.durable, "only {end} records are visible: {case}");
    assert!(end == 0 || history.ends.contains(&end), "an atomic append is split at {end}: {case}");
    assert_eq!(partition.end_offset(), end, "{case}");
    let position = partition.position(CONSUMER).expect(&case);
    assert!([history.position, history.attempted_position].contains(&position), "{position:?}: {case}");
    (history.created, history.durable, history.position) = (true, end, position);
    partition
}

fn append_next(partition: &Partition, history: &mut History, case: &str) {
    let ack = partition.append(record(history.durable)).expect(case);
    assert_eq!(ack.wait().expect(case), history.durable, "{case}");
    history.durable += 1;
    history.ends.push(history.durable);
}

/// Calls `check` with the disk as the workload left it after each number of calls, up to a complete run.
fn at_every_call(check: fn(&Arc<PowerLoss>, History, u64)) {
    sweep(0.., 10, |call| {
        let disk = Arc::new(simulated_disk());
        disk.cut_at(call);
        let mut history = History::default();
        let result = workload(&disk, &mut history);
        if !disk.is_off() {
            result.expect("the uninterrupted workload");
            let files = disk.names().list(format!("/parent/store/{TOPIC}-0").as_ref()).unwrap();
            assert_eq!(files.iter().filter(|file| file.name.to_string_lossy().ends_with(".log")).count(), 3);
            check(&disk, history, call);
            return false;
        }
        check(&disk, history, call);
        true
    });
}

fn lose_power(disk: &Arc<PowerLoss>, history: History, call: u64) {
    for loss in crate::journal::losses(call) {
        let (case, mut history) = (format!("{loss:?} lost at call {call}"), history.clone());
        let partition = recover(&Arc::new(disk.after(loss)), &mut history, &case);
        append_next(&partition, &mut history, &case);
    }
}

/// Restarts with the unsynced changes still in the page cache, then loses power after a read and after an append.
fn crash_then_lose_power(disk: &Arc<PowerLoss>, mut history: History, call: u64) {
    disk.cut_at(u64::MAX);
    let case = format!("crash at call {call}");
    let partition = recover(disk, &mut history, &case);
    let restart = || Arc::new(disk.after(Loss::Everything));
    recover(&restart(), &mut history.clone(), &format!("{case}, read, power loss"));
    append_next(&partition, &mut history, &case);
    recover(&restart(), &mut history, &format!("{case}, append, power loss"));
}

/// Returns the default settings with small index files, because the simulated disk copies their unused space.
fn defaults() -> TopicConfig {
    TopicConfig::new().set("segment.index.bytes", 120)
}

/// Returns whether the first segment ends in zeroed space.
fn has_zero_tail(disk: &PowerLoss) -> bool {
    let path = format!("/parent/store/{TOPIC}-0/{:020}.log", 0);
    let bytes = disk.names().read(path.as_ref(), 1 << 20).unwrap().unwrap();
    bytes.ends_with(&[0; 64])
}

/// Interrupts each call while a segment is zeroed, overwritten, and then sealed with all its records durable.
fn at_every_zeroed_call(plan: AppendPlan, check: fn(&Arc<PowerLoss>, History, u64)) {
    sweep(0.., 2, |call| {
        let disk = Arc::new(PowerLoss::with_plan(plan));
        let partition = open_without_journal(&disk);
        let mut history = History { created: true, ..History::default() };
        let result: Result<()> = (0..13).try_for_each(|offset| {
            if offset == 8 {
                disk.cut_at(disk.calls() + call);
            }
            if offset > 8 && !disk.is_off() {
                assert_eq!(has_zero_tail(&disk.after(Loss::Nothing)), offset <= 11, "offset {offset}");
            }
            history.ends.push(offset + 1);
            let time = UNIX_EPOCH + Duration::from_secs(if offset < 11 { 1 } else { 30 * 86_400 });
            partition.append(record(offset).timestamp(time))?.wait()?;
            history.durable += 1;
            Ok(())
        });
        assert!(result.is_ok() || disk.is_off(), "{result:?}");
        disk.cut_at(0);
        drop(partition);
        let restarted = Arc::new(disk.after(Loss::Everything));
        assert_eq!(open(&restarted).unwrap().recovery().to_string(), "", "call {call}");
        assert!(!has_zero_tail(&restarted), "call {call}");
        check(&disk, history, call);
        if result.is_ok() {
            return false;
        }
        true
    });
}

#[test]
fn zeroed_space_loses_no_acknowledged_records() {
    let mut plan = AppendPlan::PLAIN;
    plan.zeroed_auto = true;
    at_every_zeroed_call(plan, |disk, history, call| {
        for seed in 0..3 {
            lose_power(disk, history.clone(), call + 1000 * seed);
        }
        crash_then_lose_power(disk, history, call);
    });
}

#[test]
fn a_preallocated_segment_is_trimmed_durably_before_the_next_one_is_used() {
    let disk = Arc::new(PowerLoss::new());
    let config = defaults().segment_bytes(1 << 20).set("preallocate", true);
    let partition = open(&disk).unwrap().topic_with(TOPIC, config).unwrap().partition(0).unwrap();
    let mut history = History::default();
    for _ in 0..4 {
        append_next(&partition, &mut history, "before the power loss");
        partition.flush().unwrap();
    }
    recover(&Arc::new(disk.after(Loss::Everything)), &mut history, "after a roll");
}

#[test]
fn a_batch_after_a_lost_write_never_reappears() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let mut history = History::default();
        let partition = open_without_journal(&disk);
        for _ in 0..2 {
            append_next(&partition, &mut history, "new");
        }
        // Only the second of two writes into zeroed space reached the disk.
        let torn = disk.after(Loss::Nothing);
        let path = format!("/parent/store/{TOPIC}-0/{:020}.log", 0);
        let mut bytes = torn.names().read(path.as_ref(), 1 << 20).unwrap().unwrap();
        let batch_len = bytes.len() / 2;
        bytes[..batch_len].fill(0);
        torn.names().write(path.as_ref(), &bytes, true).unwrap();

        // Neither write was synced, so no manifest lists them.
        remove_evidence(&torn, "/parent/store");

        // Fill the hole exactly, and lose power directly after that write.
        let contents = |disk: PowerLoss| disk.names().read(path.as_ref(), 1 << 20).unwrap().unwrap();
        let refilled = (1..100).find_map(|calls| {
            let disk = Arc::new(torn.after(Loss::Nothing));
            let partition = open_without_journal(&disk);
            assert_eq!(partition.end_offset(), 0);
            settle();
            disk.cut_at(disk.calls() + calls);
            partition.append(record(0)).and_then(|ack| ack.wait()).unwrap_err();
            (!contents(disk.after(Loss::Nothing)).is_empty()).then_some(disk)
        });
        let disk = refilled.unwrap();
        let lengths = (0..48).map(|seed| contents(disk.after(Loss::Random(seed))).len());
        assert_eq!(lengths.max(), Some(batch_len));
    });
}

#[test]
fn records_read_after_a_crash_survive_power_loss() {
    at_every_call(crash_then_lose_power);
}

#[test]
fn a_store_reopens_if_the_blocks_of_a_failed_sync_are_unreadable() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let partition = |store: &Store| store.topic(TOPIC).unwrap().partition(0).unwrap();
        let values = ["before".to_owned(), "x".repeat(10_000), "after".to_owned()];
        let append =
            |store: &Store, n: usize| partition(store).append(Record::new(&values[n])).unwrap().wait();
        let store = open(&disk).unwrap();
        append(&store, 0).unwrap();
        settle();
        disk.fail_sync(1);
        append(&store, 1).unwrap_err();
        store.close().unwrap_err();
        drop(store);

        let store = open(&disk).unwrap();
        assert_eq!(append(&store, 2).unwrap(), 2);
        let store = open(&Arc::new(disk.after(Loss::Everything))).unwrap();
        let records = partition(&store).read_all().unwrap();
        let stored: Vec<_> = records.map(|record| record.unwrap().value().unwrap().to_vec()).collect();
        assert_eq!(stored, values.map(String::into_bytes));
    });
}

#[test]
fn a_checkpoint_never_passes_an_unsynced_index_or_snapshot() {
    for durability in [Durability::Sync, Durability::Buffered] {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk).unwrap();
        let config = defaults().set("index.interval.bytes", 1).durability(durability);
        let partition = store.topic_with(TOPIC, config).unwrap().partition(0).unwrap();
        for offset in 0..8 {
            partition.append(record(offset)).unwrap().wait().unwrap();
        }
        partition.flush_to_segments().unwrap();

        // Before the checkpoint of the recovery points, an open rebuilds the indexes.
        let rebuilt = Arc::new(disk.after(Loss::Everything));
        let reopened = open(&rebuilt).unwrap();
        assert_eq!(reopened.topic(TOPIC).unwrap().partition(0).unwrap().end_offset(), 8);
        store.run_maintenance().unwrap();
        let restarted = disk.after(Loss::Everything);

        let sealed = [0, 3]
            .into_iter()
            .flat_map(|base| [(base, "index"), (base, "timeindex"), (base + 3, "snapshot")]);
        for (base, kind) in sealed {
            let path = format!("/parent/store/{TOPIC}-0/{base:020}.{kind}");
            let read = |disk: &PowerLoss| disk.names().read(path.as_ref(), 1 << 20).unwrap().unwrap();
            assert!(!read(&disk).is_empty(), "{path}");
            assert_eq!(read(&rebuilt), read(&disk), "{path} with {durability:?}");
            assert_eq!(read(&restarted), read(&disk), "{path} with {durability:?}");
        }
    }
}

#[test]
fn power_loss_during_a_roll_leaves_no_gap() {
    sweep(0.., 1, |call| {
        let disk = Arc::new(simulated_disk());
        let config = defaults().durability(Durability::Buffered);
        let partition = open(&disk).unwrap().topic_with(TOPIC, config).unwrap().partition(0).unwrap();
        let append = |offset| partition.append(record(offset))?.wait().map(drop);
        (0..3).try_for_each(append).unwrap();
        disk.cut_at(disk.calls() + call);
        let rolled = append(3);
        disk.cut_at(0);
        for loss in (0..8).map(|seed| Loss::Random(8 * call + seed)) {
            let mut history = History { created: true, ends: vec![1, 2, 3, 4], ..History::default() };
            recover(&Arc::new(disk.after(loss)), &mut history, &format!("{loss:?} lost at call {call}"));
        }
        if rolled.is_ok() {
            assert!(call > 3, "the log did not roll");
            return false;
        }
        true
    });
}

#[test]
fn a_disk_that_fills_up_stores_exactly_the_acknowledged_records() {
    for spec in QUEUED {
        for durability in [Durability::Buffered, Durability::Sync] {
            sweep(0.., 24, |call| fill_up(spec, durability, call));
        }
    }
}

/// Appends to a disk that is full from `call` on. Returns whether the appends made that many calls.
fn fill_up(spec: &str, durability: Durability, call: u64) -> bool {
    let case = format!("{spec}, {durability:?}, full from call {call}");
    let disk = Arc::new(imitation(spec, call));
    let store = crate::topics::builder(disk.clone()).journal_size(0).open("/parent/store").unwrap();
    let partition = crate::topics::first(&store, TOPIC, defaults().durability(durability));
    let full_at = disk.calls() + call;
    disk.fill_at(full_at);

    let mut end = 0;
    for count in [1, 1, 8, 1, 3, 1] {
        match partition.append_all((end..end + count).map(record)).and_then(|ack| ack.wait()) {
            Ok(first) => {
                assert_eq!(first, end, "{case}");
                end += count;
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::DiskFull, "{case}: {error}"),
        }
    }
    let was_full = disk.calls() > full_at;
    store.close().expect(&case);

    let mut history = History { created: true, ends: vec![end], durable: end, ..History::default() };
    recover(&Arc::new(disk.after(Loss::Everything)), &mut history, &case);
    was_full
}
