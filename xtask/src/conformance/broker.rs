//! Checks that a real broker serves partitions written by `kseg append`, and that `kseg cat` reads the
//! records that a real producer then adds.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::golden::temp_dir;
use super::link::Link;
use super::oracle::{Oracle, kafka};
use super::{broker_config, broker_locks, broker_round_trip, dump};
use crate::replay::{base64, decode_base64};
use crate::{Outcome, ports, shell, workspace};

pub(super) const CODECS: &[&str] = &["none", "gzip", "snappy", "lz4", "zstd"];

/// The checkpoint files that both a broker and kseg store in a data directory.
const CHECKPOINTS: &[&str] = &[
    "recovery-point-offset-checkpoint",
    "log-start-offset-checkpoint",
    "replication-offset-checkpoint",
    "cleaner-offset-checkpoint",
];

/// Broker log fragments that indicate a problem with a partition.
const PROBLEM_PATTERNS: &[&str] = &[
    "stray",
    "Found invalid messages",
    "Rebuilding",
    "Recovering unflushed",
    "orphaned",
    "orrupt",
    "No producer snapshot",
];

/// The Kafka classes that load logs. Any warning from them fails the check.
const LOADERS: &[&str] = &["LogLoader", "LogManager", "LogSegment", "UnifiedLog", "ProducerStateManager"];

/// A broker process and its directory. Dropping it kills the process.
pub(super) struct Broker {
    pub(super) folder: PathBuf,
    pub(super) port: u16,
    running: bool,
}

impl Broker {
    pub(super) fn command(&self, action: &str) -> Command {
        let mut command = kafka(["broker"]);
        command.arg(&self.folder).arg(action).env("KSEG_KAFKA_PORT", self.port.to_string());
        command
    }

    /// Formats an empty single-node cluster.
    pub(super) fn new(folder: &Path) -> Result<Broker, String> {
        let broker = Broker { folder: folder.to_path_buf(), port: free_ports()?, running: false };
        shell::output(&mut broker.command("new"))?;
        Ok(broker)
    }

    /// Formats a single node that has a second listener with TLS, and one behind `link`. Also returns the port of the first.
    ///
    /// The user is `forwarder`, with SASL/SCRAM or with an unsigned token. The certificate is in `ca.pem`.
    pub(super) fn secured(folder: &Path, password: &str, link: &Link) -> Result<(Broker, u16), String> {
        let (port, secure) = (free_ports()?, free_ports()?);
        fs::create_dir_all(folder).map_err(|e| format!("{}: {e}", folder.display()))?;
        for action in
            ["-genkeypair -keyalg EC -dname CN=broker -ext san=ip:127.0.0.1", "-exportcert -rfc -file ca.pem"]
        {
            let arguments = format!("{action} -alias broker -keystore broker.p12 -storepass keystore");
            shell::output(shell::command("keytool").current_dir(folder).args(arguments.split(' ')))?;
        }
        let listeners = format!("PLAINTEXT://127.0.0.1:{port},SASL_SSL://127.0.0.1:{secure}");
        let extra = format!(
            "listeners={listeners},LINK://{},CONTROLLER://127.0.0.1:{}\nadvertised.listeners={listeners},LINK://{}\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,LINK:PLAINTEXT,CONTROLLER:PLAINTEXT\n\
             ssl.keystore.location={}/broker.p12\nssl.keystore.password=keystore\nsasl.enabled.mechanisms=SCRAM-SHA-512,OAUTHBEARER\n\
             listener.name.sasl_ssl.oauthbearer.sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule \
             required unsecuredLoginStringClaim_sub=\"broker\";\n\
             listener.name.sasl_ssl.oauthbearer.connections.max.reauth.ms=3600000\n\
             listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;\n\
             controller.quorum.election.timeout.ms=200\nlog.cleaner.dedupe.buffer.size=2097152\n",
            link.target,
            port + 1,
            link.address,
            folder.display()
        );
        fs::write(folder.join("extra.properties"), extra)
            .map_err(|e| format!("{}: {e}", folder.display()))?;
        let broker = Broker { folder: folder.to_path_buf(), port, running: false };
        let user = format!("SCRAM-SHA-512=[name=forwarder,password={password}]");
        // The released data of the forwarder names this cluster.
        let variables =
            [("KSEG_KAFKA_SCRAM", user.as_str()), ("KSEG_KAFKA_CLUSTER", "kseg-secured-cluster-A")];
        shell::output(broker.command("new").envs(variables))?;
        Ok((broker, secure))
    }

