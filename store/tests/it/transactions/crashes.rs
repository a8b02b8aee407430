//! A processor that is killed, and a replay that is interrupted.

use std::env;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::Loss;
use kseg_store::{Durability, Partition, Record, Result, Store, TopicConfig};

use super::values;
use crate::kill::{CHILD, run_and_kill, start_child};
use crate::real_store;
use crate::sample::{share, size};
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{builder, settle, with_fixed_schedule};

fn topics(store: &Store) -> Result<[Partition; 3]> {
    // Small indexes make the segments roll.
    let config = TopicConfig::new().set("segment.index.bytes", 48).set("index.interval.bytes", 200);
    let input = store.topic_with("input", TopicConfig::new().durability(Durability::Buffered))?;
    let [left, right] = ["left", "right"].map(|name| store.topic_with(name, config.clone())?.partition(0));
    Ok([input.partition(0)?, left?, right?])
}

/// Adds two inputs, and copies all new ones to both outputs, one per transaction. Reports each acknowledged position.
fn process(store: &Store, mut acknowledged: impl FnMut(u64)) -> Result<()> {
    let [input, left, right] = topics(store)?;
    let end = input.end_offset();
    input.append_at(end, [end, end + 1].map(|n| Record::new(n.to_string())))?.wait()?;
    for record in input.read_from(input.position("copy")?.unwrap_or(0))? {
        let (record, mut transaction) = (record?, store.transaction());
        for output in [&left, &right] {
            transaction.append(output, Record::new(record.value().unwrap()))?;
        }
        transaction.save_position(&input, "copy", record.offset() + 1)?;
        transaction.commit()?.wait()?;
        acknowledged(record.offset() + 1);
    }
    Ok(())
}

/// Checks that both outputs hold exactly the inputs below the position, and returns it.
fn check(store: &Store, acknowledged: u64, case: &str) -> u64 {
    let [input, left, right] = topics(store).expect(case);
    let position = input.position("copy").expect(case).unwrap_or(0);
    assert!((acknowledged..=input.end_offset()).contains(&position), "{position} of {acknowledged}: {case}");
    let expected: Vec<_> = (0..position).map(|n| n.to_string()).collect();
    assert_eq!([values(&left), values(&right)], [expected.clone(), expected], "{case}");
    assert!(!store.recovery().to_string().contains("lowered position"), "{}: {case}", store.recovery());
    position
}

#[test]
fn a_processor_copies_each_record_once_across_kills() {
    const TEST: &str = "transactions::crashes::a_processor_copies_each_record_once_across_kills";
    let open = |path: &Path| real_store::builder().journal_size(256 << 10).open(path).unwrap();
    if let Some(path) = env::var_os(CHILD) {
        start_child();
        let store = open(path.as_ref());
        loop {
            process(&store, |position| println!("{position}")).unwrap();
        }
    }
    let (mut dir, mut acknowledged, mut total) = (tempfile::tempdir().unwrap(), 0, 0);
    let rounds = size(8, share(200, 5));
    for round in 1..=rounds {
        // Every fifth child is killed while it recovers the store.
        let output = run_and_kill(TEST, dir.path(), round % 5, Duration::from_micros(round * 37 % 3000));
        acknowledged = output.lines().last().map_or(acknowledged, |line| line.parse().unwrap());
        if round % 4 == 0 {
            acknowledged = check(&open(dir.path()), acknowledged, &format!("round {round}"));
        }
        // A new store keeps the rounds short.
        if round % 40 == 0 || round == rounds {
            (dir, total, acknowledged) = (tempfile::tempdir().unwrap(), total + acknowledged, 0);
        }
    }
    assert!(total >= 2 * rounds, "only {total} records");
}

fn open_simulated(disk: Arc<dyn kseg_io_backends::Backend>) -> Result<Store> {
    builder(disk).journal_size(32 << 10).open("/data")
}

#[test]
fn a_replay_never_applies_half_of_an_unsynced_transaction() {
    with_fixed_schedule(|| {
        sweep(0.., 4, |call| {
            let disk = Arc::new(simulated_disk());
            let store = open_simulated(disk.clone()).unwrap();
            process(&store, drop).unwrap();
            let [_, left, right] = topics(&store).unwrap();
            settle();
            // The entry stays in the page cache, where the replay finds it.
            disk.fail_sync(1);
            super::to_all(&store, &[left.clone(), right.clone()], "v").unwrap().wait().unwrap_err();
            drop((store, left, right));
            disk.cut_at(disk.calls() + call);
            let reopened = open_simulated(disk.clone());
            let store = open_simulated(Arc::new(disk.after(Loss::Everything))).unwrap();
            let [_, left, right] = topics(&store).unwrap();
            assert_eq!(values(&left), values(&right), "call {call}");
            if reopened.is_ok() {
                assert_eq!(values(&left), ["0", "1", "v"]);
                return false;
            }
            true
        });
    });
}
