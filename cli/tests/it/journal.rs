//! Every entry point on a store whose journal was left by a crash.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kseg_io_backends::StdBackend;
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{
    BatchWriter, Log, LogDir, LogDirOptions, LogManager, OpenOptions, TopicPartition, WriterOptions,
};
use kseg_store::Store;

use crate::fixture::{Fixture, assert_has};
use crate::run::all;
use crate::sample::some;

const SEGMENT: &str = "d/t-0/00000000000000000005.log";
const JOURNAL: &str = "d/kseg-journal.0";
const PENDING: &str = "d/t-0/kseg-journal-pending";
const LEFT_OUT: &str = "offsets 12 to 14 are only in the journal, and are left out";
/// The size of each batch, which holds one record.
const BATCH: u64 = 71;

/// Returns options whose timers never run, so that the journal stays as it is.
fn options() -> LogDirOptions {
    let scheduler = ManualScheduler::new(Arc::new(ManualClock::new(0)));
    LogDirOptions { scheduler, ..LogDirOptions::new(Arc::new(StdBackend::new())) }
}

/// Opens `live` with two partitions. Offsets 0 to 9 are synced, with a roll at 5. Offsets 10 to 14 have one frame each.
fn running() -> (Fixture, LogDir) {
    let f = Fixture::new();
    let dir =
        LogDir::open_replica(f.path("live"), LogDirOptions { journal_bytes: Some(8 << 20), ..options() })
            .unwrap();
    dir.create_topic("t", 2, [("retention.ms", "-1")]).unwrap();
    let logs = [0, 1].map(|n| dir.get_or_create(&TopicPartition::new("t", n), None).unwrap());
    for offset in 0..15 {
        for log in &logs {
            if offset == 5 {
                log.roll(None).unwrap();
            }
            let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
            writer.append(None, None, Some(format!("v{offset:02}").as_bytes()), &[]).unwrap();
            writer.flush().unwrap();
            if offset < 10 {
                log.flush(true).unwrap();
            }
            log.advance_high_watermark(log.log_end_offset());
        }
        if offset >= 10 {
            dir.commit(&[&logs[0], &logs[1]]).into_iter().for_each(Result::unwrap);
        }
    }
    dir.checkpoint().unwrap();
    (f, dir)
}

/// Returns `d` as a killed process leaves it.
fn killed() -> Fixture {
    let (f, _dir) = running();
    assert!(Command::new("cp").args(["-a", "live", "d"]).current_dir(f.path("")).status().unwrap().success());
    f
}

/// Returns `d` after a power loss that tore offset 12 of `t-0`.
pub(crate) fn power_lost() -> Fixture {
    let f = killed();
    edit(&f, SEGMENT, |bytes| bytes.truncate(7 * BATCH as usize + 30));
    f
}

fn edit(f: &Fixture, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(f.path(name)).unwrap();
    change(&mut bytes);
    fs::write(f.path(name), bytes).unwrap();
}

/// Damages the frame of offset 13.
fn damage_journal(f: &Fixture) {
    edit(f, JOURNAL, |bytes| bytes[4 * 4096 + 100] ^= 1);
}

fn codes(f: &Fixture, path: &str) -> Vec<String> {
    let lines = f.run(&format!("verify {path} --json"), "", 1).json();
    lines
        .iter()
        .filter(|line| line["level"] == "error")
        .map(|line| line["code"].as_str().unwrap().into())
        .collect()
}

fn cut_files(dir: &Path) -> Vec<String> {
    let names = all(dir).into_keys().map(|path| path.file_name().unwrap().to_string_lossy().into_owned());
    names.filter(|name| name.ends_with(".cut")).collect()
}

