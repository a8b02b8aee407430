//! Skips are visible, and `KSEG_REQUIRE` turns them into failures.

use std::process::Command;

#[test]
fn a_skip_is_printed_despite_capture_and_fails_if_required() {
    const NAME: &str = "skipping::a_skip_is_printed_despite_capture_and_fails_if_required";
    const CHILD: &str = "KSEG_TEST_SKIP";
    if std::env::var_os(CHILD).is_some() {
        return crate::skip::skip("io_uring", "refused");
    }
    let skipped = format!("SKIPPED io_uring in {NAME}: refused");
    for (required, passes, message) in [
        ("", true, &*skipped),
        ("direct", true, &*skipped),
        ("direct,io_uring", false, "KSEG_REQUIRE lists io_uring, which is unavailable: refused"),
        ("1", false, "unknown name \"1\" in KSEG_REQUIRE"),
    ] {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", NAME]).env(CHILD, "1").env("KSEG_REQUIRE", required);
        let output = child.env_remove("RUST_TEST_NOCAPTURE").output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!((output.status.success(), text.contains(message)), (passes, true), "{required}: {text}");
    }
}
