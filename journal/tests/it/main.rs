//! Tests of the journal on a simulated disk.

mod copy_over;
mod kept;
mod limits;
mod recipe;
mod sample;
#[cfg(not(loom))]
mod simulation;
mod write_through;
mod zeros;

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, IoError, Loss, Moment, PowerLoss, Watched};
use kseg_journal::internal::FILE_NAMES;
use kseg_journal::{Error, Event, Journal};

const BLOCK: usize = 4096;

fn root() -> &'static Path {
    Path::new("/")
}

/// Returns an entry of one or two blocks.
fn entry(number: u8) -> Vec<u8> {
    vec![number; 100 + 5000 * usize::from(number % 2)]
}

/// Returns the numbers of the entries, and the positions of any damage.
fn read(backend: &dyn Backend) -> (Vec<u8>, Vec<u64>) {
    let (mut numbers, mut damage) = (Vec::new(), Vec::new());
    let replayed = kseg_journal::replay(backend, root(), |event| {
        match event {
            Event::Entry(bytes) => {
                assert_eq!(bytes, entry(bytes[0]));
                numbers.push(bytes[0]);
            }
            Event::Damage { position, .. } => damage.push(position),
            _ => {}
        }
        Ok::<_, IoError>(())
    });
    replayed.unwrap();
    (numbers, damage)
}

fn nothing_to_sync() -> Result<(), Error> {
    Ok(())
}

/// Commits entries through several generations. Tracks the first one that is still needed and the next one.
fn workload(disk: Arc<dyn Backend>, needed: &mut std::ops::Range<u8>) -> Result<(), Error> {
    let journal = Journal::create(disk, root(), 12 * BLOCK as u64)?;
    for number in 0..16 {
        journal.commit(&entry(number))?;
        needed.end = number + 1;
        let mut sync = || {
            needed.start = number + 1;
            nothing_to_sync()
        };
        if number == 9 { journal.checkpoint(&mut sync) } else { journal.recycle(&mut sync) }?;
    }
    Ok(())
}

#[test]
fn power_loss_at_any_call_keeps_committed_entries_in_order() {
    for call in 0.. {
        let (disk, mut needed) = (Arc::new(PowerLoss::new()), 0..0);
        disk.cut_at(call);
        let result = workload(disk.clone(), &mut needed);
        for loss in
            [Loss::Everything, Loss::Bytes].into_iter().chain((0..8).map(|n| Loss::Random(8 * call + n)))
        {
            let (numbers, damage) = read(&disk.after(loss));
            let case = format!("{loss:?} at call {call}: {numbers:?}, needed {needed:?}");
            assert!(damage.is_empty() && numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{case}");
            assert!(needed.clone().all(|number| numbers.contains(&number)), "{case}");
        }
        if result.is_ok() {
            return assert!(call > 40 && needed.start > 10, "{call} calls, needed {needed:?}");
        }
    }
}

#[test]
fn a_checkpoint_frees_every_earlier_entry() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 8 * BLOCK as u64).unwrap();
    (0..3).for_each(|number| journal.commit(&entry(number)).unwrap());
    assert!(journal.needs_checkpoint());
    assert!(matches!(journal.checkpoint(|| Err(Error::Closed)), Err(Error::Closed)));
    assert_eq!(read(&disk.after(Loss::Everything)).0, [0, 1, 2]);
    journal.checkpoint(nothing_to_sync).unwrap();
    assert_eq!((read(&disk.after(Loss::Everything)), journal.used_bytes()), ((vec![], vec![]), 0));
}

#[test]
fn a_full_journal_rejects_entries_and_stays_within_its_size() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 64 * BLOCK as u64).unwrap();
    let committed = (0..100).take_while(|_| journal.commit(&entry(0)).is_ok()).count();
    assert!(matches!(journal.commit(&entry(0)), Err(Error::Full)));
    let size: u64 = disk.names().list(root()).unwrap().iter().map(|file| file.len).sum();
    assert_eq!((committed, size), (62, 64 * BLOCK as u64));
    journal.recycle(nothing_to_sync).unwrap();
    journal.commit(&entry(2)).unwrap();
    assert!(matches!(journal.commit(&vec![0; Journal::ENTRY_MAX + 1]), Err(Error::Full)));
}

