//! The writes and cache flushes of a block device, from its `stat` file in sysfs.
//!
//! The device's written bytes and flushes are the growth of `/sys/dev/block/MAJ:MIN/stat` during a slice. A partition does not count flushes,
//! so they come from its disk. Both include metadata and other programs, but not writeback after the slice. They are absent if the file system
//! has no block device, as on tmpfs. On btrfs, they are the sum over its devices. The bytes are relative to the encoded batches, or to the values in the concurrent and small workloads.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::environment::Mount;

/// The indexes of two fields in `stat`. Linux has the second since 5.5.
const SECTORS_WRITTEN: usize = 6;
const FLUSHES: usize = 15;
/// The unit of `stat`, whatever the device's own sector size.
const SECTOR_BYTES: u64 = 512;

/// The work of a device for all processes. A value is `None` if the system does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct DeviceWork {
    pub(crate) bytes: Option<u64>,
    pub(crate) flushes: Option<u64>,
}

impl DeviceWork {
    pub(crate) const ZERO: DeviceWork = DeviceWork { bytes: Some(0), flushes: Some(0) };

    pub(crate) fn add(&mut self, other: DeviceWork) {
        self.bytes = self.bytes.zip(other.bytes).map(|(a, b)| a + b);
        self.flushes = self.flushes.zip(other.flushes).map(|(a, b)| a + b);
    }
}

/// The readings at the start of a run. Start it before and stop it after a [`Meter`](crate::usage::Meter), which counts reads.
pub(crate) struct DeviceMeter {
    folders: Vec<PathBuf>,
    before: DeviceWork,
}

impl DeviceMeter {
    /// Starts counting for the device that stores `dir`.
    pub(crate) fn start(dir: &Path) -> DeviceMeter {
        // No block device has the number 0.
        let device = fs::metadata(dir).map_or(0, |metadata| metadata.dev());
        let own = sysfs_folder(device);
        DeviceMeter::in_folders(if own.exists() { vec![own] } else { btrfs_folders(dir).unwrap_or_default() })
    }

    fn in_folders(folders: Vec<PathBuf>) -> DeviceMeter {
        DeviceMeter { before: sum(&folders), folders }
    }

    pub(crate) fn stop(self) -> DeviceWork {
        let after = sum(&self.folders);
        let growth = |after: Option<u64>, before: Option<u64>| after?.checked_sub(before?);
        DeviceWork {
            bytes: growth(after.bytes, self.before.bytes),
            flushes: growth(after.flushes, self.before.flushes),
        }
    }
}

fn sysfs_folder(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)).into()
}

/// Returns the folders of the devices of a btrfs, whose files have a device number without a block device.
fn btrfs_folders(dir: &Path) -> Option<Vec<PathBuf>> {
    let source = Mount::of(&dir.canonicalize().ok()?).ok()?.source?;
    // This resolves a name in `/dev/mapper`. A container may lack the node.
    let node = fs::canonicalize(&source).unwrap_or_else(|_| source.into());
    btrfs_members(Path::new("/sys/fs/btrfs"), node.file_name()?)
}

/// Lists the devices of the file system in `registry` that has the device `name`.
fn btrfs_members(registry: &Path, name: &OsStr) -> Option<Vec<PathBuf>> {
    let mut lists = fs::read_dir(registry).ok()?.flatten().map(|entry| entry.path().join("devices"));
    let list = lists.find(|list| list.join(name).exists())?;
    Some(fs::read_dir(list).ok()?.flatten().map(|entry| entry.path()).collect())
}

fn sum(folders: &[PathBuf]) -> DeviceWork {
    let mut work = if folders.is_empty() { DeviceWork::default() } else { DeviceWork::ZERO };
    for folder in folders {
        work.add(totals(folder));
    }
    work
}

fn totals(folder: &Path) -> DeviceWork {
    let field = |file: &str, index: usize| {
        let text = fs::read_to_string(folder.join(file)).ok()?;
        text.split_whitespace().nth(index)?.parse::<u64>().ok()
    };

    // A partition does not count flushes. Its disk does.
    let disk = if folder.join("partition").exists() { "../stat" } else { "stat" };
    DeviceWork {
        bytes: field("stat", SECTORS_WRITTEN).map(|sectors| sectors * SECTOR_BYTES),
        flushes: field(disk, FLUSHES),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn btrfs_counts_all_of_its_own_devices() {
        let registry = tempfile::tempdir().unwrap();
        for (device, sectors) in [("a/devices/sda", 1), ("a/devices/sdb", 2), ("b/devices/sdc", 4)] {
            let folder = registry.path().join(device);
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("stat"), format!("0 0 0 0 0 0 {sectors}")).unwrap();
        }

        let members = btrfs_members(registry.path(), "sdb".as_ref()).unwrap();

        assert_eq!(sum(&members).bytes, Some(3 * SECTOR_BYTES));
    }

    #[test]
    fn a_partition_has_its_own_bytes_and_the_flushes_of_its_disk() {
        let disk = tempfile::tempdir().unwrap();
        let partition = disk.path().join("sda1");
        fs::create_dir(&partition).unwrap();
        fs::write(partition.join("partition"), "1").unwrap();
        let set = |folder: &Path, sectors: u64, flushes: u64| {
            fs::write(
                folder.join("stat"),
                format!("  1 2 3 4 5 6 {sectors} 8 9 10 11 12 13 14 15 {flushes} 17"),
            )
            .unwrap();
        };
        set(disk.path(), 100, 7);
        set(&partition, 50, 0);
        let meters = [disk.path().to_owned(), partition.clone(), disk.path().join("none")]
            .map(|folder| DeviceMeter::in_folders(vec![folder]));

        set(disk.path(), 108, 10);
        set(&partition, 52, 0);

        let found = meters.map(DeviceMeter::stop).map(|work| (work.bytes, work.flushes));
        assert_eq!(found, [(Some(4096), Some(3)), (Some(1024), Some(3)), (None, None)]);
    }
}