#[track_caller]
fn assert_repaired(f: &Fixture, first: impl Iterator<Item = u32>) {
    assert_eq!(f.ok("cat d/t-0").out, first.map(|n| format!("v{n:02}\n")).collect::<String>());
    assert_eq!(f.count("t-1"), 15);
    assert!(fs::read(f.path(JOURNAL)).unwrap_or_default().len() <= 4096 && !f.path(PENDING).exists());
    assert_has(&f.ok("repair d").out, "Nothing to repair");
    Store::open(f.path("d")).unwrap().close().unwrap();
}

#[test]
fn readers_include_the_journal_or_say_that_they_leave_it_out() {
    let f = power_lost();
    let before = all(&f.path("d"));
    assert_eq!((f.count("t-0"), f.count("t-1"), f.ok("cat d").out.lines().count()), (15, 15, 30));
    assert_eq!(f.ok("cat d/t-0 -o 13").out, "v13\nv14\n");
    let listed = f.ok("ls d --json").json();
    assert!(listed.iter().filter_map(|line| line["end"].as_u64()).eq([15; 2]), "{listed:?}");
    for command in ["stats d", "diff d/t-0 d/t-1", "du d", "topics list d"] {
        assert!(!f.ok(command).err.contains("journal"), "{command}");
    }
    for command in ["clean status d", "clean plan d"] {
        assert_has(&f.ok(command).err, LEFT_OUT);
    }
    assert_has(&f.run("dump d/t-0", "", 1).err, LEFT_OUT);
    let topic = Store::open_read_only(f.path("d")).unwrap().topic("t").unwrap();
    assert!(topic.partitions().iter().all(|partition| partition.end_offset().unwrap() == 15));
    assert!(all(&f.path("d")) == before);
}

#[test]
fn tools_see_the_newest_records_of_a_running_store() {
    let f = Fixture::new();
    let store = Store::open(f.path("d")).unwrap();
    // A compressed topic waits longest for more records.
    let topic = store.topic_with("t", kseg_store::TopicConfig::new().codec(kseg_store::Codec::Zstd)).unwrap();
    ["a", "b"]
        .into_iter()
        .for_each(|value| _ = topic.append(kseg_store::Record::new(value)).unwrap().wait().unwrap());
    assert_eq!(f.ok("cat d/t-0").out, "a\nb\n");
    #[cfg(unix)]
    {
        std::os::unix::fs::symlink(f.path("d/t-0"), f.path("t-0")).unwrap();
        assert_eq!(f.ok("cat t-0").out, "a\nb\n");
    }
    assert_has(&f.ok("dump d/t-0").err, "offsets 0 to 1 are only in the journal");
    assert_has(&f.ok("verify d").out, "only in the journal of the running store");
}

#[test]
fn a_hole_between_journalled_batches_is_read_from_the_journal() {
    let f = killed();
    edit(&f, SEGMENT, |bytes| bytes[7 * BATCH as usize..8 * BATCH as usize].fill(0));
    assert_eq!(f.count("t-0"), 15);
    assert_eq!(codes(&f, "d"), ["K090"]);
    assert_has(&f.ok("repair d --write").out, "0 offsets lost");
    assert_repaired(&f, 0..15);
}

#[test]
fn readers_work_after_a_kill() {
    let f = killed();
    assert_eq!((f.count("t-0"), f.count("t-1")), (15, 15));
    for command in
        ["ls d", "stats d", "verify d", "doctor d", "repair d", "clean plan d", "topics describe d t"]
    {
        assert!(!f.ok(command).err.contains("replay"), "{command}");
    }
    assert!(f.path(JOURNAL).exists());
}

#[test]
#[cfg(target_os = "linux")]
fn readers_do_not_check_the_journal_of_a_running_writer() {
    let (f, dir) = running();
    edit(&f, "live/kseg-journal.0", |bytes| bytes[4 * 4096 + 100] ^= 1);
    assert_eq!(f.ok("cat live/t-0").out.lines().count(), 15);
    for command in ["verify live", "repair live", "clean plan live", "topics list live"] {
        f.ok(command);
    }
    drop(dir);
    assert_has(&f.run("cat live/t-0", "", 1).err, "the journal is damaged");
}

