//! Error messages for invalid input.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::run::{bad, command, folder, folder_on_disk, good, joined, kseg_in, lines, segments, writing};
use crate::sample::some;
use crate::skip::skip;

/// A partition with some batches in more than one segment.
fn partition(dir: &Path) -> Vec<std::path::PathBuf> {
    let args = ["append", "t-0", "--batch-size", "500", "--set", "internal.segment.bytes=5000", "--quiet"];
    good(dir, &args, &joined(&lines(400)));
    let segments = segments(&dir.join("t-0"));
    assert!(segments.len() > 2);
    segments
}

#[test]
fn a_path_that_is_not_a_partition_is_refused() {
    let dir = folder();
    fs::create_dir(dir.path().join("empty-0")).expect("folder");
    fs::write(dir.path().join("file-0"), b"").expect("file");
    let stderr = bad(dir.path(), &["cat", "empty-0"], 1);
    assert!(stderr.contains("empty-0: not a partition folder: it has no .log segment files"), "{stderr}");
    let stderr = bad(dir.path(), &["cat", "file-0"], 1);
    assert!(stderr.contains("file-0: not a partition folder: it is a file"), "{stderr}");
    let stderr = bad(dir.path(), &["cat", "missing-0"], 1);
    assert!(stderr.contains("missing-0: not a partition folder: it does not exist"), "{stderr}");
    for name in ["file-0", "file-0/t-0"] {
        let stderr = bad(dir.path(), &["append", name], 1);
        assert!(stderr.contains("file-0"), "{stderr}");
    }
    assert_eq!(fs::read(dir.path().join("file-0")).expect("file"), b"");
}

#[test]
fn invalid_partition_names_create_nothing() {
    let dir = folder();
    let long = format!("data/{}-0", "x".repeat(250));
    for name in [
        "data/topic",
        "data/-0",
        "data/t-",
        "data/t-x",
        "data/t-01",
        "data/t-2147483648",
        "data/a b-0",
        "data/ä-0",
        "data/.-0",
        "data/..-0",
        "data/t-0.0123-delete",
        &long,
    ] {
        let stderr = bad(dir.path(), &["append", name], 1);
        assert!(stderr.starts_with("kseg: ") && stderr.contains("the folder name must"), "{name}: {stderr}");
        assert!(!dir.path().join("data").exists(), "{name}");
    }
    let stderr = bad(dir.path(), &["append", "data/a b-0"], 1);
    assert!(stderr.contains("legal topic name"), "{stderr}");
}

#[test]
fn usage_errors_exit_with_2() {
    let dir = folder();
    for args in [
        &["append"][..],
        &["append", "t-0", "--codec", "brotli"],
        &["append", "t-0", "--set", "segment.bytes"],
        &["append", "t-0", "--set", "segment.bytes=1"],
        &["append", "t-0", "--set", "retention.ms=-2"],
        &["append", "t-0", "--backend", "tape"],
        &["append", "t-0", "--linger", "-1"],
        &["append", "t-0", "--format", "xml"],
        &["cat", "t-0", "--offset", "-5.5"],
        &["cat", "t-0", "--offset", "first"],
        &["cat", "t-0", "--time", "yesterday"],
        &["cat", "t-0", "--time", "5", "--offset", "5"],
        &["dump"],
        &["frobnicate"],
    ] {
        let stderr = bad(dir.path(), args, 2);
        assert!(!stderr.is_empty(), "{args:?}");
        assert!(!dir.path().join("t-0").exists(), "{args:?}");
    }
}

#[test]
fn an_invalid_line_is_reported_and_earlier_lines_are_kept() {
    let dir = folder();
    let output =
        kseg_in(dir.path(), &["append", "t-0", "--format", "key-value"], b"a\tb\nc\td\nno tab\ne\tf\n");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("standard input: at line 3: missing tab between key and value"), "{stderr}");
    assert!(stderr.contains("appended 2 records"), "{stderr}");
    assert_eq!(good(dir.path(), &["cat", "t-0", "--key"], b""), b"a\tb\nc\td\n");
}

#[test]
fn invalid_json_is_reported_with_its_line_and_column() {
    let dir = folder();
    let output =
        kseg_in(dir.path(), &["append", "j-0", "--format", "json"], b"{\"value\":\"a\"}\n{\"value\":b}\n");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let expected = "at line 2: invalid JSON: expected value at column 10";
    assert!(stderr.contains(expected), "{stderr}");
}

#[test]
fn an_unreadable_input_file_is_reported() {
    let dir = folder();
    let stderr = bad(dir.path(), &["append", "t-0", "--input", "missing.txt"], 1);
    assert!(stderr.contains("missing.txt: open: No such file"), "{stderr}");
    let stderr = bad(dir.path(), &["append", "t-0", "--input", "."], 1);
    assert!(stderr.contains("--input must be a file, not a directory"), "{stderr}");
}

