//! The promises about the page cache on overlayfs, the root file system of most containers.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::internal::unflushed_from;
use kseg_io_backends::{Advice, MapAccess, Op, OpenHow, Verdict, appender, open};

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

#[test]
fn a_file_of_the_image_is_copied_at_its_first_change() {
    let Some(disk) = fixtures::on_loop("ext4", 512, 64 << 20) else { return };
    let contents = fixtures::pattern(0, 100_000);

    for spec in ["std,dirty=4m", "uring,inline=0", "std+direct", "uring+direct", "mmap"] {
        let build = |lower: &Path| fs::write(lower.join("0.log"), &contents).unwrap();
        let Some(overlay) = fixtures::on_image(&disk, build) else { return };
        let Some(backend) = fixtures::backend(spec, overlay.path()) else { continue };
        let copy = overlay.path().with_file_name("upper").join("0.log");

        let file = backend.open(&overlay.path().join("0.log"), OpenHow::Write).unwrap();
        let log = appender(file, 100_000).unwrap();
        let look_up = |count: usize| {
            for at in (0..count).map(|index| index * 1000) {
                let mut found = [0; 1000];
                log.read_at(&mut found, at as u64).unwrap();
                assert!(found[..] == fixtures::pattern(at, 1000), "{spec} at {at}");
            }
        };
        look_up(100);
        log.seal().unwrap();
        log.flush().unwrap();
        assert!(!copy.exists(), "{spec}");

        log.append(Bytes::from(fixtures::pattern(100_000, 100_000)).into()).unwrap();
        look_up(200);
        log.write_out().unwrap();
        let reader = backend.open(&overlay.path().join("0.log"), OpenHow::Read).unwrap();
        let is_queued = spec.contains("uring") || spec.contains("+direct");
        assert_eq!(unflushed_from(&*reader), is_queued.then_some(100_000), "{spec}");

        log.seal().unwrap();
        assert!(fs::read(copy).unwrap() == fixtures::pattern(0, 200_000), "{spec}");
    }
}

#[test]
fn an_append_can_be_repeated_once_the_copy_of_its_file_fits() {
    // The last block has room for the append.
    let contents = vec![7; (10 << 20) - 100];

    for spec in
        ["std", "std,preallocate=1m", "std,zeroed=1m", "uring,inline=0", "std+direct", "uring+direct", "mmap"]
    {
        let Some(disk) = fixtures::on_loop("ext4", 512, 32 << 20) else { return };
        let build = |lower: &Path| fs::write(lower.join("0.log"), &contents).unwrap();
        let Some(overlay) = fixtures::on_image(&disk, build) else { return };
        let Some(backend) = fixtures::backend(spec, overlay.path()) else { continue };
        let ballast = disk.path().join("ballast");
        fs::write(&ballast, &contents).unwrap();

        let file = backend.open(&overlay.path().join("0.log"), OpenHow::Write).unwrap();
        let log = appender(file, contents.len() as u64).unwrap();
        let append = || log.append(Bytes::from_static(b"a batch").into());
        assert_eq!(append().unwrap_err().verdict(), Verdict::NoSpace, "{spec}");

        fixtures::remove_and_free(&ballast);
        assert_eq!(append().unwrap().end, log.flush().unwrap(), "{spec}");
    }
}

#[test]
fn mmap_names_overlayfs_when_it_refuses_one_on_xfs() {
    let Some(disk) = fixtures::on_loop("xfs", 512, 320 << 20) else { return };
    let Some(overlay) = fixtures::on_overlay(&disk) else { return };

    let message = open("mmap").unwrap().check_dir(overlay.path()).unwrap_err().to_string();
    assert!(message.contains("this is overlayfs") && !message.contains(" XFS"), "{message}");
}
