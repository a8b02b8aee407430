//! Compaction of a data directory.

use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use kseg_format::Offset;
use kseg_log::{LogDir, LogDirOptions, TopicPartition};
use rustix::process::{Pid, Signal, kill_process};

use crate::run::*;
use crate::sample::some;

/// Creates a compacted topic with 40 records of one key.
fn data(folder: &Path) {
    good(folder, &["topics", "create", "data", "t", "--config", "cleanup.policy=compact"], b"");
    let lines: String = (0..40).map(|n| format!("key\tvalue {n}\n")).collect();
    good(folder, &["append", "data/t-0", "--format", "key-value", "--quiet"], lines.as_bytes());
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("text")
}

#[test]
fn status_explains_and_run_compacts() {
    let folder = folder();
    let at = folder.path();
    data(at);
    let status = text(good(at, &["clean", "status", "data"], b""));
    assert!(status.contains("t-0") && status.contains("active segment"), "{status}");
    let plan = text(good(at, &["clean", "plan", "data", "t-0", "--roll"], b""));
    assert!(plan.contains("dirty 0 to 40") && plan.contains("1 of 40 records stay"), "{plan}");
    assert_eq!(text(good(at, &["cat", "data/t-0"], b"")).lines().count(), 40);
    let json = text(good(at, &["clean", "plan", "data", "--json", "--roll"], b""));
    assert!(json.contains("\"records_written\":1") && json.contains("\"last_round\":true"), "{json}");
    let refused = bad(at, &["clean", "run", "data"], 2);
    assert!(refused.contains("--write"), "{refused}");
    let done = text(good(at, &["clean", "run", "data", "--write", "--roll"], b""));
    assert!(done.contains("cleaned log t-0 (dirty section = [0, 40])"), "{done}");
    let left = text(good(at, &["cat", "data/t-0"], b""));
    assert!(left.lines().count() == 1 && left.contains("value 39"), "{left}");
    let checkpoint =
        std::fs::read_to_string(at.join("data/cleaner-offset-checkpoint")).expect("a checkpoint");
    assert_eq!(checkpoint, "0\n1\nt 0 40\n");
    let status = text(good(at, &["clean", "status", "data", "--json"], b""));
    assert!(status.contains("\"next\":\"clean: nothing has been sealed"), "{status}");
    assert!(text(good(at, &["clean", "run", "data", "--write", "--json"], b"")).is_empty());
}

/// Creates a topic with `config` and appends three keyed records in separate batches.
fn sealed(at: &Path, topic: &str, config: &[&str]) {
    let mut create = vec!["topics", "create", "data", topic];
    config.iter().for_each(|pair| create.extend(["--config", pair]));
    good(at, &create, b"");
    let log = format!("data/{topic}-0");
    good(at, &["append", &log, "--format", "key-value", "--batch-size", "70", "-q"], b"a\t1\nb\t2\na\t3\n");
}

#[test]
fn errors_while_selecting_logs_are_reported() {
    let folder = folder();
    let at = folder.path();
    let lag = ["cleanup.policy=compact", "min.cleanable.dirty.ratio=0.01", "max.compaction.lag.ms=1000"];
    for topic in ["t", "u", "v"] {
        sealed(at, topic, &lag);
    }
    // No log is dirty enough, so this run only rolls.
    let never =
        ["--set", "min.cleanable.dirty.ratio=1", "--set", "max.compaction.lag.ms=9223372036854775807"];
    good(at, &[&["clean", "run", "data", "--write", "--roll"], &never[..]].concat(), b"");
    for topic in ["t", "v"] {
        let path = at.join(format!("data/{topic}-0/00000000000000000000.log"));
        let mut bytes = std::fs::read(&path).expect("a segment");
        bytes[16] = 9;
        std::fs::write(&path, bytes).expect("written");
    }
    let stderr = bad(at, &["clean", "run", "data", "--write"], 1);
    for partition in ["t-0", "v-0"] {
        let line = format!("kseg: {partition}: ");
        assert!(
            stderr.lines().any(|l| l.starts_with(&line) && l.contains("00000000000000000000.log")),
            "{stderr}"
        );
    }
    assert!(!stderr.contains("kseg: u-0"), "{stderr}");
    let left = text(good(at, &["cat", "data/u-0"], b""));
    assert_eq!(left.lines().count(), 2, "{left}");

    std::fs::remove_file(at.join("data/cleaner-offset-checkpoint")).expect("remove");
    std::fs::create_dir(at.join("data/cleaner-offset-checkpoint")).expect("create");
    let stderr = bad(at, &["clean", "run", "data", "u-0", "--write"], 1);
    assert!(stderr.contains("kseg: u-0: ") && stderr.contains("cleaner-offset-checkpoint"), "{stderr}");
}

