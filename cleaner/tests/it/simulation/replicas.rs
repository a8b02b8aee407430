//! A simulation of a leader, its follower and their clients. `docs/simulation.md` describes it.
//!
//! A seed has several terms. In each, all roles run at once, and one node can meet a fault. That node then restarts, and an
//! election follows. A third of the seeds have a single node from `LogDir::open_unreplicated` instead.
//!
//! A seed selects the following:
//!
//! - Nodes: A leader and a follower, or one node without replicas. A scheduler can be too busy to run its tasks.
//! - Clients: Plain, idempotent and transactional producers with retries and compression, and both kinds of committed readers on each node.
//! - Replication: Fetches of several batches, a follower that is away, and an election with truncation by epoch after each restart.
//! - Cleanup: Rolls, retention, deletions, compaction and checkpoints, next to all of these.
//! - Faults: Power loss, a kill, also during an open, a full disk, a failed sync, and lost transaction indexes, snapshots and epoch files.
//!
//! The last stable offset must reach the first open transaction or the high watermark, with one exception. Once compaction has removed a
//! marker, that transaction looks like the start of its producer's next one. While a transaction is open, the last stable offset may then
//! be lower.

#[macro_use]
mod report;

mod checks;
mod cleanup;
mod consumer;
mod expected;
mod fetcher;
mod history;
mod node;
mod producers;

use std::sync::Arc;
use std::time::Duration;

use kseg_format::{LeaderEpoch, Offset};
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::Mutex;

use self::history::Committed;
use self::node::{Machine, Node, Setup};
use super::below;
use crate::sample::simulation_seeds;

const TERMS: i32 = 6;
/// The most steps of a role in one term.
const STEPS_MAX: u64 = 40;

/// The nodes of one term, with the leader first.
struct Cluster {
    nodes: Vec<Arc<Node>>,
    epoch: LeaderEpoch,
    committed: Arc<Mutex<Committed>>,
    /// Whether the leader survives the term, so that it may commit records that only its page cache has.
    is_leader_safe: bool,
}

#[test]
fn replicas_agree_and_no_aborted_record_is_read() {
    let stops_early = std::env::var_os("KSEG_FAIL_FAST").is_some();
    let failed = simulation_seeds(32, 3000).filter(|&seed| !report::passes(seed, run));
    let failed = Vec::from_iter(failed.take(if stops_early { 1 } else { usize::MAX }));
    assert_eq!(failed, [0_u64; 0], "these seeds failed");
}

fn run() {
    let setup = Setup::random();
    let committed = Arc::new(Mutex::new(Committed::new(setup.compacts)));
    let names: &[&str] = if setup.is_replicated { &["a", "b"] } else { &["a"] };
    let mut nodes = Vec::from_iter(names.iter().map(|name| Machine::new(name, setup.clone()).start()));

    for epoch in (0..TERMS).map(LeaderEpoch::new) {
        let victim = below(nodes.len() as u64) as usize;
        let cluster = Cluster::elect(nodes, epoch, committed.clone(), victim);
        cluster.run_term(victim);

        let mut survivors = Arc::into_inner(cluster).expect("the roles have ended").nodes;
        let stopped = Arc::into_inner(survivors.remove(victim)).expect("the roles have ended");
        let restarted = stopped.restart();
        if !setup.is_replicated {
            committed.lock().extend(&restarted.history.lock(), restarted.log.log_end_offset());
        }
        checks::check_node(&restarted, &committed.lock());
        survivors.push(restarted);
        nodes = survivors;
    }

    let cluster = Cluster::elect(nodes, LeaderEpoch::new(TERMS), committed, 0);
    cluster.settle();
}

