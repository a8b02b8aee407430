//! Checks `kseg forward` with a real broker and Java's consumer, and runs the tests of `kseg-forward` against that broker.

mod fleet;
mod login;
mod neighbours;
mod process;
mod skipped_markers;
mod slow_link;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use kseg_store::{Record, Store, TopicConfig};
use serde_json::{Value, json};

pub(crate) use self::fleet::run as run_fleet;
pub(crate) use self::neighbours::run as run_neighbours;
use super::Oracle;
use super::broker::{Broker, request};
use super::golden::temp_dir;
use super::link::Link;
use crate::replay::base64;
use crate::{Outcome, shell, workspace};

/// The length of a run.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    forwarder_kills: u64,
    broker_kills: u64,
    /// The data that passes through a store with a cap of 64 MiB.
    mebibytes: u64,
}

pub(crate) const SHORT: Size = Size { forwarder_kills: 8, broker_kills: 1, mebibytes: 96 };
pub(crate) const LONG: Size = Size { forwarder_kills: 100, broker_kills: 4, mebibytes: 1024 };

const PASSWORD: &str = "correct-horse-battery";
const PARTITIONS: u32 = 3;
/// The records that each partition gets per kill.
const RECORDS: u64 = 300;

struct Check {
    kseg: PathBuf,
    folder: PathBuf,
    broker: Broker,
    secure_port: u16,
    link: Link,
    java: Oracle,
}

/// Returns one command for all programs, with the features that the workspace's other builds have.
fn cargo(action: &str) -> Command {
    shell::cargo([action, "--workspace", "--features", "kseg/forward", "--test", "kafka"])
}

/// Builds `kseg` with the command `forward`, and returns a copy in `folder` that no other build replaces.
pub(super) fn build(folder: &Path) -> Result<PathBuf, String> {
    shell::run(cargo("build").args(["--bin", "kseg"]))?;

    let kseg = folder.join("kseg");
    fs::copy(workspace::load()?.target.join("debug/kseg"), &kseg).map_err(text)?;
    Ok(kseg)
}

pub(crate) fn run(size: Size) -> Outcome {
    let folder = temp_dir()?;
    let kseg = build(folder.path())?;
    skipped_markers::check(&kseg, folder.path())?;

    let link = Link::open()?;
    let (mut broker, secure_port) = Broker::secured(&folder.path().join("broker"), PASSWORD, &link)?;
    broker.start()?;

    let mut check =
        Check { kseg, folder: folder.path().to_owned(), java: broker.client()?, broker, secure_port, link };
    check.kills(size)?;
    check.slow_link()?;
    check.tokens()?;
    check.credentials()?;
    check.other_transaction()?;
    check.archive_and_damage()?;
    check.without_ids()?;
    check.stopped_broker()?;

    let (mut tests, control) = (cargo("test"), check.broker.command("start"));
    tests.envs(control.get_envs().filter_map(|(key, value)| Some((key, value?))));
    tests.env("KSEG_KAFKA_SCRIPT", control.get_program()).env("KSEG_KAFKA_DIR", &check.broker.folder);
    shell::run(tests.env("KSEG_FORWARD_MIB", size.mebibytes.to_string()))
}

/// Runs only the check of skipped markers, which [`run`] includes.
pub(super) fn run_skipped_markers() -> Outcome {
    let folder = temp_dir()?;
    let kseg = build(folder.path())?;
    skipped_markers::check(&kseg, folder.path())
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

fn ensure(holds: bool, what: impl std::fmt::Display) -> Outcome {
    if holds { Ok(()) } else { Err(format!("forward: {what}")) }
}

/// Returns the `n`th record of a partition, and what Java's consumer must report for it. The times are years ago.
fn record(partition: u32, n: u64) -> (Record<'static>, Value) {
    let variant = |kind: u64, name: &str| match kind % 5 {
        0 => None,
        1 => Some(Vec::new()),
        _ => Some(format!("{name} {partition} {n}\0\u{e9}").into_bytes()),
    };
    let (key, value, header) = (variant(n, "key"), variant(n / 5, "value"), variant(n / 25, "header"));
    let value = value.or_else(|| key.is_none().then(Vec::new));
    let time_ms = 1_600_000_000_000 + n * 7919 % 1000;
    let mut record = match (key.clone(), value.clone()) {
        (Some(key), None) => Record::tombstone(key),
        (Some(key), Some(value)) => Record::new(value).key(key),
        (None, value) => Record::new(value.unwrap_or_default()),
    };
    let mut headers = Vec::new();
    for (name, value) in header.iter().flat_map(|value| [("h", value.clone()), ("h", vec![1]), ("", vec![2])])
    {
        headers.push(json!([name, base64(&value)]));
        record = record.header(name, value);
    }
    let [key, value] = [key, value].map(|bytes| bytes.map(|bytes| base64(&bytes)));
    let expected = json!([key, value, headers, time_ms]);
    (record.timestamp(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)), expected)
}

