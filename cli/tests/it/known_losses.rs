//! A known loss fails every command until `repair` accepts it, in every kind of directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kseg_log::Log;

use crate::fixture::{Fixture, assert_has};
use crate::run::kseg_in;
use crate::sample::some;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Owner {
    Tool,
    Broker,
    KilledBroker,
    LoneLog,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Folder,
    AllSegments,
    FirstLogFile,
    MiddleLogFile,
    LastSegment,
    EmptiedLastSegment,
    ShortenedLastSegment,
    FlippedBit,
}

const OWNERS: [Owner; 4] = [Owner::Tool, Owner::Broker, Owner::KilledBroker, Owner::LoneLog];
const FAULTS: [Fault; 8] = [
    Fault::Folder,
    Fault::AllSegments,
    Fault::FirstLogFile,
    Fault::MiddleLogFile,
    Fault::LastSegment,
    Fault::EmptiedLastSegment,
    Fault::ShortenedLastSegment,
    Fault::FlippedBit,
];

/// The commands that read every record of the directory.
const READERS: [&str; 6] = ["verify d", "doctor d", "cat d", "stats d", "find d --key k0", "diff d d"];
/// The commands that only list it.
const LISTINGS: [&str; 5] = ["ls d", "du d", "topics list d", "topics describe d", "clean status d"];

fn cases() -> Vec<(Owner, Fault)> {
    let all = OWNERS.into_iter().flat_map(|owner| FAULTS.map(|fault| (owner, fault)));
    // The folder of a standalone log has all the evidence.
    all.filter(|&case| case != (Owner::LoneLog, Fault::Folder)).collect()
}

/// Returns a directory in which `t-0` has 30 durable records in the segments 0, 10 and 20.
fn filled(owner: Owner) -> Fixture {
    let fixture = Fixture::new();
    if owner == Owner::LoneLog {
        let log = Log::open(fixture.path("d/t-0")).unwrap();
        for offset in 0..30 {
            if offset == 10 || offset == 20 {
                log.roll(None).unwrap();
            }
            log.append_record(Some(b"k0"), Some(b"value")).unwrap();
        }
        log.close().unwrap();
        return fixture;
    }

    if owner != Owner::Tool {
        fs::create_dir(fixture.path("d")).unwrap();
        fixture.mark_as_broker();
    }
    fixture.fill("t-0", 3);
    fixture.run("append d/other-0 -q", "value\n", 0);
    if owner == Owner::KilledBroker {
        crate::run::forget_close(&fixture.path("d"));
    }
    fixture
}

fn inflict(fixture: &Fixture, fault: Fault) {
    let file = |base: u32| fixture.path(&format!("d/t-0/{base:020}.log"));
    let edit = |base, change: fn(&mut Vec<u8>)| {
        let mut bytes = fs::read(file(base)).unwrap();
        change(&mut bytes);
        fs::write(file(base), bytes).unwrap();
    };

    match fault {
        Fault::Folder => fs::remove_dir_all(fixture.path("d/t-0")).unwrap(),
        Fault::AllSegments => remove_files(fixture, "0000"),
        Fault::FirstLogFile => fs::remove_file(file(0)).unwrap(),
        Fault::MiddleLogFile => fs::remove_file(file(10)).unwrap(),
        Fault::LastSegment => remove_files(fixture, "00020."),
        Fault::EmptiedLastSegment => edit(20, Vec::clear),
        Fault::ShortenedLastSegment => edit(20, |bytes| bytes.truncate(bytes.len() - 5)),
        Fault::FlippedBit => edit(10, |bytes| bytes[65] ^= 1),
    }
}

/// Removes the files of `t-0` whose names contain `part`.
fn remove_files(fixture: &Fixture, part: &str) {
    for entry in fs::read_dir(fixture.path("d/t-0")).into_iter().flatten().map(Result::unwrap) {
        if entry.file_name().to_str().unwrap().contains(part) {
            fs::remove_file(entry.path()).unwrap();
        }
    }
}

