//! `kseg archive`, and `kseg cat` of an archive.

use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

use kseg_io_backends::{Backend, StdBackend};
use kseg_store::{Record, Store};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::fixture::{Fixture, assert_has};
use crate::run::{all, command, reading};
use crate::sample::some;

fn url(fixture: &Fixture) -> String {
    format!("file://{}", fixture.path("bucket/a").display())
}

/// Returns a store with 30 records in `events-0`, and the URL of its archive.
fn pushed() -> (Fixture, String) {
    let fixture = Fixture::new();
    fixture.ok("topics create d events --config retention.ms=-1");
    fixture.fill("events-0", 3);
    let url = url(&fixture);
    assert_has(&fixture.ok(&format!("archive push d {url}")).out, "uploaded 3 segments");
    (fixture, url)
}

fn archived_segments(fixture: &Fixture) -> Vec<PathBuf> {
    let files = all(&fixture.path("bucket")).into_keys();
    files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).collect()
}

fn wait_for(what: &str, mut is_done: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_done() {
        assert!(started.elapsed() < Duration::from_secs(120), "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A running command that is killed on drop.
struct Follower(Child);

impl Follower {
    /// Starts `push --follow`, which writes to the files `out` and `err`.
    fn start(fixture: &Fixture, interval: &str) -> Follower {
        let [out, err] = ["out", "err"].map(|name| File::create(fixture.path(name)).unwrap());
        let args = ["archive", "push", "d", &url(fixture), "--follow", "--interval", interval];
        Follower(command().args(args).current_dir(fixture.path("")).stdout(out).stderr(err).spawn().unwrap())
    }

    /// Returns how often the main thread has slept or waited.
    fn times_blocked(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse().unwrap()
    }

    fn exit_code(mut self, signal: Option<Signal>) -> Option<i32> {
        signal.inspect(|&signal| kill_process(Pid::from_child(&self.0), signal).unwrap());
        wait_for("the exit", || self.0.try_wait().unwrap().is_some());
        self.0.wait().unwrap().code()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_pushed_store_is_listed_verified_and_restored() {
    let (f, url) = pushed();
    let store = Store::open(f.path("d")).unwrap();
    store.topic("events").unwrap().partition(0).unwrap().save_position("reader", 7).unwrap();
    store.close().unwrap();
    let before = all(&f.path("d"));
    assert_eq!(f.ok(&format!("archive push d {url} --json")).json()[0]["type"], "push");
    assert!(all(&f.path("d")) == before, "the source changed");

    let rows = f.ok(&format!("archive ls {url} --json")).json();
    let fields =
        |row: usize, names: &[&str]| json!(Vec::from_iter(names.iter().map(|&name| &rows[row][name])));
    assert_eq!(fields(0, &["topic", "start", "end", "in_source"]), json!(["events", 0, 30, true]));
    assert_eq!(fields(1, &["consumer", "position"]), json!(["reader", 7]));
    assert_eq!(fields(2, &["source", "topics"]), json!(["store", 1]));
    assert_has(&f.ok(&format!("archive ls {url}")).out, "LAST_UPLOAD");
    assert_has(&f.ok(&format!("archive verify {url}")).out, "healthy: 0 errors");

    assert_has(&f.ok(&format!("archive restore {url} r")).out, "restored 1 topic to r");
    assert_eq!(f.ok("cat r/events-0").out, f.ok("cat d/events-0").out);
    assert_has(&f.run(&format!("archive restore {url} r"), "", 1).err, "not an empty directory");
}

#[test]
fn restore_selects_topics_and_shows_the_time_in_utc() {
    let (f, url) = pushed();
    f.fill("other-0", 3);
    f.ok(&format!("archive push d {url}"));
    let printed =
        f.ok(&format!("archive restore {url} r --topic events --until 2020-09-13T14:26:40.010+02:00"));
    assert_has(&printed.err, "up to 2020-09-13T12:26:40.010Z");
    assert_eq!((f.count("../r/events-0"), f.path("r/other-0").exists()), (20, false));
    assert_has(&f.run(&format!("archive restore {url} s --topic nope"), "", 1).err, "no topic \"nope\"");
}

#[test]
fn verify_names_missing_and_altered_objects() {
    let (f, url) = pushed();
    let segments = archived_segments(&f);
    fs::remove_file(&segments[0]).unwrap();
    let mut bytes = fs::read(&segments[1]).unwrap();
    bytes[7] ^= 1;
    fs::write(&segments[1], bytes).unwrap();
    let text = f.run(&format!("archive verify {url}"), "", 1).out;
    assert_has(&text, &format!("missing: file://{}\n", segments[0].display()));
    assert_has(&text, &format!("damaged: file://{}\n", segments[1].display()));
    let rows = f.run(&format!("archive verify {url} --json"), "", 1).json();
    assert_eq!(
        json!([rows[0]["name"], rows[1]["name"], rows[2]["healthy"]]),
        json!(["missing", "damaged", false])
    );
}

#[test]
fn a_removed_topic_is_restored_from_the_history_until_that_expires() {
    let (f, url) = pushed();
    f.fill("other-0", 3);
    f.ok(&format!("archive push d {url} --grace-period 30d --history-limit 5MiB"));
    assert_has(&f.run(&format!("archive remove {url} events --write"), "", 1).err, "the source still had");
    f.ok("topics delete d events --write");
    f.ok(&format!("archive push d {url}"));
    let before = all(&f.path("bucket"));
    assert_has(&f.ok(&format!("archive remove {url} events")).out, "would remove 1 topic");
    assert_has(&f.ok(&format!("archive expire {url}")).out, "would remove 2 restore points");
    assert_has(
        &f.run(&format!("archive expire {url} --topic events"), "", 1).err,
        "still has the deleted topic",
    );
    assert!(all(&f.path("bucket")) == before);

    f.ok(&format!("archive remove {url} events --write"));
    let rows = f.ok(&format!("archive ls {url} --json")).json();
    let summary = rows.iter().find(|row| row["type"] == "summary").unwrap();
    let fields = ["topics", "restore_points", "grace_period_ms", "history_limit"].map(|name| &summary[name]);
    assert_eq!(json!(fields), json!([1, 3, 30 * 86_400_000_u64, 5 << 20]));
    let time = &rows.last().unwrap()["as_of"];
    assert_has(&f.run(&format!("archive restore {url} r --until {time}"), "", 1).err, "a topic was removed");
    f.ok(&format!("archive restore {url} r --as-of {time}"));
    assert_eq!(f.count("../r/events-0"), 30);

    assert_has(&f.ok(&format!("archive expire {url} --write")).out, "removed 3 restore points");
    assert_eq!(archived_segments(&f).len(), 3);
    assert_has(&f.run(&format!("archive restore {url} s --as-of {time}"), "", 1).err, "keeps no state");
}

#[test]
fn every_command_names_lost_records_and_exits_with_1() {
    let (f, lost) = (Fixture::new(), "events-0: offsets 10 to 19 were missing");
    f.fill("events-0", 3);
    f.remove("d/events-0/00000000000000000010.log");
    let url = url(&f);
    assert_has(&f.run(&format!("archive push d {url}"), "", 1).err, lost);
    assert_has(&f.run(&format!("archive verify {url}"), "", 1).out, lost);
    assert_has(&f.run(&format!("archive restore {url} r"), "", 1).err, lost);
    assert_eq!(f.run(&format!("cat {url}/events-0"), "", 1).out.lines().count(), 20);

    fs::remove_file(&archived_segments(&f)[0]).unwrap();
    assert_has(&f.run(&format!("archive restore {url} s"), "", 1).err, "--partial restores the rest");
    let rows = f.run(&format!("archive restore {url} s --partial --json"), "", 1).json();
    assert_eq!(rows.iter().filter(|row| row["type"] == "gap").count(), 2);
    assert_eq!((&rows.last().unwrap()["complete"], f.count("../s/events-0")), (&json!(false), 10));
}

/// Returns the error of an `archive` command, which must be the same in a dry run.
fn fails_with_and_without_write(f: &Fixture, command: &str) -> String {
    let [dry, real] = [&[][..], &["--write"]].map(|write| {
        let args =
            Vec::from_iter(["archive"].into_iter().chain(command.split(' ')).chain(write.iter().copied()));
        crate::run::kseg_in(&f.path(""), &args, b"")
    });
    assert!(!dry.status.success());
    assert_eq!(dry, real);
    String::from_utf8(dry.stderr).unwrap()
}

#[test]
fn a_dry_run_of_expire_refuses_an_unknown_topic() {
    let (f, url) = pushed();
    assert_has(&fails_with_and_without_write(&f, &format!("expire {url} --topic evnts")), "no state");
}

#[test]
fn every_reader_fails_if_a_finished_push_has_lost_its_manifests() {
    let (f, url) = pushed();
    let kept = all(&f.path("bucket/a/manifests"));
    f.run("append d/events-0", "later\n", 0);
    f.ok(&format!("archive push d {url}"));
    for path in all(&f.path("bucket/a/manifests")).into_keys().filter(|path| !kept.contains_key(path)) {
        fs::remove_file(path).unwrap();
    }

    assert_has(&f.run(&format!("archive restore {url} r"), "", 1).err, "--partial");
    assert_has(&f.run(&format!("archive verify {url}"), "", 1).out, "manifests/");
    assert_has(&f.run(&format!("cat {url}/events-0"), "", 1).err, "no usable manifest");
    assert_has(&f.ok(&format!("archive ls {url}")).err, "lacks the latest uploads");
    for command in [format!("expire {url}"), format!("remove {url} events --force")] {
        assert_has(&fails_with_and_without_write(&f, &command), "upload first");
    }
    if cfg!(feature = "forward") {
        let cluster = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let forward = format!("forward {url} --bootstrap-server {} --dry-run", cluster.local_addr().unwrap());
        assert_has(&f.run(&forward, "", 1).err, "lacks the latest uploads");
    }

    f.run(&format!("archive restore {url} r --partial"), "", 1);
    assert_eq!(f.count("../r/events-0"), 30);
    f.ok(&format!("archive push d {url}"));
    assert_eq!(f.ok(&format!("cat {url}/events-0")).out.lines().count(), 31);
}

#[test]
fn usage_errors_change_nothing() {
    let (f, url) = pushed();
    let before = all(&f.path(""));
    for (args, message) in [
        ("archive ls bucket/a", "expected s3://BUCKET/PREFIX or file:///"),
        ("archive push d URL --interval 5s", "--follow"),
        ("archive push d URL --follow --interval 5", "the unit is missing"),
        ("archive push URL d", "kseg archive push DATA URL"),
        ("archive restore r URL", "kseg archive restore URL DIR"),
        ("archive restore URL r --until 1600000000", "looks like seconds"),
        ("archive restore URL r --until 2024", "looks like a year"),
        ("archive restore URL r --as-of 5000", "write a date"),
        ("archive restore URL r --as-of 2024", "looks like a year"),
        ("archive restore URL r --as-of 5000", "write a date"),
        ("archive push d URL --grace-period 7", "the unit is missing"),
        ("archive push d URL --history-limit 10", "needs a unit"),
        ("archive restore URL r --until 1969-01-01", "before 1970"),
        ("archive restore URL r --until 2020-01-01 --keep-offloaded", "cannot be used with"),
        ("ls URL", "kseg archive ls URL"),
        ("verify d URL", "kseg archive verify URL"),
        ("dump URL/events-0", "kseg cat URL/"),
        ("backup d URL", "kseg archive push DATA URL"),
        ("topics create URL events", "kseg archive restore URL DIR"),
    ] {
        assert_has(&f.run(&args.replace("URL", &url), "", 2).err, message);
    }
    assert!(all(&f.path("")) == before);
}

#[test]
fn follow_uploads_a_last_time_on_a_signal() {
    for signal in [Signal::INT, Signal::TERM] {
        let f = Fixture::new();
        let store = Store::open(f.path("d")).unwrap();
        let events = store.topic("events").unwrap();
        let follower = Follower::start(&f, "1h");
        wait_for("the first upload", || f.read("out").contains("uploaded"));
        events.append(Record::new("late")).unwrap().wait().unwrap();
        assert_eq!(follower.exit_code(Some(signal)), Some(0), "{}", f.read("err"));
        f.ok(&format!("archive restore {} r", url(&f)));
        assert_eq!(f.ok("cat r/events-0").out, "late\n");
    }
}

#[test]
fn a_signal_ends_a_push_whose_request_hangs() {
    for signal in [Signal::INT, Signal::TERM] {
        let f = Fixture::new();
        f.fill("events-0", 1);
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", server.local_addr().unwrap());
        let mut push = command();
        push.args(["archive", "push", "d", "s3://bucket/app"]).current_dir(f.path("")).env_clear();
        push.envs([
            ("AWS_ENDPOINT_URL", &*endpoint),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]);
        let push = Follower(push.spawn().unwrap());

        let _connection = server.accept().unwrap();
        assert_eq!(push.exit_code(Some(signal)), None, "the signal itself ends the process");
    }
}

#[test]
fn a_state_without_a_partition_is_marked_and_needs_no_repair() {
    let (f, url) = pushed();
    f.fill("other-0", 1);
    let start = format!("d/events-0/{}", kseg_log::internal::own_files::LOG_START);
    fs::create_dir(f.path(&start)).unwrap();
    f.run(&format!("archive push d {url}"), "", 1);
    let printed = f.run(&format!("archive restore {url} r"), "", 1).err;
    assert!(printed.contains("events-0: offsets from 30 on") && !printed.contains("repair"), "{printed}");

    fs::remove_dir(f.path(&start)).unwrap();
    f.ok(&format!("archive push d {url}"));
    let mut rows = f.ok(&format!("archive ls {url} --json")).json();
    rows.retain(|row| row["type"] == "restore_point");
    assert_eq!(json!(Vec::from_iter(rows.iter().map(|row| &row["complete"]))), json!([true, false]));
}

#[test]
fn follow_reports_an_outage_once_and_resumes() {
    let f = Fixture::new();
    f.fill("events-0", 3);
    f.write("bucket", "a file in place of the archive's parent");
    let follower = Follower::start(&f, "10ms");
    wait_for("the error", || f.read("err").contains("retrying"));
    // The follower blocks a few times per attempt.
    let blocked = follower.times_blocked();
    wait_for("further attempts", || follower.times_blocked() > blocked + 50);
    f.remove("bucket");
    wait_for("the upload", || f.read("out").contains("uploaded 3 segments"));
    assert_eq!(follower.exit_code(Some(Signal::TERM)), Some(0));
    let err = f.read("err");
    assert!(err.lines().count() == 2 && err.ends_with("uploads have resumed\n"), "{err}");
}

#[test]
fn another_store_is_refused_also_with_follow() {
    let (f, url) = pushed();
    fs::remove_dir_all(f.path("d")).unwrap();
    f.ok("topics create d events");
    assert_has(&f.run(&format!("archive push d {url}"), "", 1).err, "refusing to write");
    assert_eq!(Follower::start(&f, "10ms").exit_code(None), Some(1));
    assert_has(&f.read("err"), "refusing to write");
}

#[test]
#[cfg(target_os = "linux")]
fn only_a_running_broker_has_records_left_out_above_the_high_watermark() {
    let (f, checkpoint) = (Fixture::new(), "d/replication-offset-checkpoint");
    f.fill("events-0", 3);
    f.mark_as_broker();
    f.write(checkpoint, "0\n1\nevents 0 20\n");
    let running = StdBackend::new().names().lock(&f.path("d/.lock")).unwrap();
    let push = format!("archive push d {}", url(&f));
    assert_has(&f.ok(&push).err, "high watermark were left out of events-0;");
    assert_eq!(f.ok(&format!("archive ls {} --json", url(&f))).json()[0]["end"], 20);
    // A stopped broker never raises the checkpoint.
    drop(running);
    assert_eq!(f.ok(&push).err, "");
    assert_eq!(f.ok(&format!("archive ls {} --json", url(&f))).json()[0]["end"], 30);
}

#[test]
fn follow_prints_a_lasting_warning_once() {
    let f = Fixture::new();
    f.fill("events-0", 3);
    f.mark_as_broker();
    f.write("d/replication-offset-checkpoint", "0\n1\nevents 0 30\n");
    f.ok(&format!("archive push d {}", url(&f)));
    f.remove("d/events-0/00000000000000000020.log");
    let follower = Follower::start(&f, "10ms");
    wait_for("the first upload", || f.read("out").contains("uploaded"));
    assert_eq!(follower.exit_code(Some(Signal::INT)), Some(1));
    assert_eq!(f.read("err").matches("the archive keeps its copy").count(), 1, "{}", f.read("err"));
}

/// Checks that `cat` prints the same for the archive as for the directory. Returns the number of lines.
#[track_caller]
fn assert_same_cat(fixture: &Fixture, partition: &str, options: &str) -> usize {
    let local = fixture.ok(&format!("cat d/{partition} --json {options}")).out;
    let archived = fixture.ok(&format!("cat {}/{partition} --json {options}", url(fixture))).out;
    assert!(archived == local, "{partition} {options}: expected {local:.999}, found {archived:.999}");
    local.lines().count()
}

#[test]
fn cat_selects_the_same_records_from_an_archive() {
    let (f, url) = pushed();
    for (options, count) in [
        ("", 30),
        ("-o 13 -c 9", 9),
        ("-o 30", 0),
        ("-o latest", 0),
        ("-o -12", 12),
        ("-o -5 --key-equals k1", 5),
        ("-o 5 --end-offset 25", 20),
        ("--time 1600000000005", 20),
        ("--time 1600000000010 --end-time 1600000000020", 10),
        ("--time 2030-01-01", 0),
    ] {
        assert_eq!(assert_same_cat(&f, "events-0", options), count, "{options}");
    }
    assert_has(&f.run(&format!("cat {url}/events-0 -o 31"), "", 1).err, "outside the log's range 0 to 30");
    assert_has(&f.run(&format!("cat {url}/events-1"), "", 1).err, "no partition events-1");
    assert_has(&f.run(&format!("cat {url}"), "", 2).err, "expected URL/TOPIC-PARTITION");
}

#[test]
fn cat_agrees_on_a_brokers_transactions_and_compacted_topics() {
    let f = Fixture::from_kafka();
    f.ok(&format!("archive push d {}", url(&f)));
    let mut hidden = 0;
    for row in f.ok(&format!("archive ls {} --json", url(&f))).json() {
        if row["type"] == "partition" && row["end"] != 0 {
            let partition = format!("{}-{}", row["topic"].as_str().unwrap(), row["partition"]);
            hidden += assert_same_cat(&f, &partition, "--isolation read_uncommitted");
            assert_same_cat(&f, &partition, "");
            hidden -= assert_same_cat(&f, &partition, "--isolation read_committed");
            assert_same_cat(&f, &partition, "--isolation read_committed -o -7");
        }
    }
    assert!(hidden > 0, "no partition has aborted records");
}

#[test]
fn cat_reads_only_the_blocks_that_it_needs_and_verifies_them() {
    let f = Fixture::new();
    let line = |n| format!("{n:0999}\n");
    f.run("append d/big-0 -q", &(0..2000).map(line).collect::<String>(), 0);
    f.ok(&format!("archive push d {}", url(&f)));
    assert_eq!(assert_same_cat(&f, "big-0", ""), 2000);
    let [segment] = &archived_segments(&f)[..] else { panic!("expected one segment") };
    let mut bytes = fs::read(segment).unwrap();
    let last = bytes.len() - 1;
    (bytes[7], bytes[last]) = (!bytes[7], !bytes[last]);
    fs::write(segment, bytes).unwrap();
    let cat = format!("cat {}/big-0", url(&f));
    assert_eq!(f.ok(&format!("{cat} -o 1000 -c 1")).out, line(1000));
    let printed = f.run(&cat, "", 1);
    assert_eq!(printed.out, "");
    assert_has(&printed.err, &format!("{}: the object is damaged", segment.display()));
    fs::remove_file(segment).unwrap();
    assert_has(&f.run(&cat, "", 1).err, &format!("{}: the object is missing", segment.display()));
}

#[test]
fn cat_takes_the_newest_topic_of_a_name_or_any_by_id() {
    let (f, url) = pushed();
    // A store without an id is recognized by the topics that it shares with the archive.
    f.fill("other-0", 3);
    f.ok(&format!("archive push d {url}"));
    let id = f.ok(&format!("archive ls {url} --json")).json()[0]["id"].as_str().unwrap().to_owned();
    let store = Store::open(f.path("d")).unwrap();
    store.delete_topic("events").unwrap();
    store.topic("events").unwrap().append(Record::new("new")).unwrap().wait().unwrap();
    store.close().unwrap();
    f.ok(&format!("archive push d {url}"));
    assert_eq!(f.ok(&format!("cat {url}/events-0")).out, "new\n");
    assert_eq!(f.ok(&format!("cat {url}/{id}-0")).out.lines().count(), 30);
}

#[test]
fn cat_reports_offsets_that_were_never_uploaded() {
    let (f, url) = pushed();
    f.run("append d/events-0 -q --set segment.ms=1", "lost\n", 0);
    f.run("append d/events-0 -q --set segment.ms=1", "kept\n", 0);
    for base in [0, 10, 20, 30] {
        f.remove(&format!("d/events-0/{base:020}.log"));
    }
    assert_has(&f.run(&format!("archive push d {url}"), "", 1).err, "offsets 30 to 30 were deleted or lost");
    let printed = f.run(&format!("cat {url}/events-0 -o 29"), "", 1);
    assert_eq!(printed.out, "v29\nkept\n");
    assert_has(&printed.err, "offsets 30 to 30 are missing");
}

#[test]
fn cat_follows_new_uploads() {
    let (f, url) = pushed();
    let args = ["cat", &format!("{url}/events-0"), "-o", "-1", "-c", "2", "--follow"];
    let reader = Follower(command().args(args).stdout(File::create(f.path("out")).unwrap()).spawn().unwrap());
    wait_for("the last record", || f.read("out") == "v29\n");
    f.run("append d/events-0 -q", "new\n", 0);
    f.ok(&format!("archive push d {url}"));
    assert_eq!((reader.exit_code(None), &*f.read("out")), (Some(0), "v29\nnew\n"));
}

#[test]
fn cat_continues_after_a_writer_replaces_its_next_objects() {
    let f = Fixture::new();
    let (url, lines) = (url(&f), (0..1000).map(|n| format!("{n:0999}\n")).collect::<String>());
    f.run("append d/big-0 -q", &lines, 0);
    f.ok(&format!("archive push d {url}"));
    let old = archived_segments(&f);
    // The full pipe stops the reader inside its first block.
    let (mut child, mut out) = reading(&f.path(""), &["cat", &format!("{url}/big-0")]);
    let mut read = vec![0];
    out.read_exact(&mut read).unwrap();
    f.run("append d/big-0 -q", &lines, 0);
    f.run("append d/big-0 -q --set segment.ms=1", "last\n", 0);
    f.ok(&format!("archive push d {url} --grace-period 0"));
    assert!(!old[0].exists());
    out.read_to_end(&mut read).unwrap();
    assert!(child.wait().unwrap().success() && read == format!("{lines}{lines}last\n").as_bytes());
}

#[test]
fn a_push_continues_after_the_only_topic_is_deleted() {
    let (f, url) = pushed();
    f.ok("topics delete d events");
    f.ok(&format!("archive push d {url}"));
    f.ok("topics create d events");
    f.ok(&format!("archive push d {url}"));
    assert_has(&f.ok(&format!("archive remove {url} events --write")).out, "removed 1 topic");
    f.ok("topics create other events");
    let refused = f.run(&format!("archive push other {url}"), "", 1);
    assert_has(&refused.err, "kseg archive push --force");
}

#[test]
fn many_keys_are_erased_with_uploaded_tombstones_or_by_force() {
    for are_uploaded in some(1, [true, false]) {
        let f = Fixture::new();
        let (push, expire) =
            (format!("archive push d {}", url(&f)), format!("archive expire {} --topic c --write", url(&f)));
        let append = |record: fn(String) -> Record<'static>| {
            let store = Store::open(f.path("d")).unwrap();
            let log = store.topic("c").unwrap().partition(0).unwrap();
            log.append_all((0..20).map(|key| record(format!("SECRET{key}")))).unwrap().wait().unwrap();
            store.close().unwrap();
        };
        let has_keys = || {
            archived_segments(&f)
                .iter()
                .any(|path| String::from_utf8_lossy(&fs::read(path).unwrap()).contains("SECRET"))
        };
        f.ok("topics create d c --config cleanup.policy=compact");
        append(|key| Record::new("value").key(key));
        f.ok(&push);
        append(Record::tombstone);
        if are_uploaded {
            f.ok(&push);
        }
        f.ok("clean run d c-0 --all --roll --purge-tombstones --set delete.retention.ms=0 --write");
        for command in [&push, &expire].into_iter().filter(|_| !are_uploaded) {
            let output = f.run(command, "", 1);
            assert!(has_keys());
            assert_has(&output.err, "kseg archive push --force");
        }
        f.ok(&format!("{push}{}", if are_uploaded { "" } else { " --force" }));
        f.ok(&expire);
        assert!(!has_keys());
    }
}

#[test]
fn an_earlier_state_of_a_topic_returns_to_its_store() {
    let (f, url) = pushed();
    let store = Store::open(f.path("d")).unwrap();
    store.topic("events").unwrap().partition(0).unwrap().save_position("reader", 7).unwrap();
    let restore = format!("archive restore {url} d --topic events");
    assert_has(&f.run(&restore, "", 1).err, "the store is open");
    store.close().unwrap();
    let copy = || [format!("archive push d {url}"), "backup d b".to_owned()].map(|args| f.ok(&args));
    copy();
    let before = jiff::Timestamp::now();
    f.run("append d/events-0", "later\n", 0);
    copy();
    assert_has(&f.run(&restore, "", 1).err, "never overwrites");

    f.ok("topics delete d events");
    f.run("append d/orders-0", "one\n", 0);
    let report = f.ok(&format!("{restore} --as-of {before} --json")).out;
    assert_has(&report, f.read("d/events-0/partition.metadata").split_whitespace().last().unwrap());
    assert_eq!([f.count("events-0"), f.count("orders-0")], [30, 1]);
    assert_has(&f.ok("verify d --deep").out, "0 errors, 0 warnings");
    copy();

    f.ok(&format!("archive restore {url} r"));
    f.ok("topics delete d events");
    f.ok("topics restore d events --from b");
    for dir in ["d", "r"] {
        let topic = Store::open(f.path(dir)).unwrap().topic("events").unwrap();
        let events = topic.partition(0).unwrap();
        assert_eq!((events.end_offset(), events.position("reader").unwrap()), (30, Some(7)));
        assert_eq!(topic.kafka_config()["retention.ms"], "-1");
    }
}

#[test]
fn append_replaces_a_topic_whose_restore_was_interrupted() {
    let (f, _) = pushed();
    let id = f.read("d/events-0/partition.metadata");
    let id = id.split_whitespace().last().unwrap().parse().unwrap();
    f.write(&format!("d/{}", kseg_log::internal::own_files::deletion_marker::name("events", id)), "");

    f.run("append d/events-0", "new\n", 0);
    assert_eq!(f.ok("cat d --topic events").out, "events-0\tnew\n");
}

#[test]
fn a_restore_time_in_the_future_gets_a_warning_with_the_zone() {
    let (f, url) = pushed();
    let warned = f.ok(&format!("archive restore {url} r --as-of 2999-01-01T10:00")).err;
    assert_has(&warned, "--as-of 2999-01-01T10:00:00.000Z is in the future");
    assert_has(&warned, "has no time zone and was read as UTC");
    assert_eq!(f.ok(&format!("archive restore {url} s --as-of {}", jiff::Timestamp::now())).err, "");
}

#[test]
fn push_commits_the_other_topics_if_one_cannot_be_stored() {
    let f = Fixture::new();
    f.fill("good-0", 1);
    let push = format!("archive push d {} --retry-for 10s", url(&f));
    f.ok(&push);

    // A file takes the place of the topic's folder in the archive.
    f.ok("topics create d blocked");
    f.run("append d/blocked-0", "lost\n", 0);
    let metadata = f.read("d/blocked-0/partition.metadata");
    f.write(&format!("bucket/a/topics/{}", metadata.split_whitespace().last().unwrap()), "a file");
    f.run("append d/good-0", "new\n", 0);

    assert_has(&f.run(&push, "", 1).err, "blocked-0 was not uploaded");
    assert!(f.ok(&format!("cat {}/good-0", url(&f))).out.ends_with("new\n"));
    let restore = f.run(&format!("archive restore {} r", url(&f)), "", 1);
    assert_has(&restore.err, "blocked-0: offsets 0 to 0 failed to upload");
}