fn append(store: &Store, topic: &str, records: std::ops::Range<u64>) -> Outcome {
    let topic = store.topic_with(topic, TopicConfig::new().partitions(PARTITIONS)).map_err(text)?;
    let mut acks = Vec::new();
    for partition in topic.partitions() {
        acks.extend(records.clone().map(|n| partition.append(record(partition.index(), n).0)));
    }
    acks.into_iter().try_for_each(|ack| ack?.wait().map(drop)).map_err(text)
}

impl Check {
    fn command(&self, source: &Path, arguments: &[&str]) -> Command {
        let mut command = shell::command(&self.kseg);
        command.arg("forward").arg(source).args(arguments);
        let is_secure = arguments.contains(&"--command-config");
        let port = if is_secure { self.secure_port } else { self.broker.port };
        command.args(["--bootstrap-server", &format!("127.0.0.1:{port}")]);
        command
    }

    /// Runs the command, checks its exit code and that it prints `expected`, and returns its output.
    fn forward(
        &self,
        source: &Path,
        arguments: &[&str],
        code: i32,
        expected: &str,
    ) -> Result<String, String> {
        let done = self.command(source, arguments).output().map_err(text)?;
        let printed = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        let holds =
            done.status.code() == Some(code) && printed.contains(expected) && !printed.contains(PASSWORD);
        ensure(
            holds,
            format!(
                "{arguments:?}: expected code {code} and {expected:?}, found {}:\n{printed}",
                done.status
            ),
        )?;
        Ok(printed)
    }

    /// Returns what a consumer reads, from the start or from the offset of `group`.
    fn consume(&mut self, topic: &str, partition: u32, group: Option<&str>) -> Result<Vec<Value>, String> {
        let mut fetch =
            json!({"op": "fetch", "topic": topic, "partition": partition, "isolation": "read_committed"});
        group.inspect(|&group| fetch["group"] = group.into());
        let records = request(&mut self.java, fetch)?;
        let fields = |one: &Value| json!([one["key"], one["value"], one["headers"], one["timestamp"]]);
        Ok(records.as_array().into_iter().flatten().map(fields).collect())
    }

    fn expect(
        &mut self,
        (topic, partition): (&str, u32),
        group: Option<&str>,
        records: impl Iterator<Item = u64>,
    ) -> Outcome {
        let expected: Vec<_> = records.map(|n| record(partition, n).1).collect();
        let found = self.consume(topic, partition, group)?;
        let at = found.iter().zip(&expected).take_while(|(found, expected)| found == expected).count();
        let (wanted, got) = (expected.get(at), found.get(at));
        ensure(
            found == expected,
            format!("{topic}-{partition}, group {group:?}, record {at}: expected {wanted:?}, found {got:?}"),
        )
    }

    fn client_file(&self, password: &str) -> Result<String, String> {
        let (path, ca) = (self.folder.join("client.properties"), self.broker.folder.join("ca.pem"));
        let settings = format!(
            "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\nssl.truststore.type=PEM\nssl.truststore.location={}\n\
             sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \\\n  \
             username=\"forwarder\" password=\"{password}\";\n",
            ca.display()
        );
        fs::write(&path, settings).map(|()| path.display().to_string()).map_err(text)
    }