#[test]
fn retention_failures_and_uncompacted_logs_are_reported() {
    let folder = folder();
    let at = folder.path();
    for topic in ["t", "u"] {
        sealed(at, topic, &["cleanup.policy=compact,delete", "retention.ms=1"]);
    }
    sealed(at, "w", &[]);
    let stderr = bad(
        at,
        &["clean", "run", "data", "t-0", "u-0", "w-0", "--write", "--roll", "--set", "cleanup.policy="],
        0,
    );
    assert_eq!(stderr.matches("not compacted: cleanup.policy has no compact").count(), 3, "{stderr}");
    assert!(stderr.contains("kseg: w-0: not compacted"), "{stderr}");
    for topic in ["t", "u"] {
        let deleted = at.join(format!("data/{topic}-0/00000000000000000000.log.deleted/x"));
        std::fs::create_dir_all(deleted).expect("create");
    }
    let stderr = bad(at, &["clean", "run", "data", "--write", "--set", "min.cleanable.dirty.ratio=1"], 1);
    assert!(stderr.contains("kseg: t-0: ") && stderr.contains("kseg: u-0: "), "{stderr}");
    assert!(!stderr.contains("w-0"), "{stderr}");
}

#[test]
fn a_recreated_topic_does_not_count_as_cleaned() {
    let folder = folder();
    let at = folder.path();
    for lines in [2, 2] {
        sealed(at, "t", &["cleanup.policy=compact"]);
        good(at, &["clean", "run", "data", "--write", "--roll", "--all"], b"");
        assert_eq!(text(good(at, &["cat", "data/t-0"], b"")).lines().count(), lines);
        let checkpoint = || std::fs::read_to_string(at.join("data/cleaner-offset-checkpoint")).expect("text");
        assert_eq!(checkpoint(), "0\n1\nt 0 3\n");
        good(at, &["topics", "delete", "data", "t"], b"");
        assert_eq!(checkpoint(), "0\n0\n");
    }
}

/// Covers a clean shutdown, a crash with a torn final batch, and a directory that is open elsewhere.
#[test]
fn status_and_plan_change_nothing() {
    let folder = folder();
    let at = folder.path();
    data(at);
    let inspect = || {
        let before = all(&at.join("data"));
        let status = text(good(at, &["clean", "status", "data", "--set", "cleanup.policy=compact"], b""));
        let plan = text(good(at, &["clean", "plan", "data", "--roll"], b""));
        assert!(status.contains("t-0") && plan.contains("1 of 40 records stay"), "{status}{plan}");
        assert!(all(&at.join("data")) == before, "{status}{plan}");
    };
    inspect();
    let log = at.join("data/t-0/00000000000000000000.log");
    let mut bytes = std::fs::read(&log).expect("a log");
    let torn = bytes[..70].to_vec();
    bytes.extend(torn);
    std::fs::write(&log, bytes).expect("a torn batch");
    crate::run::forget_close(&at.join("data"));
    inspect();
    let backend = kseg_io_backends::open("std").expect("std backend");
    let dir = LogDir::open_replica(at.join("data"), LogDirOptions::new(backend)).expect("a directory");
    let open = dir.get(&TopicPartition::new("t", 0)).expect("a log").expect("a partition");
    assert!(bad(at, &["clean", "run", "data", "--write"], 1).contains("lock"));
    inspect();
    assert_eq!(open.log_end_offset().get(), 40);
}

