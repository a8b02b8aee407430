//! A machine with its disk and faults, and the process that runs on it.

use std::fmt::{self, Debug, Display};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use kseg_cleaner::{Manager, ManagerOptions};
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::Mutex;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_log::config::BrokerConfig;
use kseg_log::runtime::{Scheduler, SystemClock, Task};
use kseg_log::{Log, LogConfig, LogDir, LogDirOptions};

use super::expected::{Causes, Expected};
use super::history::History;
use crate::simulation::{BACKENDS, below};

const ROOT: &str = "/data";
pub(super) const SEGMENT_BYTES: usize = 2048;

/// The choices of a seed.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) is_replicated: bool,
    pub(super) compacts: bool,
    pub(super) deletes: bool,
    config: Vec<(&'static str, String)>,
}

/// What outlasts a process.
pub(super) struct Machine {
    name: &'static str,
    setup: Setup,
    disk: Arc<PowerLoss>,
    history: History,
    promised: Promised,
    /// The log end when the last process stopped. Recovery can put it within a batch that the history lacks.
    last_end: Offset,
    has_lost_index: bool,
    /// The producer snapshots that were lost since the last process, with their contents.
    lost_snapshots: Vec<(PathBuf, Vec<u8>)>,
    causes: SharedCauses,
}

/// The lock is no step of the simulation.
type SharedCauses = Arc<std::sync::Mutex<Causes>>;

/// The least that an open must find.
#[derive(Clone, Default)]
pub(super) struct Promised {
    pub(super) end: Offset,
    pub(super) start: Offset,
    /// The history if an interrupted restart at its end has taken effect.
    pub(super) restarted: Option<History>,
}

pub(super) struct Node {
    pub(super) name: &'static str,
    pub(super) setup: Setup,
    pub(super) dir: LogDir,
    pub(super) log: Arc<Log>,
    pub(super) manager: Arc<Manager>,
    pub(super) scheduler: Arc<Busy>,
    /// Held during every call that adds or removes batches.
    pub(super) history: Mutex<History>,
    pub(super) promised: Mutex<Promised>,
    /// Whether a transaction index has ever lost entries.
    pub(super) has_lost_index: bool,
    causes: SharedCauses,
    disk: Arc<PowerLoss>,
    process: Arc<Process>,
    fault: Mutex<Option<Planned>>,
    /// Whether a change has failed with an unknown outcome.
    is_down: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Planned {
    PowerLoss,
    Kill,
    FullDisk,
    FailedSync,
}

/// The number of backend calls that a process makes before it is killed.
struct Process(AtomicI64);

/// A scheduler that runs nothing until it is asked to.
#[derive(Default)]
pub(super) struct Busy(Mutex<Vec<Task>>);

impl Setup {
    pub(super) fn random() -> Setup {
        let (compacts, deletes) = [(false, true), (true, false), (true, true)][below(3) as usize];
        let policy = if compacts { "compact,delete" } else { "delete" };
        let retention_bytes = if deletes && below(2) == 0 { "3000" } else { "-1" };
        let config = vec![
            ("cleanup.policy", policy.to_owned()),
            ("retention.ms", "-1".to_owned()),
            ("retention.bytes", retention_bytes.to_owned()),
            ("delete.retention.ms", "0".to_owned()),
            ("min.cleanable.dirty.ratio", "0".to_owned()),
            ("internal.segment.bytes", SEGMENT_BYTES.to_string()),
            ("segment.index.bytes", "1024".to_owned()),
            ("index.interval.bytes", ["100", "4096"][below(2) as usize].to_owned()),
            ("file.delete.delay.ms", ["0", "60000"][below(2) as usize].to_owned()),
        ];

        let setup = Setup { is_replicated: below(3) > 0, compacts, deletes, config };
        note!("{setup:?}");
        setup
    }

    fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.config.iter().map(|(key, value)| (*key, value.as_str()))
    }
}

