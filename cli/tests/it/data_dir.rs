//! Commands on damaged, locked or invalid data directories.

use std::fs;
use std::path::Path;

use kseg_log::{LogDir, LogDirOptions};

use crate::run::{Unprivileged, all, bad, folder, good, kseg_in, segments};
use crate::sample::some;

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).expect("a file")
}

/// Creates the compacted topic `a`, the topic `b`, and a partition `c-0` without a topic entry. Cleans `a`.
fn data(at: &Path) {
    good(at, &["topics", "create", "data", "a", "--config", "cleanup.policy=compact"], b"");
    good(at, &["topics", "create", "data", "b"], b"");
    let lines: String = (0..35).map(|n| format!("key {n}\tvalue {n}\n")).collect();
    for partition in ["data/a-0", "data/b-0", "data/c-0"] {
        good(at, &["append", partition, "--format", "key-value", "--quiet"], lines.as_bytes());
    }
    good(at, &["clean", "run", "data", "--write", "--roll"], b"");
}

/// Read-only commands for the directory created by [`data`].
const READ_ONLY: [&[&str]; 7] = [
    &["topics", "list", "data"],
    &["topics", "list", "data", "--json"],
    &["topics", "describe", "data", "--all"],
    &["clean", "status", "data"],
    &["clean", "plan", "data", "--roll", "--all"],
    &["cat", "data/b-0", "--count", "1"],
    &["dump", "data/b-0/00000000000000000000.log"],
];

const CHECKPOINTS: [&str; 4] = [
    "log-start-offset-checkpoint",
    "recovery-point-offset-checkpoint",
    "replication-offset-checkpoint",
    "cleaner-offset-checkpoint",
];

#[test]
fn a_damaged_checkpoint_is_reported_and_saved_before_a_rewrite() {
    for name in some(1, CHECKPOINTS) {
        let dir = folder();
        let at = dir.path();
        data(at);
        let path = at.join("data").join(name);
        let damage = "0\n1\nb 0 1x1\n";
        fs::write(&path, damage).expect("damage");
        let cleaners = name == "cleaner-offset-checkpoint";
        let named = |args: &[&str]| {
            let output = kseg_in(at, args, b"");
            let stderr = text(&output.stderr);
            assert!(output.status.success(), "{args:?}: {stderr}");
            let read = match args[0] {
                "cat" => name == "log-start-offset-checkpoint",
                "clean" => true,
                "dump" => false,
                _ => !cleaners,
            };
            let place = format!("data/{name}, line 3: ");
            assert_eq!(stderr.contains(&place) && stderr.contains("b 0 1x1"), read, "{args:?}: {stderr}");
            stderr
        };
        let before = all(&at.join("data"));
        for args in READ_ONLY {
            assert!(!named(args).contains(".damaged"), "{args:?}");
        }
        assert!(all(&at.join("data")) == before, "{name}");
        // A command that rewrites the file saves the old contents.
        let writes: &[&str] = if cleaners {
            &["clean", "run", "data", "--write", "--roll", "--all"]
        } else {
            &["topics", "alter", "data", "b", "--config", "retention.ms=7"]
        };
        assert!(named(writes).contains(".damaged"));
        assert_eq!(read(at.join("data").join(format!("{name}.damaged"))), damage);
        assert!(read(&path).starts_with("0\n") && read(&path) != damage, "{name}");
        assert_eq!(text(&kseg_in(at, &["topics", "list", "data"], b"").stderr), "", "{name}");
    }
}

/// The log start checkpoint determines which records are visible.
#[test]
fn a_damaged_log_start_shows_deleted_records_with_a_warning() {
    let dir = folder();
    let at = dir.path();
    data(at);
    crate::run::remove_manifest(&at.join("data"));
    fs::write(at.join("data/log-start-offset-checkpoint"), "0\n1\nb 0 11\n").expect("a log start");
    let count = |warned: bool| {
        let output = kseg_in(&at.join("data/b-0"), &["cat", "."], b"");
        assert_eq!(text(&output.stderr).contains("log-start-offset-checkpoint, line 3"), warned);
        text(&output.stdout).lines().count()
    };
    assert_eq!(count(false), 24);
    fs::write(at.join("data/log-start-offset-checkpoint"), "0\n1\nb 0 1x1\n").expect("damage");
    assert_eq!(count(true), 35);
}