    /// Formats a cluster of two nodes with additional `properties`. Node 2 is also the controller, so node 1 can
    /// stop without stopping the cluster.
    pub(super) fn pair(folder: &Path, properties: &str) -> Result<[Broker; 2], String> {
        let (first, second) = (free_ports()?, free_ports()?);
        let node = |id: u8, port: u16, role: &str| {
            let broker = Broker { folder: folder.join(format!("broker-{id}")), port, running: false };
            let voters = format!("controller.quorum.voters=2@127.0.0.1:{}", second + 1);
            let extra = format!("node.id={id}\n{voters}\n{role}\n{properties}");
            fs::create_dir_all(&broker.folder)
                .and_then(|()| fs::write(broker.folder.join("extra.properties"), extra))
                .map_err(|e| format!("{}: {e}", broker.folder.display()))?;
            shell::output(broker.command("new").env("KSEG_KAFKA_CLUSTER", "kseg-two-node-clusterA"))?;
            Ok::<_, String>(broker)
        };
        let broker_only = format!("process.roles=broker\nlisteners=PLAINTEXT://127.0.0.1:{first}");
        Ok([node(1, first, &broker_only)?, node(2, second, "")?])
    }

    /// Formats a cluster that has one node for each entry of `links`, with a listener behind each of its links.
    ///
    /// All nodes are controllers, and topics have a replica on each.
    pub(super) fn behind_links(folder: &Path, links: &[&[Link]]) -> Result<Vec<Broker>, String> {
        let ports = links.iter().map(|_| free_ports()).collect::<Result<Vec<_>, _>>()?;
        let voters =
            Vec::from_iter((1..).zip(&ports).map(|(id, port)| format!("{id}@127.0.0.1:{}", port + 1)))
                .join(",");
        let (replicas, in_sync) = (links.len(), links.len() / 2 + 1);

        let mut brokers = Vec::new();
        for ((id, port), links) in (1..).zip(ports).zip(links) {
            let each = |entry: &dyn Fn(&Link) -> String| {
                String::from_iter(
                    (0..).zip(*links).map(|(index, link)| format!(",LINK{index}:{}", entry(link))),
                )
            };
            let properties = [
                format!("node.id={id}\ncontroller.quorum.voters={voters}"),
                format!(
                    "listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{}{}",
                    port + 1,
                    each(&|link| format!("//{}", link.target))
                ),
                format!("advertised.listeners=PLAINTEXT://127.0.0.1:{port}{}", each(&|link| format!("//{}", link.address))),
                format!(
                    "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT{}",
                    each(&|_| "PLAINTEXT".to_owned())
                ),
                format!("default.replication.factor={replicas}\nmin.insync.replicas={in_sync}"),
                format!("offsets.topic.replication.factor={replicas}"),
                format!("transaction.state.log.replication.factor={replicas}\ntransaction.state.log.min.isr={in_sync}"),
                "broker.session.timeout.ms=4000\nnum.network.threads=1\nlog.cleaner.dedupe.buffer.size=2097152\n".to_owned(),
            ];

            let broker = Broker { folder: folder.join(format!("broker-{id}")), port, running: false };
            fs::create_dir_all(&broker.folder)
                .and_then(|()| fs::write(broker.folder.join("extra.properties"), properties.join("\n")))
                .map_err(|e| format!("{}: {e}", broker.folder.display()))?;
            shell::output(broker.command("new").env("KSEG_KAFKA_CLUSTER", "kseg-linked-cluster-AA"))?;
            brokers.push(broker);
        }
        Ok(brokers)
    }

