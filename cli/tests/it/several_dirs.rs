//! `verify`, `ls` and `du` on several directories.

use std::fs;

use serde_json::json;

use crate::browse::fields;
use crate::fixture::{Fixture, assert_has};

const COMMANDS: [&str; 3] = ["verify", "ls", "du"];

/// Creates `a` with `t-0`, and `d` with `t-1` and `u-0`. Each partition has 30 records in 3 segments.
fn two_dirs() -> Fixture {
    let f = Fixture::new();
    f.fill("t-0", 4);
    fs::rename(f.path("d"), f.path("a")).expect("rename");
    f.fill("t-1", 4);
    f.fill("u-0", 4);
    f
}

#[test]
fn rows_name_their_directory_and_totals_cover_all() {
    let f = two_dirs();
    let ls = f.ok("ls a d --json");
    assert_eq!(fields(&ls, "partition", "dir partition"), json!([["a", "t-0"], ["d", "t-1"], ["d", "u-0"]]));
    assert_eq!(fields(&ls, "total", "partitions segments"), json!([[3, 9]]));
    assert_eq!(fields(&f.ok("ls a d -t u --by topic --json"), "topic", "dir topic"), json!([["d", "u"]]));
    assert_eq!(
        fields(&f.ok("ls a/t-0 d/u-0 -t u --json"), "segment", "dir"),
        json!([["d/u-0"], ["d/u-0"], ["d/u-0"]])
    );
    assert_has(&f.run("ls a d -t x", "", 1).err, "contains no topic \"x\"");

    let size =
        |dirs| fields(&f.ok(&format!("du {dirs} --json")), "total", "apparent")[0][0].as_u64().expect("size");
    assert_eq!(size("a d"), size("a") + size("d"));
    let du = f.ok("du a d -t t --json");
    assert_eq!(fields(&du, "usage", "dir name"), json!([["a", "t-0"], ["d", "t-1"]]));
    assert_eq!(fields(&du, "disk", "dir"), json!([["a"], ["d"]]));
    for command in ["ls", "du"] {
        assert!(f.ok(&format!("{command} a d")).out.starts_with("DIR "), "{command}");
    }
    assert_eq!(
        fields(&f.ok("verify a d --json"), "summary", "healthy checked partitions records"),
        json!([[true, 2, 3, 90]])
    );
}

#[test]
fn a_finding_and_its_advice_name_the_damaged_directory() {
    let f = two_dirs();
    f.write("d/u-0/leader-epoch-checkpoint", "junk");
    assert_eq!(fields(&f.run("verify a d --json", "", 1), "finding", "dir code"), json!([["d", "K002"]]));
    let text = f.run("verify d a", "", 1).out;
    assert_has(&text, "d/u-0/leader-epoch-checkpoint");
    assert_has(&text, "damaged: 1 error, 0 warnings (2 paths, 3 partitions");
    assert!(text.ends_with(")\nTo see a repair plan, run: kseg repair d\n"), "{text}");
}

#[test]
fn a_directory_that_is_given_twice_counts_once() {
    let f = two_dirs();
    std::os::unix::fs::symlink("d", f.path("link")).expect("link");
    for command in COMMANDS {
        // The free space of the disk can change between two runs.
        let run = |paths| {
            let lines = f.ok(&format!("{command} {paths} --json")).json();
            lines.into_iter().filter(|line| line["type"] != "disk").collect::<Vec<_>>()
        };
        assert_eq!(run("d/t-1 d ./d/ link"), run("d"), "{command}");
        assert_eq!(run("a d a"), run("a d"), "{command}");
        assert!(run("d").iter().all(|line| line.get("dir").is_none()), "{command}");
    }
}

#[test]
fn an_unreadable_directory_is_reported_and_hides_no_other() {
    let f = two_dirs();
    for command in COMMANDS {
        let printed = f.run(&format!("{command} gone a d --json"), "", 1);
        assert_eq!(fields(&printed, "unchecked", "dir reason"), json!([["gone", "gone: does not exist"]]));
    }
    for command in ["ls", "du"] {
        let printed = f.run(&format!("{command} gone a d"), "", 1);
        assert_has(&printed.out, "u-0");
        assert_has(&printed.err, "not included: gone: does not exist");
    }
    let text = f.run("verify gone a d", "", 1).out;
    assert_has(&text, "incomplete: 0 errors, 0 warnings (2 paths, 3 partitions");
    assert_has(&text, "Not checked: gone: does not exist");
    f.write("notes.txt", "");
    let printed = f.run("verify notes.txt a --json", "", 1);
    assert_eq!(fields(&printed, "summary", "healthy errors unchecked records"), json!([[false, 0, 1, 30]]));
    assert_has(&f.run("ls notes.txt a", "", 1).out, "t-0");
}

#[test]
fn server_properties_selects_the_log_and_metadata_directories() {
    let f = Fixture::from_kafka();
    let [data, meta, gone] = ["d", "meta", "gone"].map(|name| f.path(name).display().to_string());
    f.write("node.properties", &format!("log.dirs={data}\nmetadata.log.dir={meta}\n"));
    for command in ["verify", "ls"] {
        let found = f.ok(&format!("{command} --server-properties node.properties"));
        assert_eq!(found.out, f.ok(&format!("{command} {data} {meta}")).out);
    }
    assert_eq!(
        fields(&f.ok("du --server-properties node.properties --json"), "disk", "dir"),
        json!([[data], [meta]])
    );
    f.write("node.properties", &format!("log.dirs={gone},{data}\n"));
    let printed = f.run("verify --server-properties node.properties --json", "", 1);
    assert_eq!(fields(&printed, "unchecked", "dir"), json!([[gone]]));
}

#[test]
fn a_wrong_server_properties_path_is_a_usage_error() {
    let f = Fixture::from_kafka();
    f.write("elsewhere", &format!("log.dirs={}\n", f.path("gone").display()));
    f.write("relative", "log.dirs=d,gone\n");
    for command in COMMANDS {
        for (file, cause) in [
            ("missing", "No such file"),
            ("d", "not a regular file"),
            ("d/meta.properties", "not a broker's server.properties"),
            ("elsewhere", "none of its directories exists"),
            ("relative", "the relative path gone does not exist"),
            ("relative d", "cannot be used with"),
        ] {
            assert_has(&f.run(&format!("{command} --server-properties {file}"), "", 2).err, cause);
        }
        f.run(command, "", 2);
    }
}