/// Returns the name and contents of each `.log` file in `folder`.
fn segments(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    let logs = paths.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    logs.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Returns the commands that do not exit with `code`, each with its output.
fn exits_otherwise(fixture: &Fixture, commands: &[&str], code: i32) -> Vec<String> {
    let mut wrong = Vec::new();
    for command in commands {
        let output = kseg_in(&fixture.path(""), &Vec::from_iter(command.split(' ')), b"");
        if output.status.code() != Some(code) {
            wrong.push(format!(
                "{command}: {}",
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
            ));
        }
    }
    wrong
}

#[test]
fn every_command_fails_until_a_repair_accepts_the_loss() {
    let mut wrong = Vec::new();
    for (owner, fault) in some(3, cases()) {
        let fixture = filled(owner);
        inflict(&fixture, fault);
        let mut note = |when, found: Vec<String>| {
            wrong.extend(found.into_iter().map(|text| format!("{owner:?}, {fault:?}, {when}: {text}")));
        };

        note("before", exits_otherwise(&fixture, &READERS, 1));
        if fault != Fault::FlippedBit {
            note("before", exits_otherwise(&fixture, &LISTINGS, 1));
        }

        note("repair", exits_otherwise(&fixture, &["repair d --write"], 0));
        note("after", exits_otherwise(&fixture, &["verify d", "cat d", "ls d", "topics list d"], 0));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn append_refuses_a_loss_and_keeps_its_evidence() {
    for (owner, fault) in some(3, cases().into_iter().filter(|&(_, fault)| fault != Fault::FlippedBit)) {
        let fixture = filled(owner);
        inflict(&fixture, fault);
        let before = segments(&fixture.path("d/t-0"));

        println!("{owner:?}, {fault:?}");
        assert_has(&fixture.run("append d/t-0", "new\n", 1).err, "kseg repair");
        assert_eq!(segments(&fixture.path("d/t-0")), before);
        fixture.run("verify d", "", 1);
    }
}

#[test]
fn only_a_repair_cuts_durable_records_at_damage() {
    for owner in [Owner::Tool, Owner::Broker] {
        let fixture = filled(owner);
        fixture.run("append d/t-0 -q --timestamps field", "1600000000030\tlast\n", 0);
        crate::run::forget_close(&fixture.path("d"));

        let active = fixture.path("d/t-0/00000000000000000020.log");
        let mut bytes = fs::read(&active).unwrap();
        bytes[65] ^= 1;
        fs::write(&active, bytes).unwrap();
        let before = segments(&fixture.path("d/t-0"));

        for command in ["append d/t-0", "clean run d t-0 --write --set cleanup.policy=compact"] {
            assert_has(&fixture.run(command, "new\n", 1).err, "kseg repair");
            assert_eq!(segments(&fixture.path("d/t-0")), before, "{owner:?}: {command}");
        }
    }
}

#[test]
fn doctor_names_every_loss_that_repair_reports() {
    let with_indexes = cases().into_iter().flat_map(|case| [(case, true), (case, false)]);
    for ((owner, fault), has_indexes) in some(6, with_indexes) {
        let fixture = filled(owner);
        inflict(&fixture, fault);
        if !has_indexes {
            remove_files(&fixture, "index");
        }

        let run = |args: &[&str]| String::from_utf8(kseg_in(&fixture.path(""), args, b"").stdout).unwrap();
        let (diagnosis, plan) = (run(&["doctor", "d", "--all"]), run(&["repair", "d", "--json"]));
        let steps = plan.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        let losses = Vec::from_iter(steps.filter(|step| step["kind"] == "lost"));

        // Without its indexes, a missing `.log` file can look like the work of retention or compaction.
        let is_proven = has_indexes || !matches!(fault, Fault::FirstLogFile | Fault::MiddleLogFile);
        assert!(!is_proven || !losses.is_empty(), "{owner:?}, {fault:?}: {plan}");
        for loss in losses {
            assert_has(&diagnosis, loss["message"].as_str().unwrap());
            if !loss["first_offset"].is_null() {
                assert_has(
                    &diagnosis,
                    &format!("offsets {} to {}", loss["first_offset"], loss["last_offset"]),
                );
            }
        }
    }
}

#[test]
fn doctor_finds_a_lost_folder_without_reading_any_record() {
    let fixture = filled(Owner::Broker);
    inflict(&fixture, Fault::Folder);

    assert_has(&fixture.run("doctor d --max-read 1", "", 1).out, "t-0: the folder is missing");
}

#[test]
fn power_loss_that_takes_only_unsynced_records_fails_no_reader() {
    let fixture = filled(Owner::KilledBroker);
    fixture.write("d/recovery-point-offset-checkpoint", "0\n2\nother 0 1\nt 0 20\n");
    fixture.write("d/replication-offset-checkpoint", "0\n2\nother 0 1\nt 0 30\n");
    fixture.remove("d/t-0/00000000000000000030.snapshot");
    inflict(&fixture, Fault::EmptiedLastSegment);
    for index in ["index", "timeindex"] {
        fixture.write(&format!("d/t-0/00000000000000000020.{index}"), "");
    }

    assert_eq!(exits_otherwise(&fixture, &[&READERS[..], &LISTINGS].concat(), 0), [""; 0]);
    assert_has(&fixture.ok("doctor d").out, "offsets 20 to 29");
    fixture.run("append d/t-0 -q", "new\n", 0);
}

#[test]
fn tool_follows_the_settings_of_a_lone_log() {
    let fixture = Fixture::new();
    let config = kseg_log::LogConfig::from_pairs([("cleanup.policy", "compact")]).unwrap();
    let options = kseg_log::OpenOptions { config, ..Default::default() };
    Log::open_unreplicated(fixture.path("d/t-0"), options).unwrap().close().unwrap();

    fixture.run("append d/t-0 --format key-value", &"k0\tv\nk1\tv\nk2\tv\n".repeat(10), 0);
    assert_has(&fixture.ok("topics describe d").out, "cleanup.policy=compact");
    fixture.ok("clean run d --write --all --roll");
    assert_eq!(fixture.count("t-0"), 3);
}
