//! Reading concurrently with a writer.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::Stdio;
use std::thread;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::run::{
    bad, command, folder, forget_syncs, good, joined, kseg_in, lines, reading, segments, writing,
};
use crate::sample::some;

#[test]
fn a_follower_sees_every_line_of_a_writer_that_rolls() {
    let dir = folder();
    good(dir.path(), &["append", "t-0"], b"first\n");
    let count = 6000;
    let (mut reader, mut stdout) =
        reading(dir.path(), &["cat", "t-0", "--follow", "--count", &(count + 1).to_string()]);
    let seen = thread::spawn(move || {
        let mut seen = Vec::new();
        stdout.read_to_end(&mut seen).expect("output");
        seen
    });
    let lines = lines(count);
    let (mut writer, mut stdin) = writing(
        dir.path(),
        &["append", "t-0", "--set", "internal.segment.bytes=20000", "--batch-size", "700", "--linger", "0"],
    );
    for part in lines.chunks(500) {
        stdin.write_all(&joined(part)).expect("written");
        stdin.flush().expect("flushed");
        thread::yield_now();
    }
    drop(stdin);
    assert!(writer.wait().expect("writer ends").success());
    assert!(reader.wait().expect("reader ends").success());
    assert_eq!(seen.join().expect("seen"), [b"first\n".to_vec(), joined(&lines)].concat());
    assert!(segments(&dir.path().join("t-0")).len() > 5);
}

#[test]
fn a_record_is_seen_while_its_writer_waits_for_more_input() {
    let dir = folder();
    let (mut writer, mut stdin) = writing(dir.path(), &["append", "t-0", "--linger", "1"]);
    stdin.write_all(b"now\n").expect("written");
    while !dir.path().join("t-0/00000000000000000000.log").exists() {
        thread::yield_now();
    }
    let (mut reader, stdout) = reading(dir.path(), &["cat", "t-0", "--follow"]);
    let mut shown = BufReader::new(stdout).lines();
    assert_eq!(shown.next().expect("line").expect("text"), "now");
    stdin.write_all(b"later\n").expect("written");
    assert_eq!(shown.next().expect("line").expect("text"), "later");
    drop(stdin);
    assert!(writer.wait().expect("writer ends").success());
    reader.kill().expect("killed");
    reader.wait().expect("reader ends");
}

#[test]
fn an_incomplete_tail_is_not_an_error() {
    let dir = folder();
    good(dir.path(), &["append", "t-0", "--batch-size", "1"], b"one\ntwo\nthree\n");
    let log = dir.path().join("t-0/00000000000000000000.log");
    forget_syncs(dir.path());
    let whole = fs::read(&log).expect("log");
    let last = whole.len() / 3 * 2;
    for end in some(6, last..whole.len()) {
        fs::write(&log, &whole[..end]).expect("truncate");
        let shown = good(dir.path(), &["cat", "t-0"], b"");
        assert!(shown == b"one\ntwo\n" || shown == b"one\n", "{end}: {shown:?}");
    }
    // Preallocated space after the log end.
    for zeros in [1, 17, 18, 61, 100_000] {
        fs::write(&log, [&whole[..], &vec![0; zeros]].concat()).expect("zeros");
        assert_eq!(good(dir.path(), &["cat", "t-0"], b""), b"one\ntwo\nthree\n", "{zeros}");
    }
}