#[test]
fn verify_and_doctor_do_not_call_a_restorable_tail_damage() {
    let f = power_lost();
    for path in ["d", "d/t-0", SEGMENT, JOURNAL] {
        assert_eq!(codes(&f, path), ["K090"], "{path}");
    }
    assert_has(&f.run("verify d", "", 1).out, "replay needed: 1 error");
    for command in ["doctor d --json", "doctor d --json --max-read 1"] {
        let lines = f.run(command, "", 1).json();
        let errors: Vec<_> = lines.iter().filter(|line| line["severity"] == "error").collect();
        assert_eq!((errors.len(), &errors[0]["name"]), (1, &"replay-needed".into()));
        assert_eq!(errors[0]["next"][0]["command"], "kseg repair d/t-0 --write");
    }
}

#[test]
fn writing_commands_replay_first() {
    for (command, expected) in some(
        1,
        [
            ("repair d --write", "offsets 12 to 14: restore from the journal"),
            ("repair d/t-1 --write", "Repaired and verified: 0 offsets lost"),
            ("append d/t-1", "restored 3 records from the journal"),
            ("append d/t-0", "restored 3 records from the journal"),
            ("clean run d --write", "restored 3 records from the journal"),
            ("topics create d other", "restored 3 records from the journal"),
        ],
    ) {
        let f = power_lost();
        let printed = f.ok(command);
        assert_eq!((printed.out + &printed.err).matches(expected).count(), 1, "{command}");
        assert_eq!(cut_files(&f.path("d")), [""; 0], "{command}");
        assert_repaired(&f, 0..15);
    }
}

#[test]
fn a_repair_plan_lists_the_replay_and_no_loss() {
    let f = power_lost();
    let before = all(&f.path("d"));
    let lines = f.run("repair d --json", "", 1).json();
    let kinds: Vec<_> = lines.iter().filter_map(|line| line["kind"].as_str()).collect();
    assert_eq!(kinds, ["rewrite", "rebuild"]);
    assert_eq!((&lines[0]["first_offset"], &lines[0]["last_offset"]), (&12.into(), &14.into()));
    assert!(all(&f.path("d")) == before);
}

#[test]
fn a_manager_replays_and_a_standalone_log_refuses() {
    let f = power_lost();
    fs::create_dir(f.path("links")).unwrap();
    std::os::unix::fs::symlink(f.path("d/t-0"), f.path("links/t-0")).unwrap();
    for path in ["d/t-0", "links/t-0"] {
        let error =
            Log::open_replica(f.path(path), OpenOptions::new(Arc::new(StdBackend::new()))).unwrap_err();
        assert_has(&error.to_string(), "kseg repair --write");
    }
    drop(LogManager::open_replica(&[f.path("d"), f.path("empty")], &options()).unwrap());
    assert_repaired(&f, 0..15);
}

#[test]
fn trim_refuses_until_the_replay_and_the_replay_restores_nothing_trimmed() {
    let f = power_lost();
    assert_has(&f.run("trim d/t-0 --before-offset 5 --write", "", 1).out, "the journal needs a replay");
    assert!(f.path("d/t-0/00000000000000000000.log").exists());
    f.ok("trim d/t-0 --before-offset 5 --write --force");
    f.ok("repair d --write");
    assert_repaired(&f, 5..15);

    let f = killed();
    f.ok("trim d/t-0 --before-offset 5 --write");
    f.ok("repair d --write");
    assert_repaired(&f, 5..15);
}

