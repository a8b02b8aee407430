//! The configuration and the steps that a seed selects.
//!
//! Each seed enables a random subset of these choices, so that rare combinations occur often.
//!
//! - Configuration: The appender of each backend, durability, codecs, compaction, retention, caps, no or a tiny journal, few descriptors,
//!   more than 64 partitions.
//! - Calls: Blocking and async calls from up to four threads, futures that are dropped after any poll, and runs of a few milliseconds.
//! - Consumers: Any subset of a topic's partitions, each start option, and commits with and without a transaction.
//! - Other processes: Read-only stores, `verify`, backups, and copies that go file by file. They run between the writer's backend calls, up
//!   to 100 times slower.
//! - Faults: Kills, power loss with torn writes, failed syncs, a full disk, no free descriptor, stalls, clock jumps, and changed or removed
//!   files. They strike at any backend call, also in a recovery or a repair.
//! - Full disk: A disk of a fixed size, a disk whose free space another process takes, or a copy-on-write disk. On the first, deletions and
//!   the store's reserve free space. Each is also combined with damage.
//! - File system: An ordinary one, or a container's image: renaming a folder fails with `EXDEV`, and segments are removed without a rename.

use std::time::Duration;

use fastrand::Rng;
use kseg_store::TopicConfig;

use crate::oracle::Settings;

pub(crate) const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

/// From this seed on, the store repairs itself and is damaged repeatedly.
pub(crate) const FIRST_UNATTENDED_SEED: u64 = 1_000_000_000;

/// The backends whose appenders the disk imitates. Small chunks put several writes in flight, and a small cache evicts.
const BACKENDS: [&str; 10] = [
    kseg_store::StoreBuilder::DEFAULT_BACKEND,
    kseg_store::StoreBuilder::DEFAULT_BACKEND,
    "std",
    "std,zeroed=auto,dirty=1m",
    "through",
    "mmap",
    "std+direct,chunk=4k,cache=16k",
    "uring,chunk=4k",
    "uring,inline=0,chunk=4k",
    "uring+direct,chunk=4k",
];

/// All that decides a run. Any subset of the steps is also a valid plan.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) config: Config,
    pub(crate) steps: Vec<Step>,
    /// Whether the history includes each backend call.
    pub(crate) is_traced: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Config {
    /// `through` is the plain appender with write-through commits.
    pub(crate) backend: &'static str,
    pub(crate) topics: Vec<TopicPlan>,
    /// Whether an idle topic takes the store above 64 partitions, where topics open on first use.
    pub(crate) is_wide: bool,
    /// Each open picks one.
    pub(crate) journal_sizes: [u64; 2],
    pub(crate) maintenance_interval: Duration,
    pub(crate) descriptor_limit: u64,
    pub(crate) record_size_max: usize,
    /// Whether futures and acknowledgements are dropped early.
    pub(crate) cancels: bool,
    /// Whether single backend calls can take seconds.
    pub(crate) stalls: bool,
    /// Whether the program never runs for long, also after the faults.
    pub(crate) has_short_runs: bool,
    pub(crate) operator: Operator,
    /// Whether the writer's disk behaves like a lower layer of overlayfs.
    pub(crate) is_in_image: bool,
}

/// The response to damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    /// A person closes the store and runs `kseg repair --write`.
    Repairs,
    /// The program always opens the store with `self_repair`, and can only restart.
    Absent,
}

/// The settings of a topic that stay the same during a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TopicPlan {
    pub(crate) name: &'static str,
    pub(crate) partitions: u32,
    pub(crate) is_compacted: bool,
    /// Whether records expire after a day.
    pub(crate) expires: bool,
    pub(crate) retention_bytes: Option<u64>,
    pub(crate) has_cap: bool,
    /// Whether a tiny index rolls the segments after about 10 kB.
    pub(crate) rolls_often: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) action: Action,
    /// Decides the arguments of the step, and the order of threads during it.
    pub(crate) seed: u64,
    /// Whether the next step starts before this one has ended.
    pub(crate) overlaps: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Call(Api),
    Tool(Tool),
    /// Schedules a fault for one of the next backend calls.
    Arm(Trouble),
    /// Ends the process, and schedules a fault for the recovery.
    Restart(Stop, Option<Trouble>),
    Wait,
    JumpClock,
    /// Ends a full disk and a lack of descriptors.
    Relieve,
    /// Stops all faults, and checks that the store makes progress.
    Settle,
}

