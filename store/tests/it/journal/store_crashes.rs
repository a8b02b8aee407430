//! Interrupts a store with several partitions during commits, rolls, retention, compaction, position saves and the
//! deletion of a topic.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kseg_io_backends::{Backend, PowerLoss};
use kseg_store::{Ack, Partition, Record, Result, Store, TopicConfig};

use super::{ROOT, SMALL, has_journal, losses};
use crate::sample::size;
use crate::sweep::{simulated_disk, sweep_copies};
use crate::topics::{DAY, builder};

/// The number of leading records that are old enough for retention, and that fill the first segment.
const OLD: u64 = 2;
const EXPIRING: usize = 0;
const COMPACTED: usize = 1;
const RECREATED: usize = 2;
const TOPICS: [&str; 3] = ["expiring", "compacted", "recreated"];

#[derive(Clone, Debug, Default)]
struct Expected {
    /// The number of times that the topic was deleted. It is part of each value.
    deletions: u8,
    /// Whether a deletion has started and not returned.
    deleting: bool,
    attempted: u64,
    acknowledged: u64,
    /// The offsets that retention or compaction is known to have removed.
    removed: BTreeSet<u64>,
    /// The last position that was saved, and the last one attempted.
    positions: [Option<u64>; 2],
}

type History = [Expected; 3];

fn open(disk: Arc<dyn Backend>) -> Result<Store> {
    builder(disk).journal_size(SMALL).open(ROOT)
}

fn partition(store: &Store, topic: usize) -> Result<Partition> {
    let config = TopicConfig::new().set("segment.index.bytes", 120);
    let config = match topic {
        EXPIRING => config.retention(20 * DAY),
        COMPACTED => config.compacted(true),
        _ => config,
    };
    store.topic_with(TOPICS[topic], config)?.partition(0)
}

fn value(topic: usize, expected: &Expected, offset: u64) -> String {
    format!("{topic}{}{offset:02}", expected.deletions).repeat(150)
}

fn commit(store: &Store, history: &mut History) -> Result<()> {
    let partitions = (0..3).map(|topic| partition(store, topic)).collect::<Result<Vec<_>>>()?;
    let mut acks = Vec::new();
    for (topic, expected) in history.iter_mut().enumerate() {
        let age = if expected.attempted < OLD { 30 * DAY } else { Duration::ZERO };
        let record = Record::new(value(topic, expected, expected.attempted)).key("key");
        acks.push(partitions[topic].append(record.timestamp(SystemTime::now() - age)));
        expected.attempted += 1;
    }
    let results: Vec<_> = acks.into_iter().map(|ack| ack.and_then(Ack::wait)).collect();
    for (offset, expected) in results.iter().zip(history) {
        if let Ok(offset) = offset {
            assert_eq!(offset + 1, expected.attempted);
            expected.acknowledged = expected.attempted;
        }
    }
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Returns the offsets below the end that have no record, and checks the values of the others.
fn missing(partition: &Partition, topic: usize, expected: &Expected) -> Result<BTreeSet<u64>> {
    let mut missing: BTreeSet<_> = (0..partition.end_offset()).collect();
    for record in partition.read_all()? {
        let record = record?;
        assert_eq!(record.value(), Some(value(topic, expected, record.offset()).as_bytes()), "{expected:?}");
        assert!(missing.remove(&record.offset()));
    }
    Ok(missing)
}

fn workload(store: &Store, history: &mut History) -> Result<()> {
    (0..5).try_for_each(|_| commit(store, history))?;
    for topic in [EXPIRING, RECREATED] {
        history[topic].positions[1] = Some(5);
        partition(store, topic)?.save_position("consumer", 5)?;
        history[topic].positions[0] = Some(5);
    }
    commit(store, history)?;
    store.run_maintenance()?;
    for topic in [EXPIRING, COMPACTED] {
        history[topic].removed = missing(&partition(store, topic)?, topic, &history[topic])?;
    }
    commit(store, history)?;
    history[RECREATED].deleting = true;
    store.delete_topic(TOPICS[RECREATED])?;
    history[RECREATED] = Expected { deletions: 1, ..Expected::default() };
    commit(store, history)?;
    store.close()
}

/// Opens the store, checks it against `history`, and requires the same contents from then on.
fn recover(disk: &Arc<PowerLoss>, history: &mut History, case: &str) -> Store {
    let case = format!("{case}, {history:?}");
    let store = open(disk.clone()).expect(&case);
    // A frame that a power loss tore looks like a damaged one.
    let is_alarm =
        |line: &String| line.contains("journal") && !line.contains("dropped the invalid last frame");
    assert!(!store.recovery().warnings.iter().any(is_alarm), "{}: {case}", store.recovery());
    for (topic, expected) in history.iter_mut().enumerate() {
        if expected.deleting && !store.topics().iter().any(|name| name == TOPICS[topic]) {
            *expected = Expected { deletions: 1, ..Expected::default() };
        }
        let partition = partition(&store, topic).expect(&case);
        let (end, missing) = (partition.end_offset(), missing(&partition, topic, expected).expect(&case));
        assert!((expected.acknowledged..=expected.attempted).contains(&end), "{topic} ends at {end}: {case}");
        let removable = [OLD, end.saturating_sub(1), 0][topic];
        assert!(missing.iter().all(|&offset| offset < removable), "{topic} lost {missing:?}: {case}");
        assert!(missing.is_superset(&expected.removed), "{topic} lacks only {missing:?}: {case}");
        let position = partition.position("consumer").expect(&case);
        assert!(expected.positions.contains(&position), "{topic} is at {position:?}: {case}");
        (expected.acknowledged, expected.attempted, expected.positions) = (end, end, [position; 2]);
    }
    store
}

/// Returns a closed store with the empty topics.
fn template() -> Arc<PowerLoss> {
    let disk = Arc::new(simulated_disk());
    recover(&disk, &mut History::default(), "new").close().unwrap();
    disk
}

#[test]
fn power_loss_at_any_call_keeps_acknowledged_records_and_deletions() {
    let (template, mut replays) = (template(), 0);
    sweep_copies(&template, 5, |disk, call| {
        let mut history = History::default();
        let store = open(disk.clone()).unwrap();
        disk.cut_at(disk.calls() + call);
        let result = workload(&store, &mut history);
        drop(store);
        for loss in losses(call) {
            let restarted = Arc::new(disk.after(loss));
            replays += u32::from(has_journal(&*restarted));
            recover(&restarted, &mut history.clone(), &format!("{loss:?} at call {call}"));
        }
        if !disk.is_off() {
            result.unwrap();
            assert!(history[..2].iter().all(|topic| !topic.removed.is_empty()), "{history:?}");
            return false;
        }
        true
    });
    assert!(replays > size(0, 20), "only {replays} replays");
}