    pub(super) fn start(&mut self) -> Outcome {
        self.running = true;
        // The broker must not inherit our output streams, because it would keep them open.
        let mut command = self.command("start");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let status = command.status().map_err(|e| e.to_string())?;
        if status.success() {
            Ok(())
        } else {
            Err(format!("the broker failed to start: {}", self.last_lines()))
        }
    }

    pub(super) fn stop(&mut self) -> Outcome {
        shell::output(&mut self.command("stop"))?;
        self.running = false;
        Ok(())
    }

    /// Kills the broker with SIGKILL.
    pub(super) fn kill(&mut self) -> Outcome {
        shell::output(&mut self.command("kill"))?;
        self.running = false;
        Ok(())
    }

    pub(super) fn client(&self) -> Result<Oracle, String> {
        Oracle::start(&["client", &format!("127.0.0.1:{}", self.port)])
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.folder.join("broker.log")).unwrap_or_default()
    }

    pub(super) fn last_lines(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if self.running {
            let _ = shell::output(&mut self.command("kill"));
        }
    }
}

/// Returns the first of two consecutive free ports, for the broker and its controller.
fn free_ports() -> Result<u16, String> {
    ports::reserve(2).map_err(|error| error.to_string())
}

/// Runs all checks that need a broker, and stops at the first failure.
pub(crate) fn run(count: Option<u64>) -> Outcome {
    adopted_lines(count)?;
    broker_round_trip::run()
}

fn adopted_lines(count: Option<u64>) -> Outcome {
    let kseg = dump::build_kseg()?;
    let folder = temp_dir()?;
    let ours = folder.path().join("kseg");
    let text = match count {
        None => lines()?,
        Some(count) => many_lines(usize::try_from(count).map_err(|e| e.to_string())?)?,
    };
    for codec in CODECS {
        append(&kseg, &ours.join(format!("lines-{codec}-0")), codec, &text)?;
    }

    let left = compacted(&kseg, &ours)?;

    let mut broker = Broker::new(&folder.path().join("broker"))?;
    broker.start()?;
    let mut client = broker.client()?;
    for codec in CODECS {
        request(&mut client, json!({"op": "createTopic", "topic": format!("lines-{codec}")}))?;
    }
    let config = json!({"cleanup.policy": "compact"});
    request(&mut client, json!({"op": "createTopic", "topic": COMPACTED, "config": config}))?;
    drop(client);
    broker.stop()?;
    let said_before = broker.log().len();
    hand_over(&ours, &broker.folder.join("data"))?;
    broker_config::add_static_config(&broker)?;
    broker.start()?;
    broker_locks::broker_excludes_kseg(&broker, "lines-none-0")?;

    let mut client = broker.client()?;
    request(&mut client, json!({"op": "producer", "name": "p"}))?;
    for codec in CODECS {
        let topic = format!("lines-{codec}");
        for (n, part) in text.chunks(FETCHED_AT_ONCE).enumerate() {
            let fetch = json!({
                "op": "fetch",
                "topic": topic,
                "offset": n * FETCHED_AT_ONCE,
                "max": FETCHED_AT_ONCE
            });
            let fetched = values(&request(&mut client, fetch)?)?;
            expect_equal(&topic, n * FETCHED_AT_ONCE, part, &fetched)?;
        }
        // No record may follow the last line.
        let fetch = json!({"op": "fetch", "topic": topic, "offset": text.len()});
        expect_equal(&topic, text.len(), &[], &values(&request(&mut client, fetch)?)?)?;
        let more =
            json!([{"value": base64(b"one more")}, {"value": base64("and a last \u{1f980}".as_bytes())}]);
        request(&mut client, json!({"op": "send", "name": "p", "topic": topic, "records": more}))?;
    }
    let fetched = values(&request(&mut client, json!({"op": "fetch", "topic": COMPACTED}))?)?;
    expect_equal(COMPACTED, 0, &left, &fetched)?;
    broker_config::compare_with_running(&broker, &mut client)?;
    drop(client);
    broker.stop()?;
    broker_config::compare_snapshots(&broker)?;
    let said = &broker.log()[said_before..];
    check_clean_load(said)?;
    from_snapshots(said, text.len())?;

    let grown: Vec<String> =
        text.iter().cloned().chain(["one more".to_owned(), "and a last \u{1f980}".to_owned()]).collect();
    for codec in CODECS {
        let topic = format!("lines-{codec}");
        let partition = broker.folder.join("data").join(format!("{topic}-0"));
        let printed = shell::output(Command::new(&kseg).arg("cat").arg(&partition))?;
        expect_equal(&topic, 0, &grown, &printed.lines().map(str::to_owned).collect::<Vec<_>>())?;
    }
    println!(
        "broker: served {} partitions of {} lines, and kseg read the records it appended",
        CODECS.len(),
        text.len()
    );
    broker_locks::kseg_excludes_broker(&mut broker, "lines-none-0")
}