#[test]
fn a_record_above_max_message_bytes_is_refused() {
    let dir = folder();
    let input = [b"small\n".to_vec(), vec![b'x'; 3000], b"\n".to_vec()].concat();
    let output = kseg_in(dir.path(), &["append", "t-0", "--set", "max.message.bytes=1000"], &input);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(good(dir.path(), &["cat", "t-0"], b""), b"small\n");
}

#[test]
fn a_locked_directory_refuses_writers_but_not_readers() {
    let dir = folder();
    let mut holder = command()
        .args(["append", "t-0"])
        .current_dir(dir.path())
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("holder");
    while !dir.path().join("t-0/00000000000000000000.log").exists() {
        std::thread::yield_now();
    }
    let stderr = bad(dir.path(), &["append", "t-0"], 1);
    assert!(stderr.contains(".lock"), "{stderr}");
    // Reading needs no lock.
    assert_eq!(good(dir.path(), &["cat", "t-0"], b""), b"");
    holder.kill().expect("killed");
    holder.wait().expect("holder ends");
    good(dir.path(), &["append", "t-0"], b"after\n");
    assert_eq!(good(dir.path(), &["cat", "t-0"], b""), b"after\n");
}

#[test]
fn an_offset_outside_the_log_is_refused() {
    let dir = folder();
    good(dir.path(), &["append", "t-0"], b"a\nb\n");
    let stderr = bad(dir.path(), &["cat", "t-0", "--offset", "3"], 1);
    assert!(stderr.contains("offset 3 is outside the log's range 0 to 2"), "{stderr}");
}

#[test]
fn a_flipped_bit_is_reported_with_file_position_and_offset() {
    let dir = folder();
    let segments = partition(dir.path());
    let whole = fs::read(&segments[1]).expect("log");
    let base: u64 = segments[1].file_stem().expect("stem").to_string_lossy().parse().expect("base");
    let before = good(dir.path(), &["cat", "t-0", "--count", &base.to_string()], b"");
    // In the checksum, the attributes, a record.
    for at in [18, 22, 70] {
        let mut flipped = whole.clone();
        flipped[at] ^= 0x10;
        fs::write(&segments[1], &flipped).expect("flipped");
        let output = kseg_in(dir.path(), &["cat", "t-0"], b"");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        let place = format!(
            "{}: at position 0 (offset {base}): expected ",
            "t-0/".to_owned() + &segments[1].file_name().expect("name").to_string_lossy()
        );
        assert!(stderr.starts_with(&format!("kseg: {place}")) && stderr.contains(", found "), "{stderr}");
        assert_eq!(output.stdout, before, "records before the damage are printed");
    }
    // In the size field and the base offset, which no checksum covers.
    for (at, bit) in [(8, 0x80), (11, 0xff), (16, 0x10), (0, 0x01), (0, 0x80)] {
        let mut flipped = whole.clone();
        flipped[at] ^= bit;
        fs::write(&segments[1], &flipped).expect("flipped");
        let stderr = bad(dir.path(), &["cat", "t-0"], 1);
        assert!(
            stderr.contains("at position ") && stderr.contains("expected ") && stderr.contains("found "),
            "{stderr}"
        );
    }
}

#[test]
fn damage_in_a_sealed_segment_is_an_error() {
    let dir = folder();
    let segments = partition(dir.path());
    let whole = fs::read(&segments[0]).expect("log");
    fs::write(&segments[0], &whole[..whole.len() - 3]).expect("truncate");
    let stderr = bad(dir.path(), &["cat", "t-0"], 1);
    assert!(stderr.contains("a segment that has a successor"), "{stderr}");
    fs::write(&segments[0], [&whole[..], &[0; 200]].concat()).expect("zeros");
    let stderr = bad(dir.path(), &["cat", "t-0"], 1);
    assert!(stderr.contains("zeros in a segment that has a successor"), "{stderr}");
    // Records after the corruption are readable.
    let base: usize = segments[1].file_stem().expect("stem").to_string_lossy().parse().expect("base");
    let rest = good(dir.path(), &["cat", "t-0", "--offset", &base.to_string()], b"");
    assert_eq!(rest, joined(&lines(400)[base..]));
}

