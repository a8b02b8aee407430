//! A store that is larger than its file system. Mounting that needs root.

use std::path::PathBuf;
use std::process::Command;

use kseg_store::{Partition, Record, Store, TopicConfig};

use crate::fixture::{Fixture, MIB, partition};
use crate::sample::{size, some};
use crate::skip::skip;

const VALUE_BYTES: usize = 16 << 10;

/// Returns the size of the file system.
fn disk_mib() -> u64 {
    size(48, 128)
}

/// A mounted file system.
struct Disk(PathBuf);

impl Disk {
    fn mount(fixture: &Fixture, kind: &str) -> Option<Disk> {
        let script = match kind {
            "ext4" => "mkdir disk && truncate -s $0 image && mkfs.ext4 -q image && mount -o loop image disk",
            _ => "mkdir disk && mount -t tmpfs -o size=$0 tmpfs disk",
        };
        let output = Command::new("sh")
            .args(["-c", script, &format!("{}M", disk_mib())])
            .current_dir(&fixture.temp)
            .output()
            .unwrap();
        if !output.status.success() {
            skip(kind, String::from_utf8_lossy(&output.stderr));
        }
        output.status.success().then(|| Disk(fixture.path("disk")))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn assert_all(events: &Partition, count: u64) {
    let (mut reader, mut expected) = (events.read_from(0).unwrap(), vec![0; VALUE_BYTES]);
    for offset in 0..count {
        expected[..8].copy_from_slice(&offset.to_be_bytes());
        assert!(reader.next_ref().unwrap().unwrap().value() == Some(&expected), "offset {offset}");
    }
    assert_eq!(events.end_offset(), count);
}

/// `KSEG_ARCHIVE_MIB` sets the amount of data. The nightly run uses 2048.
#[test]
fn a_store_takes_more_than_its_disk_holds_and_is_restored() {
    let mib = std::env::var("KSEG_ARCHIVE_MIB").map_or(disk_mib() * 5 / 4, |mib| mib.parse().unwrap());
    let count = mib * MIB / VALUE_BYTES as u64;
    for kind in some(1, ["tmpfs", "ext4"]) {
        let fixture = Fixture::new();
        let Some(disk) = Disk::mount(&fixture, kind) else { continue };
        let store = Store::builder().archive(fixture.archive.clone()).open(disk.0.join("data")).unwrap();
        store.topic_with("events", TopicConfig::new().local_retention_bytes(disk_mib() / 8 * MIB)).unwrap();
        let (events, mut value) = (partition(&store, "events"), vec![0; VALUE_BYTES]);
        // The producer does not wait, so only back-pressure keeps the disk from filling up.
        for offset in 0..count {
            value[..8].copy_from_slice(&offset.to_be_bytes());
            drop(events.append(Record::new(&value[..])).unwrap());
        }
        events.flush_to_segments().unwrap();
        events.save_position("billing", count - 1).unwrap();
        assert_all(&events, count);
        store.close().unwrap();
        std::fs::remove_dir_all(store.path()).unwrap();

        let events = partition(&fixture.restored(), "events");
        assert_all(&events, count);
        assert_eq!(events.position("billing").unwrap(), Some(count - 1));
        let config = &fixture.archive.contents().unwrap().topics[0].config;
        assert_eq!(config["local.retention.bytes"], (disk_mib() / 8 * MIB).to_string());
    }
}
