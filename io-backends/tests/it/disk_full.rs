//! A disk that is really full.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Appender, IoError, Op, OpenHow, RawFile, Reserve, Verdict, appender, open};

use crate::fixtures;
use crate::sample::{size, some};
use crate::skip::skip;

/// Creates a file that fills the disk except for about `left` bytes.
fn ballast(dir: &Path, left: u64) -> Arc<dyn RawFile> {
    let file = open("std").unwrap().open(&dir.join("ballast"), OpenHow::CreateNew).unwrap();
    let (mut at, mut step) = (0, 16 << 20);
    while step >= 4096 {
        let op = Op::Reserve { range: at..at + step, how: Reserve::BlocksAndLen };
        match file.submit(op).wait().result {
            Ok(_) => at += step,
            Err(error) => {
                assert_eq!(error.verdict(), Verdict::NoSpace, "{error}");
                step /= 2;
            }
        }
    }
    file.submit(Op::SetLen { len: at - left }).wait().result.unwrap();
    file
}

fn bytes(from: u64, len: usize) -> Vec<u8> {
    crate::fixtures::pattern(from as usize, len)
}

fn all(log: &dyn Appender) -> Vec<u8> {
    let mut all = vec![0; 10_000_000];
    let count = log.read_at(&mut all, 0).unwrap();
    all.truncate(count);
    all
}

/// Appends the next `len` bytes of the test pattern.
fn append(log: &dyn Appender, len: usize) -> Result<(), IoError> {
    log.append(Bytes::from(bytes(log.marks().accepted(), len)).into()).map(drop)
}

#[test]
fn appends_fail_on_a_full_disk_and_resume_when_space_is_freed() {
    for kind in some(1, ["ext4", "xfs"]) {
        let Some(disk) = fixtures::on_loop(kind, 512, 320 << 20) else { continue };
        for (index, spec) in some(3, fixtures::SPECS.iter().enumerate()) {
            let Some(backend) = fixtures::backend(spec, disk.path()) else { continue };
            let what = format!("{spec} on {kind}");
            let path = disk.path().join(format!("{index}.log"));
            let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
            let append = |len| append(&*log, len);
            append(400).unwrap();
            append(600).unwrap();
            assert_eq!(log.flush().unwrap(), 1000);
            let ballast = ballast(disk.path(), 400 << 10);
            // A backend can still be opened there.
            let mut rest = Vec::new();
            while let Ok(file) = tempfile::tempfile_in(disk.path())
                && file.write_all_at(&[7; 4096], 0).is_ok()
            {
                rest.push(file);
            }
            assert!(fixtures::backend(spec, disk.path()).is_some(), "{what}");
            // Another test's child process may have inherited the descriptors.
            for file in rest {
                file.set_len(0).unwrap();
            }
            // Try twice: the file system may free more space after a delay.
            for len in [10_000, 50_000] {
                let refused = loop {
                    match append(len) {
                        Ok(()) => assert!(log.marks().accepted() < 4 << 20, "{what}: it is not full"),
                        Err(error) => break error,
                    }
                };
                assert_eq!(refused.verdict(), Verdict::NoSpace, "{what}: {refused}");
                assert!(refused.to_string().contains(&format!("{index}.log")), "{refused}");
            }
            assert!(!log.marks().fenced(), "{what}");
            let accepted = log.marks().accepted();
            assert!(accepted > 50_000, "{what}: nothing was accepted: {accepted}");
            // Accepted bytes are readable, have space, and can be truncated.
            assert!(all(&*log) == bytes(0, accepted as usize), "{what}");
            assert_eq!(log.flush().unwrap(), accepted, "{what}");
            log.truncate(accepted - 30_000).unwrap();
            assert!(all(&*log) == bytes(0, accepted as usize - 30_000), "{what}");
            ballast.submit(Op::SetLen { len: 0 }).wait().result.unwrap();
            drop(ballast);
            std::fs::remove_file(disk.path().join("ballast")).unwrap();
            for _ in 0..20 {
                append(10_000).unwrap_or_else(|error| panic!("{what}: {error}"));
            }
            let len = accepted - 30_000 + 200_000;
            assert_eq!(log.flush().unwrap(), len, "{what}");
            assert_eq!(log.seal().unwrap(), len, "{what}");
            drop(log);
            assert!(std::fs::read(&path).unwrap() == bytes(0, len as usize), "{what}");
            std::fs::remove_file(&path).unwrap();
        }
    }
}