#[test]
fn read_only_commands_change_nothing() {
    let dir = folder();
    let at = dir.path();
    data(at);
    // The checkpoint entry of a missing partition must also stay.
    fs::write(at.join("data/recovery-point-offset-checkpoint"), "0\n2\nb 0 35\ngone 0 7\n").expect("a line");
    let inspect = || {
        let before = all(&at.join("data"));
        for args in READ_ONLY {
            assert!(!good(at, args, b"").is_empty(), "{args:?}");
        }
        assert!(all(&at.join("data")) == before);
    };
    inspect();
    // After a crash.
    let manifest = fs::read(at.join("data/kseg-manifest")).expect("a manifest");
    crate::run::forget_close(&at.join("data"));
    inspect();
    fs::write(at.join("data/kseg-manifest"), manifest).expect("a manifest");
    // While the directory is locked.
    let backend = kseg_io_backends::open("std").expect("std backend");
    let held = LogDir::open_replica(at.join("data"), LogDirOptions::new(backend)).expect("a directory");
    assert!(bad(at, &["topics", "delete", "data", "a"], 1).contains(".lock"));
    inspect();
    held.shutdown().expect("closed");
    // As a user without write permission.
    let user = Unprivileged::new(at);
    for path in all(&at.join("data")).into_keys() {
        user.permit(&path, if path.is_dir() { 0o555 } else { 0o444 });
    }
    let before = all(&at.join("data"));
    for args in READ_ONLY {
        let output = user.run(args);
        assert!(output.status.success() && !output.stdout.is_empty(), "{args:?}: {}", text(&output.stderr));
    }
    let refused = user.run(&["topics", "delete", "data", "a"]);
    assert!(!refused.status.success() && text(&refused.stderr).contains(".lock"));
    assert!(all(&at.join("data")) == before);
    for path in all(&at.join("data")).into_keys() {
        user.permit(&path, 0o755);
    }
}

/// Rejects a partition folder, an unrelated folder, a file, an empty folder and a missing path without
/// creating anything.
#[test]
fn a_path_that_is_not_a_data_directory_is_refused() {
    let dir = folder();
    let at = dir.path();
    data(at);
    fs::create_dir_all(at.join("home/linux-6")).expect("a folder");
    fs::write(at.join("home/linux-6/Makefile"), "all:\n").expect("a file");
    fs::write(at.join("home/notes.txt"), "notes\n").expect("a file");
    fs::create_dir(at.join("empty")).expect("a folder");
    let before = all(at);
    for (place, found) in [
        ("data/b-0", "it is the folder of partition b-0; use its parent "),
        ("home", "it has no partition folders"),
        ("home/notes.txt", "it is a file"),
        ("empty", "it is empty"),
        ("nowhere", "it does not exist"),
    ] {
        for args in [
            &["topics", "list", place][..],
            &["topics", "describe", place],
            &["topics", "alter", place, "b", "--config", "retention.ms=7"],
            &["topics", "delete", place, "b"],
            &["clean", "status", place],
            &["clean", "plan", place],
            &["clean", "run", place, "--write"],
        ] {
            let stderr = bad(at, args, 1);
            assert!(
                stderr.contains(&format!("{place}: not a data directory: {found}")),
                "{args:?}: {stderr}"
            );
        }
        if place.contains("data") || place.contains("home") {
            let stderr = bad(at, &["topics", "create", place, "new"], 1);
            assert!(stderr.contains("not a data directory"), "{stderr}");
        }
    }
    let stderr = bad(at, &["append", "data/b-0/c-0"], 1);
    assert!(stderr.contains("data/b-0: expected a data directory, found a partition directory"), "{stderr}");
    assert!(all(at) == before);
    good(at, &["topics", "create", "empty", "new"], b"");
    good(at, &["topics", "create", "nowhere", "new"], b"");
}

