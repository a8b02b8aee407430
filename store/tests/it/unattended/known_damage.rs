//! Damage that waits for its repair.

use kseg_io_backends::Faulty;
use kseg_repair::Repair;
use kseg_store::Health;

use super::*;

#[test]
fn known_damage_outlasts_restarts_until_it_is_repaired() {
    for more in [widen, |_: &Store| {}] {
        let disk = closed_store(rolling(), more);
        flip(&disk, 1, VALUE);
        let store = open(&disk);
        first(&store, "jobs").read_all().unwrap().find_map(Result::err).unwrap();
        let crashed = Arc::new(disk.after(Loss::Everything));
        store.close().unwrap();

        for disk in [&crashed, &disk, &disk] {
            let stats = open(disk).stats();
            let damaged = stats.partitions.into_iter().flat_map(|one| one.damaged).flatten();
            assert_eq!((stats.state, Vec::from_iter(damaged)), (Health::Degraded, vec![1]));
        }

        Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();
        open_repairing(&crashed).run_maintenance().unwrap();
        for disk in [crashed, disk] {
            assert_eq!(open(&disk).stats().state, Health::Healthy);
            assert_eq!(files(&*disk, ROOT, "kseg-damaged"), []);
        }
    }
}

#[test]
fn maintenance_repairs_an_unavailable_topic_once_there_is_space() {
    let disk = closed_store(rolling(), |_| {});
    flip(&disk, 1, VALUE);
    let removed = remove_segment(&disk, 1);
    let faulty = Arc::new(Faulty::new(disk));
    faulty.report_space(Some(100_000));
    crate::disk_full::keep_in_journal(&faulty);

    let store = builder(faulty.clone()).self_repair(true).open(ROOT).unwrap();
    store.run_maintenance().unwrap();
    assert_eq!(store.stats().partitions[0].state, Health::Unavailable);

    faulty.clear();
    faulty.report_space(Some(1 << 30));
    store.run_maintenance().unwrap();
    assert_eq!(store.stats().state, Health::Healthy);
    assert_eq!(lost_offsets(&store), Vec::from_iter((1..2).chain(removed)));
}

#[test]
fn an_interrupted_repair_on_a_full_disk_loses_no_further_record() {
    let running = closed_store(rolling(), |_| {});
    let store = open(&running);
    append(&first(&store, "jobs"), 5);
    let base = killed(&running);
    flip(&base, 1, VALUE);
    let lost = Vec::from_iter((1..2).chain(remove_segment(&base, 1)));

    let open_full = |faulty: Faulty| {
        faulty.report_space(Some(0));
        builder(Arc::new(faulty)).self_repair(true).open(ROOT)
    };
    crate::sweep::sweep_copies(&base, 16, |disk, point| {
        let faulty = Faulty::new(disk.clone());
        faulty.inject(kseg_io_backends::Fault::on_any().nth(point).always());
        let is_interrupted = open_full(faulty).is_err();

        let store = open_full(Faulty::new(killed(&disk))).unwrap();
        let kept = Vec::from_iter((0..45).filter(|offset| !lost.contains(offset)));
        assert_eq!((offsets(&first(&store, "jobs")), &lost_offsets(&store)), (kept, &lost), "point {point}");
        is_interrupted
    });
}

#[test]
fn damage_that_stops_a_rebuild_of_the_epochs_has_the_kind_corrupt() {
    let disk = closed_store(rolling(), |_| {});
    flip(&disk, 0, MAGIC);
    disk.names().remove("/data/jobs-0/leader-epoch-checkpoint".as_ref()).unwrap();

    let errors = open(&disk).take_background_errors();

    assert_eq!(Vec::from_iter(errors.iter().map(|error| error.kind())), [kseg_store::ErrorKind::Corrupt]);
}