impl Machine {
    pub(super) fn new(name: &'static str, setup: Setup) -> Machine {
        let spec = BACKENDS[below(BACKENDS.len() as u64) as usize];
        note!("{name} uses {spec}");
        let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), env::random()));
        Machine {
            name,
            setup,
            disk,
            history: History::default(),
            promised: Promised::default(),
            last_end: Offset::ZERO,
            has_lost_index: false,
            lost_snapshots: Vec::new(),
            causes: Arc::default(),
        }
    }

    /// Starts a process, and fits the history to the log that it finds.
    pub(super) fn start(mut self) -> Arc<Node> {
        let process = Process::with_calls(i64::MAX);
        let scheduler = Arc::new(Busy::default());
        let backend = self.backend(&process);
        let opened = match self.open(backend.clone(), &scheduler) {
            // A single node has no other record of the producers in deleted segments.
            Err(kseg_log::Error::Lost { .. })
                if !self.setup.is_replicated && !self.lost_snapshots.is_empty() =>
            {
                self.restore_snapshots();
                self.open(backend.clone(), &scheduler)
            }
            opened => opened,
        };
        require!(
            opened.is_ok(),
            NoErrorWithoutFault,
            "{} does not open: {}",
            self.name,
            opened.as_ref().unwrap_err()
        );
        let (dir, log) = opened.unwrap();
        self.fit_history(&log);

        let manager = Manager::new(ManagerOptions::default(), backend, Arc::new(SystemClock)).unwrap();
        dir.set_compaction(Some(manager.clone()));

        let Machine { name, setup, disk, history, promised, has_lost_index, causes, .. } = self;
        let (history, promised) = (Mutex::new(history), Mutex::new(promised));
        let (fault, is_down) = (Mutex::new(None), AtomicBool::new(false));
        Arc::new(Node {
            name,
            setup,
            dir,
            log,
            manager,
            scheduler,
            history,
            promised,
            has_lost_index,
            causes,
            disk,
            process,
            fault,
            is_down,
        })
    }

    fn backend(&self, process: &Arc<Process>) -> Arc<dyn Backend> {
        let (name, process, causes) = (self.name, process.clone(), self.causes.clone());
        let is_traced = std::env::var_os("KSEG_TRACE").is_some();
        Arc::new(Faulty::with_rule(self.disk.clone(), move |call, path, _| {
            env::sleep(Duration::from_micros(below(200)));
            let is_dead = process.0.fetch_sub(1, SeqCst) <= 0;
            if !is_dead {
                causes.lock().unwrap().note_call(call, path);
            }
            if is_traced && !is_dead {
                note!("    {name}: {call:?} {}", path.display());
            }
            // An error would make the disk drop the cached pages, which a kill does not.
            is_dead.then(|| if call == Call::Flush { Fault::on_any().lost() } else { Fault::on_any() })
        }))
    }

    fn open(&self, backend: Arc<dyn Backend>, scheduler: &Arc<Busy>) -> kseg_log::Result<(LogDir, Arc<Log>)> {
        if !self.setup.is_replicated {
            let dir = LogDir::open_unreplicated(
                Path::new(ROOT),
                LogDirOptions {
                    verify_transactions: false,
                    ..LogDirOptions::new(backend).for_broker(&BrokerConfig::default())
                },
            )?;
            if dir.topic("t")?.is_none() {
                dir.create_topic("t", 1, self.setup.pairs())?;
            }
            let log = dir.get_or_create(&partition(), None)?;
            return Ok((dir, log));
        }

        let mut options = LogDirOptions::new(backend);
        if below(2) == 0 {
            note!("{} has a busy scheduler", self.name);
            options.scheduler = scheduler.clone();
        }
        let dir = LogDir::open_replica(Path::new(ROOT), options)?;
        let config = LogConfig::from_pairs(self.setup.pairs())?;
        let log = dir.create_partition(&partition(), Uuid::from_bytes([7; 16]), Some(config))?;
        Ok((dir, log))
    }

    fn fit_history(&mut self, log: &Log) {
        let (name, start, end) = (self.name, log.log_start_offset(), log.log_end_offset());
        note!("{name} opens with {start}..{end}, committed up to {}", log.high_watermark());

        let restarted = self.promised.restarted.take();
        if let Some(restarted) = restarted.filter(|history| start == end && end == history.end()) {
            self.history = restarted;
            self.promised = Promised::default();
        }
        let Promised { start: start_min, end: end_min, .. } = self.promised;
        require!(end >= end_min, Durable, "{name} ends at {end}, but was durable up to {end_min}");
        require!(start >= start_min, Durable, "{name} starts at {start}, but had deleted up to {start_min}");
        let end_max = self.history.end().max(self.last_end);
        require!(end <= end_max, Batches, "{name} ends at {end}, after its last append");

        self.history.truncate(end);
        // The log start can be stored before the records below it, which are then lost.
        if start == end && end > end_min {
            self.history.untrack();
        }
    }

    fn lose_power(&mut self) {
        note!("{} loses power", self.name);
        self.causes.lock().unwrap().note_power_loss();
        self.disk.cut_at(0);
        let loss = if below(3) == 0 { Loss::Everything } else { Loss::Random(env::random()) };
        self.disk = Arc::new(self.disk.after(loss));
    }

    /// Starts a process that is killed, probably while it opens the log.
    fn interrupt_open(&self) {
        note!("{} is killed during an open", self.name);
        let process = Process::with_calls(below(150) as i64);
        let opened = self.open(self.backend(&process), &Arc::default());
        process.kill();
        opened.inspect(|(_, log)| log.abandon()).ok();
    }

    /// Follows the advice of an open that has refused the loss of a snapshot.
    fn restore_snapshots(&mut self) {
        for (path, bytes) in self.lost_snapshots.drain(..) {
            note!("{} gets {} back", self.name, path.display());
            self.disk.names().write(&path, &bytes, true).unwrap();
        }
    }

    /// Removes or shortens one side file, or removes all of its kind.
    fn lose_side_files(&mut self) {
        let kind = [".txnindex", ".txnindex", ".snapshot", "leader-epoch-checkpoint"][below(4) as usize];
        let is_epochs = !kind.starts_with('.');

        let (names, folder) = (self.disk.names(), Path::new(ROOT).join(partition().to_string()));
        let paths = names.list_names(&folder).unwrap().into_iter().map(|entry| folder.join(entry.name));
        let loses_all = below(2) == 0;
        for path in
            paths.filter(|path| path.to_str().unwrap().ends_with(kind) && (loses_all || below(2) == 0))
        {
            let bytes = names.read(&path, u64::MAX).unwrap().unwrap();
            let len = (!is_epochs && below(2) == 0).then(|| below(bytes.len() as u64 + 1) as usize);
            note!("{} loses {} after {len:?} bytes", self.name, path.display());
            match len {
                Some(len) => names.write(&path, &bytes[..len], true).unwrap(),
                None => assert!(names.remove(&path).unwrap()),
            }
            if kind == ".snapshot" {
                self.lost_snapshots.push((path, bytes.to_vec()));
            }
        }

        self.has_lost_index |= kind == ".txnindex";
        if kind == ".snapshot" {
            self.history.untrack();
        }
    }
}