/// A group of the store's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    Configure,
    DeleteTopic,
    Append,
    Transact,
    /// The guide's loop that copies records exactly once.
    Process,
    Consume,
    /// The guide's loop that deletes each record after reading it.
    Drain,
    Flush,
    SavePosition,
    DeletePosition,
    DeleteBefore,
    Maintain,
    Backup,
    Read,
    ReadEverything,
}

/// Another process that works on the store's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tool {
    Read,
    Verify,
    Backup,
    /// A copy that goes file by file, like `tar`.
    Copy,
    /// Such a copy, which is repeated into the same directory after the next close, like two runs of `rsync`.
    CopyTwice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    Kill,
    PowerLoss,
    FailedSync,
    FullDisk,
    NoDescriptors,
    Damage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Close,
    Kill,
    PowerLoss,
}

/// Random choices that `fastrand` lacks.
pub(crate) trait Choose {
    fn one_in(&mut self, count: u32) -> bool;
    fn pick<T: Clone>(&mut self, items: &[T]) -> T;
    /// Returns a number below `2^bits`, with small ones as likely as large ones.
    fn scaled(&mut self, bits: u32) -> u64;
}

impl Choose for Rng {
    fn one_in(&mut self, count: u32) -> bool {
        self.u32(..count) == 0
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.u32(..items.len() as u32) as usize].clone()
    }

    fn scaled(&mut self, bits: u32) -> u64 {
        let scale = self.u32(..=bits);
        self.u64(..1 << scale)
    }
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Plan {
        let rng = &mut Rng::with_seed(seed);
        let mut config = Config::new(rng);
        let mut actions = enabled_actions(rng, &config);
        if seed >= FIRST_UNATTENDED_SEED {
            config.operator = Operator::Absent;
            let restart = Action::Restart(rng.pick(&[Stop::Close, Stop::Kill]), Some(Trouble::Damage));
            let extra = [Action::Arm(Trouble::Damage), restart, Action::Settle];
            actions.extend(extra.repeat(actions.len().div_ceil(40)));
        } else if rng.one_in(5) {
            let crash = Action::Restart(rng.pick(&[Stop::Kill, Stop::PowerLoss]), Some(Trouble::Damage));
            actions.extend([crash, crash, Action::Settle].repeat(actions.len().div_ceil(50)));
        }
        if actions.contains(&Action::Arm(Trouble::Damage)) && rng.one_in(4) {
            actions.extend([Action::Arm(Trouble::FullDisk); 3]);
        }

        let overlap_percent = rng.pick(&[0, 20, 70]);
        let length = rng.pick(&[30, 60, 120]) / if config.is_wide { 2 } else { 1 };

        let mut steps = Vec::new();
        for _ in 0..length {
            let action = rng.pick(&actions);
            steps.push(Step { action, seed: rng.u64(..), overlaps: rng.u32(..100) < overlap_percent });
        }
        steps.push(Step { action: Action::Settle, seed: rng.u64(..), overlaps: false });
        Plan { seed, config, steps, is_traced: false }
    }
}

impl Config {
    fn new(rng: &mut Rng) -> Config {
        let mut names = ["events", "queue", "table"];
        rng.shuffle(&mut names);
        let count = rng.pick(&[1, 2, 3, 3]);

        Config {
            backend: rng.pick(&BACKENDS),
            topics: names[..count].iter().map(|name| TopicPlan::new(rng, name)).collect(),
            is_wide: rng.one_in(10),
            journal_sizes: [(); 2]
                .map(|()| rng.pick(&[0, 64 << 10, 64 << 10, 128 << 20, 128 << 20, 128 << 20])),
            maintenance_interval: Duration::from_secs(rng.pick(&[1, 10, 10])),
            descriptor_limit: rng.pick(&[8, 64, 1024]),
            record_size_max: rng.pick(&[50, 1500, 1500, 1500, 8000, 8000, 8000, 120_000]),
            cancels: rng.one_in(4),
            stalls: rng.one_in(3),
            has_short_runs: rng.one_in(16),
            operator: rng.pick(&[Operator::Repairs, Operator::Repairs, Operator::Absent]),
            is_in_image: rng.one_in(4),
        }
    }

