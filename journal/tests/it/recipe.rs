//! The README's program under power losses, and the calls that could leave only older entries.

#[allow(dead_code, reason = "its `main` uses the real disk")]
#[path = "../../examples/accounts.rs"]
pub(crate) mod accounts;

use std::io::{self, ErrorKind};
use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_journal::internal::{FILE_NAMES, append_to_replayed};
use kseg_journal::{Error, Journal, Journaled, Target, remove};

use super::copy_over::copied_over;
use super::{BLOCK, entry, nothing_to_sync, read, root};

/// A journal size with two frames in each file.
const SIZE: u64 = 6 * BLOCK as u64;

fn losses(call: u64) -> impl Iterator<Item = Loss> {
    let random = (0..3).map(move |n| Loss::Random(3 * call + n));
    [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes].into_iter().chain(random)
}

/// Returns a full journal that ends with entry 8, after it has changed files `turns` times.
fn full(turns: usize) -> (Arc<PowerLoss>, Journal) {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), SIZE).unwrap();
    for _ in 0..turns {
        journal.commit(&entry(0)).unwrap();
        journal.checkpoint(nothing_to_sync).unwrap();
    }
    [2, 4, 6, 8].into_iter().for_each(|number| journal.commit(&entry(number)).unwrap());
    (disk, journal)
}

#[test]
fn the_readme_keeps_every_transfer_through_a_power_loss_at_any_call() {
    assert!(include_str!("../../README.md").contains(include_str!("../../examples/accounts.rs")));

    for call in 0.. {
        let disk = Arc::new(PowerLoss::new());
        disk.cut_at(call);
        let mut done = 0;
        let result = [false, true].into_iter().try_for_each(|closes| -> io::Result<()> {
            let bank = accounts::open(disk.clone(), root(), SIZE)?;
            for _ in 0..7 {
                accounts::transfer(&bank, 1)?;
                done += 1;
            }
            if closes {
                bank.close()?;
            }
            Ok(())
        });

        for loss in losses(call) {
            let bank = accounts::open(Arc::new(disk.after(loss)), root(), SIZE).unwrap();
            let [ann, bob] = accounts::balances(&bank).unwrap();
            assert!(
                ann == -bob && (done..=done + 1).contains(&bob),
                "{ann}, {bob} after {done}: {loss:?} at {call}"
            );
        }
        if result.is_ok() {
            return assert!(!kseg_journal::exists(&disk.after(Loss::Everything), root()).unwrap());
        }
    }
}

#[test]
fn the_readme_keeps_its_balances_or_fails_after_the_loss_of_a_file() {
    for closes in [false, true] {
        let disk = Arc::new(PowerLoss::new());
        let bank = accounts::open(disk.clone(), root(), SIZE).unwrap();
        (0..7).for_each(|_| accounts::transfer(&bank, 1).unwrap());
        if closes {
            bank.close().unwrap();
        }

        for loss in [Loss::Nothing, Loss::Everything] {
            for file in disk.after(loss).names().list(root()).unwrap() {
                let damaged = Arc::new(disk.after(loss));
                damaged.names().remove(&root().join(&file.name)).unwrap();

                let found = accounts::open(damaged, root(), SIZE).and_then(|bank| accounts::balances(&bank));
                assert!(matches!(found, Ok([-7, 7]) | Err(_)), "without {:?}: {found:?}", file.name);
            }
        }
    }
}

#[test]
fn an_interrupted_removal_leaves_the_newest_entries() {
    for (turns, space) in [(0, None), (1, None), (0, Some(0)), (1, Some(0))] {
        for call in 0.. {
            let (disk, _) = full(turns);
            let faulty = Faulty::new(disk.clone());
            faulty.set_space(space);
            disk.cut_at(disk.calls() + call);
            let removed = remove(&faulty, root());

            for loss in losses(call) {
                let (numbers, damage) = read(&disk.after(loss));
                assert!(
                    [2, 4, 6, 8].ends_with(&numbers) && damage.is_empty(),
                    "{numbers:?}, {loss:?} at {call}"
                );
            }

            disk.cut_at(u64::MAX);
            remove(&faulty, root()).unwrap();
            assert!(!kseg_journal::exists(&disk.after(Loss::Everything), root()).unwrap());
            if removed.is_ok() {
                break;
            }
        }
    }
}