    /// Kills the command while it follows a store that is being written, over TLS. Then translates the positions.
    fn kills(&mut self, size: Size) -> Outcome {
        let (path, file) = (self.folder.join("store"), self.client_file(PASSWORD)?);
        let (store, mut random, mut count) =
            (Store::open(&path).map_err(text)?, fastrand::Rng::with_seed(1), 0);
        append(&store, "events", 0..0)?;
        self.forward(&path, &["--dry-run"], 0, "retention.ms=-1")?;
        let described = request(&mut self.java, json!({"op": "describeConfig", "topic": "events"}));
        ensure(described.is_err(), "a dry run has created the topic")?;
        let (end, mut sending) = (json!({"op": "offset", "topic": "events", "at": "latest"}), 0);
        for kill in 0..size.forwarder_kills {
            let before = request(&mut self.java, end.clone()).ok();
            let mut command = self.command(&path, &["--follow", "--command-config", &file]);
            let messages = self.folder.join("forward.log");
            command.stderr(fs::File::create(&messages).map_err(text)?);
            let mut child = command.stdout(Stdio::null()).spawn().map_err(text)?;
            let mut work = || {
                // Every fourth kill comes during the start. The others wait for its first records.
                for step in 0..if kill % 4 == 3 { 0 } else { 600 } {
                    append(&store, "events", count..count + 1)?;
                    count += 1;
                    if request(&mut self.java, end.clone())
                        .is_ok_and(|now| now["offset"] != 0 && Some(&now) != before.as_ref())
                    {
                        sending += 1;
                        break;
                    }
                    ensure(step < 599, "no record arrives")?;
                    std::thread::sleep(Duration::from_millis(100));
                }
                for _ in 0..random.u64(1..10) {
                    append(&store, "events", count..count + RECORDS / 5)?;
                    count += RECORDS / 5;
                    std::thread::sleep(Duration::from_millis(random.u64(..60)));
                }
                if kill % (size.forwarder_kills / size.broker_kills) == 1 {
                    self.broker.kill().and_then(|()| self.broker.start())?;
                }
                Ok::<_, String>(())
            };
            let worked = work();
            let has_ended = child.try_wait().map_err(text)?.is_some();
            child.kill().and_then(|()| child.wait()).map_err(text)?;
            if let Err(error) = ensure(!has_ended, "the command has ended by itself").and(worked) {
                let printed = shell::text(&messages)?;
                let broker = self.broker.last_lines();
                return Err(format!(
                    "{error} in run {kill}; it printed:\n{printed}the broker printed:\n{broker}"
                ));
            }
        }
        let partitions = store.topic("events").map_err(text)?.partitions();
        let positions = [count / 3, count, 0];
        for (partition, position) in partitions.iter().zip(positions) {
            partition.save_position("billing", position).map_err(text)?;
        }
        store.close().map_err(text)?;
        self.forward(&path, &["--translate-positions", "--command-config", &file], 0, "billing")?;
        self.forward(&path, &[], 0, "sent 0 records")?;
        self.forward(&path, &["--progress-topic", "missing", "--dry-run"], 0, "all records are sent again")?;
        for (partition, position) in (0..).zip(positions) {
            self.expect(("events", partition), None, 0..count)?;
            self.expect(("events", partition), Some("billing"), position..count)?;
        }
        let Size { forwarder_kills, broker_kills, .. } = size;
        println!(
            "forward: {count} records per partition after {forwarder_kills} kills, {sending} while sending, and {broker_kills} of the broker"
        );
        Ok(())
    }

    fn credentials(&mut self) -> Outcome {
        let (store, file) = (self.folder.join("store"), self.client_file(&format!("{PASSWORD}-staple"))?);
        self.forward(&store, &["--command-config", &file], 1, "uthentication")?;
        for (line, cause) in [
            (PASSWORD.to_owned(), "NAME=VALUE"),
            (format!("sasl.pasword={PASSWORD}"), "sasl.pasword"),
            (format!("security.protocol=ssl sasl.password={PASSWORD}"), "security.protocol"),
        ] {
            fs::write(&file, line).map_err(text)?;
            self.forward(&store, &["--command-config", &file], 2, cause)?;
        }
        self.forward(&store, &["--topic", "event"], 2, "no topic").map(drop)
    }