impl Node {
    /// Schedules a fault in two of three terms.
    pub(super) fn plan_fault(&self) {
        let calls = below(400);
        let fault = match below(6) {
            0 => Planned::PowerLoss,
            1 => Planned::Kill,
            2 => Planned::FullDisk,
            3 => Planned::FailedSync,
            _ => return,
        };
        note!("{} will meet {fault:?}", self.name);

        *self.fault.lock() = Some(fault);
        match fault {
            Planned::PowerLoss => self.disk.cut_at(self.disk.calls() + calls),
            Planned::Kill => self.process.0.store(3 * calls as i64, SeqCst),
            Planned::FullDisk => self.disk.fill_at(self.disk.calls() + calls / 2),
            Planned::FailedSync => self.disk.fail_sync(1 + calls / 8),
        }
    }

    /// Returns the known failure whose cause this machine has met. A node without replicas has none.
    pub(super) fn expected_failure(&self) -> Option<Expected> {
        self.causes.lock().unwrap().found.filter(|_| self.setup.is_replicated)
    }

    pub(super) fn has_fault(&self) -> bool {
        self.fault.lock().is_some()
    }

    pub(super) fn has_full_disk(&self) -> bool {
        *self.fault.lock() == Some(Planned::FullDisk)
    }

    /// Makes a full disk accept writes for a while.
    pub(super) fn free_space(&self) {
        if self.has_full_disk() {
            self.disk.fill_at(self.disk.calls() + below(100));
        }
    }