#[test]
fn an_interrupted_retain_never_ends_with_an_older_entry() {
    for call in 0.. {
        let (disk, journal) = full(0);
        disk.cut_at(disk.calls() + call);
        let result = journal.retain(|| Ok::<_, Error>(vec![entry(10), entry(12)]));

        for loss in losses(call) {
            let (old, copies): (Vec<u8>, _) =
                read(&disk.after(loss)).0.iter().partition(|&&number| number < 10);
            assert!(
                matches!(old[..], [] | [.., 8]) && matches!(copies[..], [] | [.., 12]),
                "{old:?}, {copies:?}"
            );
        }
        if result.is_ok() {
            return assert_eq!(read(&disk.after(Loss::Everything)).0, [10, 12]);
        }
    }
}

#[test]
fn retain_keeps_its_entries_after_a_header_was_written_despite_an_error() {
    let disk = Arc::new(PowerLoss::new());
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let journal = Journal::create(faulty.clone(), root(), 1 << 20).unwrap();
    journal.commit(&entry(2)).unwrap();

    faulty.inject(Fault::on(Call::Write).error_after(BLOCK as u64, Fault::ENOSPC));
    journal.checkpoint(nothing_to_sync).unwrap();
    journal.commit(&entry(4)).unwrap();
    journal.retain(|| Ok::<_, Error>(vec![entry(6)])).unwrap();

    assert_eq!(read(&disk.after(Loss::Everything)), (vec![6], vec![]));
}

#[test]
fn a_frame_that_ends_with_its_file_is_not_damage() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 1 << 20).unwrap();
    // The first entry alone would fit in the first block.
    journal.retain(|| Ok::<_, Error>(vec![entry(2), entry(3)])).unwrap();
    edit_first_file(&disk, |bytes| {
        bytes.truncate(2 * BLOCK);
        // A commit writes the extent after its frame.
        bytes[1024..2048].fill(0);
    });

    assert_eq!(read(&*disk), (vec![], vec![]));
}

#[test]
fn recycling_frees_every_entry_before_a_refused_one() {
    let (disk, journal) = full(0);
    assert!(matches!(journal.commit(&entry(10)), Err(Error::Full)));

    journal.recycle(|| io::Result::Ok(())).unwrap();

    assert_eq!(read(&disk.after(Loss::Everything)), (vec![], vec![]));
    assert!(!journal.needs_checkpoint());
}

