//! Backups that were opened as a store between two updates.

use std::sync::Arc;

use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::internal::files::read_topic_id;
use kseg_store::Store;
use kseg_store::internal::positions_file;

use super::{CONSUMER, back_up, back_up_directory, builder, contents, files, fill, partition, small};
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{simulated, with_fixed_schedule};

/// Returns a disk with a backup whose positions are moved, lowered and removed when it is opened.
fn untidy_backup(has_positions_topic: bool) -> Arc<PowerLoss> {
    let disk = Arc::new(simulated_disk());
    let store = builder(disk.clone()).open("/store").unwrap();
    let events = partition(&store, "events", small());
    fill(&events, 3, 80);
    fill(&partition(&store, "expired", small().set("retention.ms", 1)), 3, 80);
    fill(&partition(&store, "table", small().compacted(true).set("max.compaction.lag.ms", 1)), 8, 80);
    if has_positions_topic {
        events.save_position(CONSUMER, 1).unwrap();
    }
    let id = read_topic_id(&*disk, "/store/events-0".as_ref()).unwrap().unwrap();
    store.close().unwrap();

    let positions = [("events", CONSUMER, 2), ("events", "ahead", 9), ("deleted", CONSUMER, 1)];
    let table = positions.map(|(topic, name, offset)| (format!("{topic}:{id}:0:{name}"), offset));
    let (name, bytes) = positions_file(&table.into()).unwrap();
    disk.names().replace(format!("/store/{name}").as_ref(), &bytes).unwrap();
    back_up_directory(&(disk.clone() as _)).unwrap();
    disk
}

#[test]
fn backup_is_updated_after_a_crash_at_any_call_of_a_check() {
    for has_positions_topic in [false, true] {
        sweep(0.., 60, |call| {
            let disk = untidy_backup(has_positions_topic);
            disk.cut_at(disk.calls() + call);
            let opened = builder(disk.clone()).open("/backup");
            let _ = opened.and_then(|opened| opened.run_maintenance().and_then(|()| opened.close()));

            for loss in [Loss::Nothing, Loss::Random(call)] {
                let crashed: Arc<dyn Backend> = Arc::new(disk.after(loss));
                // A clean close does not sync an index that got no entry, and the simulated disk can tear it.
                let is_closed = crate::shutdown::is_closed(&*crashed, "/backup");
                if is_closed && matches!(loss, Loss::Random(_)) {
                    continue;
                }

                let store = builder(crashed.clone()).open("/store").unwrap();
                partition(&store, "events", small()).save_position(CONSUMER, 3).unwrap();
                back_up(&crashed, &store);
            }
            disk.is_off()
        });
    }
}

#[test]
fn backup_with_writes_only_in_its_journal_is_refused() {
    with_fixed_schedule(|| {
        let writes: [fn(&Store); 2] = [
            |store| fill(&partition(store, "events", small()), 1, 80),
            |store| partition(store, "events", small()).save_position(CONSUMER, 3).unwrap(),
        ];
        for write in writes {
            let disk = untidy_backup(true);
            let opened = builder(disk.clone()).open("/backup").unwrap();
            write(&opened);
            let crashed: Arc<dyn Backend> = Arc::new(disk.after(Loss::Nothing));
            let before = files(&*crashed, "/backup");

            let error = back_up_directory(&crashed).unwrap_err();
            assert!(error.to_string().contains("was written to"), "{error}");
            assert!(files(&*crashed, "/backup") == before);
        }
    });
}

#[test]
fn background_maintenance_leaves_a_backup_alone_until_it_is_written() {
    simulated(|| {
        let tick = std::time::Duration::from_millis(1);
        let opened = builder(untidy_backup(true)).maintenance_interval(tick).open("/backup").unwrap();
        env::sleep(100 * tick);
        let found = contents(&opened);
        assert_eq!(["expired", "table"].map(|name| found[name].1[0].3.len()), [3, 8]);

        fill(&partition(&opened, "events", small()), 1, 80);
        let expired = partition(&opened, "expired", small());
        for _ in (0..30_000).take_while(|_| expired.start_offset() < 3) {
            env::sleep(tick);
        }
        assert_eq!(expired.start_offset(), 3);
    });
}
