//! The `mmap` engine, beyond the suite that all backends share.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Advice, Appender, Backend, IoError, Op, OpenHow, Verdict, appender};

use crate::fixtures;
use crate::skip::skip;

const RECORD: [u8; 170] = [7; 170];
/// The environment variable that gives a child process its directory.
const CHILD: &str = "KSEG_TEST_MAPPED_DIR";

fn create(backend: &dyn Backend, path: &Path) -> Arc<dyn Appender> {
    appender(backend.open(path, OpenHow::CreateNew).unwrap(), 0).unwrap()
}

fn append(log: &dyn Appender, count: usize) -> Result<(), IoError> {
    (0..count).try_for_each(|_| log.append(Bytes::from_static(&RECORD).into()).map(drop))
}

fn look_up(log: &dyn Appender, count: u64) {
    for index in 0..count {
        let mut found = [0; RECORD.len()];
        log.read_at(&mut found, index * 170).unwrap();
        assert_eq!(found, RECORD);
    }
}

/// Returns the number of system calls with which this thread has read or written.
fn calls() -> u64 {
    let counts = fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.lines().filter(|line| line.starts_with("sysc")).map(|line| line[7..].parse::<u64>().unwrap()).sum()
}

fn maps_in(dir: &Path) -> usize {
    fs::read_to_string("/proc/self/maps").unwrap().matches(dir.to_str().unwrap()).count()
}

fn child(test: &str, dir: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([test, "--nocapture"]).env(CHILD, dir).stdout(Stdio::piped());
    command
}

#[test]
fn small_appends_and_lookups_need_no_system_call() {
    let dir = fixtures::on_disk();
    let Some(backend) = fixtures::backend("mmap", dir.path()) else { return };
    let path = dir.path().join("0.log");
    let log = create(&*backend, &path);

    let before = calls();
    append(&*log, 10_000).unwrap();
    look_up(&*log, 10_000);
    assert!(calls() - before < 100, "{} calls", calls() - before);

    drop(log);
    assert_eq!(fs::read(path).unwrap(), RECORD.repeat(10_000));
    assert_eq!(maps_in(dir.path()), 0);
}

#[test]
fn a_truncation_through_another_handle_raises_no_signal() {
    let dir = fixtures::on_disk();
    let Some(backend) = fixtures::backend("mmap", dir.path()) else { return };
    let path = dir.path().join("0.log");
    let log = create(&*backend, &path);
    append(&*log, 100).unwrap();
    look_up(&*log, 100);
    assert_eq!(maps_in(dir.path()), 2);

    backend.open(&path, OpenHow::Write).unwrap().submit(Op::SetLen { len: 0 }).wait().result.unwrap();
    assert_eq!(log.read_at(&mut [0; 10], 0).unwrap_err().verdict(), Verdict::Damaged);
    append(&*log, 1).unwrap();
    assert_eq!(fs::read(path).unwrap()[17_000..], RECORD);
}

#[test]
fn a_full_disk_is_an_error_and_not_a_signal() {
    for (kind, size) in [("ext4", 8 << 20), ("ext3", 8 << 20), ("xfs", 300 << 20)] {
        let Some(disk) = fixtures::on_loop(kind, 512, size) else { continue };
        let Some(backend) = fixtures::backend("mmap", disk.path()) else { continue };
        let path = disk.path().join("0.log");
        let log = create(&*backend, &path);
        append(&*log, 1000).unwrap();

        let mut filler = File::create(disk.path().join("filler")).unwrap();
        for size in [1 << 20, 1024] {
            while filler.write_all(&vec![1; size]).is_ok() {}
        }
        // Each prepared page must then be made writable again.
        File::open(&path).unwrap().sync_all().unwrap();
        assert_eq!(append(&*log, usize::MAX).unwrap_err().verdict(), Verdict::NoSpace, "{kind}");

        filler.set_len(0).and_then(|()| filler.sync_all()).unwrap();
        append(&*log, 1000).unwrap();
        let len = log.seal().unwrap();
        assert!(fs::read(path).unwrap() == vec![7; len as usize], "{kind}");
    }
}