#[test]
fn accepted_bytes_have_space_even_if_another_file_takes_the_rest() {
    // Both have blocks of 1 KiB, which are smaller than those of direct I/O. ext3 cannot preallocate.
    for kind in some(1, ["ext4", "ext3"]) {
        let Some(disk) = fixtures::on_loop(kind, 512, 8 << 20) else { continue };
        for spec in some(1, ["std+direct", "uring", "uring+direct", "uring+direct,preallocate=0"]) {
            let Some(backend) = fixtures::backend(spec, disk.path()) else { continue };
            let (path, filler) = (disk.path().join("0.log"), disk.path().join("filler"));
            for unflushed in [0, 2000, 100_000] {
                let what = format!("{spec} on {kind} with {unflushed} bytes");
                let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
                append(&*log, 100).unwrap();
                append(&*log, 100).unwrap();
                log.flush().unwrap();
                if unflushed > 0 {
                    append(&*log, unflushed).unwrap();
                }

                let mut file = File::create(&filler).unwrap();
                for size in [1 << 20, 1024] {
                    while file.write_all(&vec![1; size]).is_ok() {}
                }
                let refused = std::iter::repeat_with(|| append(&*log, 1000)).find_map(Result::err).unwrap();
                assert_eq!(refused.verdict(), Verdict::NoSpace, "{what}: {refused}");

                let accepted = log.marks().accepted();
                assert_eq!(log.flush().map_err(|error| error.to_string()), Ok(accepted), "{what}");
                drop(log);
                assert!(std::fs::read(&path).unwrap() == bytes(0, accepted as usize), "{what}");

                // Removing the filler frees nothing while a child that another test has just forked has its descriptor.
                file.set_len(0).unwrap();
                file.sync_all().unwrap();
                std::fs::remove_file(&path).unwrap();
                std::fs::remove_file(&filler).unwrap();
                backend.names().sync_dir(disk.path()).unwrap();
            }
        }
    }
}

/// The variable that passes the test directory to the child process with a file size limit.
const LIMITED: &str = "KSEG_LIMITED";

#[test]
fn a_file_size_limit_rejects_appends_without_fencing() {
    let name = "disk_full::a_file_size_limit_rejects_appends_without_fencing";
    if let Some(dir) = std::env::var_os(LIMITED) {
        return fixtures::SPECS
            .iter()
            .step_by(size(6, 1))
            .for_each(|spec| reach_the_limit(spec, Path::new(&dir)));
    }
    // The first limit is sector-aligned but not a multiple of the write size. The second is unaligned.
    for limit in some(1, ["ulimit -f 2001", "prlimit --pid $$ --fsize=1000001"]) {
        // The limit is per process, so use a child that ignores SIGXFSZ.
        let dir = fixtures::on_disk();
        let script = format!("{limit} || exit 77; trap '' XFSZ; exec \"$0\" --exact {name} --nocapture");
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(script).arg(std::env::current_exe().unwrap()).env(LIMITED, dir.path());
        let output = shell.output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        let error = String::from_utf8_lossy(&output.stderr);
        if output.status.code() == Some(77) {
            skip("rlimit", format_args!("{limit}: {error}"));
            continue;
        }
        fixtures::forward_skips(&output);
        assert!(output.status.success(), "{limit}: {stdout}{error}");
        assert!(stdout.contains("std reached the limit"), "{limit}: {stdout}");
    }
}

fn reach_the_limit(spec: &str, dir: &Path) {
    let Some(backend) = fixtures::backend(spec, dir) else { return };
    let path = dir.join(format!("{spec}.log"));
    let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
    let append = |len| append(&*log, len);
    append(400).unwrap();
    append(600).unwrap();
    assert_eq!(log.flush().unwrap(), 1000);
    for len in [90_000, 40_000] {
        // Accepted bytes may not have been written yet.
        let refused = loop {
            if let Err(error) = append(len).and_then(|()| log.flush()) {
                break error;
            }
            assert!(log.marks().accepted() < 2 << 20, "{spec}: there is no limit");
        };
        assert_eq!(
            (refused.verdict(), refused.kind()),
            (Verdict::NoSpace, ErrorKind::FileTooLarge),
            "{spec}"
        );
        assert!(refused.to_string().contains(".log"), "{refused}");
    }
    assert!(!log.marks().fenced(), "{spec}");
    let (accepted, durable) = (log.marks().accepted(), log.marks().durable());
    assert!(durable > 500_000, "{spec}: {durable}");
    assert!(all(&*log) == bytes(0, accepted as usize), "{spec}");
    // Acknowledged bytes survive the truncation of later bytes.
    log.truncate(durable - 50_000).unwrap();
    append(30_000).unwrap();
    let len = durable - 20_000;
    assert_eq!(log.flush().unwrap(), len, "{spec}");
    assert_eq!(log.seal().unwrap(), len, "{spec}");
    drop(log);
    assert!(std::fs::read(&path).unwrap() == bytes(0, len as usize), "{spec}");
    // No flush in between: accepted bytes already have space.
    let log =
        appender(backend.open(&dir.join(format!("{spec}-2.log")), OpenHow::CreateNew).unwrap(), 0).unwrap();
    while self::append(&*log, 16_000).is_ok() {
        assert!(log.marks().accepted() < 2 << 20, "{spec}: there is no limit");
    }
    let accepted = log.marks().accepted();
    assert_eq!(log.seal().unwrap(), accepted, "{spec}");
    println!("{spec} reached the limit");
}

#[test]
fn a_replacement_that_does_not_fit_leaves_the_space_free() {
    let Some(disk) = fixtures::on_loop("ext4", 512, 32 << 20) else { return };
    let (backend, path) = (open("std").unwrap(), disk.path().join("checkpoint"));
    backend.names().replace(&path, b"old").unwrap();

    let refused = backend.names().replace(&path, &vec![1; 40 << 20]).unwrap_err();

    assert_eq!(refused.verdict(), Verdict::NoSpace, "{refused}");
    assert_eq!(std::fs::read(&path).unwrap(), b"old");
    assert!(!path.with_extension("tmp").exists());
}