    pub(crate) fn queues_writes(&self) -> bool {
        self.backend.contains("chunk")
    }
}

impl TopicPlan {
    fn new(rng: &mut Rng, name: &'static str) -> TopicPlan {
        let is_compacted = name == "table";
        let odds_of_limits = if is_compacted { 8 } else { 3 };

        TopicPlan {
            name,
            partitions: rng.pick(&[1, 1, 2, 3]),
            is_compacted,
            expires: rng.one_in(odds_of_limits),
            retention_bytes: rng.one_in(odds_of_limits).then(|| rng.pick(&[4000, 50_000])),
            has_cap: name == "queue" && rng.bool(),
            rolls_often: !rng.one_in(4),
        }
    }

    pub(crate) fn config(&self, Settings { durability, cap }: Settings) -> TopicConfig {
        let mut config = TopicConfig::new().partitions(self.partitions).compacted(self.is_compacted);
        config = config.durability(durability).max_bytes(cap.unwrap_or(u64::MAX));
        if self.expires {
            config = config.retention(DAY);
        }
        if let Some(bytes) = self.retention_bytes {
            config = config.retention_bytes(bytes);
        }
        if self.rolls_often {
            config = config.set("segment.index.bytes", 48).set("index.interval.bytes", 1000);
        }
        config
    }

    pub(crate) fn allows_deletion(&self) -> bool {
        !self.is_compacted || self.expires || self.retention_bytes.is_some()
    }
}

/// Returns a random subset of the actions, each repeated by its weight. In a subset, rare actions meet more often.
fn enabled_actions(rng: &mut Rng, config: &Config) -> Vec<Action> {
    let mut actions = vec![Action::Call(Api::Append); 24];
    let mut offer = |rng: &mut Rng, action, percent, weight: usize| {
        let is_enabled = rng.u32(..100) < percent;
        if is_enabled {
            actions.extend(vec![action; weight * rng.pick(&[1, 1, 3])]);
        }
        is_enabled
    };

    for (api, percent, weight) in [
        (Api::Configure, 60, 3),
        (Api::DeleteTopic, 30, 2),
        (Api::Transact, 60, 8),
        (Api::Process, 40, 3),
        (Api::Consume, 40, 3),
        (Api::Drain, 30, 2),
        (Api::Flush, 60, 3),
        (Api::SavePosition, 60, 5),
        (Api::DeletePosition, 40, 2),
        (Api::DeleteBefore, 50, 4),
        (Api::Maintain, 60, 3),
        (Api::Backup, 25, 2),
        (Api::Read, 70, 5),
        (Api::ReadEverything, 60, 2),
    ] {
        offer(rng, Action::Call(api), percent, weight);
    }
    for (tool, percent) in
        [(Tool::Read, 35), (Tool::Verify, 25), (Tool::Backup, 15), (Tool::Copy, 8), (Tool::CopyTwice, 5)]
    {
        offer(rng, Action::Tool(tool), percent, 2);
    }

    for (trouble, percent) in [
        (Trouble::Kill, 40),
        (Trouble::PowerLoss, 50),
        (Trouble::FailedSync, 25),
        (Trouble::FullDisk, 25),
        (Trouble::NoDescriptors, 25),
        (Trouble::Damage, 25),
    ] {
        if offer(rng, Action::Arm(trouble), percent, 2) {
            let stop = rng.pick(&[Stop::Close, Stop::Kill, Stop::PowerLoss]);
            offer(rng, Action::Restart(stop, Some(trouble)), 60, 1);
        }
    }
    offer(rng, Action::Restart(Stop::Close, None), 70, if config.has_short_runs { 6 } else { 1 });
    offer(rng, Action::Restart(Stop::Kill, None), 30, 1);
    offer(rng, Action::Restart(Stop::PowerLoss, None), 30, 1);

    offer(rng, Action::Wait, if config.has_short_runs { 0 } else { 80 }, 5);
    offer(rng, Action::JumpClock, 20, 1);
    offer(rng, Action::Relieve, 80, 3);
    offer(rng, Action::Settle, 15, 1);
    actions
}
