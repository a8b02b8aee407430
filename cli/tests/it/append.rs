//! Commits and input limits of `kseg append`.

use std::io::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::fixture::{Fixture, assert_has};
use crate::run::writing;

const HIGH_WATERMARKS: &str = "d/replication-offset-checkpoint";

#[test]
fn records_are_committed_in_a_standalone_directory() {
    let f = Fixture::new();
    f.run("append d/t-0", "a\nb\n", 0);
    assert_eq!(f.read(HIGH_WATERMARKS), "0\n1\nt 0 2\n");
    f.run("append d/t-0 --format key-value", "k\tv\nno tab\n", 1);
    assert_eq!(f.read(HIGH_WATERMARKS), "0\n1\nt 0 3\n");
}

#[test]
fn records_are_committed_while_the_input_stays_open() {
    let f = Fixture::new();
    f.run("append d/t-0", "a\n", 0);
    let (mut child, mut stdin) = writing(&f.path(""), &["append", "d/t-0"]);
    stdin.write_all(b"b\n").expect("write");
    let (committed, timeout) = ("0\n1\nt 0 2\n", Instant::now() + Duration::from_secs(120));
    while f.read(HIGH_WATERMARKS) != committed && Instant::now() < timeout {
        std::thread::sleep(Duration::from_millis(50));
    }
    child.kill().expect("kill");
    child.wait().expect("wait");
    assert_eq!(f.read(HIGH_WATERMARKS), committed);
}

#[test]
fn the_line_limit_is_exact_and_earlier_lines_are_kept() {
    for (format, line) in [("lines", "abc"), ("key-value", "k\tv"), ("json", r#"{"value":"v"}"#)] {
        for end in ["", "\n"] {
            let (f, limit) = (Fixture::new(), line.len());
            let args = format!("append d/t-0 --format {format} --max-line-bytes {limit}");
            let refused = f.run(&args, &format!("{line}\n{line} {end}"), 1);
            assert_has(&refused.err, &format!("at line 2: line exceeds {limit} bytes"));
            assert_eq!(f.count("t-0"), 1);
        }
    }
}

#[test]
fn huge_lines_are_refused_within_a_memory_limit() {
    let f = Fixture::new();
    f.write("values", &format!("[{}0]", "0,".repeat(15_000_000)));
    f.write("timestamp", &format!("{}\tv", "\x01".repeat(1_000_000)));
    for (options, expected) in [
        ("--format lines < /dev/zero", "line exceeds 67108864 bytes"),
        ("--format key-value < /dev/zero", "line exceeds 67108864 bytes"),
        ("--format json --input /dev/zero", "line exceeds 67108864 bytes"),
        ("--format json < values", "at most 500000 JSON values"),
        ("--timestamps field < timestamp", "expected a timestamp"),
    ] {
        let script = format!("ulimit -v 1000000 && exec \"$0\" append d/t-0 {options}");
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-c", &script, env!("CARGO_BIN_EXE_kseg")])
            .current_dir(f.path(""))
            .output()
            .expect("sh");
        assert_eq!(output.status.code(), Some(1), "{options}");
        assert!(output.stderr.len() < 1000, "{options}");
        assert_has(&String::from_utf8_lossy(&output.stderr), expected);
    }
}