#[test]
fn a_live_journal_excludes_other_writers() {
    let (disk, journal) = full(0);
    assert_eq!(remove(&*disk, root()).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(accounts::open(disk.clone(), root(), SIZE).err().unwrap().kind(), ErrorKind::WouldBlock);

    journal.close();
    assert!(append_to_replayed(&*disk, root(), &entry(10)).unwrap());
    assert_eq!(read(&*disk).0, [2, 4, 6, 8, 10]);
}

#[test]
fn a_damaged_journal_is_not_applied() {
    let (disk, _) = full(0);
    let path = root().join(FILE_NAMES[1]);
    let mut bytes = disk.names().read(&path, 1 << 20).unwrap().unwrap();
    bytes[BLOCK..2 * BLOCK].fill(0);
    disk.names().write(&path, &bytes, true).unwrap();

    assert_eq!(accounts::open(disk.clone(), root(), SIZE).err().unwrap().kind(), ErrorKind::InvalidData);
    assert_eq!(disk.names().read(&root().join("ann"), 8).unwrap(), Some(vec![]));
}

#[test]
fn a_failure_of_the_target_keeps_the_entries() {
    for call in [Call::Write, Call::Flush] {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let bank = accounts::open(faulty.clone(), root(), SIZE).unwrap();
        faulty.inject(Fault::on(call).under("/bob").error(Fault::ENOSPC));

        assert_eq!(accounts::transfer(&bank, 5).is_ok(), call == Call::Flush);
        assert!(bank.checkpoint().is_err() && bank.checkpoint().is_err() && bank.close().is_err());

        let bank = accounts::open(Arc::new(disk.after(Loss::Everything)), root(), SIZE).unwrap();
        assert_eq!(accounts::balances(&bank).unwrap(), [-5, 5]);
    }
}

#[test]
fn the_journal_of_a_data_directory_is_not_consumed() {
    let (disk, journal) = full(0);
    drop(journal);
    disk.names().write(&root().join("kseg-topics.json"), b"{}", true).unwrap();

    let refused = accounts::open(disk.clone(), root(), SIZE).err().unwrap();
    assert_eq!(refused.kind(), ErrorKind::InvalidInput);
    assert!(kseg_journal::exists(&*disk, root()).unwrap());
}

#[test]
fn a_damaged_last_commit_is_refused_and_not_undone() {
    for mask in [1, 0xff] {
        let disk = Arc::new(PowerLoss::new());
        let bank = accounts::open(disk.clone(), root(), 1 << 20).unwrap();
        accounts::transfer(&bank, 1).unwrap();
        accounts::transfer(&bank, 2).unwrap();
        drop(bank);

        let read = |name| disk.names().read(&root().join(name), 1 << 20).unwrap().unwrap().to_vec();
        let mut journal = read(FILE_NAMES[0]);
        journal[2 * BLOCK + 40] ^= mask;
        disk.names().write(&root().join(FILE_NAMES[0]), &journal, true).unwrap();

        let error = accounts::open(disk.clone(), root(), 1 << 20).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert_eq!(read("bob"), 3_i64.to_be_bytes());

        remove(&*disk, root()).unwrap();
        let bank = accounts::open(disk, root(), 1 << 20).unwrap();
        assert_eq!(accounts::balances(&bank).unwrap(), [-3, 3]);
    }
}

/// Returns the files of a bank after `loss`. Its last commit has two blocks, and is in a reused file if `is_reused`.
fn crashed_bank(loss: Loss, is_reused: bool) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let bank = accounts::open(disk.clone(), root(), 1 << 20).unwrap();
    for _ in 0..2 * u8::from(is_reused) {
        bank.commit(&[0; 9000]).unwrap();
        bank.checkpoint().unwrap();
    }

    accounts::transfer(&bank, 1).unwrap();
    bank.commit(&[&(-2_i64).to_be_bytes()[..], &2_i64.to_be_bytes(), &[7; 6000]].concat()).unwrap();
    Arc::new(disk.after(loss))
}

fn edit_first_file(disk: &PowerLoss, change: impl FnOnce(&mut Vec<u8>)) {
    let path = root().join(FILE_NAMES[0]);
    let mut bytes = disk.names().read(&path, 1 << 20).unwrap().unwrap();
    change(&mut bytes);
    disk.names().write(&path, &bytes, true).unwrap();
}

#[test]
fn no_damage_to_the_last_commit_is_taken_for_a_torn_write_after_a_kill() {
    let changes: [fn(&mut Vec<u8>); 5] = [
        |bytes| bytes[3 * BLOCK..4 * BLOCK].fill(0),
        |bytes| bytes[2 * BLOCK..].fill(0),
        |bytes| bytes[BLOCK..].fill(0),
        |bytes| bytes[3 * BLOCK] ^= 1,
        |bytes| bytes.truncate(2 * BLOCK),
    ];
    for (change, is_reused) in changes.into_iter().flat_map(|change| [(change, false), (change, true)]) {
        let disk = crashed_bank(Loss::Nothing, is_reused);
        edit_first_file(&disk, change);

        let error = accounts::open(disk.clone(), root(), 1 << 20).err().unwrap();
        assert!(error.kind() == ErrorKind::InvalidData && error.to_string().contains("`remove`"), "{error}");

        remove(&*disk, root()).unwrap();
        assert_eq!(accounts::balances(&accounts::open(disk, root(), 1 << 20).unwrap()).unwrap(), [-2, 2]);
    }
}

#[test]
fn an_unclaimed_frame_with_one_stale_bit_is_a_torn_write() {
    let disk = crashed_bank(Loss::Everything, true);
    edit_first_file(&disk, |bytes| bytes[3 * BLOCK] ^= 1);

    let bank = accounts::open(disk, root(), 1 << 20).unwrap();
    assert!(bank.skipped_last_frame());
    assert_eq!(accounts::balances(&bank).unwrap(), [-1, 1]);
}