/// The number of records per fetch. Each response is a single JSON line.
const FETCHED_AT_ONCE: usize = 50_000;

/// The system documentation directory, used as sample text.
const TEXTS: &str = "/usr/share/doc";

/// Returns `count` lines from the workspace and the system documentation, repeated if necessary. No line is
/// empty or contains a carriage return.
fn many_lines(count: usize) -> Result<Vec<String>, String> {
    let mut out = lines()?;
    let mut folders = vec![PathBuf::from(TEXTS)];
    while let Some(folder) = folders.pop().filter(|_| out.len() < count) {
        // The documentation may be missing or unreadable.
        let Ok(entries) = fs::read_dir(&folder) else { continue };
        let mut paths: Vec<PathBuf> = entries.filter_map(|e| Some(e.ok()?.path())).collect();
        paths.sort();
        for path in paths {
            if path.is_symlink() {
                continue;
            } else if path.is_dir() {
                folders.push(path);
            } else if let Ok(text) = fs::read_to_string(&path) {
                let usable = |line: &&str| !line.trim().is_empty() && !line.contains('\r');
                out.extend(text.lines().filter(usable).map(str::to_owned));
            }
        }
    }
    let real = out.len();
    println!(
        "broker: {count} lines, {} of them from {TEXTS} and this workspace, the rest repeated",
        real.min(count)
    );
    out.truncate(count);
    while out.len() < count {
        out.push(out[out.len() - real].clone());
    }
    Ok(out)
}

/// Returns the non-empty lines of some workspace files, as realistic record values.
fn lines() -> Result<Vec<String>, String> {
    let mut out = Vec::new();
    for file in ["LICENSE", "xtask/kafka/README.md", "Cargo.lock"] {
        let text = shell::text(&workspace::root().join(file))?;
        out.extend(text.lines().filter(|l| !l.trim().is_empty()).map(str::to_owned));
    }
    Ok(out)
}

fn append(kseg: &Path, partition: &Path, codec: &str, text: &[String]) -> Outcome {
    let input = tempfile::NamedTempFile::new().map_err(|e| format!("temporary file: {e}"))?;
    fs::write(input.path(), text.join("\n") + "\n")
        .map_err(|e| format!("{}: {e}", input.path().display()))?;
    let stdin = input.reopen().map_err(|e| format!("{}: {e}", input.path().display()))?;
    let mut command = Command::new(kseg);
    command.arg("append").arg(partition).args(["--codec", codec]).stdin(Stdio::from(stdin));
    let done = command.output().map_err(|e| format!("kseg append: {e}"))?;
    if done.status.success() {
        Ok(())
    } else {
        Err(format!("kseg append: {}", String::from_utf8_lossy(&done.stderr)))
    }
}

/// The topic that kseg compacts before the broker loads it.
const COMPACTED: &str = "compacted";

/// Appends each key many times, compacts the partition, and returns the values that are left.
fn compacted(kseg: &Path, ours: &Path) -> Result<Vec<String>, String> {
    const KEYS: usize = 100;
    let (all, folder) = (40 * KEYS, format!("{COMPACTED}-0"));
    let text: String = (0..all).map(|n| format!("key-{}\tvalue {n}\n", n % KEYS)).collect();
    let input = tempfile::NamedTempFile::new().map_err(|e| format!("temporary file: {e}"))?;
    fs::write(input.path(), text).map_err(|e| format!("{}: {e}", input.path().display()))?;
    let mut append = Command::new(kseg);
    append.arg("append").arg(ours.join(&folder)).args(["--format", "key-value", "--input"]).arg(input.path());
    shell::output(&mut append)?;
    let mut clean = Command::new(kseg);
    clean.args(["clean", "run", "--write", "--roll", "--all", "--set", "cleanup.policy=compact"]);
    shell::output(clean.arg(ours).arg(&folder))?;
    Ok((all - KEYS..all).map(|n| format!("value {n}")).collect())
}

