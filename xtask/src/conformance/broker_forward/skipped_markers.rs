//! Transactions that end while a broker restarts.
//!
//! Kafka writes no marker to a partition that has no leader at that time (KAFKA-20734). The transaction then hangs in
//! that partition, until the producer's next marker ends it with another transaction's outcome.
//!
//! This affects Kafka 4.3.0 to 4.4.0. The check restarts one of two brokers while nine sources commit or abort, with their records, their
//! progress or both on that broker. Each record must then arrive once and in order.
//! `cargo xtask conformance --only-live --part skipped-markers` runs it.
//!
//! On those releases, the check fails unless the coordinator logs each skipped marker and completes each transaction while the broker is
//! down. With another release in `KSEG_KAFKA_BROKER`, it reports whether the markers were skipped, and checks the records in either case.

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::thread::scope;
use std::time::{Duration, Instant};

use kseg_store::{Record, Store};
use serde_json::json;

use super::process::{Forwarder, LIMIT, poll};
use super::{Broker, Link, Oracle, ensure, request, text};
use crate::conformance::link::Request;
use crate::replay::decode_base64;
use crate::{Outcome, ports};

/// The releases that must skip the markers. Others may keep them until the broker is back.
const AFFECTED: &[&str] = &["4.3.0", "4.3.1", "4.3.2", "4.4.0"];
/// The time after which another release counts as one that keeps its markers.
const GRACE: Duration = Duration::from_secs(10);

/// The node ids. The stable node is also the controller and the transaction coordinator.
const RESTARTED: &str = "1";
const STABLE: &str = "2";

const INIT_PRODUCER_ID: i16 = 22;
const ADD_PARTITIONS_TO_TXN: i16 = 24;
const END_TXN: i16 = 26;

/// The records that each source sends before the restart, in the affected transaction, and afterwards.
const BEFORE: Range<u64> = 0..100;
const AFFECTED_RECORDS: Range<u64> = 100..200;
const AFTER: Range<u64> = 200..300;

/// The end of the affected transaction and of its forwarder.
#[derive(Clone, Copy, PartialEq)]
enum Ending {
    /// The forwarder is killed before its commit, and the transaction is aborted.
    Abort,
    /// The transaction is committed, and the forwarder is killed.
    Commit,
    /// The transaction is committed, and the forwarder keeps running.
    CommitAndFollow,
}

struct Source {
    /// The source id. No name contains another.
    name: String,
    /// The source's topics on the restarted node.
    leaderless: Vec<String>,
    ending: Ending,
    store: Store,
    forwarder: Forwarder,
}

impl Source {
    /// Creates a source for each combination of an ending and the topics that lose their leader.
    fn all(folder: &Path) -> Result<Vec<Source>, String> {
        let endings =
            [("abort", Ending::Abort), ("commit", Ending::Commit), ("follow", Ending::CommitAndFollow)];
        let places = [("records", 0..1), ("progress", 1..2), ("both", 0..2)];

        let mut sources = Vec::new();
        for (ending_name, ending) in endings {
            for (place_name, place) in places.clone() {
                let name = format!("{place_name}-{ending_name}");
                let leaderless = topics(&name)[place].to_vec();
                let path = folder.join(&name);
                let store = Store::open(&path).map_err(text)?;
                let forwarder = Forwarder::new(&path, &name);
                sources.push(Source { name, leaderless, ending, store, forwarder });
            }
        }
        Ok(sources)
    }

    fn topic(&self) -> String {
        let [records, _] = topics(&self.name);
        records
    }

    fn transactional_id(&self) -> String {
        format!("kseg-forward-{}", self.name)
    }

    fn append(&self, numbers: Range<u64>) -> Outcome {
        let partition = self.store.topic(&self.topic()).and_then(|topic| topic.partition(0)).map_err(text)?;
        let records = numbers.map(|number| Record::new(number.to_string()));
        partition.append_all(records).and_then(|ack| ack.wait()).map(drop).map_err(text)
    }

    /// Returns the numbers that Java's `read_committed` consumer finds.
    fn consume(&self, java: &mut Oracle) -> Result<Vec<u64>, String> {
        let records =
            request(java, json!({"op": "fetch", "topic": self.topic(), "isolation": "read_committed"}))?;

        let mut numbers = Vec::new();
        for record in records.as_array().into_iter().flatten() {
            let value = decode_base64(&record["value"]).map_err(|error| error.message)?;
            numbers.push(String::from_utf8_lossy(&value).parse().map_err(text)?);
        }
        Ok(numbers)
    }