#[test]
fn damage_before_the_last_frame_is_reported() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 8 * BLOCK as u64).unwrap();
    [0, 2, 4, 6, 8].into_iter().for_each(|number| journal.commit(&entry(number)).unwrap());
    let after_flipping = |file: usize, positions: &[usize]| {
        let (copy, path) = (disk.after(Loss::Nothing), root().join(FILE_NAMES[file]));
        let mut bytes = copy.names().read(&path, 1 << 20).unwrap().unwrap();
        positions.iter().for_each(|&position| bytes[position] ^= 1);
        copy.names().write(&path, &bytes, true).unwrap();
        read(&copy)
    };
    assert_eq!(after_flipping(0, &[15]), (vec![0, 2, 4, 6, 8], vec![]), "the header has a second copy");
    assert_eq!(after_flipping(0, &[15, 2048 + 15]), (vec![6, 8], vec![0]));
    for byte in [0, 8, 16, 24, 27, 28, 32, 100] {
        assert_eq!(after_flipping(0, &[2 * BLOCK + byte]), (vec![0, 4, 6, 8], vec![8192]), "byte {byte}");
    }
    assert_eq!(
        after_flipping(0, &[3 * BLOCK + 50]),
        (vec![0, 2, 6, 8], vec![12288]),
        "the end of a sealed file"
    );
    assert_eq!(after_flipping(1, &[2 * BLOCK + 50]), (vec![0, 2, 4, 6], vec![8192]), "the last frame");
}

/// Returns the invalid last frames and the lost entries after the first file is replaced with `bytes`.
fn losses_with(disk: &PowerLoss, bytes: &[u8]) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let copy = disk.after(Loss::Nothing);
    copy.names().write(&root().join(FILE_NAMES[0]), bytes, true).unwrap();

    let (mut frames, mut entries, mut damage) = (Vec::new(), Vec::new(), Vec::new());
    let replayed = kseg_journal::replay(&copy, root(), |event| {
        match event {
            Event::InvalidLastFrame { bytes, position, was_complete, .. } => {
                frames.push(bytes.to_vec());
                damage.extend(was_complete.then_some(position));
            }
            Event::LostEntry(entry) => entries.push(entry.to_vec()),
            _ => {}
        }
        Ok::<_, IoError>(())
    });
    replayed.unwrap();

    assert_eq!(read(&copy), (vec![2], damage));
    (frames, entries)
}

#[test]
fn a_changed_last_frame_is_reported_and_an_unfinished_one_is_not() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 1 << 20).unwrap();
    [2, 3].into_iter().for_each(|number| journal.commit(&entry(number)).unwrap());
    let sound = disk.names().read(&root().join(FILE_NAMES[0]), 1 << 20).unwrap().unwrap();
    let frame = 2 * BLOCK..4 * BLOCK;

    for bit in (0..8 * 40).chain([8 * BLOCK, 8 * 5136 - 1]) {
        let mut bytes = sound.clone();
        bytes[frame.start + bit / 8] ^= 1 << (bit % 8);
        assert_eq!(
            losses_with(&disk, &bytes),
            (vec![bytes[frame.clone()].to_vec()], vec![entry(3)]),
            "{bit}"
        );
    }

    let mut bytes = sound.clone();
    bytes[frame.start + 100..][..50].fill(9);
    assert_eq!(losses_with(&disk, &bytes), (vec![bytes[frame].to_vec()], vec![]));

    for last_block in [&[][..], &[0; BLOCK], &[7; BLOCK]] {
        assert_eq!(losses_with(&disk, &[&sound[..3 * BLOCK], last_block].concat()), (vec![], vec![]));
    }
}

/// Returns a disk with 50 one-block frames in the first file, and that file's bytes.
fn fifty_frames() -> (Arc<PowerLoss>, Vec<u8>) {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 1 << 20).unwrap();
    (0..50).for_each(|number| journal.commit(&entry(2 * number)).unwrap());
    let bytes = disk.names().read(&root().join(FILE_NAMES[0]), 1 << 20).unwrap().unwrap();
    (disk, bytes)
}

/// Returns the number of entries and the damage after the first file is replaced with `bytes`.
fn read_with(disk: &PowerLoss, bytes: &[u8]) -> (usize, Vec<u64>) {
    let copy = disk.after(Loss::Everything);
    copy.names().write(&root().join(FILE_NAMES[0]), bytes, true).unwrap();
    let (numbers, damage) = read(&copy);
    (numbers.len(), damage)
}

