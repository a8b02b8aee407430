//! Restores to a simulated disk: their syncs, and what a power loss leaves of them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Kind, Loss, Metered, PowerLoss};
use kseg_store::{Record, Store, TopicConfig};
use tempfile::TempDir;

use super::*;

const DIR: &str = "/restored";
const RECORDS: u64 = 3;

/// Returns an archive of a store with one topic.
fn pushed(partitions: u32) -> (TempDir, Archive) {
    let temp = tempfile::tempdir().unwrap();
    let store = Store::open(temp.path().join("data")).unwrap();
    for partition in store.topic_with("t", TopicConfig::new().partitions(partitions)).unwrap().partitions() {
        for _ in 0..RECORDS {
            partition.append(Record::new(vec![7; 3000])).unwrap().wait().unwrap();
        }
    }
    store.close().unwrap();

    let archive = Archive::open(&format!("file://{}/bucket", temp.path().display())).unwrap();
    archive.push(temp.path().join("data")).unwrap();
    (temp, archive)
}

fn restore(archive: &Archive, backend: Arc<dyn Backend>) -> Result<RestoreReport> {
    let mut target = Target::new(backend, DIR.into());
    target.check_unused()?;

    let options = archive.restorer();
    options.fill(target, options.find_state()?, &mut |_| {})
}

/// Returns the contents of the files in the partitions' folders, by their relative paths.
fn partition_files(backend: &dyn Backend, dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let names = backend.names();
    let mut files = BTreeMap::new();
    for folder in names.list(dir).unwrap().into_iter().filter(|entry| entry.kind == Kind::Dir) {
        for file in names.list(&dir.join(&folder.name)).unwrap() {
            let path = Path::new(&folder.name).join(file.name);
            let contents = names.read(&dir.join(&path), 1 << 20).unwrap().unwrap();
            files.insert(path, contents);
        }
    }
    files
}

#[test]
fn a_finished_restore_has_the_files_of_its_source_after_a_power_loss() {
    let (temp, archive) = pushed(3);
    let disk = Arc::new(PowerLoss::new());

    restore(&archive, disk.clone()).unwrap();

    let restored = partition_files(&disk.after(Loss::Everything), DIR.as_ref());
    let mut source = partition_files(&StdBackend::new(), &temp.path().join("data"));
    // A restore spells out the epoch that an empty file stands for.
    for (_, contents) in source.iter_mut().filter(|(path, _)| path.ends_with("leader-epoch-checkpoint")) {
        assert_eq!(contents.len(), 0);
        *contents = b"0\n1\n0 0\n".to_vec();
    }

    assert_eq!(Vec::from_iter(restored.keys()), Vec::from_iter(source.keys()));
    assert!(restored == source);
}

#[test]
fn after_a_power_loss_at_any_sync_a_restore_is_whole_or_unfinished() {
    let (_temp, archive) = pushed(2);
    let whole = Arc::new(PowerLoss::new());
    restore(&archive, whole.clone()).unwrap();
    let expected = partition_files(&*whole, DIR.as_ref());

    for call in [Call::SyncFile, Call::SyncDir, Call::Rename] {
        for passed in 0.. {
            let disk = Arc::new(PowerLoss::new());
            let faulty = Arc::new(Faulty::new(disk.clone()));
            faulty.inject(Fault::on(call).nth(passed + 1).always().error(Fault::EIO));
            let result = restore(&archive, faulty.clone());
            if faulty.fired() == 0 {
                assert!(result.is_ok() && passed > 0, "{result:?}");
                break;
            }

            let disk = Arc::new(disk.after(Loss::Everything));
            if Target::new(disk.clone(), DIR.into()).check_unused().is_ok() {
                if disk.names().stat(DIR.as_ref()).unwrap().is_some() {
                    let opened = Store::builder().custom_backend(disk.clone()).open(DIR);
                    assert!(opened.is_err(), "{call:?} {passed}");
                }
                restore(&archive, disk.clone()).unwrap();
            }
            assert!(partition_files(&*disk, DIR.as_ref()) == expected, "{call:?} {passed}");

            let store = Store::builder().custom_backend(disk).open(DIR).unwrap();
            assert_eq!(store.recovery().warnings, [""; 0]);
            let ends = store.topic("t").unwrap().partitions().into_iter().map(|one| one.end_offset());
            assert_eq!(Vec::from_iter(ends), [RECORDS; 2]);
        }
    }
}

#[test]
fn a_restore_syncs_each_file_of_a_partition_once() {
    let syncs = |partitions| {
        let (_temp, archive) = pushed(partitions);
        let metered = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
        restore(&archive, metered.clone()).unwrap();

        let is_sync = |call| matches!(call, Call::Flush | Call::SyncFile | Call::SyncDir);
        let tallies = metered.tallies().into_iter().filter(|((call, _), _)| is_sync(*call));
        tallies.map(|(_, tally)| tally.calls).sum::<u64>()
    };

    // The segment, its two indexes, the leader epochs, the topic id and the folder.
    assert_eq!(syncs(3) - syncs(2), 6);
}