#[test]
fn only_file_systems_that_overwrite_in_place_are_accepted() {
    let backend = kseg_io_backends::open("mmap").unwrap();
    let refused = backend.open("/proc/self/comm".as_ref(), OpenHow::Write).unwrap_err();
    assert_eq!(refused.verdict(), Verdict::Unsupported, "{refused}");

    let Some(disk) = fixtures::on_loop("ext4", 512, 8 << 20) else { return };
    let Some(overlay) = fixtures::on_overlay(&disk) else { return };
    append(&*create(&*backend, &overlay.path().join("0.log")), 1000).unwrap();
}

#[test]
fn a_kill_leaves_a_prefix_with_every_finished_append() {
    if let Some(dir) = std::env::var_os(CHILD) {
        let log = create(&*kseg_io_backends::open("mmap").unwrap(), &Path::new(&dir).join("0.log"));
        for _ in 0..1000 {
            append(&*log, 500).unwrap();
            println!("{}", log.marks().accepted());
        }
        return;
    }

    for round in 0..10 {
        let dir = fixtures::on_disk();
        let Some(_) = fixtures::backend("mmap", dir.path()) else { return };
        let mut writer = child("a_kill_leaves_a_prefix_with", dir.path()).spawn().unwrap();
        let lines = BufReader::new(writer.stdout.take().unwrap()).lines();
        let mut reports = lines.filter_map(|line| line.unwrap().parse::<usize>().ok());
        let reported = reports.nth(round).unwrap();
        writer.kill().and_then(|()| writer.wait()).unwrap();

        let bytes = fs::read(dir.path().join("0.log")).unwrap();
        let written = bytes.iter().take_while(|&&byte| byte == 7).count();
        assert!(written >= reports.last().unwrap_or(reported));
        assert!(bytes[written..].iter().all(|&byte| byte == 0));
    }
}

#[test]
fn maps_and_prepared_space_are_bounded_for_any_number_of_files() {
    // The limits are those of the process, so other tests must not share it.
    let Some(dir) = std::env::var_os(CHILD).map(std::path::PathBuf::from) else {
        let dir = fixtures::on_disk();
        let output = child("maps_and_prepared_space_are", dir.path()).output().unwrap();
        fixtures::forward_skips(&output);
        return assert!(output.status.success(), "{output:?}");
    };
    let Some(backend) = fixtures::backend("mmap", &dir) else { return };

    // Each map needs an open file, so 1,024 descriptors reach only the limit of prepared files.
    let raised = rustix::process::Rlimit { current: Some(1300), maximum: Some(1300) };
    let (files, read_maps) = match rustix::process::setrlimit(rustix::process::Resource::Nofile, raised) {
        Ok(()) => (1200, 1024),
        Err(error) => {
            skip("root", format_args!("cannot raise the limit of open files to 1,300: {error}"));
            (300, 300)
        }
    };

    let logs = Vec::from_iter((0..files).map(|index| create(&*backend, &dir.join(index.to_string()))));
    for log in &logs {
        append(&**log, 40).unwrap();
        look_up(&**log, 40);
    }

    let prepared = logs.iter().filter(|log| log.file().len().unwrap() > log.marks().accepted()).count();
    assert_eq!((prepared, maps_in(&dir)), (256, 256 + read_maps));

    drop(logs);
    let limited = rustix::process::Rlimit { current: Some(1 << 40), maximum: None };
    rustix::process::setrlimit(rustix::process::Resource::As, limited).unwrap();
    let log = create(&*backend, &dir.join("limited"));
    append(&*log, 40).unwrap();
    look_up(&*log, 40);
    assert_eq!(maps_in(&dir), 1);
}

#[test]
fn uncached_reads_in_order_get_readahead() {
    const LEN: usize = 16 << 20;
    let Some(disk) = fixtures::on_loop("ext4", 512, 64 << 20) else { return };
    let Some(backend) = fixtures::backend("mmap", disk.path()) else { return };
    let path = disk.path().join("0.log");
    let contents = fixtures::pattern(0, LEN);
    fs::write(&path, &contents).unwrap();

    let file = backend.open(&path, OpenHow::Write).unwrap();
    file.submit(Op::Flush { metadata: true }).wait().result.unwrap();
    file.submit(Op::Advise { range: 0..LEN as u64, how: Advice::DontNeed }).wait().result.unwrap();

    let before = disk.reads();
    for (index, expected) in contents.chunks_exact(4000).enumerate() {
        let mut found = [0; 4000];
        file.read_at(&mut found, index as u64 * 4000).unwrap();
        assert!(found == expected);
    }
    let requests = disk.reads() - before;
    assert!((1..512).contains(&requests), "{requests} requests");
}
