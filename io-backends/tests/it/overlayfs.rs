//! The promises about the page cache on overlayfs, the root file system of most containers.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Advice, MapAccess, Op, OpenHow, appender, open};

use crate::fixtures::{self, Mounted};

/// Runs `test` with the path of an overlay and the disk below it.
fn with_overlay(test: impl FnOnce(&Path, &Mounted)) {
    let Some(disk) = fixtures::on_loop("ext4", 512, 128 << 20) else { return };
    let Some(overlay) = fixtures::on_overlay(&disk) else { return };
    test(overlay.path(), &disk);
}

#[test]
fn unwritten_data_is_bounded_on_overlayfs() {
    with_overlay(|dir, disk| {
        let backend = open("std,dirty=4m").unwrap();
        let create = |index: u32| backend.open(&dir.join(index.to_string()), OpenHow::CreateNew).unwrap();
        let logs: Vec<_> = (0..50).map(|index| appender(create(index), 0).unwrap()).collect();
        let before = disk.written_bytes();

        let mut appended = 0_u64;
        for log in logs.iter().cycle().take(200) {
            log.append(Bytes::from(vec![7; 128 << 10]).into()).unwrap();
            appended += 128 << 10;
            let unwritten = appended.saturating_sub(disk.written_bytes() - before);
            assert!(unwritten <= 4 << 20, "{unwritten} of {appended} bytes");
        }
    });
}

#[test]
fn a_cached_read_is_ready_on_overlayfs() {
    with_overlay(|dir, _| {
        let path = dir.join("0.log");
        let contents: Vec<u8> = (0..100_000_u32).map(|position| (position % 251) as u8).collect();
        for spec in ["std", "uring", "std+direct"] {
            let Some(backend) = fixtures::backend(spec, dir) else { continue };
            fs::write(&path, &contents).unwrap();
            let file = backend.open(&path, OpenHow::Write).unwrap();

            let cached = Arc::clone(&file).start_read(4000, 50_000);
            assert!(cached.is_ready(), "{spec}");
            assert_eq!(cached.wait().into_bytes().unwrap(), contents[4000..54_000]);

            file.submit(Op::Flush { metadata: false }).wait().result.unwrap();
            file.submit(Op::Advise { range: 65_536..1 << 20, how: Advice::DontNeed }).wait().result.unwrap();
            assert_eq!(file.start_read(4000, 200_000).wait().into_bytes().unwrap(), contents[4000..]);
        }
    });
}

#[test]
fn a_map_outlives_the_removal_of_its_file_on_overlayfs() {
    with_overlay(|dir, _| {
        let (backend, path) = (open("std,dirty=32m").unwrap(), dir.join("0.index"));
        fs::write(&path, vec![7; 4 << 20]).unwrap();
        let map = backend.open(&path, OpenHow::Read).unwrap().map(4 << 20, MapAccess::Read).unwrap();

        // Next to a durable writer, large files are freed in steps.
        let log = appender(backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap(), 0).unwrap();
        log.append(Bytes::from_static(b"a batch").into()).unwrap();
        log.flush().unwrap();
        assert!(backend.names().remove(&path).unwrap());

        assert_eq!(map.load::<4>(3 << 20), [7; 4]);
    });
}