#[test]
fn a_partition_that_cannot_be_cleaned_is_reported() {
    let folder = folder();
    let at = folder.path();
    data(at);
    let log = at.join("data/t-0/00000000000000000000.log");
    let mut bytes = std::fs::read(&log).expect("a log");
    bytes[100] ^= 1;
    std::fs::write(&log, bytes).expect("damage");
    let stderr = bad(at, &["clean", "run", "data", "--write", "--roll"], 1);
    assert!(stderr.contains("t-0") && stderr.contains("00000000000000000000.log"), "{stderr}");
    let none = bad(at, &["clean", "status", "data", "u-0"], 1);
    assert!(none.contains("u-0"), "{none}");
}

/// Without explicit partitions, a command-line policy would apply to topics that must not be cleaned.
#[test]
fn a_policy_override_requires_explicit_partitions() {
    let folder = folder();
    let at = folder.path();
    data(at);
    good(at, &["append", "data/kept-0", "--format", "key-value", "--quiet"], b"key\tone\nkey\ttwo\n");
    let before = all(&at.join("data"));
    let overrides = ["--write", "--roll", "--all", "--set", "cleanup.policy=compact"];
    let refused = bad(at, &[&["clean", "run", "data"], &overrides[..]].concat(), 2);
    assert!(refused.contains("name the partitions to clean"), "{refused}");
    assert!(all(&at.join("data")) == before);
    let done = text(good(at, &[&["clean", "run", "data", "t-0"], &overrides[..]].concat(), b""));
    assert!(done.contains("cleaned log t-0") && !done.contains("kept-0"), "{done}");
    assert_eq!(text(good(at, &["cat", "data/kept-0"], b"")), "one\ntwo\n");
    // Other settings may apply to the whole run.
    good(at, &["clean", "run", "data", "--write", "--set", "min.cleanable.dirty.ratio=0.1"], b"");
}

#[test]
fn status_reports_unknown_configuration() {
    let folder = folder();
    let at = folder.path();
    good(at, &["append", "data/t-0", "--format", "key-value", "--quiet"], b"key\tone\n");
    crate::run::remove_manifest(&at.join("data"));
    std::fs::write(at.join("data/meta.properties"), "version=0\nbroker.id=1\n").expect("a file");
    let inspect = |args: &[&str]| {
        let output = kseg_in(at, args, b"");
        assert!(output.status.success());
        (text(output.stdout), text(output.stderr))
    };
    let (status, _) = inspect(&["clean", "status", "data"]);
    assert!(status.contains("configuration unknown") && status.contains("--set"), "{status}");
    let (status, _) = inspect(&["clean", "status", "data", "--set", "cleanup.policy=delete"]);
    assert!(status.contains("cleanup.policy has no compact") && !status.contains("unknown"), "{status}");
    good(at, &["topics", "alter", "data", "t", "--config", "cleanup.policy=delete", "--write"], b"");
    let (status, stderr) = inspect(&["clean", "status", "data"]);
    assert!(status.contains("\n  not compacted: cleanup.policy has no compact"), "{status}");
    assert_eq!(stderr, "");
}

#[test]
fn plan_and_run_select_the_same_logs() {
    let folder = folder();
    let at = folder.path();
    data(at);
    good(at, &["topics", "alter", "data", "t", "--config", "min.cleanable.dirty.ratio=1"], b"");
    good(at, &["append", "data/kept-0", "--quiet"], b"one\n");
    let plan = text(good(at, &["clean", "plan", "data", "--roll"], b""));
    assert!(plan.contains("t-0: not dirty enough") && plan.contains("kept-0: not compacted"), "{plan}");
    let plan = text(good(at, &["clean", "plan", "data", "--roll", "--all"], b""));
    assert!(plan.contains("t-0: dirty 0 to 40") && plan.contains("kept-0: not compacted"), "{plan}");
    assert_eq!(text(good(at, &["clean", "run", "data", "--write", "--roll"], b"")), "");
    let stderr = bad(at, &["clean", "status", "data", "--all"], 2);
    assert!(stderr.contains("--all"), "{stderr}");
}