#[test]
fn a_file_that_was_cut_short_is_reported() {
    let (disk, bytes) = fifty_frames();
    for frames in 0..50 {
        for len in [0, 1000].map(|part| (frames + 1) * BLOCK + part) {
            assert_eq!(
                read_with(&disk, &bytes[..len]),
                (frames, vec![((frames + 1) * BLOCK) as u64]),
                "{len}"
            );
        }
    }
    assert_eq!(read_with(&disk, &bytes[..52 * BLOCK]), (50, vec![]), "only unused blocks are missing");
    assert_eq!(read_with(&disk, &bytes[..20]), (0, vec![0]));
    disk.names().write(&root().join(FILE_NAMES[1]), &[], true).unwrap();
    assert_eq!(read_with(&disk, &[]), (0, vec![0]), "both files are empty");
}

#[test]
fn a_destroyed_tail_is_reported() {
    let (disk, bytes) = fifty_frames();
    for frames in 0..34 {
        let mut zeroed = bytes.clone();
        zeroed[(frames + 1) * BLOCK..].fill(0);
        assert_eq!(read_with(&disk, &zeroed), (frames, vec![((frames + 1) * BLOCK) as u64]));
    }
    let mut flipped = bytes;
    [49, 50].into_iter().for_each(|block| flipped[block * BLOCK + 50] ^= 1);
    assert_eq!(read_with(&disk, &flipped), (48, vec![49 * BLOCK as u64, 50 * BLOCK as u64]));
}

#[test]
fn a_lost_file_is_reported_and_an_interrupted_removal_is_not() {
    let (disk, _) = fifty_frames();
    for (name, entries) in FILE_NAMES.into_iter().zip([0, 50]) {
        let copy = disk.after(Loss::Everything);
        copy.names().remove(&root().join(name)).unwrap();
        let (numbers, damage) = read(&copy);
        assert_eq!((numbers.len(), damage), (entries, vec![0]), "{name}");
    }
    for call in 0.. {
        let copy = disk.after(Loss::Everything);
        copy.cut_at(copy.calls() + call);
        let removed = kseg_journal::remove(&copy, root());
        for loss in [Loss::Nothing, Loss::Bytes].into_iter().chain((0..8).map(Loss::Random)) {
            assert_eq!(read(&copy.after(loss)).1, [], "{loss:?} at call {call}");
        }
        if removed.is_ok() {
            return assert!(call > 5);
        }
    }
}

#[test]
fn a_full_disk_is_temporary_and_a_failed_sync_is_final() {
    let faulty = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let journal = Journal::create(faulty.clone(), root(), 1 << 20).unwrap();
    faulty.set_space(Some(5000));
    assert!(matches!(journal.commit(&entry(1)), Err(Error::Full)));
    faulty.set_space(None);
    journal.commit(&entry(2)).unwrap();
    assert_eq!(read(&*faulty), (vec![2], vec![]));
    faulty.inject(Fault::on(Call::Flush).error(Fault::ENOSPC));
    for _ in 0..2 {
        assert!(matches!(journal.commit(&entry(3)), Err(Error::Io(_))));
    }
    assert!(matches!(journal.checkpoint(nothing_to_sync), Err(Error::Io(_))));
}

#[test]
fn a_follower_sees_each_entry_once_and_notices_freed_ones() {
    let disk = Arc::new(PowerLoss::new());
    let (mut follower, mut seen) = (kseg_journal::Follower::default(), Vec::new());
    for first in [0, 20] {
        let journal = Journal::create(disk.clone(), root(), 1 << 20).unwrap();
        journal.recycle_after(6 * BLOCK as u64);
        for number in first..first + 20 {
            journal.commit(&entry(number)).unwrap();
            follower
                .poll_until_damage(&*disk, root(), |bytes, location| seen.push((bytes[0], location)))
                .unwrap();
            let newest = [seen[seen.len() - 1].1];
            assert_eq!(follower.read(&*disk, root(), &newest).unwrap(), Some(entry(number)));
            journal.recycle(nothing_to_sync).unwrap();
        }
        assert!(journal.used_bytes() < 6 * BLOCK as u64);
        journal.checkpoint(nothing_to_sync).unwrap();
        assert!(
            seen.iter().all(|(_, location)| follower.read(&*disk, root(), &[*location]).unwrap().is_none())
        );
        journal.close();
        kseg_journal::remove(&*disk, root()).unwrap();
    }
    assert!(seen.iter().map(|(number, _)| *number).eq(0..40));
    follower.poll_until_damage(&*disk, root(), |_, _| panic!("there is no journal")).unwrap();
    assert!(seen.iter().all(|(_, location)| !follower.holds(*location)));
}

