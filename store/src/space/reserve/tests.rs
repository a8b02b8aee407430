//! The order and the admission of the calls that need space.

use std::sync::{OnceLock, Weak};

use kseg_io_backends::{Gather, Moment, Namespace, PowerLoss, Through, Watched};

use super::*;

#[test]
fn calls_that_need_space_exclude_each_other_only_while_spares_are_missing() {
    let observed = Arc::new(OnceLock::<Weak<Reserve>>::new());
    let exclusive = Arc::new(Mutex::new(Vec::new()));
    let (slot, calls) = (observed.clone(), exclusive.clone());
    let disk = Arc::new(Watched::new(Arc::new(PowerLoss::new()), move |moment, _, _| {
        if let (Moment::Before, Some(reserve)) = (moment, slot.get().and_then(Weak::upgrade)) {
            calls.lock().push(reserve.spares.try_lock().is_none());
        }
    }));
    let dir = Path::new("/data");
    let reserve = Reserve::new(disk.clone(), disk, dir);
    reserve.find();
    observed.set(Arc::downgrade(&reserve)).unwrap();
    let backend = ReserveBackend::new(&reserve);

    for is_short in [false, true] {
        reserve.short.store(usize::from(is_short), Ordering::Relaxed);

        backend.create_dir_all(dir).unwrap();
        backend.open(&dir.join("a"), OpenHow::Create).unwrap();
        backend.write(&dir.join("a"), b"first", false).unwrap();
        backend.replace(&dir.join("a"), b"second").unwrap();
        backend.rename(&dir.join("a"), &dir.join("b")).unwrap();
        backend.remove(&dir.join("b")).unwrap();

        assert_eq!(std::mem::take(&mut *exclusive.lock()), [is_short; 6]);
    }
}

#[test]
fn an_incomplete_reserve_refuses_new_records_but_not_queued_ones() {
    for (spec, is_queued) in [("std", false), ("uring+direct", true)] {
        let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 0));
        let dir = Path::new("/data");
        let reserve = Reserve::new(disk.clone(), disk.clone(), dir);
        reserve.find();
        let backend = ReserveBackend::new(&reserve);
        backend.create_dir_all(dir).unwrap();

        let file = backend.open(&dir.join("0.log"), OpenHow::Create).unwrap();
        let preallocate = Op::Reserve { range: 0..4096, how: kseg_io_backends::Reserve::Blocks };
        file.submit(preallocate).wait().result.unwrap();
        disk.fill_at(0);
        reserve.start(1);

        let written = file.write(0, Gather::from_vec(vec![1; 4096]), Through::Data).result;
        assert_eq!(written.is_ok(), is_queued, "{spec}: {written:?}");
    }
}