    /// Returns an offset that the log end cannot fall below. Deleted records need not be durable, and a crash can undo a deletion.
    pub(super) fn durable_end(&self) -> Offset {
        let durable = self.log.durable_offset();
        if durable > self.log.log_start_offset() && !self.process.is_killed() {
            durable
        } else {
            Offset::ZERO
        }
    }

    pub(super) fn is_killed(&self) -> bool {
        self.process.is_killed()
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(SeqCst)
    }

    /// Stops all changes to the batches until the restart.
    pub(super) fn set_down(&self) {
        self.is_down.store(true, SeqCst);
    }

    /// Notes the result of a call, which may fail only because of a fault. A killed process has no result.
    pub(super) fn expect<T, E: Display>(&self, call: impl Display, result: Result<T, E>) -> Option<T> {
        match &result {
            Ok(_) => note!("{}: {call}", self.name),
            Err(error) => {
                note!("{}: {call} fails: {error}", self.name);
                require!(self.has_fault(), NoErrorWithoutFault, "{}: {call}: {error}", self.name);
            }
        }
        result.ok().filter(|_| !self.process.is_killed())
    }

    /// Ends the process in a random way, and starts a new one.
    pub(super) fn restart(self) -> Arc<Node> {
        let must_lose_power = matches!(*self.fault.lock(), Some(Planned::PowerLoss | Planned::FailedSync));
        let mut machine = self.stop();

        if must_lose_power || below(2) == 0 {
            machine.lose_power();
        }
        machine.disk.fill_at(u64::MAX);
        if below(4) == 0 {
            machine.interrupt_open();
            if below(2) == 0 {
                machine.lose_power();
            }
        }
        if below(4) == 0 {
            machine.lose_side_files();
        }
        machine.start()
    }

    fn stop(self) -> Machine {
        let end = self.log.log_end_offset();
        let is_clean =
            below(2) == 0 && self.expect("shutdown", self.dir.shutdown()).is_some_and(|report| report.clean);
        let durable_end = if is_clean { end } else { self.durable_end() };
        self.process.kill();
        self.log.abandon();

        let (mut history, mut promised) = (self.history.lock().clone(), self.promised.lock().clone());
        if !self.is_down() {
            promised.end = promised.end.max(durable_end);
        }
        // A full disk has no room for the snapshot that outlasts the batches.
        if self.has_full_disk() {
            history.untrack();
        }
        let (name, setup, disk) = (self.name, self.setup.clone(), self.disk.clone());
        Machine {
            name,
            setup,
            disk,
            history,
            promised,
            last_end: end,
            has_lost_index: self.has_lost_index,
            lost_snapshots: Vec::new(),
            causes: self.causes.clone(),
        }
    }
}

impl Process {
    fn with_calls(calls: i64) -> Arc<Process> {
        Arc::new(Process(AtomicI64::new(calls)))
    }

    fn is_killed(&self) -> bool {
        self.0.load(SeqCst) < 0
    }

    fn kill(&self) {
        self.0.store(0, SeqCst);
    }
}

impl Busy {
    pub(super) fn run_tasks(&self) {
        let tasks = std::mem::take(&mut *self.0.lock());
        tasks.into_iter().for_each(|task| task());
    }
}

impl Scheduler for Busy {
    fn schedule(&self, _name: &'static str, delay_ms: u64, task: Task) {
        // A term is shorter than any delay.
        if delay_ms == 0 {
            self.0.lock().push(task);
        }
    }
}

impl Debug for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Busy")
    }
}

pub(super) fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}