    /// Checks that the first `count` records are visible once and in order.
    ///
    /// A forwarder that follows has until `deadline`. After any other has exited, they must be visible immediately.
    fn expect(&mut self, java: &mut Oracle, count: u64, is_following: bool, deadline: Instant) -> Outcome {
        if is_following {
            poll(deadline, || Ok(self.consume(java)?.len() as u64 >= count))?;
        } else {
            self.forwarder.finish(deadline)?;
        }

        let found = self.consume(java)?;
        if found.iter().copied().eq(0..count) {
            return Ok(());
        }
        let runs = found.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u64);
        Err(format!("expected the records 0..{count}, found {:?}", Vec::from_iter(runs)))
    }
}

/// Returns the topics of a source's records and of its progress.
fn topics(source: &str) -> [String; 2] {
    [format!("records-of-{source}"), format!("kseg-forward-progress-{source}")]
}

fn tool(java: &mut Oracle, class: &str, arguments: &[&str]) -> Result<String, String> {
    let response = request(java, json!({"op": "tool", "class": class, "args": arguments}))?;
    Ok(response["output"].as_str().unwrap_or_default().to_owned())
}

/// Selects the requests that would change the state of a transaction after it has ended.
fn starts_transaction(request: &Request) -> bool {
    request.has_api_key(INIT_PRODUCER_ID) || request.has_api_key(ADD_PARTITIONS_TO_TXN)
}

struct Scenario<'a> {
    kseg: &'a Path,
    sources: Vec<Source>,
    /// The link to the stable node.
    link: Link,
    restarted: Broker,
    stable: Broker,
    java: Oracle,
}

/// Restarts one broker while the transactions of nine sources end, and checks that each record arrives once.
pub(super) fn check(kseg: &Path, folder: &Path) -> Outcome {
    let started = Instant::now();
    let mut scenario = Scenario::new(kseg, &folder.join("skipped-markers"))?;
    scenario.create_topics()?;
    scenario.append(BEFORE)?;
    scenario.deliver(BEFORE.end, "before the restart")?;

    scenario.append(AFFECTED_RECORDS)?;
    scenario.hold_commits()?;
    scenario.stop_broker()?;
    scenario.end_transactions()?;
    scenario.check_markers()?;
    scenario.restart_broker()?;

    // No new record helps here, although its marker would end a hanging transaction.
    scenario.deliver(AFFECTED_RECORDS.end, "after the restart")?;
    scenario.append(AFTER)?;
    scenario.deliver(AFTER.end, "after further records")?;

    let (count, seconds) = (scenario.sources.len(), started.elapsed().as_secs());
    println!("forward: each record of {count} sources arrived once across the restart ({seconds} s)");
    Ok(())
}