    /// The forwarder's own connections log in with SCRAM, to find out that an open transaction is another producer's.
    fn other_transaction(&mut self) -> Outcome {
        let (path, file) = (self.folder.join("behind"), self.client_file(PASSWORD)?);
        let store = Store::open(&path).map_err(text)?;
        append(&store, "behind", 0..10)?;
        store.close().map_err(text)?;

        // Without its record, the transaction seems to start at the forwarder's first one.
        let config = json!({"retention.ms": -1});
        let producer = json!({"transactional.id": "neighbour", "transaction.timeout.ms": 900_000});
        for op in [
            json!({"op": "createTopic", "topic": "behind", "partitions": PARTITIONS, "config": config}),
            json!({"op": "producer", "name": "neighbour", "config": producer}),
            json!({"op": "begin", "name": "neighbour"}),
            json!({"op": "send", "name": "neighbour", "topic": "behind", "records": [{"value": ""}]}),
            json!({"op": "deleteRecords", "topic": "behind", "offset": 1}),
        ] {
            request(&mut self.java, op)?;
        }

        let mut forwarder = process::Forwarder::new(&path, "behind");
        forwarder.start(
            &self.kseg,
            &format!("127.0.0.1:{}", self.secure_port),
            &["--command-config", &file],
        )?;
        let named = "behind-0: waiting for an open transaction at offset 0; the producer with the id";
        let is_named =
            process::poll(Instant::now() + process::LIMIT, || Ok(forwarder.messages().contains(named)))?;
        ensure(is_named, forwarder.report("the other producer is not named"))?;

        request(&mut self.java, json!({"op": "abort", "name": "neighbour"}))?;
        forwarder.finish(Instant::now() + process::LIMIT).map_err(|problem| forwarder.report(&problem))?;
        self.expect(("behind", 0), None, 0..10)
    }

    /// An archive and its store share their progress. Damage stops one partition until the user skips it.
    fn archive_and_damage(&mut self) -> Outcome {
        let (path, url) = (self.folder.join("archived"), format!("file://{}/archive", self.folder.display()));
        for records in [0..100, 100..101, 101..200] {
            // The journal of a short run would keep an intact copy of the damaged batch.
            let store = Store::builder().journal_size(0).open(&path).map_err(text)?;
            append(&store, "archived", records.clone())?;
            store.close().map_err(text)?;
            if records.start == 0 {
                shell::output(shell::command(&self.kseg).args(["archive", "push"]).arg(&path).arg(&url))?;
            }
        }
        self.forward(url.as_ref(), &[], 0, "sent 300 records")?;

        let (topics, aside) = (path.join("kseg-topics.json"), self.folder.join("topics.json"));
        fs::rename(&topics, &aside).map_err(text)?;
        self.forward(&path, &[], 1, "the entry of topic archived is missing")?;
        fs::rename(&aside, &topics).map_err(text)?;

        let segment = path.join("archived-1/00000000000000000000.log");
        let mut bytes = fs::read(&segment).map_err(text)?;
        let (mut batches, mut end) = (kseg_format::Batches::new(&bytes), 0);
        while batches.next().is_some_and(|batch| batch.is_ok_and(|batch| batch.last_offset().get() <= 100)) {
            end = batches.position();
        }
        bytes[end - 1] ^= 1;
        fs::write(&segment, bytes).map_err(text)?;
        self.forward(&path, &[], 1, "archived-1: stopped at offset 100")?;
        self.expect(("archived", 0), None, 0..200)?;
        self.expect(("archived", 1), None, 0..100)?;
        self.forward(&path, &["--skip-unsendable"], 1, "archived-1: offset 100 was not sent")?;
        self.expect(("archived", 1), None, (0..100).chain(101..200))
    }