/// The log start is inside the only segment, which is reported as both clean and dirty.
#[test]
fn status_distinguishes_clean_and_dirty_bytes() {
    let folder = folder();
    let at = folder.path();
    data(at);
    crate::run::remove_manifest(&at.join("data"));
    std::fs::write(at.join("data/log-start-offset-checkpoint"), "0\n1\nt 0 24\n").expect("a log start");
    let size = segments(&at.join("data/t-0"))[0].metadata().expect("a log").len();
    let status = text(good(at, &["clean", "status", "data", "--roll"], b""));
    let expected = format!("ratio 0.500  dirty {size} bytes, clean {size} bytes, dirty offsets 24 to 40");
    assert!(status.contains(&expected), "{status}");
}

/// Creates a compacted topic of `segments` small segments, each with the same two keys.
fn many_segments(at: &Path, segments: usize, config: &[&str]) {
    let mut create = vec!["topics", "create", "data", "t", "--config", "cleanup.policy=compact"];
    create.extend(["--config", "min.cleanable.dirty.ratio=0.01"]);
    create.extend(config);
    good(at, &create, b"");
    let lines: String = (0..2 * segments).map(|n| format!("k{}\t{}\n", n % 2, "x".repeat(100))).collect();
    let small = ["--batch-size", "350", "--set", "internal.segment.bytes=400", "--linger", "100000"];
    let append = ["append", "data/t-0", "--format", "key-value", "-q"];
    good(at, &[&append[..], &small].concat(), lines.as_bytes());
    assert!(crate::run::segments(&at.join("data/t-0")).len() >= segments, "segments");
}

/// Runs the program under `ulimit` and requires success. Returns standard output and standard error.
fn limited(at: &Path, limit: &str, args: &[&str]) -> String {
    let script = format!("ulimit {limit} && exec \"$0\" \"$@\"");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_kseg")]).args(args).current_dir(at);
    let output = shell.output().expect("a shell");
    let printed = text(output.stdout) + &text(output.stderr);
    assert!(output.status.success(), "kseg {args:?} under {limit}: {printed}");
    printed
}

/// Cleaning, segment inspection and key lookups must not hold one descriptor per segment.
#[test]
fn segments_can_outnumber_the_descriptors() {
    for lag in some(1, ["max.compaction.lag.ms=1", "min.compaction.lag.ms=1"]) {
        let folder = folder();
        let at = folder.path();
        many_segments(at, 90, &["--config", lag]);
        for how in [
            &["clean", "status", "data"][..],
            &["clean", "plan", "data"],
            &["clean", "plan", "data", "--verify-keys"],
        ] {
            limited(at, "-n 48", how);
        }
        limited(at, "-n 48", &["clean", "run", "data", "--write", "--verify-keys"]);
        assert!(crate::run::is_closed(&at.join("data")));
        // Two compacted records, plus the active segment.
        assert!(text(good(at, &["cat", "data/t-0"], b"")).lines().count() <= 6);
    }
}

/// A broker leaves full-size empty indexes. Partitions are inspected one at a time.
#[test]
fn inspection_does_not_load_preallocated_indexes() {
    let folder = folder();
    let at = folder.path();
    good(
        at,
        &["topics", "create", "data", "t", "--partitions", "60", "--config", "cleanup.policy=compact"],
        b"",
    );
    good(at, &["append", "data/t-0", "--format", "key-value", "-q"], b"a\tb\n");
    for n in 0..60 {
        let dir = at.join(format!("data/t-{n}"));
        for name in ["log", "index", "timeindex"].map(|kind| format!("00000000000000000000.{kind}")) {
            if n > 0 {
                std::fs::copy(at.join("data/t-0").join(&name), dir.join(&name)).expect("a copy");
            }
        }
    }
    for n in 0..60 {
        for (kind, size) in [("index", 10_485_760), ("timeindex", 10_485_756)] {
            let path = at.join(format!("data/t-{n}/00000000000000000000.{kind}"));
            let file = std::fs::OpenOptions::new().write(true).open(path).expect("an index");
            file.set_len(size).expect("its full size");
        }
    }
    for has_crashed in [false, true] {
        if has_crashed {
            crate::run::forget_close(&at.join("data"));
        }
        for how in
            some(1, [&["clean", "status", "data"][..], &["clean", "plan", "data", "--map-bytes", "100000"]])
        {
            let printed = limited(at, "-v 400000", how);
            assert_eq!(printed.matches("active segment").count(), 60, "{printed}");
        }
    }
}