impl<'a> Scenario<'a> {
    fn new(kseg: &'a Path, folder: &Path) -> Result<Scenario<'a>, String> {
        let properties = "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,LINK:PLAINTEXT,CONTROLLER:PLAINTEXT\n\
                          controller.quorum.election.timeout.ms=200\nnum.network.threads=1\n\
                          log.cleaner.dedupe.buffer.size=2097152\nauto.create.topics.enable=false\n";
        let [mut restarted, mut stable] = Broker::pair(folder, properties)?;

        // A client needs the same listener on both nodes.
        let link = Link::open()?;
        let direct = format!("127.0.0.1:{}", ports::reserve(1).map_err(text)?);
        let controller = format!(",CONTROLLER://127.0.0.1:{}", stable.port + 1);
        for (broker, listener, advertised) in [
            (&restarted, direct.clone(), direct),
            (&stable, format!("{}{controller}", link.target), link.address.to_string()),
        ] {
            let plain = format!("PLAINTEXT://127.0.0.1:{}", broker.port);
            let path = broker.folder.join("server.properties");
            let mut file = fs::File::options().append(true).open(path).map_err(text)?;
            writeln!(file, "listeners={plain},LINK://{listener}").map_err(text)?;
            writeln!(file, "advertised.listeners={plain},LINK://{advertised}").map_err(text)?;
        }

        let java = stable.client()?;
        scope(|scope| {
            let other = scope.spawn(|| restarted.start());
            stable.start().and(other.join().expect("starting does not panic"))
        })?;
        Ok(Scenario { kseg, sources: Source::all(folder)?, link, restarted, stable, java })
    }

    fn create_topics(&mut self) -> Outcome {
        let compacted = "cleanup.policy=compact";
        let mut create = |topic: &str, node, config| {
            let arguments = ["--create", "--topic", topic, "--replica-assignment", node, "--config", config];
            tool(&mut self.java, "TopicCommand", &arguments)
        };

        for topic in ["__transaction_state", "__consumer_offsets", "kseg-forward-progress"] {
            create(topic, STABLE, compacted)?;
        }
        for source in &self.sources {
            for (topic, config) in topics(&source.name).iter().zip(["retention.ms=-1", compacted]) {
                create(topic, if source.leaderless.contains(topic) { RESTARTED } else { STABLE }, config)?;
            }
        }
        self.await_leader(RESTARTED)
    }

    /// Waits until the partitions of the restarted node have `leader`.
    fn await_leader(&mut self, leader: &str) -> Outcome {
        let count: usize = self.sources.iter().map(|source| source.leaderless.len()).sum();
        let expected = format!("Leader: {leader}\tReplicas: {RESTARTED}\t");

        let mut described = String::new();
        let has_leader = poll(Instant::now() + LIMIT, || {
            described = tool(&mut self.java, "TopicCommand", &["--describe"]).unwrap_or_else(|error| error);
            Ok(described.matches(&expected).count() == count)
        })?;
        ensure(has_leader, format!("expected {count} partitions with leader {leader}, found:\n{described}"))
    }

    fn append(&self, numbers: Range<u64>) -> Outcome {
        self.sources.iter().try_for_each(|source| source.append(numbers.clone()))
    }

    /// Runs the command for the sources that have no forwarder, and checks the first `count` records of all sources.
    fn deliver(&mut self, count: u64, stage: &str) -> Outcome {
        let address = format!("127.0.0.1:{}", self.stable.port);
        let following = Vec::from_iter(self.sources.iter().map(|source| source.forwarder.is_started()));
        for source in self.sources.iter_mut().filter(|source| !source.forwarder.is_started()) {
            source.forwarder.start(self.kseg, &address, &[])?;
        }

        let deadline = Instant::now() + LIMIT;
        let mut problems = String::new();
        for (source, is_following) in self.sources.iter_mut().zip(following) {
            if let Err(problem) = source.expect(&mut self.java, count, is_following, deadline) {
                problems += &source.forwarder.report(&problem);
            }
        }
        ensure(problems.is_empty(), format!("skipped markers, {stage}:{problems}"))
    }

    /// Starts the forwarders, and waits until the link holds back each one's commit of records.
    fn hold_commits(&mut self) -> Outcome {
        // The coordinator must not abort a held transaction by itself.
        let settings = self.stable.folder.join("client.properties").display().to_string();
        fs::write(&settings, "transaction.timeout.ms=600000").map_err(text)?;

        // A forwarder also commits transactions that have only progress. Those must pass.
        let ids = self.sources.iter().map(|source| (source.topic(), source.transactional_id()));
        let ids = Vec::from_iter(ids);
        let mut with_records = Vec::new();
        self.link.hold(move |request| {
            if request.has_api_key(ADD_PARTITIONS_TO_TXN) {
                let added = ids.iter().filter(|(topic, _)| request.contains(topic));
                with_records.extend(added.map(|(_, id)| id.clone()));
            }
            request.has_api_key(END_TXN) && with_records.iter().any(|id| request.contains(id))
        });

        let address = self.link.address.to_string();
        for source in &mut self.sources {
            source.forwarder.start(self.kseg, &address, &["--follow", "--command-config", &settings])?;
        }

        let deadline = Instant::now() + LIMIT;
        for source in &self.sources {
            let id = source.transactional_id();
            let is_held =
                poll(deadline, || Ok(self.link.held().iter().any(|request| request.contains(&id))))?;
            ensure(is_held, source.forwarder.report("the forwarder does not commit"))?;
        }

        // A forwarder that gives up waiting must not abort its transaction by connecting again.
        self.link.hold(|request| request.has_api_key(END_TXN) || starts_transaction(request));
        Ok(())
    }

    fn stop_broker(&mut self) -> Outcome {
        self.restarted.stop()?;
        self.await_leader("none")
    }

    /// Releases the commits that are to succeed, and aborts the other transactions by fencing their producers.
    fn end_transactions(&mut self) -> Outcome {
        let mut aborted = Vec::new();
        for source in self.sources.iter_mut().filter(|source| source.ending == Ending::Abort) {
            source.forwarder.kill();
            aborted.push(source.transactional_id());
        }

        for id in &aborted {
            // The request would block if the coordinator kept its markers. It continues after this timeout.
            let config = json!({"transactional.id": id, "max.block.ms": 1});
            let response =
                self.java.ask(&json!({"op": "producer", "name": id, "config": config}).to_string())?;
            ensure(response.get("ok").is_some() || response["error"] == "TimeoutException", response)?;
        }

        self.link.hold(move |request| {
            starts_transaction(request) || aborted.iter().any(|id| request.contains(id))
        });
        self.await_states(&["PrepareCommit", "CompleteCommit"], &["PrepareAbort", "CompleteAbort", "Empty"])
    }

    /// Waits until the coordinator reports one of the given states for each committed and each aborted transaction.
    fn await_states(&mut self, committed: &[&str], aborted: &[&str]) -> Outcome {
        let mut listed = String::new();
        let have_ended = poll(Instant::now() + LIMIT, || {
            listed = tool(&mut self.java, "TransactionsCommand", &["list"])?;
            Ok(self.sources.iter().all(|source| {
                let states = if source.ending == Ending::Abort { aborted } else { committed };
                let row = listed.lines().find(|row| row.starts_with(&source.transactional_id()));
                row.and_then(|row| row.split_whitespace().last()).is_some_and(|state| states.contains(&state))
            }))
        })?;
        ensure(have_ended, format!("expected the states {committed:?} and {aborted:?}, found:\n{listed}"))
    }

    /// Returns the partitions on the restarted node for which the coordinator has not logged a skipped marker.
    fn unskipped(&self) -> Vec<String> {
        let log = self.stable.log();
        let skips = Vec::from_iter(log.lines().filter(|line| line.contains("Couldn't find leader endpoint")));
        let words = Vec::from_iter(skips.iter().flat_map(|line| line.split([' ', ',', '(', ')', '[', ']'])));

        let topics = self.sources.iter().flat_map(|source| &source.leaderless);
        let partitions = topics.map(|topic| format!("{topic}-0"));
        partitions.filter(|partition| !words.contains(&partition.as_str())).collect()
    }

    /// Checks that the coordinator skips all markers of the stopped node, or that it keeps all of them.
    fn check_markers(&mut self) -> Outcome {
        let log = self.stable.log();
        let version = log.split_once("Kafka version: ").and_then(|(_, rest)| rest.split_whitespace().next());
        let version = version.ok_or("the broker has not logged its version")?;
        let is_affected = AFFECTED.contains(&version);

        let deadline = Instant::now() + if is_affected { LIMIT } else { GRACE };
        if poll(deadline, || Ok(self.unskipped().is_empty()))? {
            // A transaction that completes while the node is down cannot have a marker there.
            self.await_states(&["CompleteCommit"], &["CompleteAbort", "Empty"])?;
            println!("forward: Kafka {version} skipped the markers of all partitions without a leader");
            return Ok(());
        }

        ensure(!is_affected, format!("Kafka {version} did not skip the markers of {:?}", self.unskipped()))?;
        self.await_states(&["PrepareCommit"], &["PrepareAbort"])?;
        println!("forward: Kafka {version} does not skip markers, so only the records are checked");
        Ok(())
    }

    fn restart_broker(&mut self) -> Outcome {
        // Replacing the client ends its producers, which could otherwise fence the next forwarders.
        self.java = self.stable.client()?;
        self.sources
            .iter_mut()
            .filter(|source| source.ending == Ending::Commit)
            .for_each(|source| source.forwarder.kill());
        self.link.hold(|_| false);

        self.restarted.start()?;
        self.await_leader(RESTARTED)
    }
}