#[test]
fn the_loss_of_both_files_fails_the_open() {
    for loss in [Loss::Nothing, Loss::Everything] {
        let disk = crashed_bank(loss, false);
        FILE_NAMES.iter().for_each(|name| _ = disk.names().remove(&root().join(name)).unwrap());

        for _ in 0..2 {
            assert_eq!(
                accounts::open(disk.clone(), root(), SIZE).err().unwrap().kind(),
                ErrorKind::InvalidData
            );
        }
        remove(&*disk, root()).unwrap();
        accounts::open(disk, root(), SIZE).unwrap();
    }
}

#[test]
fn a_journal_of_an_earlier_release_opens_without_a_mark() {
    let disk = crashed_bank(Loss::Everything, false);
    assert!(disk.names().remove(&root().join("kseg-journal.mark")).unwrap());

    assert_eq!(accounts::balances(&accounts::open(disk, root(), SIZE).unwrap()).unwrap(), [-2, 2]);
}

#[test]
fn a_replay_reports_a_damaged_last_commit() {
    for closes in [false, true] {
        let disk = Arc::new(PowerLoss::new());
        let journal = Journal::create(disk.clone(), root(), 1 << 20).unwrap();
        [2, 3].into_iter().for_each(|number| journal.commit(&entry(number)).unwrap());

        if closes {
            journal.close();
            edit_first_file(&disk, |bytes| bytes[2 * BLOCK..].fill(0));
        } else {
            edit_first_file(&disk, |bytes| bytes[3 * BLOCK] ^= 1);
        }
        assert_eq!(read(&*disk), (vec![2], vec![2 * BLOCK as u64]));
    }
}

#[test]
fn no_commit_succeeds_after_the_removal_of_a_file() {
    for name in ["memory", "default", "mmap", "std+direct", "uring", "uring+direct"] {
        for removed in [&FILE_NAMES[..1], &FILE_NAMES[1..], &FILE_NAMES] {
            let Ok(backend) = kseg_io_backends::open(name) else { continue };
            let dir = tempfile::tempdir().unwrap();
            let open = || accounts::open(backend.clone(), dir.path(), 8 << 20).unwrap();
            let bank = open();
            accounts::transfer(&bank, 1).unwrap();

            removed.iter().for_each(|file| _ = backend.names().remove(&dir.path().join(file)).unwrap());
            assert!(matches!(bank.commit(&[0; 16]), Err(Error::Removed(_))), "{name}");
            drop(bank);

            assert_eq!(accounts::balances(&open()).unwrap(), [-1, 1], "{name}");
        }
    }
}

#[test]
fn an_open_names_the_entry_that_the_target_rejects() {
    #[derive(Debug)]
    struct Rejecting(&'static [u8]);

    impl Target for Rejecting {
        fn apply(&self, entry: &[u8]) -> io::Result<()> {
            if entry == self.0 { Err(ErrorKind::InvalidInput.into()) } else { Ok(()) }
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }
    }

    let disk = Arc::new(PowerLoss::new());
    let open = |rejected| Journaled::open(disk.clone(), root(), SIZE, Rejecting(rejected));
    let journaled = open(b"bad").unwrap();
    journaled.commit(b"good").unwrap();
    journaled.commit(b"bad").unwrap_err();
    drop(journaled);

    let error = open(b"bad").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.to_string().contains("rejects entry 2 of the journal (3 bytes)"), "{error}");
    open(b"").unwrap();
}

#[test]
fn a_replaced_journal_stops_the_commits_and_undoes_none() {
    let dir = tempfile::tempdir().unwrap();
    let open = || accounts::open(kseg_io_backends::open("std").unwrap(), dir.path(), 8 << 20).unwrap();
    let bank = open();
    accounts::transfer(&bank, 1).unwrap();

    let (path, copy) = (dir.path().join(FILE_NAMES[0]), dir.path().join("copy"));
    std::fs::copy(&path, &copy).unwrap();
    std::fs::rename(&copy, &path).unwrap();
    let error = accounts::transfer(&bank, 1).unwrap_err();
    assert!(error.to_string().contains("another program has replaced"), "{error}");
    drop(bank);

    assert_eq!(accounts::balances(&open()).unwrap(), [-1, 1]);
}

