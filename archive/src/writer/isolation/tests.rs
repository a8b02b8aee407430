use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_store::internal::{Cut, Directory, Source};
use kseg_store::{Record, Store};

use super::{CHANGING_ATTEMPTS, readable_cut};

/// Returns the disk of a closed or crashed store with the topics `bad` and `good`.
fn disk(is_closed: bool) -> Arc<dyn Backend> {
    let disk = Arc::new(PowerLoss::new());
    let store = Store::builder().custom_backend(disk.clone()).open("/data").unwrap();
    for name in ["bad", "good"] {
        store
            .topic(name)
            .unwrap()
            .partition(0)
            .unwrap()
            .append(Record::new("value"))
            .unwrap()
            .wait()
            .unwrap();
    }
    if !is_closed {
        return Arc::new(disk.after(Loss::Everything));
    }
    store.close().unwrap();
    disk
}

/// Takes a cut while those calls in the folder `bad-0` fail whose number `fails`. Also returns the number of such calls.
fn cut_with(disk: &Arc<dyn Backend>, fails: impl Fn(u64) -> bool + Send + Sync + 'static) -> (Cut, u64) {
    let calls = Arc::new(AtomicU64::new(0));
    let counter = calls.clone();
    let faulty = Faulty::with_rule(disk.clone(), move |_, path, _| {
        (path.starts_with("/data/bad-0") && fails(counter.fetch_add(1, Relaxed))).then(Fault::on_any)
    });

    let mut source = Directory::new(Arc::new(faulty), Path::new("/data")).accept_damage();
    let Ok(cut) = readable_cut(&mut source, 1) else { panic!("the cut has failed") };
    (cut, calls.load(Relaxed))
}

#[test]
fn only_a_lasting_error_leaves_a_partition_out_of_a_cut() {
    let unsealed = disk(false);
    unsealed.names().remove(Path::new("/data/kseg-manifest")).unwrap();

    for disk in [disk(true), disk(false), unsealed] {
        let (whole, calls) = cut_with(&disk, |_| false);
        assert!(calls > 0 && whole.unreadable.is_empty());

        for first in 0..calls {
            let (cut, _) = cut_with(&disk, move |call| call == first);
            assert_eq!((&cut.partitions, cut.unreadable.len()), (&whole.partitions, 0), "call {first}");
        }

        let (cut, _) = cut_with(&disk, |_| true);
        assert_eq!(Vec::from_iter(cut.unreadable.keys().map(ToString::to_string)), ["bad-0"]);
        let others = whole.partitions.iter().filter(|(partition, _)| partition.topic != "bad");
        assert!(cut.partitions.iter().eq(others));
        assert_eq!(cut.topics, whole.topics);
    }
}

#[test]
fn a_segment_that_keeps_vanishing_is_left_out_of_a_late_cut() {
    const ENOENT: i32 = 2;
    let faulty = Faulty::with_rule(disk(true), |call, path, _| {
        (call == Call::Open && path.starts_with("/data/bad-0")).then(|| Fault::on_any().error(ENOENT))
    });
    let mut source = Directory::new(Arc::new(faulty), Path::new("/data")).accept_damage();

    assert!(readable_cut(&mut source, 1).is_err());
    let Ok(cut) = readable_cut(&mut source, CHANGING_ATTEMPTS) else { panic!("the cut has failed") };
    assert_eq!(Vec::from_iter(cut.unreadable.keys().map(ToString::to_string)), ["bad-0"]);
}

#[test]
fn records_that_a_writer_adds_during_a_cut_are_no_loss() {
    let append_and_close = |disk: Arc<dyn Backend>| {
        let store = Store::builder().custom_backend(disk).open("/data").unwrap();
        store.topic("bad").unwrap().append(Record::new("later")).unwrap().wait().unwrap();
        store.close().unwrap();
    };

    for chosen in 0..cut_with(&disk(true), |_| false).1 {
        let disk = disk(true);
        let written = disk.clone();
        let (cut, _) = cut_with(&disk, move |call| {
            if call == chosen {
                append_and_close(written.clone());
            }
            false
        });

        let is_whole = cut.partitions.values().all(|span| span.expected_end <= span.end);
        assert!(is_whole && cut.unreadable.is_empty(), "call {chosen}: {:?}", cut.partitions);
    }
}

#[test]
fn a_healthy_cut_makes_no_further_call() {
    let disk = disk(true);
    let count = |take: fn(&mut Directory) -> bool| {
        let calls = Arc::new(AtomicU64::new(0));
        let counter = calls.clone();
        let faulty = Faulty::with_rule(disk.clone(), move |_, path, _| {
            counter.fetch_add(path.starts_with("/data/good-0").into(), Relaxed);
            None
        });
        assert!(take(&mut Directory::new(Arc::new(faulty), Path::new("/data")).accept_damage()));
        calls.load(Relaxed)
    };
    assert_eq!(count(|source| readable_cut(source, 1).is_ok()), count(|source| source.cut().is_ok()));
}