/// Replaces the broker's partitions and checkpoints with kseg's, keeping the broker's topic ids.
fn hand_over(ours: &Path, data: &Path) -> Outcome {
    for name in CODECS.iter().map(|codec| format!("lines-{codec}-0")).chain([format!("{COMPACTED}-0")]) {
        let (from, to) = (ours.join(&name), data.join(&name));
        let failed = |e: std::io::Error| format!("{}: {e}", to.display());
        let id = fs::read(to.join("partition.metadata")).map_err(failed)?;
        fs::remove_dir_all(&to).map_err(failed)?;
        super::folders::copy_dir(&from, &to)?;
        fs::write(to.join("partition.metadata"), id).map_err(failed)?;
    }
    for name in CHECKPOINTS {
        let from = ours.join(name);
        if from.is_file() {
            fs::copy(&from, data.join(name)).map_err(|e| format!("{}: {e}", from.display()))?;
        }
    }
    Ok(())
}

/// Sends an operation to the client and returns its `ok` value.
pub(super) fn request(client: &mut Oracle, op: Value) -> Result<Value, String> {
    let answer = client.ask(&op.to_string())?;
    answer.get("ok").cloned().ok_or_else(|| format!("{op}: {answer}"))
}

fn values(fetched: &Value) -> Result<Vec<String>, String> {
    let text = |record: &Value| {
        let bytes = decode_base64(&record["value"]).map_err(|e| e.message)?;
        String::from_utf8(bytes).map_err(|e| e.to_string())
    };
    fetched.as_array().into_iter().flatten().map(text).collect()
}

/// Compares what was read with the lines from `first` on.
fn expect_equal(topic: &str, first: usize, expected: &[String], read: &[String]) -> Outcome {
    if expected == read {
        return Ok(());
    }
    let at = expected.iter().zip(read).position(|(a, b)| a != b).unwrap_or(expected.len().min(read.len()));
    Err(format!(
        "{topic}, from line {first}: wrote {} lines, read {}; line {} is {:?}, expected {:?}",
        expected.len(),
        read.len(),
        first + at,
        read.get(at),
        expected.get(at)
    ))
}

/// Checks in the broker's log that it loaded the directory without warnings and skipped recovery.
pub(super) fn check_clean_load(log: &str) -> Outcome {
    // Ignore the broker's own metadata log.
    let ours: Vec<&str> = log.lines().filter(|l| !l.contains("__cluster_metadata")).collect();
    let bad = |line: &&&str| {
        let loud = line.contains(" WARN ") || line.contains(" ERROR ");
        (loud && LOADERS.iter().any(|l| line.contains(l)))
            || PROBLEM_PATTERNS.iter().any(|c| line.contains(c))
    };
    let found: Vec<&str> = ours.iter().filter(bad).take(5).copied().collect();
    if !found.is_empty() {
        return Err(format!("the broker logged problems:\n    {}", found.join("\n    ")));
    }
    if !ours.iter().any(|l| l.contains("Skipping recovery of")) {
        return Err("the broker did not log that it skipped recovery".to_owned());
    }
    Ok(())
}

/// Checks that each partition loaded its producer state from the snapshot at offset `lines`, its log end.
fn from_snapshots(log: &str, lines: usize) -> Outcome {
    let loaded = format!("rebuilding producer state from offset {lines} ");
    let clean = log.lines().filter(|l| l.contains(&loaded)).count();
    if clean == CODECS.len() {
        return Ok(());
    }
    Err(format!("{clean} of {} partitions were loaded from the producer snapshot at their end", CODECS.len()))
}