#[test]
fn repair_replays_the_rest_of_a_damaged_journal_and_keeps_it() {
    let f = power_lost();
    damage_journal(&f);
    let journal = fs::read(f.path(JOURNAL)).unwrap();
    assert_eq!(codes(&f, "d"), ["K091", "K090"]);
    assert_has(&f.run("doctor d", "", 1).out, "error[corrupt-journal]");
    for command in ["cat d/t-1", "append d/t-1", "clean run d --write"] {
        assert_has(&f.run(command, "", 1).err, "the journal is damaged");
    }
    let manager = LogManager::open_replica(&[f.path("d"), f.path("empty")], &options()).unwrap();
    assert_eq!(manager.live().count(), 1);
    drop(manager);
    assert_has(&f.run("repair d", "", 1).out, "the journal is damaged at position 16384");
    let out = f.ok("repair d --write").out;
    assert_has(&out, "offset 13: neither the segments nor the journal");
    assert_has(&out, "1 offset lost");
    assert_eq!(fs::read(f.path("d/kseg-journal.0.cut")).unwrap(), journal);
    assert_repaired(&f, (0..15).filter(|&n| n != 13));
}

#[test]
fn only_a_repair_drops_a_damaged_last_frame() {
    let f = power_lost();
    edit(&f, JOURNAL, |bytes| bytes[5 * 4096 + 100] ^= 1);
    assert_eq!(codes(&f, "d"), ["K091", "K090"]);
    for command in ["cat d/t-1", "append d/t-1"] {
        assert_has(&f.run(command, "", 1).err, "kseg repair");
    }

    assert_has(&f.ok("repair d --write").out, "1 offset lost");
    assert_repaired(&f, 0..14);
}

/// Commits the entries to a new journal of `size` bytes.
fn rewrite_journal(f: &Fixture, size: u64, change: impl FnOnce(&mut [Vec<u8>])) {
    let (backend, mut entries) = (Arc::new(StdBackend::new()), Vec::new());
    kseg_journal::replay(&*backend, &f.path("d"), |event| match event {
        kseg_journal::Event::Entry(entry) => {
            entries.push(entry.to_vec());
            Ok::<_, kseg_io_backends::IoError>(())
        }
        other => panic!("{other:?}"),
    })
    .unwrap();
    change(&mut entries);

    kseg_journal::remove(&*backend, &f.path("d")).unwrap();
    let journal = kseg_journal::Journal::create(backend, &f.path("d"), size).unwrap();
    entries.iter().for_each(|entry| journal.commit(entry).unwrap());
}

#[test]
fn repair_keeps_the_records_after_a_lost_journal_file() {
    let f = power_lost();
    // The first file gets offsets 10 to 13.
    rewrite_journal(&f, 10 * 4096, |_| {});
    fs::remove_file(f.path(JOURNAL)).unwrap();

    assert_has(&f.ok("repair d --write").out, "offsets 12 to 13: neither the segments nor the journal");
    assert_repaired(&f, (0..12).chain([14]));
}

#[test]
fn repair_skips_an_entry_with_a_valid_checksum_and_invalid_contents() {
    // Positions in the second chunk header of an entry: its length, and the value of its record.
    for position in some(1, [BATCH as usize + 40 + 36, 2 * (BATCH as usize + 40) - 2]) {
        let f = power_lost();
        rewrite_journal(&f, 1 << 20, |entries| entries[1][position] ^= 0x40);

        assert_has(&f.run("append d/t-0", "", 1).err, "run `kseg repair`");
        assert_eq!(codes(&f, "d"), ["K091", "K090"]);
        assert_has(&f.ok("repair d --write").out, "the journal has an invalid entry");
        assert!(f.path("d/kseg-journal.0.cut").exists());
        assert_repaired(&f, 0..15);
    }
}

#[test]
fn repair_fixes_a_damaged_segment_without_losing_the_journalled_records() {
    for opened_first in some(1, [false, true]) {
        let f = power_lost();
        edit(&f, SEGMENT, |bytes| bytes[2 * BATCH as usize - 2] ^= 1);
        if opened_first {
            f.ok("topics create d other");
            assert!(f.path(PENDING).exists() && !f.path(JOURNAL).exists());
            assert_has(&f.run("cat d/t-0", "", 1).err, "waiting in kseg-journal-pending");
            assert_has(&f.run("doctor d", "", 1).out, "error[replay-needed]");
        }
        let found = codes(&f, "d");
        assert!(found.contains(&"K010".into()) && found.contains(&"K090".into()), "{found:?}");
        assert_has(&f.ok("repair d --write").out, "Repaired and verified: 1 offset lost");
        assert_repaired(&f, (0..15).filter(|&n| n != 6));
    }
}