#[test]
fn inspection_opens_only_the_requested_partitions() {
    let folder = folder();
    let at = folder.path();
    data(at);
    good(at, &["topics", "create", "data", "u"], b"");
    std::fs::write(at.join("data/u-0/partition.metadata"), "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ\n")
        .expect("metadata");
    for what in ["status", "plan"] {
        assert!(text(good(at, &["clean", what, "data", "t-0"], b"")).contains("active segment"));
        // When it is included, the other partitions are still reported.
        let output = kseg_in(at, &["clean", what, "data"], b"");
        assert_eq!(output.status.code(), Some(1));
        assert!(text(output.stdout).contains("t-0") && text(output.stderr).contains("u-0"), "{what}");
    }
}

/// An inspection sees a consistent log during concurrent appends, rolls and cleaning.
#[test]
fn inspection_succeeds_concurrently_with_a_writer() {
    let folder = folder();
    let at = folder.path();
    data(at);
    std::thread::scope(|threads| {
        let writer = threads.spawn(|| {
            for round in 0..3 {
                let lines: String =
                    (0..600).map(|n| format!("k{}\t{}\n", (n * 7 + round) % 100, "x".repeat(200))).collect();
                let append = ["append", "data/t-0", "--format", "key-value", "-q"];
                good(
                    at,
                    &[&append[..], &["--batch-size", "5000", "--set", "internal.segment.bytes=10000"]]
                        .concat(),
                    lines.as_bytes(),
                );
                good(
                    at,
                    &["clean", "run", "data", "--write", "--all", "--set", "internal.segment.bytes=30000"],
                    b"",
                );
            }
        });
        while !writer.is_finished() {
            for what in ["status", "plan"] {
                let printed = text(good(at, &["clean", what, "data"], b""));
                assert!(printed.contains("t-0") && !printed.contains("unknown"), "{printed}");
            }
        }
    });
}

#[test]
fn replaced_segments_are_removed_before_the_run_ends() {
    let folder = folder();
    let at = folder.path();
    // The topic's deletion delay does not apply.
    many_segments(at, 20, &["--config", "file.delete.delay.ms=100000"]);
    good(at, &["clean", "run", "data", "--write", "--map-bytes", "60"], b"");
    let names = std::fs::read_dir(at.join("data/t-0")).expect("a partition");
    let left: Vec<_> = names.map(|entry| entry.expect("an entry").file_name()).collect();
    assert!(left.iter().all(|name| !name.to_string_lossy().ends_with(".deleted")), "{left:?}");
}

#[test]
fn invalid_options_change_nothing() {
    let folder = folder();
    let at = folder.path();
    data(at);
    let before = all(&at.join("data"));
    for (option, value, expected) in [
        ("--map-bytes", "18446744073709551615", "map_bytes"),
        ("--map-bytes", "1", "map_bytes"),
        ("--set", "segment.index.bytes=4", "segment.index.bytes"),
        ("--set", "no.such.key=4", "no.such.key"),
        ("--rate", "0", "max_bytes_per_second"),
    ] {
        let refused = bad(at, &["clean", "run", "data", "--write", "--roll", option, value], 2);
        assert!(refused.contains(expected), "{refused}");
    }
    assert!(all(&at.join("data")) == before);
}

#[test]
fn a_partly_deleted_only_segment_is_reported_as_active() {
    let folder = folder();
    let at = folder.path();
    data(at);
    std::fs::write(at.join("data/log-start-offset-checkpoint"), "0\n1\nt 0 7\n").expect("a checkpoint");
    let status = text(good(at, &["clean", "status", "data"], b""));
    assert!(status.contains("active segment") && !status.contains("since the last round"), "{status}");
}