/// Simulates whole-block writes into preallocated space: the last batch stops at a block boundary.
#[test]
fn a_batch_torn_at_a_block_boundary_is_not_an_error() {
    let dir = folder();
    let log = dir.path().join("t-0/00000000000000000000.log");
    good(dir.path(), &["append", "t-0", "--batch-size", "1", "--timestamps", "field"], b"7\tone\n8\ttwo\n");
    let before = fs::metadata(&log).expect("log").len() as usize;
    let long = [&b"9\t"[..], &[b'x'; 3000], b"\n"].concat();
    good(dir.path(), &["append", "t-0", "--batch-size", "1", "--timestamps", "field"], &long);
    forget_syncs(dir.path());
    let whole = fs::read(&log).expect("log");
    for blocks in some(1, 1..=whole.len() / 512) {
        let written = blocks * 512;
        fs::write(&log, [&whole[..written], &vec![0; 20_000]].concat()).expect("a partial batch");
        for args in [&["cat", "t-0"][..], &["cat", "t-0", "--time", "7"]] {
            assert_eq!(good(dir.path(), args, b""), b"one\ntwo\n", "{blocks} {args:?}");
        }
        for args in
            [&["cat", "t-0", "-o", "latest"][..], &["cat", "t-0", "-o", "2"], &["cat", "t-0", "--time", "9"]]
        {
            assert_eq!(good(dir.path(), args, b""), b"", "{blocks} {args:?}");
        }
        bad(dir.path(), &["cat", "t-0", "-o", "3"], 1);
        let output = kseg_in(dir.path(), &["dump", "t-0/00000000000000000000.log"], b"");
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            stdout.contains("K012") && stdout.contains(&format!("found {}\n", written - before)),
            "{stdout}"
        );
        assert!(!stdout.contains("K010"), "{stdout}");
        // If more data follows, it is corruption.
        for zeros in [20_000, 100_000] {
            fs::write(&log, [&whole[..written], &vec![0; zeros], &whole[..before]].concat()).expect("damage");
            let stderr = bad(dir.path(), &["cat", "t-0"], 1);
            assert!(stderr.contains("at position 142 (offset 2): expected"), "{stderr}");
        }
    }
}

#[test]
fn a_header_torn_at_a_block_boundary_is_not_an_error() {
    let size_with = |value: usize, dir: &Path| {
        good(dir, &["append", "t-0", "--batch-size", "1"], &[&vec![b'x'; value][..], b"\n"].concat());
        fs::metadata(dir.join("t-0/00000000000000000000.log")).expect("log").len() as usize
    };
    let overhead = size_with(300, folder().path()) - 300;
    // Header bytes before the block boundary, which falls in the offset, size or leader epoch, or after the
    // magic byte.
    for written in some(2, [1, 7, 8, 9, 10, 12, 15, 16, 17, 30, 60]) {
        let dir = folder();
        assert_eq!(size_with(512 - written - overhead, dir.path()), 512 - written);
        good(dir.path(), &["append", "t-0"], &joined(&lines(100)));
        forget_syncs(dir.path());
        let log = dir.path().join("t-0/00000000000000000000.log");
        let whole = fs::read(&log).expect("log");
        fs::write(&log, [&whole[..512], &[0; 9000]].concat()).expect("a partial header");
        assert_eq!(good(dir.path(), &["cat", "t-0"], b"").len(), 512 - written - overhead + 1, "{written}");
        assert_eq!(good(dir.path(), &["cat", "t-0", "-o", "latest"], b""), b"", "{written}");
        good(dir.path(), &["cat", "t-0", "-o", "1"], b"");
        good(dir.path(), &["cat", "t-0", "--time", "9999999999999"], b"");
    }
}

#[test]
fn a_follower_waits_for_a_partly_written_batch() {
    let dir = folder();
    let log = dir.path().join("t-0/00000000000000000000.log");
    good(dir.path(), &["append", "t-0", "--batch-size", "1"], b"one\n");
    good(dir.path(), &["append", "t-0", "--batch-size", "1"], &[&[b'x'; 3000][..], b"\n"].concat());
    let whole = fs::read(&log).expect("log");
    fs::write(&log, [&whole[..1024], &[0; 20_000]].concat()).expect("a partial batch");
    let (mut reader, stdout) = reading(dir.path(), &["cat", "t-0", "--follow", "--count", "2"]);
    let mut shown = BufReader::new(stdout).lines();
    assert_eq!(shown.next().expect("line").expect("text"), "one");
    fs::OpenOptions::new().write(true).open(&log).expect("open").write_all(&whole).expect("the rest");
    assert_eq!(shown.next().expect("line").expect("text"), "x".repeat(3000));
    assert!(reader.wait().expect("reader ends").success());
}