#[test]
fn a_journaled_target_opens_on_a_full_disk_and_commits_once_it_fits() {
    for spec in ["std", "default", "mmap", "uring", "uring+direct"] {
        for closes in [false, true] {
            let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 0));
            let bank = accounts::open(disk.clone(), root(), SIZE).unwrap();
            (0..3).for_each(|_| accounts::transfer(&bank, 1).unwrap());
            disk.set_capacity(Some(0));
            if closes {
                drop(bank.close().unwrap())
            } else {
                drop(bank)
            }

            accounts::open(disk.clone(), root(), SIZE).unwrap().close().unwrap();
            let bank = accounts::open(disk.clone(), root(), SIZE).unwrap();
            assert_eq!(accounts::balances(&bank).unwrap(), [-3, 3]);
            assert!(matches!(bank.commit(&entry(0)), Err(Error::Full)));
            bank.checkpoint().unwrap();
            assert_eq!(
                accounts::open(disk.clone(), root(), SIZE).err().unwrap().kind(),
                ErrorKind::WouldBlock
            );

            disk.set_capacity(None);
            accounts::transfer(&bank, 1).unwrap();
            let bank = accounts::open(Arc::new(disk.after(Loss::Everything)), root(), SIZE).unwrap();
            assert_eq!(accounts::balances(&bank).unwrap(), [-4, 4]);
        }
    }
}

#[test]
fn a_closed_journal_opens_on_a_disk_without_free_inodes() {
    let disk = Arc::new(PowerLoss::new());
    let bank = accounts::open(disk.clone(), root(), SIZE).unwrap();
    accounts::transfer(&bank, 1).unwrap();
    bank.close().unwrap();

    disk.set_inode_limit(Some(disk.used_inodes()));
    let bank = accounts::open(disk.clone(), root(), SIZE).unwrap();
    assert_eq!(accounts::balances(&bank).unwrap(), [-1, 1]);
    assert_eq!(accounts::open(disk.clone(), root(), SIZE).err().unwrap().kind(), ErrorKind::WouldBlock);

    disk.set_inode_limit(None);
    accounts::transfer(&bank, 1).unwrap();
}

#[test]
fn a_closed_copy_sets_aside_the_entries_of_another_moment() {
    let closed = Arc::new(PowerLoss::new());
    let bank = accounts::open(closed.clone(), root(), SIZE).unwrap();
    accounts::transfer(&bank, 1).unwrap();
    bank.close().unwrap();

    let later = Arc::new(closed.after(Loss::Nothing));
    let bank = accounts::open(later.clone(), root(), SIZE).unwrap();
    accounts::transfer(&bank, 5).unwrap();

    let restored = accounts::open(copied_over(&closed, &later, root()), root(), SIZE).unwrap();
    assert_eq!(accounts::balances(&restored).unwrap(), [-1, 1]);
    assert_eq!(restored.set_aside(), [root().join("kseg-journal.0.cut")]);
}

#[test]
fn an_unsynced_mark_does_not_outlast_its_journal_on_a_full_disk() {
    const MARK: &str = "/kseg-journal.mark";

    for call in 0.. {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let bank = accounts::open(faulty.clone(), root(), SIZE).unwrap();
        accounts::transfer(&bank, 1).unwrap();
        faulty.inject(Fault::on(Call::Flush).under(MARK));
        assert!(bank.close().is_err());

        faulty.inject(Fault::on(Call::Write).under(MARK).error(Fault::ENOSPC));
        disk.cut_at(disk.calls() + call);
        let is_done = accounts::open(faulty, root(), SIZE).is_ok();

        let bank = accounts::open(Arc::new(disk.after(Loss::Everything)), root(), SIZE).unwrap();
        assert_eq!(accounts::balances(&bank).unwrap(), [-1, 1], "a power loss at call {call}");
        if is_done {
            break;
        }
    }
}