/// A corrupt or inaccessible log does not prevent inspecting the others.
#[test]
fn a_damaged_log_does_not_affect_the_others() {
    let dir = folder();
    let at = dir.path();
    data(at);
    let lines: String = (0..9).map(|n| format!("key\tvalue {n}\n")).collect();
    good(at, &["append", "data/a-0", "--format", "key-value", "--quiet"], lines.as_bytes());
    let cleaned = read(at.join("data/cleaner-offset-checkpoint"));
    assert_eq!(cleaned, "0\n1\na 0 35\n");
    let user = Unprivileged::new(at);
    let (log, metadata) =
        (segments(&at.join("data/c-0")).pop().expect("a log"), at.join("data/c-0/partition.metadata"));
    let epochs = at.join("data/c-0/leader-epoch-checkpoint");
    let good_epochs = read(&epochs);
    let check = |why: &str, word: &str| {
        // Listing topics reads only their ids.
        let of_id = why == "a damaged id" || why == "an unreadable folder";
        let all = [&["topics", "list", "data"][..], &["clean", "status", "data"], &["clean", "plan", "data"]];
        for args in all.into_iter().filter(|args| of_id || args[0] != "topics") {
            let output = user.run(args);
            let (shown, stderr) = (text(&output.stdout), text(&output.stderr));
            assert_eq!(output.status.code(), Some(1), "{why} {args:?}: {stderr}");
            assert!(shown.contains('a') && shown.contains('b'), "{why} {args:?}: {shown}");
            let word = if args[0] == "topics" { "partition.metadata" } else { word };
            assert!(stderr.contains("c-0: ") && stderr.contains(word), "{why} {args:?}: {stderr}");
        }
        let output = user.run(&["append", "data/c-0"]);
        assert_eq!(output.status.code(), Some(1), "{why}");
        assert!(text(&output.stderr).contains(word), "{why}: {}", text(&output.stderr));
        assert!(crate::run::is_closed(&at.join("data")), "{why}: after a failed append");
        let output = user.run(&["clean", "run", "data", "--write"]);
        assert_eq!(output.status.code(), Some(1), "{why}");
        assert!(text(&output.stderr).contains(word), "{why}: {}", text(&output.stderr));
        assert!(crate::run::is_closed(&at.join("data")), "{why}: after a partly failed run");
    };
    fs::write(&metadata, "version: 0\ntopic_id: x\n").expect("damage");
    check("a damaged id", "partition.metadata, line 2: expected topic_id: <22 characters, not zero>");
    fs::remove_file(&metadata).expect("remove");
    fs::write(&epochs, "nonsense\n").expect("damage");
    check("damaged epochs", "leader-epoch-checkpoint");
    fs::write(&epochs, good_epochs).expect("restore");
    user.permit(&log, 0o000);
    check("an unreadable log", "00000000000000000035.log");
    user.permit(&log, 0o644);
    user.permit(&at.join("data/c-0"), 0o000);
    check("an unreadable folder", "c-0");
    user.permit(&at.join("data/c-0"), 0o755);
    // Healthy logs are cleaned, and the damaged one keeps its checkpoint entry.
    good(at, &["topics", "alter", "data", "b", "--config", "cleanup.policy=compact"], b"");
    fs::write(at.join("data/cleaner-offset-checkpoint"), "0\n2\na 0 35\nc 0 20\n").expect("lines");
    fs::write(&epochs, "nonsense\n").expect("damage");
    let output = kseg_in(at, &["clean", "run", "data", "--write", "--roll"], b"");
    let (shown, stderr) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(shown.contains("cleaned log b-0"), "{shown}");
    assert_eq!(read(at.join("data/cleaner-offset-checkpoint")), "0\n3\na 0 35\nb 0 35\nc 0 20\n");
    assert!(crate::run::is_closed(&at.join("data")));
}

/// A failed command must not write a clean shutdown marker in an unclean directory.
#[test]
fn a_failed_command_records_no_clean_shutdown() {
    let dir = folder();
    let at = dir.path();
    data(at);
    crate::run::forget_close(&at.join("data"));
    fs::write(at.join("data/c-0/leader-epoch-checkpoint"), "nonsense\n").expect("damage");
    bad(at, &["append", "data/c-0"], 1);
    bad(at, &["clean", "run", "data", "--write"], 1);
    assert!(!crate::run::is_closed(&at.join("data")));
}

/// A recreated partition ignores the checkpoint entries of a manually removed one.
#[test]
fn a_new_partition_ignores_stale_checkpoints() {
    let dir = folder();
    let at = dir.path();
    data(at);
    let points = "0\n1\nnew 0 11\n";
    for name in ["log-start-offset-checkpoint", "recovery-point-offset-checkpoint"] {
        fs::write(at.join("data").join(name), points).expect("old lines");
    }
    good(at, &["append", "data/new-0", "--quiet"], b"one\n");
    assert_eq!(text(&good(at, &["cat", "data/new-0", "--offsets"], b"")), "0\tone\n");
    assert_eq!(read(at.join("data/log-start-offset-checkpoint")), "0\n0\n");
}
