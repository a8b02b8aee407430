//! Sequences of calls that a segment refuses, because they would lose batches.

use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};

use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Offset, ProducerId};
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_segment::{Error, Overflow, Segment};

use crate::support::{DIR, append, config, log_of, memory, sized, with_log};

fn create(backend: Arc<Faulty>) -> Segment {
    Segment::create(backend, Path::new(DIR), Offset::ZERO, config(100, 120), 0).unwrap()
}

#[test]
fn a_torn_tail_takes_no_append_and_a_stale_check_cuts_nothing() {
    let segment = with_log(memory(), &log_of(0..2, 200)[..350], config(100, 120));
    let batch = sized(1, 1, 1000, 200);
    assert!(matches!(segment.append(Offset::new(1), batch.clone()), Err(Error::InvalidArgument { .. })));

    let stale = segment.check(None, None, Overflow::Cut, &mut |_, _| {}).unwrap();
    segment.recover(&mut |_, _| {}).unwrap();
    segment.activate().unwrap();
    append(&segment, 1, &batch);

    assert!(matches!(segment.cut_unsaved(stale), Err(Error::InvalidArgument { .. })));
    assert_eq!(segment.size(), 400);
}

#[test]
fn a_change_during_an_append_is_refused() {
    static SEGMENT: OnceLock<Weak<Segment>> = OnceLock::new();
    static REFUSED: OnceLock<[bool; 2]> = OnceLock::new();
    let backend = Faulty::with_rule(memory(), |call, path, _| {
        if call == Call::Write && path.extension()? == "log" {
            let segment = SEGMENT.get()?.upgrade()?;
            let appended = segment.append(Offset::new(1), sized(1, 1, 1000, 200));
            REFUSED.set([appended.is_err(), segment.truncate_to(Offset::ZERO, 0).is_err()]).unwrap();
        }
        None
    });
    let segment = Arc::new(create(Arc::new(backend)));
    SEGMENT.set(Arc::downgrade(&segment)).unwrap();

    append(&segment, 0, &sized(0, 1, 1000, 200));

    assert_eq!(REFUSED.get(), Some(&[true; 2]));
}

#[test]
fn a_second_sync_does_not_hide_the_failed_one_of_an_index() {
    for (call, role) in [(Call::Flush, "index"), (Call::Flush, "timeindex"), (Call::SyncFile, "txnindex")] {
        let backend = Arc::new(Faulty::new(memory()));
        let segment = create(backend.clone());
        append(&segment, 0, &sized(0, 1, 1000, 200));
        let aborted = AbortedTransaction {
            producer_id: ProducerId::new(1),
            first_offset: Offset::ZERO,
            last_offset: Offset::ZERO,
            last_stable_offset: Offset::new(1),
        };
        segment.append_aborted(&aborted).unwrap();
        backend.inject(Fault::on(call).role(role));
        segment.flush_indexes().unwrap_err();

        assert!(segment.flush(true).is_err(), "{role}");
        assert_eq!(backend.fired(), 1);
    }
}

#[test]
fn releasing_the_file_does_not_forget_a_failed_sync() {
    let backend = Arc::new(Faulty::new(memory()));
    let segment = create(backend.clone());
    append(&segment, 0, &sized(0, 1, 1000, 200));
    segment.seal().unwrap();
    backend.inject(Fault::on(Call::Flush).role("log"));
    segment.flush(false).unwrap_err();

    assert!(!segment.release_file());
    assert!(segment.flush(false).is_err());
}
