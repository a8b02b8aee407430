//! Three nodes in one process, whose leaders lose power while clients write.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kseg_io_backends::PowerLoss;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, Config, Raft, RaftNetwork, RaftNetworkFactory, SnapshotPolicy};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::machine::Machine;
use crate::{Types, after_power_loss, open};

/// The limit for anything that must happen, also on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// The nodes that can send and receive.
type Connected = Arc<Mutex<BTreeMap<u64, Raft<Types>>>>;
type Reply<T, E = RaftError<u64>> = Result<T, RPCError<u64, BasicNode, E>>;

#[derive(Clone)]
struct Link {
    connected: Connected,
    from: u64,
    to: u64,
}

impl Link {
    fn target<E: Error>(&self) -> Reply<Raft<Types>, E> {
        let connected = self.connected.lock().unwrap();
        let target = connected.get(&self.to).filter(|_| connected.contains_key(&self.from));
        target.cloned().ok_or_else(|| Unreachable::new(&io::Error::other("disconnected")).into())
    }
}

impl RaftNetworkFactory<Types> for Link {
    type Network = Link;

    async fn new_client(&mut self, to: u64, _: &BasicNode) -> Link {
        Link { to, ..self.clone() }
    }
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Reply<AppendEntriesResponse<u64>> {
        self.target()?.append_entries(request).await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Reply<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>> {
        self.target()?
            .install_snapshot(request)
            .await
            .map_err(|error| RemoteError::new(self.to, error).into())
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> Reply<VoteResponse<u64>> {
        self.target()?.vote(request).await.map_err(|error| Unreachable::new(&error).into())
    }
}

struct Node {
    raft: Raft<Types>,
    disk: Arc<PowerLoss>,
    machine: Machine,
}

#[derive(Default)]
struct Cluster {
    nodes: BTreeMap<u64, Node>,
    connected: Connected,
    /// The values whose writes have succeeded.
    committed: BTreeSet<String>,
    writes: u64,
}

impl Cluster {
    async fn start(&mut self, id: u64, disk: Arc<PowerLoss>, machine: Machine) {
        let config = Config {
            heartbeat_interval: 100,
            election_timeout_min: 300,
            election_timeout_max: 600,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(60),
            max_in_snapshot_log_to_keep: 5,
            ..Config::default()
        };
        let link = Link { connected: Arc::clone(&self.connected), from: id, to: id };
        let config = Arc::new(config.validate().unwrap());
        let raft = Raft::new(id, config, link, open(&disk).await, machine.clone()).await.unwrap();

        self.connected.lock().unwrap().insert(id, raft.clone());
        self.nodes.insert(id, Node { raft, disk, machine });
    }

    /// Cuts the power of all `ids` at once, and then restarts them.
    async fn cycle_power(&mut self, ids: &[u64], random: &mut fastrand::Rng) {
        for id in ids {
            let disk = &self.nodes[id].disk;
            disk.cut_at(disk.calls());
            self.connected.lock().unwrap().remove(id);
        }

        for id in ids {
            let node = self.nodes.remove(id).unwrap();
            node.raft.shutdown().await.unwrap();
            self.start(*id, after_power_loss(&node.disk, random), node.machine.restarted()).await;
        }
    }

    /// Writes `count` values to a node at once, and returns how many it commits `within` that time.
    async fn write(&mut self, id: u64, count: usize, within: Duration) -> usize {
        let mut writes = JoinSet::new();
        for _ in 0..count {
            self.writes += 1;
            let value = self.writes.to_string();
            let raft = self.nodes[&id].raft.clone();
            writes.spawn(async move {
                timeout(within, raft.client_write(value.clone())).await.ok()?.ok().map(|_| value)
            });
        }

        let committed = Vec::from_iter(writes.join_all().await.into_iter().flatten());
        let count = committed.len();
        self.committed.extend(committed);
        count
    }

    /// Returns a node that has just committed a value.
    async fn leader(&mut self) -> u64 {
        let search = async {
            for id in (0..3).cycle() {
                if self.write(id, 1, Duration::from_secs(1)).await == 1 {
                    return id;
                }
                sleep(Duration::from_millis(10)).await;
            }
            unreachable!("the search has no end");
        };
        timeout(PATIENCE, search).await.expect("a leader is elected")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_entries_survive_leaders_that_lose_power() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut cluster = Cluster::default();
    for id in 0..3 {
        cluster.start(id, Arc::default(), Machine::default()).await;
    }
    cluster.nodes[&0].raft.initialize(BTreeSet::from([0, 1, 2])).await.unwrap();

    for round in 0..9 {
        let leader = cluster.leader().await;
        cluster.write(leader, 20, Duration::from_secs(1)).await;

        if round % 3 == 1 {
            // These entries are never committed, so the node must truncate them after its restart.
            cluster.connected.lock().unwrap().remove(&leader);
            cluster.write(leader, 5, Duration::from_millis(100)).await;
            cluster.leader().await;
        } else {
            let disk = &cluster.nodes[&leader].disk;
            disk.cut_at(disk.calls() + random.u64(..60));
            cluster.write(leader, 30, Duration::from_secs(1)).await;
        }

        // Only a loss of all nodes shows an entry that was acknowledged before it was durable.
        let stopped = if round % 3 == 2 { vec![0, 1, 2] } else { vec![leader] };
        cluster.cycle_power(&stopped, &mut random).await;
    }

    let leader = cluster.leader().await;
    let values = cluster.nodes[&leader].machine.values();
    let lost = Vec::from_iter(cluster.committed.iter().filter(|value| !values.contains(value)));
    assert!(lost.is_empty() && cluster.committed.len() > 50, "{lost:?} of {}", cluster.committed.len());

    for node in cluster.nodes.values() {
        let catch_up = async {
            while node.machine.values().len() < values.len() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PATIENCE, catch_up).await.expect("each node catches up");
        assert_eq!(node.machine.values()[..values.len()], values);
    }
}
