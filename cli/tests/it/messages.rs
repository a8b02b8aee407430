//! Messages that help with a wrong command or a busy directory, and output on a terminal.

use std::process::{Command, Stdio};

use crate::fixture::{Fixture, assert_has};
use crate::run::{kseg_in, writing};

#[test]
fn dump_with_kafkas_options_points_to_compat() {
    let f = Fixture::new();
    for args in ["--files a.log", "--files=a.log", "--print-data-log --files a.log"] {
        assert_has(&f.run(&format!("dump {args}"), "", 2).err, "kseg compat dump-log --files FILE");
    }
    assert!(!f.run("dump --recods a.log", "", 2).err.contains("compat"));
}

#[test]
fn a_refused_lock_names_its_holder() {
    let f = Fixture::new();
    f.fill("t-0", 1);
    let (mut holder, input) = writing(&f.path(""), &["append", "d/u-0"]);
    while !f.path("d/u-0/00000000000000000000.log").exists() {
        assert!(holder.try_wait().expect("a status").is_none());
        std::thread::yield_now();
    }

    for args in [
        "append d/t-0",
        "clean run d --write",
        "repair d --write",
        "repair d/t-0 --write",
        "trim d/t-0 --before-offset 10 --write",
    ] {
        assert_has(&f.run(args, "", 1).err, &format!("locked by process {} (kseg)", holder.id()));
    }

    drop(input);
    holder.wait().expect("the holder ends");
}

#[test]
fn every_message_escapes_control_characters() {
    let f = Fixture::new();
    f.ok("topics create d t");
    for args in [
        "topics create d u --config cleanup.policy=@",
        "topics describe d @",
        "append d/t-0 --backend std,@",
        "append d/t-0 --input @",
        "cat @",
        "cat d --key-regex (@",
        "cat d --@",
        "trim d --max-size @",
        "@",
    ] {
        let args = args.replace('@', "\x1b]0;a\x07\r\n\u{9b}\u{202e}");
        let output = kseg_in(&f.path(""), &Vec::from_iter(args.split(' ')), b"");

        let message = String::from_utf8(output.stderr).expect("text");
        assert!(!message.contains(['\x1b', '\x07', '\r', '\u{9b}', '\u{202e}']), "{message:?}");
        assert!(!message.contains("\n\\u{9b}"), "the argument starts a line: {message:?}");
        assert_has(&message, r"\x1b]0;a\x07\r\n\u{9b}\u{202e}");
    }
}

#[test]
fn compat_escapes_control_characters_only_on_a_terminal() {
    let f = Fixture::new();
    f.run("append d/t-0", "é\x1b[2J\u{9b}\n", 0);
    let args = "compat dump-log --print-data-log --files d/t-0/00000000000000000000.log";
    assert_has(&f.ok(args).out, "payload: é\x1b[2J\u{9b}\n");

    let mut script = Command::new("script");
    script.args(["-qec", &format!("\"$KSEG\" {args}"), "/dev/null"]).env("KSEG", env!("CARGO_BIN_EXE_kseg"));
    let Ok(shown) = script.current_dir(f.path("")).stdin(Stdio::null()).output() else {
        return crate::skip::skip("script", "it is not installed");
    };
    assert_has(&String::from_utf8_lossy(&shown.stdout), "payload: é\\x1b[2J\\u{9b}\r\n");
}