    /// A directory of `kseg append` has no ids. Its archive shares its progress, and a damaged batch is skipped at once.
    fn without_ids(&mut self) -> Outcome {
        let (path, url) =
            (self.folder.join("lines"), format!("file://{}/lines-archive", self.folder.display()));
        let append = |count: &str| {
            let script = r#"seq "$1" | "$0" append "$2/lines-0" --quiet --linger 1000"#;
            shell::output(shell::command("sh").args(["-c", script]).arg(&self.kseg).arg(count).arg(&path))
        };
        append("10")?;
        shell::output(shell::command(&self.kseg).args(["archive", "push"]).arg(&path).arg(&url))?;
        self.forward(&path, &[], 2, "set a source id")?;
        self.forward(url.as_ref(), &["--source-id", "lines"], 0, "sent 10 records")?;
        append("1000")?;
        let segment = path.join("lines-0/00000000000000000000.log");
        let damaged = fs::metadata(&segment).map_err(text)?.len() as usize - 1;
        append("5")?;
        let mut bytes = fs::read(&segment).map_err(text)?;
        bytes[damaged] ^= 1;
        fs::write(&segment, bytes).map_err(text)?;
        let printed =
            self.forward(&path, &["--source-id", "lines", "--skip-unsendable"], 1, "sent 5 records")?;
        ensure(printed.contains("offsets 10 to 1009 were not sent"), printed)?;
        self.forward(&path, &["--source-id", "lines"], 0, "sent 0 records")?;
        request(&mut self.java, json!({"op": "deleteTopic", "topic": "lines"}))?;
        // The loss is reported until the user accepts it.
        for skip in [None, None, Some("--skip-unsendable")] {
            let arguments = Vec::from_iter(["--source-id", "lines"].into_iter().chain(skip));
            self.forward(&path, &arguments, 1, "the cluster has deleted or truncated the topic")?;
        }
        self.forward(&path, &["--source-id", "lines"], 0, "sent 0 records")?;
        fs::write(&segment, [0xff; 100]).map_err(text)?;
        self.forward(&path, &["--source-id", "other", "--dry-run"], 1, "stopped at offset 0").map(drop)
    }

    /// Salvages a copy of the broker's own directory, which has an aborted and an unfinished transaction.
    fn stopped_broker(&mut self) -> Outcome {
        let mut ask = |op| request(&mut self.java, op);
        let config = json!({"retention.ms": -1, "max.message.bytes": 500_000});
        ask(json!({"op": "createTopic", "topic": "payments", "partitions": 2, "config": config}))?;
        ask(
            json!({"op": "producer", "name": "p", "config": {"transactional.id": "till", "compression.type": "lz4"}}),
        )?;
        for (value, end) in [
            ("first", Some("commit")),
            ("aborted", Some("abort")),
            ("second", Some("commit")),
            ("open", None),
        ] {
            let records = [json!({"value": base64(value.as_bytes()), "headers": [["null", null]]})];
            ask(json!({"op": "begin", "name": "p"}))?;
            ask(json!({"op": "send", "name": "p", "topic": "payments", "records": records}))?;
            end.map(|op| ask(json!({"op": op, "name": "p"}))).transpose()?;
        }
        ask(json!({"op": "groupOffsets", "group": "audit", "topic": "payments", "offset": 1}))?;
        let (expected, copy) = (self.consume("payments", 0, None)?, self.folder.join("copy"));
        self.forward(&self.broker.folder.join("data"), &[], 1, "stop it first")?;
        for name in ["data", "meta"] {
            copy_while_running(&self.broker.folder.join(name), &copy.join(name))?;
        }
        request(&mut self.java, json!({"op": "abort", "name": "p"}))?;
        request(&mut self.java, json!({"op": "deleteTopic", "topic": "payments"}))?;
        let meta = copy.join("meta").display().to_string();
        let arguments =
            ["--topic", "payments", "--metadata-dir", &meta, "--skip-unsendable", "--translate-positions"];
        self.forward(&copy.join("data"), &arguments[..4], 1, "payments-0: stopped at offset 6")?;
        self.forward(&copy.join("data"), &arguments, 1, "neither committed nor aborted")?;
        let (found, rest) = (self.consume("payments", 0, None)?, self.consume("payments", 0, Some("audit"))?);
        ensure(
            expected.len() == 2 && found == expected && rest == expected[1..],
            format!("payments: {found:?} and {rest:?}"),
        )?;
        let config = request(&mut self.java, json!({"op": "describeConfig", "topic": "payments"}))?;
        ensure(config["max.message.bytes"]["value"] == "500000", format!("payments: {config}"))
    }
}

/// Copies a directory of an idle broker, which still replaces its checkpoints and removes deleted partitions.
fn copy_while_running(from: &Path, to: &Path) -> Outcome {
    fs::create_dir_all(to).map_err(text)?;

    for entry in fs::read_dir(from).map_err(text)? {
        let name = entry.map_err(text)?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".tmp") || name.ends_with("-delete") {
            continue;
        }

        let path = from.join(&name);
        if path.is_dir() {
            // The indexes are sparse.
            shell::output(shell::command("cp").arg("-a").arg(path).arg(to))?;
        } else {
            // `cp` fails if a file is replaced just before it is opened.
            fs::copy(path, to.join(name)).map_err(text)?;
        }
    }
    Ok(())
}
