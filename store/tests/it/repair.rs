//! A damaged store opens and reads through after an offline repair.

mod killed;

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Loss, MemoryBackend, PowerLoss};
use kseg_repair::{Repair, StepKind, Verifier};
use kseg_store::{Record, TopicConfig};

use crate::topics::{append, first, offsets, open};

#[test]
fn a_repaired_store_serves_the_undamaged_records() {
    let segment = |base: u64, extension| format!("/s/events-0/{base:020}.{extension}");
    let whole = ["log", "index", "timeindex", "snapshot"];
    for (flipped, removed, lost) in [
        (Some(segment(3, "log")), vec![], 5..6),
        (Some(segment(6, "log")), vec![], 8..9),
        (None, vec![segment(0, "log")], 0..3),
        (None, vec![segment(3, "log")], 3..6),
        (None, whole.map(|kind| segment(3, kind)).into(), 3..6),
        (None, whole.map(|kind| segment(6, kind)).into(), 6..9),
        (Some(format!("/s/__kseg_positions-0/{:020}.log", 0)), vec![], 0..0),
    ] {
        let disk = Arc::new(MemoryBackend::new());
        let open = || {
            let store = crate::topics::builder(disk.clone()).batch_size(1).open("/s").unwrap();
            let config = TopicConfig::new().segment_bytes(1 << 20).set("segment.index.bytes", 4096);
            (store.topic_with("events", config).unwrap().partition(0).unwrap(), store)
        };
        let (events, store) = open();
        for _ in 0..9 {
            events.append(Record::new(vec![7; 300_000])).unwrap().wait().unwrap();
        }
        (1..=2).for_each(|offset| events.save_position("reader", offset).unwrap());
        store.close().unwrap();
        let names = disk.names();
        if let Some(path) = flipped.as_ref().map(Path::new) {
            let mut bytes = names.read(path, u64::MAX).unwrap().unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            names.write(path, &bytes, true).unwrap();
        }
        crate::shutdown::forget_close(&*disk, "/s");
        for path in &removed {
            assert!(names.remove(path.as_ref()).unwrap(), "{path}");
        }

        Repair::new(disk.clone()).plan("/s".as_ref()).unwrap().apply().unwrap();
        let (events, _store) = open();
        events.append(Record::new("new")).unwrap().wait().unwrap();
        let (mut reader, mut offsets) = (events.read_from(events.start_offset()).unwrap(), Vec::new());
        while let Some(record) = reader.next_ref().unwrap() {
            offsets.push(record.offset());
        }
        assert_eq!(offsets, Vec::from_iter((0..10).filter(|offset| !lost.contains(offset))));
        assert_eq!(
            events.position("reader").unwrap(),
            Some(2),
            "a changed bit in the positions is corrected"
        );
    }
}

#[test]
fn one_plan_replays_the_journal_and_repairs_the_rest() {
    let live = Arc::new(PowerLoss::new());
    let store = open(live.clone());
    append(&first(&store, "orders", TopicConfig::new()), 0);
    store.flush_to_segments().unwrap();
    append(&first(&store, "other", TopicConfig::new()), 0);
    let disk = Arc::new(live.after(Loss::Nothing));
    disk.names().remove("/data/orders-0/00000000000000000000.log".as_ref()).unwrap();

    let mut plan = Repair::new(disk.clone()).plan("/data".as_ref()).unwrap();
    assert!(plan.needs_second_pass());
    plan.apply().unwrap();

    assert!(plan.is_empty() && !plan.needs_second_pass());
    assert!(plan.steps().iter().any(|step| step.kind == StepKind::Lost));
    assert!(disk.names().lock("/data/.lock".as_ref()).is_err(), "the plan keeps its lock");
    drop(plan);

    assert!(Verifier::new(&*disk).directory("/data".as_ref()).unwrap().is_healthy());
    let store = open(disk);
    assert_eq!(first(&store, "orders", TopicConfig::new()).end_offset(), 1);
    assert_eq!(offsets(&first(&store, "other", TopicConfig::new())), [0]);
}