#[test]
fn a_damaged_batch_gives_an_error_or_correct_output() {
    let dir = folder();
    good(dir.path(), &["append", "t-0", "--codec", "lz4", "--quiet"], &joined(&lines(40)));
    let log = dir.path().join("t-0/00000000000000000000.log");
    let whole = fs::read(&log).expect("log");
    let expected = good(dir.path(), &["cat", "t-0"], b"");
    for n in some(6, 0..60) {
        let at = n * 37 % whole.len();
        let mut damaged = whole.clone();
        damaged[at] ^= 1 << (n % 8);
        fs::write(&log, &damaged).expect("damaged");
        for args in [&["cat", "t-0"][..], &["dump", "t-0/00000000000000000000.log", "--records", "--json"]] {
            let output = kseg_in(dir.path(), args, b"");
            assert!(matches!(output.status.code(), Some(0 | 1)), "byte {at}: {:?}", output.status);
            let torn = output.stdout.is_empty();
            // The checksum does not cover the base offset and leader epoch, which do not affect the output.
            let harmless = at < 16 || torn || output.stdout == expected || args[0] == "dump";
            assert!(output.status.code() == Some(1) || harmless, "byte {at}: {args:?}");
        }
    }
}

#[test]
fn an_overlong_batch_in_the_last_segment_is_an_error() {
    let dir = folder();
    good(dir.path(), &["append", "t-0", "--batch-size", "1", "--quiet"], b"one\ntwo\nthree\n");
    let log = segments(&dir.path().join("t-0")).pop().expect("a segment");
    let whole = fs::read(&log).expect("log");
    let second = 12 + u32::from_be_bytes(whole[8..12].try_into().expect("four bytes")) as usize;
    for (at, shown, position) in
        [(0, &b""[..], "position 0"), (second, b"one\n", &format!("position {second} "))]
    {
        let mut bytes = whole.clone();
        bytes[at + 10] ^= 0x40;
        fs::write(&log, &bytes).expect("damaged");
        let output = kseg_in(dir.path(), &["cat", "t-0"], b"");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), &*output.stdout), (Some(1), shown), "{stderr}");
        assert!(stderr.contains(position) && stderr.contains("expected a batch of 16"), "{stderr}");
        // A read that stops before the damage succeeds.
        let count = shown.len() / 4;
        good(dir.path(), &["cat", "t-0", "--count", &count.to_string()], b"");
    }
    // The segment holds only the start of a batch.
    fs::write(&log, &whole[..second - 1]).expect("truncate");
    let stderr = bad(dir.path(), &["cat", "t-0"], 1);
    assert!(stderr.contains(&format!("a batch of {second} bytes, found {} bytes", second - 1)), "{stderr}");
}

#[test]
fn an_invalid_compression_level_creates_nothing() {
    let dir = folder();
    for (codec, level, words) in [
        ("gzip", "10", "gzip level 10: expected -1 to 9"),
        ("gzip", "0", "gzip level 0: expected -1 to 9, excluding 0"),
        ("lz4", "0", "lz4 level 0: expected 1 to 17"),
        ("zstd", "23", "zstd level 23: expected -131072 to 22"),
        ("snappy", "1", "snappy level 1: expected no level"),
        ("none", "1", "none level 1: expected no level"),
    ] {
        let stderr = bad(dir.path(), &["append", "data/t-0", "--codec", codec, "--level", level], 2);
        assert!(stderr.contains(words), "{stderr}");
        assert!(!dir.path().join("data").exists());
    }
    good(dir.path(), &["append", "data/t-0", "--codec", "zstd", "--level", "-5"], b"one\n");
}

#[test]
fn a_refused_line_is_reported_and_not_counted_as_appended() {
    let dir = folder();
    // Line 3 is the first that is too old for the topic.
    let set = "message.timestamp.before.max.ms=1000000";
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock");
    let now = now.as_millis();
    let input = format!("{now}\tone\n{now}\ttwo\n5\tthree\n6\tfour\n7\tfive\n");
    let size = ["--linger", "60000", "--batch-size", "120"];
    let args = [&["append", "t-0", "--timestamps", "field", "--set", set], &size[..]].concat();
    let output = kseg_in(dir.path(), &args, input.as_bytes());
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("appended 2 records from 3 lines, 34 bytes, offsets 0..1"), "{stderr}");
    assert!(stderr.contains("; refused 1 lines, 7 bytes"), "{stderr}");
    assert!(stderr.contains("standard input: at line 3: "), "{stderr}");
    assert_eq!(good(dir.path(), &["cat", "t-0"], b""), b"one\ntwo\n");
}

#[test]
fn an_oversized_record_is_reported_with_its_line() {
    let dir = folder();
    let input = [b"small\n".to_vec(), vec![b'x'; 3000], b"\nlast\n".to_vec()].concat();
    let output = kseg_in(dir.path(), &["append", "u-0", "--set", "max.message.bytes=1000"], &input);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("standard input: at line 2: ") && stderr.contains("appended 1 records"),
        "{stderr}"
    );
}

