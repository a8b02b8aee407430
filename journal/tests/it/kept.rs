//! A journal whose files stay between two runs.

use std::sync::Arc;

use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_journal::internal::{Ending, FILE_NAMES, ending};
use kseg_journal::{Journal, Mark};

use crate::{BLOCK, entry, nothing_to_sync, read, root};

const SIZE_MAX: u64 = 64 << 20;

/// Returns a disk whose closed journal has the entries 0 and 1, and the last mark.
fn closed() -> (Arc<PowerLoss>, Mark) {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), SIZE_MAX).unwrap();
    for number in 0..2 {
        journal.commit(&entry(number)).unwrap();
    }
    journal.close();
    (disk, journal.mark())
}

fn resume(disk: &Arc<PowerLoss>, mark: Mark) -> Option<Journal> {
    Journal::resume(disk.clone(), root(), mark, SIZE_MAX).unwrap()
}

#[test]
fn a_later_run_continues_after_the_mark() {
    let (disk, mark) = closed();
    assert_eq!(ending(&*disk, root(), Some(mark)).unwrap(), Ending::AtMark);
    assert_eq!(ending(&*disk, root(), None).unwrap(), Ending::Unknown);

    let journal = resume(&disk, mark).unwrap();
    assert_eq!((journal.mark(), journal.kept_bytes()), (mark, 3 * BLOCK as u64));
    journal.commit(&entry(2)).unwrap();

    let after = Arc::new(disk.after(Loss::Everything));
    assert_eq!(read(&*after), (vec![0, 1, 2], vec![]));
    assert_eq!(ending(&*after, root(), Some(mark)).unwrap(), Ending::Unknown);
    assert!(resume(&after, mark).is_none());

    journal.checkpoint(nothing_to_sync).unwrap();
    assert_eq!((journal.kept_bytes(), ending(&*disk, root(), Some(mark)).unwrap()), (0, Ending::Freed));
}

#[test]
fn a_damaged_frame_does_not_hide_that_a_run_has_followed() {
    let (disk, mark) = closed();
    let journal = resume(&disk, mark).unwrap();
    for number in [2, 4] {
        journal.commit(&entry(number)).unwrap();
    }

    let path = root().join(FILE_NAMES[0]);
    let mut bytes = disk.names().read(&path, SIZE_MAX).unwrap().unwrap();
    bytes[4 * BLOCK..5 * BLOCK].fill(0);
    disk.names().write(&path, &bytes, true).unwrap();

    assert_eq!(ending(&*disk, root(), Some(mark)).unwrap(), Ending::Unknown);
}

#[test]
fn a_cleared_journal_has_only_its_headers_and_can_be_resumed() {
    let (disk, mark) = closed();
    let journal = resume(&disk, mark).unwrap();
    while journal.used_bytes() <= 256 << 10 {
        journal.commit(&entry(1)).unwrap();
    }
    journal.close();
    assert!(!journal.can_stay());

    journal.clear().unwrap();
    let mark = journal.mark();
    drop(journal);

    assert!(disk.names().list(root()).unwrap().iter().all(|file| file.len == BLOCK as u64));
    let after = Arc::new(disk.after(Loss::Everything));
    let journal = resume(&after, mark).unwrap();
    journal.commit(&entry(6)).unwrap();
    journal.close();
    assert!(journal.can_stay());
    assert_eq!(read(&after.after(Loss::Everything)), (vec![6], vec![]));
}
