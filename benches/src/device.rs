//! The writes and cache flushes of a block device, from its `stat` file in sysfs.
//!
//! The device's written bytes and flushes are the growth of `/sys/dev/block/MAJ:MIN/stat` during a slice. A partition does not count flushes,
//! so they come from its disk. Both include metadata and other programs, but not writeback after the slice. They are absent if the file system
//! has no block device of its own, as on tmpfs. The bytes are relative to the encoded batches, or to the values in the concurrent and small workloads.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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
    folder: PathBuf,
    before: DeviceWork,
}

impl DeviceMeter {
    /// Starts counting for the device that stores `dir`.
    pub(crate) fn start(dir: &Path) -> DeviceMeter {
        // No block device has the number 0.
        let device = fs::metadata(dir).map_or(0, |metadata| metadata.dev());
        let folder = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        DeviceMeter::in_folder(folder.into())
    }

    fn in_folder(folder: PathBuf) -> DeviceMeter {
        DeviceMeter { before: totals(&folder), folder }
    }

    pub(crate) fn stop(self) -> DeviceWork {
        let after = totals(&self.folder);
        let growth = |after: Option<u64>, before: Option<u64>| after?.checked_sub(before?);
        DeviceWork {
            bytes: growth(after.bytes, self.before.bytes),
            flushes: growth(after.flushes, self.before.flushes),
        }
    }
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
        let meters =
            [disk.path().to_owned(), partition.clone(), disk.path().join("none")].map(DeviceMeter::in_folder);

        set(disk.path(), 108, 10);
        set(&partition, 52, 0);

        let found = meters.map(DeviceMeter::stop).map(|work| (work.bytes, work.flushes));
        assert_eq!(found, [(Some(4096), Some(3)), (Some(1024), Some(3)), (None, None)]);
    }
}