/// A signal stops a round at its next read. The directory shuts down cleanly and the next run finishes the
/// work.
#[test]
fn a_signal_stops_a_run_with_a_clean_shutdown() {
    let folder = folder();
    let at = folder.path();
    good(at, &["topics", "create", "data", "t", "--config", "cleanup.policy=compact"], b"");
    let lines: String = (0..20_000).map(|n| format!("k{}\t{}\n", n % 10, "x".repeat(100))).collect();
    good(at, &["append", "data/t-0", "--format", "key-value", "-q"], lines.as_bytes());
    let mut run = command();
    run.args(["clean", "run", "data", "--write", "--all", "--roll", "--rate", "1000"]).current_dir(at);

    // The rate limit starts after 300 ms. A faster run blocks on its report, so that it cannot exit before the signal.
    let (mut report, mut stdout) = UnixStream::pair().expect("a socket");
    stdout.set_nonblocking(true).expect("a socket");
    while stdout.write(&[0; 4096]).is_ok() {}
    stdout.set_nonblocking(false).expect("a socket");
    let mut run = run.arg("--json").stdout(OwnedFd::from(stdout)).spawn().expect("start kseg");

    // The round is under way once the log has been rolled.
    while crate::run::segments(&at.join("data/t-0")).len() < 2 {
        assert!(run.try_wait().expect("kseg").is_none(), "kseg exited before the signal");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    kill_process(Pid::from_child(&run), Signal::TERM).expect("kill");
    std::thread::spawn(move || std::io::copy(&mut report, &mut std::io::sink()));
    assert_eq!(run.wait().expect("kseg").code(), Some(128 + 15));

    let names = std::fs::read_dir(at.join("data/t-0")).expect("a partition");
    let left: Vec<_> = names.map(|entry| entry.expect("an entry").file_name()).collect();
    assert!(left.iter().all(|name| !name.to_string_lossy().contains(".cleaned")), "{left:?}");
    assert!(crate::run::is_closed(&at.join("data")));
    // The log is unchanged, or compacted if the round finished before the signal arrived.
    let left = text(good(at, &["cat", "data/t-0"], b"")).lines().count();
    assert!([20_000, 10].contains(&left), "{left}");
    good(at, &["clean", "run", "data", "--write", "--all"], b"");
    assert_eq!(text(good(at, &["cat", "data/t-0"], b"")).lines().count(), 10);
}

#[test]
fn a_corrupt_batch_length_causes_no_large_allocation() {
    const CLAIMED: u32 = 390 << 20;
    let folder = folder();
    let at = folder.path();
    data(at);
    good(at, &["clean", "run", "data", "--write", "--roll", "--set", "min.cleanable.dirty.ratio=1"], b"");
    let log = std::fs::OpenOptions::new().write(true).open(at.join("data/t-0/00000000000000000000.log"));
    let log = log.expect("a log");
    log.set_len(u64::from(CLAIMED) + 4096).expect("a hole");
    std::os::unix::fs::FileExt::write_all_at(&log, &CLAIMED.to_be_bytes(), 8).expect("a length");
    let script = "ulimit -v 400000 && exec \"$0\" \"$@\"";
    let mut shell = std::process::Command::new("sh");
    shell.args([
        "-c",
        script,
        env!("CARGO_BIN_EXE_kseg"),
        "clean",
        "run",
        "data",
        "--write",
        "--map-bytes",
        "100000",
    ]);
    let output = shell.current_dir(at).output().expect("a shell");
    let stderr = text(output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    for named in ["00000000000000000000.log", "position 0", "checksum"] {
        assert!(stderr.contains(named), "{named}: {stderr}");
    }
}

/// The dirty section then starts after the active segment's base offset.
#[test]
fn status_of_a_trimmed_log_shows_no_reversed_range() {
    let folder = folder();
    let at = folder.path();
    good(at, &["append", "data/t-0"], &b"a line\n".repeat(20));
    let backend = kseg_io_backends::open("std").expect("std backend");
    let dir = LogDir::open_replica(at.join("data"), LogDirOptions::new(backend)).expect("a directory");
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
    log.update_high_watermark(log.log_end_offset());
    log.delete_records_before(Some(Offset::new(11))).expect("trimmed");
    drop(log);
    dir.shutdown().expect("closed");
    let status = text(good(at, &["clean", "status", "data"], b""));
    assert!(status.contains("no dirty offsets from 11 on"), "{status}");
}