#[test]
fn cat_exits_quietly_when_its_output_is_closed() {
    let dir = folder();
    good(dir.path(), &["append", "t-0"], &joined(&lines(20_000)));
    let mut reader = command()
        .args(["cat", "t-0"])
        .current_dir(dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("reader");
    let mut some = [0; 100];
    reader.stdout.take().expect("stdout").read_exact(&mut some).expect("some");
    let output = reader.wait_with_output().expect("reader ends");
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
}

#[test]
fn visible_records_survive_a_killed_writer() {
    let dir = folder();
    let lines = lines(3000);
    let (mut writer, mut stdin) =
        writing(dir.path(), &["append", "t-0", "--linger", "0", "--set", "internal.segment.bytes=20000"]);
    stdin.write_all(&joined(&lines)).expect("written");
    stdin.flush().expect("flushed");
    // All of it can be read, though the writer still waits for more.
    while !dir.path().join("t-0/00000000000000000000.log").exists() {
        thread::yield_now();
    }
    let followed = good(dir.path(), &["cat", "t-0", "--follow", "--count", "3000"], b"");
    assert_eq!(followed, joined(&lines));
    writer.kill().expect("killed");
    writer.wait().expect("writer ends");
    assert_eq!(good(dir.path(), &["cat", "t-0"], b""), joined(&lines));
    // The next writer recovers the log and appends to it.
    good(dir.path(), &["append", "t-0"], b"more\n");
    assert_eq!(good(dir.path(), &["cat", "t-0", "-o", "3000"], b""), b"more\n");
    assert_eq!(good(dir.path(), &["cat", "t-0", "--count", "3000"], b""), joined(&lines));
}

#[test]
fn a_writer_appends_its_buffered_lines_on_sigterm() {
    assert_eq!(stop_a_writer(&[Signal::TERM]), 128 + 15);
}

/// `timeout` signals both the process and its group.
#[test]
fn a_duplicate_signal_loses_no_buffered_lines() {
    // Different signals, because the kernel merges pending signals of one kind.
    let code = stop_a_writer(&[Signal::INT, Signal::TERM]);
    assert!([128 + 2, 128 + 15].contains(&code), "{code}");
}

/// Sends `signals` at once to a writer that has buffered three lines. Returns its exit code.
fn stop_a_writer(signals: &[Signal]) -> i32 {
    const LINES: &[u8] = b"one\ntwo\nthree\r\n";
    let dir = folder();
    let (mut writer, mut stdin) = writing(dir.path(), &["append", "t-0", "--linger", "3600000"]);
    stdin.write_all(LINES).expect("written");

    // The warning about the carriage return shows that the writer has taken the last line.
    let mut messages = BufReader::new(writer.stderr.take().expect("stderr")).lines();
    assert!(messages.any(|line| line.expect("text").contains("at line 3: ")));

    let pid = Pid::from_child(&writer);
    kill_process(pid, Signal::STOP).expect("stop");
    waitpid(Some(pid), WaitOptions::UNTRACED).expect("stopped");
    for &signal in signals {
        kill_process(pid, signal).expect("kill");
    }
    kill_process(pid, Signal::CONT).expect("continue");

    let messages: String = messages.map(|line| line.expect("text")).collect();
    let status = writer.wait().expect("writer ends");
    assert!(messages.contains("offsets 0..2"), "{messages}");
    assert_eq!(good(dir.path(), &["cat", "t-0"], b""), LINES);
    assert!(crate::run::is_closed(dir.path()));
    drop(stdin);
    status.code().expect("an exit code")
}

#[test]
fn an_idle_follower_exits_when_its_output_is_closed() {
    let dir = folder();
    good(dir.path(), &["append", "t-0"], b"one\ntwo\n");
    let mut reader = command()
        .args(["cat", "t-0", "--follow"])
        .current_dir(dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("reader");
    let mut shown = BufReader::new(reader.stdout.take().expect("stdout"));
    let mut line = String::new();
    shown.read_line(&mut line).expect("a line");
    drop(shown);
    // With no new records to print, the reader must detect the closed pipe without writing.
    let output = reader.wait_with_output().expect("reader ends");
    assert_eq!((line.as_str(), output.status.code(), output.stderr), ("one\n", Some(0), Vec::new()));
}

/// Appends `count` keyed records to `t-0`, one per segment. The key repeats every two records.
fn one_record_per_segment(dir: &Path, count: usize) {
    let input: String = (0..count).map(|n| format!("k{}\t{n}\n", n % 2)).collect();
    let args = [
        "append",
        "t-0",
        "--format",
        "key-value",
        "--batch-size",
        "1",
        "--set",
        "internal.segment.bytes=100",
    ];
    good(dir, &args, input.as_bytes());
    assert_eq!(segments(&dir.join("t-0")).len(), count);
}

#[test]
fn a_missing_segment_is_reported_and_the_rest_is_printed() {
    for (segment, files, code, rest, message) in [
        (0, 1, 1, "1\n2\n", "offsets 0 to 0 are missing"),
        (1, 1, 1, "0\n2\n", "offsets 1 to 1 are missing"),
        (2, 1, 1, "0\n1\n", "offsets from 2 on are missing"),
        (0, 3, 1, "1\n2\n", "offsets 0 to 0 are missing"),
        (1, 3, 1, "0\n2\n", "offsets 1 to 1 are missing"),
        (2, 3, 1, "0\n1\n", "offsets 2 to 2 are missing from the end"),
    ] {
        let dir = folder();
        one_record_per_segment(dir.path(), 3);
        for kind in &["log", "index", "timeindex"][..files] {
            fs::remove_file(dir.path().join(format!("t-0/{segment:020}.{kind}"))).expect("remove");
        }
        let output = kseg_in(dir.path(), &["cat", "t-0"], b"");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(message), "{message}: {stderr}");
        assert_eq!((output.status.code(), &*output.stdout), (Some(code), rest.as_bytes()), "{stderr}");
    }
}

#[test]
fn many_segments_are_read_with_few_descriptors() {
    let dir = folder();
    one_record_per_segment(dir.path(), 40);
    let output = std::process::Command::new("sh")
        .args(["-c", "ulimit -n 12 && exec \"$0\" cat t-0", env!("CARGO_BIN_EXE_kseg")])
        .current_dir(dir.path())
        .output()
        .expect("shell");
    assert_eq!((output.stdout.lines().count(), &*String::from_utf8_lossy(&output.stderr)), (40, ""));
}

#[test]
fn a_follower_reports_and_reads_a_replaced_partition() {
    let dir = folder();
    let link = |target: &str| {
        std::os::unix::fs::symlink(target, dir.path().join("next")).expect("link");
        fs::rename(dir.path().join("next"), dir.path().join("data")).expect("rename");
    };
    good(dir.path(), &["append", "old/t-0"], b"a\n");
    good(dir.path(), &["append", "new/t-0"], b"b\nc\n");
    link("old");
    let mut reader = command()
        .args(["cat", "data/t-0", "--follow", "--count", "2"])
        .current_dir(dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("reader");
    let mut shown = BufReader::new(reader.stdout.take().expect("stdout")).lines();
    assert_eq!(shown.next().expect("line").expect("text"), "a");
    link("new");
    assert_eq!(shown.next().expect("line").expect("text"), "b");
    let output = reader.wait_with_output().expect("exit");
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("; continuing at"),
        "{output:?}"
    );
}

#[test]
fn a_follower_sees_records_that_overwrite_a_zero_tail() {
    const EXT4_AND_XFS: [i128; 2] = [0xef53, 0x5846_5342];
    for backend in some(1, ["std,zeroed=auto", "std,zeroed=64k"]) {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("folder");
        good(dir.path(), &["append", "t-0"], b"");
        let (mut reader, stdout) = reading(dir.path(), &["cat", "t-0", "--follow", "--count", "200"]);
        let args = format!(
            "append t-0 --backend {backend} --durable --linger 0 --batch-size 1 --set internal.segment.bytes=40000"
        );
        let (mut writer, mut stdin) = writing(dir.path(), &args.split(' ').collect::<Vec<_>>());
        let mut shown = BufReader::new(stdout).lines();
        let mut zero_tails = 0;
        // The follower reaches the tail after each round, and the next round overwrites it.
        for round in 0..10 {
            let lines: Vec<_> = (0..20).map(|n| format!("{round} {n} {}", "x".repeat(n * 40))).collect();
            writeln!(stdin, "{}", lines.join("\n")).expect("write");
            for line in lines {
                assert_eq!(shown.next().expect("line").expect("text"), line, "{backend}");
            }
            let active = segments(&dir.path().join("t-0")).pop().expect("segment");
            zero_tails += usize::from(fs::read(active).expect("read").ends_with(&[0; 64]));
        }
        drop(stdin);
        assert!(writer.wait().expect("writer").success() && reader.wait().expect("reader").success());
        assert!(segments(&dir.path().join("t-0")).len() > 1);
        // `auto` writes zeros only on ext4 and XFS. The fixed size covers other file systems.
        let file_system = i128::from(rustix::fs::statfs(dir.path()).expect("statfs").f_type);
        if EXT4_AND_XFS.contains(&file_system) || !backend.ends_with("auto") {
            assert!(zero_tails > 0, "{backend}");
        }
    }
}
