//! Commands on a partition whose oldest segments are in remote storage.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Uuid, testing};

use crate::fixture::{Fixture, assert_has};

const KNOWN: &str = "--metadata-dir meta --server-properties server.properties";
const FILES: [&str; 2] = ["d/t-0/leader-epoch-checkpoint", "d/log-start-offset-checkpoint"];
const HISTORY: [&str; 2] = ["0\n1\n0 5\n", "0\n1\nt 0 5\n"];

/// Creates a broker's log that starts at offset 5 and has expired local segments at 10 and 20.
fn broker(tiered: &str) -> Fixture {
    let f = Fixture::new();
    f.fill("t-0", 1);
    for kind in ["log", "index", "timeindex"] {
        f.remove(&format!("d/t-0/{:020}.{kind}", 0));
    }
    FILES.iter().zip(HISTORY).for_each(|(file, text)| f.write(file, text));
    f.write("d/meta.properties", "version=1\ncluster.id=a\nnode.id=1\n");
    f.write("server.properties", "node.id=1\n");
    let id = PartitionMetadata::new(Uuid::from_bytes([7; 16]));
    fs::write(f.path("d/t-0/partition.metadata"), id.to_bytes()).expect("write");
    let text = |text: &str| [&[text.len() as u8 + 1], text.as_bytes()].concat();
    let topic = [vec![1, 2, 0], text("t"), vec![7; 16], vec![0]].concat();
    let setting =
        [vec![1, 4, 0, 2], text("t"), text("remote.storage.enable"), text(tiered), vec![0]].concat();
    let bytes = testing::batch(Default::default(), -1, None, [topic, setting]);
    fs::create_dir_all(f.path("meta/__cluster_metadata-0")).expect("folder");
    fs::write(f.path("meta/__cluster_metadata-0/00000000000000000000.log"), bytes).expect("write");
    f
}

#[test]
fn no_command_changes_the_history() {
    for sources in [KNOWN, ""] {
        let f = broker("true");
        let check =
            || assert_eq!((FILES.map(|file| f.read(file)), f.count("t-0")), (HISTORY.map(String::from), 21));
        f.ok("verify d");
        f.run(&format!("append d/t-0 {sources}"), "x\n", 0);
        check();
        let clean = "d t-0 --roll --all --set cleanup.policy=compact,delete --set retention.ms=1";
        assert_has(&f.ok(&format!("clean plan {clean} {sources}")).out, "tiered storage");
        f.ok(&format!("clean run --write {clean} {sources}"));
        check();
        assert_has(
            &f.run(&format!("trim d/t-0 --max-size 1 --write {sources}"), "", 1).out,
            "tiered storage",
        );
        check();
        f.remove("d/t-0/00000000000000000010.timeindex");
        f.ok(&format!("repair d --write {sources}"));
        check();
        f.ok(&format!("trim d/t-0 --before-offset 20 --force --write {sources}"));
        assert_eq!((FILES.map(|file| f.read(file)), f.count("t-0")), (HISTORY.map(String::from), 11));
    }
}

#[test]
fn doctor_expects_no_local_retention_of_a_tiered_topic() {
    for (tiered, overdue) in [("true", false), ("false", true)] {
        let f = broker(tiered);
        if overdue {
            // Without tiered storage, this history would show a lost segment.
            FILES.iter().for_each(|file| f.write(file, "0\n0\n"));
        }
        for entry in fs::read_dir(f.path("d/t-0")).expect("folder") {
            let file = File::open(entry.expect("entry").path()).expect("open");
            file.set_modified(SystemTime::now() - Duration::from_secs(86_400)).expect("time");
        }
        let args = format!("doctor d/t-0 --json {KNOWN}");
        let output = crate::run::kseg_in(&f.path(""), &args.split(' ').collect::<Vec<_>>(), b"");
        let out = String::from_utf8(output.stdout).expect("text");
        assert_has(&out, "\"summary\"");
        assert_eq!(out.contains("should have been deleted"), overdue, "{out}");
    }
}
