//! Runs each example twice in an empty working directory.

use std::path::Path;
use std::process::Command;

#[path = "../../examples/event_log.rs"]
mod event_log;
#[path = "../../examples/key_value.rs"]
mod key_value;
#[path = "../../examples/ledger.rs"]
mod ledger;
#[path = "../../examples/outbox.rs"]
mod outbox;
#[path = "../../examples/tokio_consumer.rs"]
mod tokio_consumer;

/// Reruns the test `name` in a child process, which calls `body` in `dir` and exits. Returns the output of `body`.
pub(crate) fn in_child(name: &str, dir: &Path, body: fn()) -> String {
    if std::env::var_os("KSEG_TEST_CHILD").is_some() {
        println!("<output>");
        body();
        std::process::exit(0);
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", name, "--nocapture"])
        .env("KSEG_TEST_CHILD", "1")
        .env("TMPDIR", dir)
        .current_dir(dir);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().split_once("<output>\n").unwrap().1.to_owned()
}

fn second_run(name: &str, main: fn()) -> String {
    let dir = tempfile::tempdir().unwrap();
    in_child(name, dir.path(), main);
    in_child(name, dir.path(), main)
}

#[test]
fn event_log() {
    let output = second_run("examples::event_log", || event_log::main().unwrap());
    assert!(output.starts_with("offset 1 is on disk\n"), "{output}");
    assert_eq!(output.matches("2 coffees").count(), 2, "{output}");
}

#[test]
fn key_value() {
    assert_eq!(second_run("examples::key_value", || key_value::main().unwrap()), "{\"runs\": \"2\"}\n");
}

#[test]
fn ledger() {
    assert!(include_str!("../../examples/ledger.rs").lines().count() < 60);
    assert_eq!(second_run("examples::ledger", || ledger::main().unwrap()), "total 800, in the backup 800\n");
}

#[test]
fn outbox() {
    assert!(include_str!("../../examples/outbox.rs").lines().count() < 60);
    let output = second_run("examples::outbox", || {
        outbox::main().unwrap();
        let used = crate::disk_full::used("data/outbox-0".as_ref());
        assert!(used < 100_000, "the drained outbox takes {used} bytes");
    });
    assert_eq!(output, "dead: offsets 0 to 10\noutbox: offsets 1000 to 1000\n");
}

#[test]
fn tokio_consumer() {
    let output = second_run("examples::tokio_consumer", || tokio_consumer::main().unwrap());
    let offsets = output.lines().map(|line| line.split_once(": job").unwrap().0.parse::<u64>().unwrap());
    assert!(offsets.eq(10..20), "{output}");
}

#[test]
fn readme_starts_with_the_event_log_example() {
    let source =
        include_str!("../../examples/event_log.rs").split_once("\n\n").unwrap().1.replace("pub(crate) ", "");
    assert!(source.lines().count() <= 15);
    let first = include_str!("../../README.md").split_once("```rust").unwrap().1.split_once('\n').unwrap().1;
    assert_eq!(first.split_once("```").unwrap().0, source);
}