#[test]
fn a_follower_keeps_the_order_if_the_writer_overtakes_it() {
    for (before, during) in (0..8).flat_map(|before| (0..12).map(move |during| (before, before + during))) {
        let disk = Arc::new(PowerLoss::new());
        let journal = Journal::create(disk.clone(), root(), 8 * BLOCK as u64).unwrap();
        let commit = move |number: u8| {
            journal.recycle(nothing_to_sync).unwrap();
            journal.commit(&entry(2 * number)).unwrap();
        };
        (0..before).for_each(&commit);
        let watched = Watched::new(disk.clone(), move |moment, call, path| {
            if (moment, call) == (Moment::Before, Call::Open) && path.ends_with(FILE_NAMES[1]) {
                (before..during).for_each(&commit);
            }
        });
        let (mut follower, mut seen) = (kseg_journal::Follower::default(), Vec::new());
        for backend in [&watched as &dyn Backend, &*disk] {
            follower
                .poll_until_damage(backend, root(), |bytes, location| seen.push((bytes[0], location)))
                .unwrap();
        }
        let held = seen.iter().filter(|(_, location)| follower.holds(*location)).map(|(number, _)| *number);
        assert_eq!(Vec::from_iter(held), read(&*disk).0, "{before} commits, then up to {during}");
    }
}

#[test]
fn a_follower_reports_a_changed_bit_in_either_file_and_continues() {
    for (damaged, byte) in (0..6).flat_map(|number| [3, 14, 26, 40].map(|byte| (number, byte))) {
        let disk = Arc::new(PowerLoss::new());
        let journal = Journal::create(disk.clone(), root(), 8 * BLOCK as u64).unwrap();
        for number in 0..6 {
            journal.commit(&[number; 100]).unwrap();
        }
        let mut places = Vec::new();
        kseg_journal::Follower::default()
            .poll_until_damage(&*disk, root(), |_, place| places.push(place))
            .unwrap();
        assert_ne!(places[0].file_name(), places[5].file_name());

        let path = root().join(places[damaged].file_name());
        let intact = disk.names().read(&path, u64::MAX).unwrap().unwrap();
        let mut bytes = intact.clone();
        bytes[places[damaged].position() as usize / BLOCK * BLOCK + byte] ^= 0x40;
        disk.names().write(&path, &bytes, true).unwrap();

        let mut follower = kseg_journal::Follower::default();
        let mut seen = Vec::new();
        for _ in 0..2 {
            let note = |event: Event<'_>, _| match event {
                Event::Entry(entry) => seen.push(entry[0].to_string()),
                Event::LostEntry(entry) => seen.push(format!("lost {}", entry[0])),
                _ => seen.push("damage".to_owned()),
            };
            follower.poll(&*disk, root(), Some(journal.mark()), note).unwrap();
        }

        let expected = "0 1 2 3 4 5".replace(&damaged.to_string(), &format!("damage lost {damaged}"));
        assert_eq!(seen.join(" "), expected, "byte {byte}");

        disk.names().write(&path, &intact, true).unwrap();
        let mut restored = Vec::new();
        follower.poll_until_damage(&*disk, root(), |entry, _| restored.push(entry[0])).unwrap();
        assert_eq!(restored, [0, 1, 2, 3, 4, 5]);
    }
}

#[test]
fn a_follower_reports_a_mark_beyond_the_file_once() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 1 << 20).unwrap();
    journal.commit(&entry(0)).unwrap();
    let mut bytes = journal.mark().to_bytes();
    bytes[32..].fill(0xff);
    let mark = Some(kseg_journal::Mark::from_bytes(&bytes));

    let mut follower = kseg_journal::Follower::default();
    let mut is_damage = Vec::new();
    for _ in 0..2 {
        let note = |event: Event<'_>, _| is_damage.push(matches!(event, Event::Damage { .. }));
        follower.poll(&*disk, root(), mark, note).unwrap();
    }
    assert_eq!(is_damage, [false, true]);
}