#[test]
fn a_file_size_limit_error_names_the_file() {
    let dir = folder();
    let lines = lines(4000);
    fs::write(dir.path().join("lines"), joined(&lines)).expect("input");
    let script = "ulimit -f 100 && exec \"$0\" \"$@\"";
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_kseg"), "append", "t-0", "--input", "lines"]);
    shell.args(["--set", "segment.index.bytes=4096"]).current_dir(dir.path());
    let output = shell.output().expect("a shell");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("t-0/00000000000000000000.log at ") && stderr.contains("File too large"),
        "{stderr}"
    );
    assert!(crate::run::is_closed(dir.path()), "clean shutdown");
    assert_appended_is_readable(dir.path(), &stderr, &lines);
}

/// Checks that records reported as appended are readable.
fn assert_appended_is_readable(dir: &Path, stderr: &str, lines: &[Vec<u8>]) {
    let (_, appended) = stderr.split_once("t-0: appended ").expect("a summary");
    let count = appended.split(' ').next().and_then(|count| count.parse().ok()).expect("a count");
    assert_eq!(good(dir, &["cat", "t-0"], b""), joined(&lines[..count]), "{stderr}");
}

/// Returns the messages of a writer that fails to write its buffered bytes on close. `meanwhile` runs on the
/// log's folder before the close. Returns `None` if direct I/O is unavailable.
fn append_with_failing_close(dir: &Path, lines: &[Vec<u8>], meanwhile: impl FnOnce(&Path)) -> Option<String> {
    let (mut writer, mut stdin) =
        writing(dir, &["append", "t-0", "--backend", "std+direct,preallocate=1m", "-q"]);
    let (last, written) = lines.split_last().expect("lines");
    stdin.write_all(&joined(written)).expect("written");
    stdin.flush().expect("flushed");

    // The last line is then accepted into preallocated space, and its write fails.
    while kseg_in(dir, &["cat", "t-0"], b"").stdout != joined(written) {
        if writer.try_wait().expect("a writer").is_some() {
            let output = writer.wait_with_output().expect("output");
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(stderr.contains("direct is unavailable"), "{stderr}");
            skip("direct", stderr);
            return None;
        }
        thread::yield_now();
    }
    let limit = Rlimit { current: Some(10), maximum: Some(10) };
    let pid = Pid::from_child(&writer);
    prlimit(Some(pid), Resource::Fsize, limit).expect("a limit");
    meanwhile(&dir.join("t-0"));
    stdin.write_all(last).expect("written");
    drop(stdin);
    let output = writer.wait_with_output().expect("writer ends");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("File too large"), "{stderr}");
    Some(stderr)
}

#[test]
fn records_lost_on_close_are_not_reported_as_appended() {
    let dir = folder_on_disk();
    let lines: Vec<_> = (0..5000).map(|n| format!("line {n}").into_bytes()).collect();
    let Some(stderr) = append_with_failing_close(dir.path(), &lines, |_| ()) else { return };
    assert!(stderr.contains("; lost ") && stderr.contains(" when the log was closed"), "{stderr}");
    assert_appended_is_readable(dir.path(), &stderr, &lines);
}

#[test]
fn failed_close_of_an_unreadable_log_reports_an_unknown_outcome() {
    let dir = folder_on_disk();
    let lines: Vec<_> = (0..5000).map(|n| format!("line {n}").into_bytes()).collect();
    let removed = |folder: &Path| fs::remove_dir_all(folder).expect("removed");
    let Some(stderr) = append_with_failing_close(dir.path(), &lines, removed) else { return };
    assert!(stderr.contains("t-0: cannot determine which of the offsets 0.."), "{stderr}");
    assert!(stderr.contains(" were written: ") && !stderr.contains("lost"), "{stderr}");
}

#[test]
fn a_failed_sync_reports_the_unsynced_offsets() {
    let dir = folder();
    let lines = lines(4000);
    fs::write(dir.path().join("lines"), joined(&lines)).expect("input");
    let fails = "inject=fdatasync:error=EIO:when=3+";
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", fails]);
    strace.args([env!("CARGO_BIN_EXE_kseg"), "append", "t-0", "--input", "lines"]);
    strace.args(["--durable", "--batch-size", "2000", "-q"]).current_dir(dir.path());
    let output = match strace.output() {
        Ok(output) => output,
        Err(error) => return skip("strace", error),
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !stderr.contains("t-0: appended ") {
        assert!(stderr.contains("strace: "), "{stderr}");
        return skip("strace", stderr);
    }
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert_appended_is_readable(dir.path(), &stderr, &lines);
    let (_, appended) = stderr.split_once(", offsets 0..").expect("the offsets");
    let (last, _) = appended.split_once(',').expect("the last of them");
    let (durable, end) = match stderr.split_once("; offsets ").and_then(|(_, rest)| rest.split_once("..")) {
        Some((durable, end)) => (durable.parse::<u64>().expect("an offset"), end),
        None => panic!("{stderr}"),
    };
    assert!(durable > 0 && end.starts_with(&format!("{last} may not survive a loss of power")), "{stderr}");
}