#[test]
fn repair_keeps_the_readable_part_of_a_pending_file() {
    let f = power_lost();
    f.write("d/t-0/kseg-repair-unfinished", "");
    f.ok("topics create d other");
    edit(&f, PENDING, |bytes| bytes.extend_from_slice(b"garbage"));
    assert!(codes(&f, "d").contains(&"K091".into()));
    assert_has(&f.ok("repair d --write").out, "the file is damaged at position");
    assert!(cut_files(&f.path("d")).contains(&"kseg-journal-pending.cut".into()));
    assert_repaired(&f, 0..15);
}

#[test]
fn verify_can_require_a_clean_shutdown() {
    let f = Fixture::new();
    let store = Store::open(f.path("live")).unwrap();
    store.topic("t").unwrap();
    store.close().unwrap();
    f.ok("verify live --closed");

    let store = Store::open(f.path("live")).unwrap();
    assert_has(&f.run("verify live/t-0 --closed", "", 1).err, "live: the directory is open, has crashed");

    store.topic("t").unwrap().append(kseg_store::Record::new("value")).unwrap().wait().unwrap();
    assert!(Command::new("cp").args(["-a", "live", "d"]).current_dir(f.path("")).status().unwrap().success());
    assert_has(&f.run("verify d --closed", "", 1).err, "d: the directory is open, has crashed");

    store.close().unwrap();
    f.ok("verify live --closed");

    let old_starts = f.read("live/log-start-offset-checkpoint");
    let store = Store::open(f.path("live")).unwrap();
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    partition.append(kseg_store::Record::new("value")).unwrap().wait().unwrap();
    partition.delete_before(1).unwrap();
    store.close().unwrap();

    fs::copy(f.path("live/t-0/00000000000000000000.log"), f.path("live/t-0/00000000000000000009.log"))
        .unwrap();
    assert_has(&f.run("verify live --closed", "", 1).err, "files of another moment");
    f.remove("live/t-0/00000000000000000009.log");
    f.ok("verify live --closed");

    f.write("live/log-start-offset-checkpoint", &old_starts);
    assert_has(&f.run("verify live --closed", "", 1).err, "files of another moment");
}

#[test]
fn a_restore_over_a_visited_partition_shows_no_loss() {
    let f = Fixture::new();
    f.run("append d/t-0", "first\n", 0);
    f.ok("backup d copy");
    let log = Log::open(f.path("d/t-0")).unwrap();
    log.append_record(None, Some(b"second")).unwrap();
    log.close().unwrap();

    assert!(
        Command::new("cp").args(["-a", "copy/.", "d"]).current_dir(f.path("")).status().unwrap().success()
    );

    f.ok("verify d");
    assert_eq!(Log::open(f.path("d/t-0")).unwrap().log_end_offset().get(), 1);
}

#[test]
fn a_copy_of_an_updated_mirror_has_no_deleted_topic() {
    let f = Fixture::new();
    let copy = |from, to| {
        assert!(Command::new("cp").args(["-a", from, to]).current_dir(f.path("")).status().unwrap().success())
    };
    f.run("append d/kept-0", "value\n", 0);
    f.ok("topics create d gone");
    copy("d", "mirror");
    f.ok("topics delete d gone");
    copy("d", "restored");

    // The folder comes last, as it can in any copy of the mirror.
    copy("mirror/gone-0", "restored");

    assert_has(&f.run("append restored/kept-0", "value\n", 0).err, "renamed to gone-0.");
    assert_eq!(Store::open(f.path("restored")).unwrap().topics(), ["kept"]);
}
