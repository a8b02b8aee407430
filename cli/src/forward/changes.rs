//! Finds the partitions of a directory that may have changed, without opening them.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kseg_format::Uuid;
use kseg_io_backends::StdBackend;
use kseg_log::internal::inspect::JournalIndex;

/// The time for which a change is reported. A second write within the same tick does not advance a file's time.
const SETTLING: Duration = Duration::from_secs(2);
/// The longest time between two reports. A stalled write to preallocated space ends long after it has set the time.
const RECHECK: Duration = Duration::from_secs(60);

/// The partitions that got records in the journal between the last two polls.
#[derive(Default)]
pub(super) struct JournalChanges {
    index: JournalIndex,
    /// `None` if the journal could not be read.
    changed: Option<BTreeSet<(Uuid, i32)>>,
}

impl JournalChanges {
    /// Reads the new entries. An entry that was freed in the meantime has changed a segment.
    pub(super) fn poll(&mut self, root: &Path) {
        let mut changed = BTreeSet::new();
        let polled = self.index.poll(&StdBackend::new(), root, |partition| {
            changed.insert(partition);
        });
        self.changed = polled.is_ok().then_some(changed);
    }

    pub(super) fn includes(&self, topic_id: Uuid, index: i32) -> bool {
        self.changed.as_ref().is_none_or(|changed| changed.contains(&(topic_id, index)))
    }
}

/// The inode number, length and change time of a file, if it exists.
type Stamp = Option<(u64, u64, i64, i64)>;

/// The last known state of a partition's folder and of its last segment.
pub(super) struct FolderWatch {
    stamps: Vec<(PathBuf, Stamp)>,
    changed_at: Instant,
    reported_at: Instant,
}

impl FolderWatch {
    pub(super) fn new(now: Instant) -> FolderWatch {
        FolderWatch { stamps: Vec::new(), changed_at: now, reported_at: now }
    }

    /// Returns whether the caller must read the partition again. Takes two `stat` calls if it need not.
    pub(super) fn poll(&mut self, folder: &Path, is_journalled: bool, now: Instant) -> bool {
        let is_settled = self.reported_at >= self.changed_at + SETTLING;
        let is_same = !is_journalled
            && !self.may_be_mapped()
            && self.stamps.iter().all(|(path, known)| stamp(path) == *known);
        if is_same && is_settled && now < self.reported_at + RECHECK {
            return false;
        }

        // The folder comes first, so that the next poll notices a roll during the listing.
        let mut stamps = vec![(folder.to_owned(), stamp(folder))];
        stamps.extend(last_segment(folder).map(|path| (path.clone(), stamp(&path))));

        if is_journalled || stamps != self.stamps {
            self.changed_at = now;
        }
        self.stamps = stamps;
        self.reported_at = now;
        true
    }

    /// Returns whether the last segment may end in zeros that a writer fills through a map, which changes no stamp.
    fn may_be_mapped(&self) -> bool {
        matches!(self.stamps[..], [_, (_, Some((_, len @ 1.., ..)))] if len.is_multiple_of(4096))
    }
}

fn stamp(path: &Path) -> Stamp {
    let file = fs::metadata(path).ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

fn last_segment(folder: &Path) -> Option<PathBuf> {
    let names = fs::read_dir(folder).ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let segments =
        names.filter(|name| name.ends_with(".log") && kseg_segment::parse_file_name(name).is_some());
    segments.max().map(|name| folder.join(name))
}

#[cfg(test)]
mod tests {
    use kseg_log::internal::inspect::DirSnapshot;
    use kseg_store::{Record, Store, TopicConfig};

    use super::*;

    #[test]
    fn a_folder_is_reported_until_its_change_has_settled() {
        let dir = tempfile::tempdir().unwrap();
        let write = |base: u64, bytes| fs::write(dir.path().join(format!("{base:020}.log")), bytes).unwrap();
        let mut now = Instant::now();
        let mut watch = FolderWatch::new(now);
        let mut poll = |is_journalled, pause| {
            now += pause;
            watch.poll(dir.path(), is_journalled, now)
        };

        for (base, bytes) in [(0, "first"), (0, "appended"), (7, "rolled"), (7, "appended")] {
            // Longer than a tick of the file system's clock.
            std::thread::sleep(Duration::from_millis(20));
            write(base, bytes);
            assert_eq!([SETTLING; 3].map(|pause| poll(false, pause)), [true, true, false], "{bytes}");
        }

        assert!(poll(false, RECHECK));
        assert!(!poll(false, SETTLING));
        assert!(poll(true, SETTLING));
    }

    #[test]
    fn the_journal_names_only_the_partitions_with_new_records() {
        let dir = tempfile::tempdir().unwrap();
        let mut changes = JournalChanges::default();

        // Each run has a new journal.
        for _run in 0..2 {
            let store = Store::open(&dir).unwrap();
            let topic = store.topic_with("t", TopicConfig::new().partitions(2)).unwrap();
            let snapshot = DirSnapshot::read(&StdBackend::new(), dir.path()).unwrap();
            let id = snapshot.topics().unwrap()["t"].id;
            let mut transaction = store.transaction();
            transaction.append(&topic.partition(1).unwrap(), Record::new("value")).unwrap();
            transaction
                .append(&store.topic("other").unwrap().partition(0).unwrap(), Record::new("value"))
                .unwrap();
            transaction.commit().unwrap().wait().unwrap();

            for expected in [[false, true], [false, false]] {
                changes.poll(dir.path());
                assert_eq!([0, 1].map(|index| changes.includes(id, index)), expected);
            }
            store.close().unwrap();
        }
    }
}