impl Cluster {
    /// Chooses a leader that has all committed records, and makes them safe from the crash of node `victim`.
    fn elect(
        mut nodes: Vec<Arc<Node>>,
        epoch: LeaderEpoch,
        committed: Arc<Mutex<Committed>>,
        victim: usize,
    ) -> Arc<Cluster> {
        let is_in_sync = |node: &Arc<Node>| committed.lock().is_on(node);
        if below(2) == 0 {
            nodes.reverse();
        }
        if !is_in_sync(&nodes[0]) {
            nodes.reverse();
        }
        let leader = &nodes[0];
        require!(is_in_sync(leader), Durable, "no node has all committed records");
        note!("{} leads epoch {epoch}", leader.name);

        if victim == 0 && !nodes.get(1).is_some_and(is_in_sync) {
            leader.log.flush(false).unwrap();
        }
        leader.log.assign_epoch(epoch, leader.log.log_end_offset()).unwrap();
        Arc::new(Cluster { nodes, epoch, committed, is_leader_safe: victim != 0 })
    }

    fn leader(&self) -> &Node {
        &self.nodes[0]
    }

    fn run_term(self: &Arc<Self>, victim: usize) {
        self.nodes[victim].plan_fault();

        let mut roles = vec![self.spawn("producers", 2 * STEPS_MAX, producers::step)];
        // The follower is away for every fourth term.
        if self.nodes.len() > 1 && below(4) > 0 {
            let mut fetcher = fetcher::Fetcher::default();
            roles.push(self.spawn("fetcher", STEPS_MAX, move |cluster| fetcher.step(cluster)));
        }
        for index in 0..self.nodes.len() {
            let cleanup = move |cluster: &Cluster| cleanup::step(cluster, &cluster.nodes[index]);
            let consumer = move |cluster: &Cluster| consumer::step(cluster, &cluster.nodes[index]);
            roles.push(self.spawn("cleanup", STEPS_MAX / 2, cleanup));
            roles.push(self.spawn("consumer", 2 * STEPS_MAX, consumer));
        }
        let has_failed = roles.into_iter().fold(false, |failed, role| role.join().is_err() | failed);
        assert!(!has_failed, "a role has panicked");

        self.note_own_commits();
        for node in self.nodes.iter().filter(|node| !node.has_fault()) {
            checks::check_node(node, &self.committed.lock());
        }
    }

    /// Starts a thread that makes up to `steps_max` steps, spread over the term.
    fn spawn(
        self: &Arc<Self>,
        name: &str,
        steps_max: u64,
        mut step: impl FnMut(&Cluster) + Send + 'static,
    ) -> env::JoinHandle<()> {
        let cluster = self.clone();
        let role = move || {
            for _ in 0..below(steps_max) {
                env::sleep(Duration::from_micros(below(200_000 / steps_max)));
                step(&cluster);
            }
        };
        env::spawn(name, role).unwrap()
    }

    /// Commits the leader's records below `end`.
    fn commit(&self, end: Offset) {
        let leader = self.leader();
        let history = leader.history.lock();
        self.committed.lock().extend(&history, end);
        drop(history);

        note!("{} commits up to {end}", leader.name);
        leader.log.advance_high_watermark(end);
    }

    /// Requires the durability of the records that a single node has committed by itself, as any flush does.
    ///
    /// Returns `false` if that node was killed. Its syncs then have no effect, and nobody sees its reads.
    fn note_own_commits(&self) -> bool {
        let [node] = &self.nodes[..] else { return true };
        let history = node.history.lock();
        let end = node.log.high_watermark();

        let is_alive = !node.is_killed();
        if is_alive {
            self.committed.lock().extend(&history, end);
        }
        is_alive
    }

    /// Ends all transactions without a fault. Every node must then serve all committed records.
    fn settle(&self) {
        producers::end_all(self);
        let end = self.leader().log.log_end_offset();
        self.commit(end);

        if let Some(follower) = self.nodes.get(1) {
            fetcher::Fetcher::default().catch_up(self);
            require!(follower.log.log_end_offset() == end, ReplicasAgree, "the follower cannot reach {end}");
        }
        for node in &self.nodes {
            let stable = node.log.last_stable_offset();
            require!(stable == end, Stable, "{} is stable up to {stable} of {end}", node.name);
            checks::check_node(node, &self.committed.lock());
            node.dir.shutdown().unwrap();
        }
    }
}
