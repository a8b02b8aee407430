//! A simulation of a `Log` with the cleaner, through their public API alone. `docs/simulation.md` describes it.
//!
//! Each seed has several lives of a process. In each, two threads make random calls until a fault or a random end.
//!
//! Each time its simulated process ends, the driver flips a bit in a copy of the files, and checks that a repair loses only the damaged
//! batch. It also damages or removes a file in such a copy, and requires all synced records or an error. After a power loss, it
//! opens another copy on a disk that fills up. Finally, it copies a closed state over the files of another moment.

mod calls;
mod full_disk;
mod losses;
mod model;
mod moments;
mod reopening;
mod repairs;
mod replicas;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_cleaner::{Manager, ManagerOptions};
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::{Mutex, simulation};
use kseg_io_backends::{Backend, Faulty, Loss, PowerLoss};
use kseg_log::runtime::SystemClock;
use kseg_log::{Log, LogConfig, LogDir, LogDirOptions, OpenOptions, TopicPartition};

use self::calls::{Caller, Stale};
use self::losses::Excuse;
use self::model::Model;
use self::moments::Moments;
use crate::sample::simulation_seeds;

const LIVES: u32 = 4;
const CALLS: u64 = 60;
const BACKENDS: [&str; 6] = ["std", "default", "mmap", "uring", "std+direct", "uring+direct"];
const CONFIG: [(&str, &str); 5] = [
    ("cleanup.policy", "compact,delete"),
    ("retention.ms", "-1"),
    ("delete.retention.ms", "0"),
    ("min.cleanable.dirty.ratio", "0"),
    ("segment.index.bytes", "1024"),
];

/// The handles of one process.
struct Life {
    log: Arc<Log>,
    dir: Option<LogDir>,
    manager: Arc<Manager>,
    kind: Kind,
}

/// The way in which a seed opens its log.
#[derive(Clone, Copy, Debug)]
struct Kind {
    has_dir: bool,
    is_replica: bool,
}

fn below(limit: u64) -> u64 {
    env::random() % limit
}

#[test]
fn random_calls_on_a_compacted_log_lose_and_revive_nothing() {
    run_seeds(16, || Kind { has_dir: below(2) == 0, is_replica: true });
}

#[test]
fn a_standalone_log_has_all_synced_records_or_fails() {
    run_seeds(6, || Kind { has_dir: false, is_replica: false });
}

#[test]
fn a_directory_without_replicas_has_all_synced_records_or_fails() {
    run_seeds(6, || Kind { has_dir: true, is_replica: false });
}

fn run_seeds(sample: u64, kind: fn() -> Kind) {
    let mut failed = Vec::new();
    let mut excused: BTreeMap<Excuse, Vec<u64>> = BTreeMap::new();
    for seed in simulation_seeds(sample, 2000) {
        match std::panic::catch_unwind(|| simulation::run(seed, move || run(seed, kind()))) {
            Ok(needed) => needed.into_iter().for_each(|excuse| excused.entry(excuse).or_default().push(seed)),
            Err(_) => failed.push(seed),
        }
    }

    for (excuse, seeds) in excused {
        // The harness would hide the output of a test that passes.
        let _ =
            writeln!(std::io::stderr(), "{} seeds have needed the excuse {excuse:?}: {seeds:?}", seeds.len());
    }
    assert_eq!(failed, [0_u64; 0], "these seeds failed");
}

/// Returns the excuses that the seed has needed.
fn run(seed: u64, kind: Kind) -> BTreeSet<Excuse> {
    let spec = BACKENDS[below(BACKENDS.len() as u64) as usize];
    println!("seed {seed}: {spec}, {kind:?}");

    let mut disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), seed));
    let model = Arc::new(Mutex::new(Model::default()));
    let stale = Arc::new(Mutex::new(Stale::default()));
    let mut excuses = BTreeSet::new();
    let mut moments = Moments::default();
    for _ in 0..LIVES {
        let life = Life::open(&disk, kind);
        model.lock().check_reopened(&life.log);

        let has_fault = plan_fault(&disk);
        let life = Arc::new(life);
        let threads = ["first", "second"].map(|name| {
            let mut caller = Caller::new(life.clone(), model.clone(), stale.clone());
            env::spawn(name, move || (0..below(CALLS)).for_each(|_| caller.call())).unwrap()
        });
        threads.into_iter().for_each(|thread| thread.join().unwrap());

        let acknowledged = model.lock().durable();
        life.end(&mut model.lock(), has_fault);
        let start = life.log.log_start_offset();
        drop(life);
        repairs::check(&disk, kind);
        if !kind.is_replica {
            moments.check(&disk, kind);

            // A fault can fail a sync after its records have become durable, and before it has recorded that.
            let end = if has_fault { acknowledged } else { model.lock().durable() };
            excuses.extend(losses::check(&disk, kind, start.min(end)..end));
        }

        if has_fault || below(2) == 0 {
            println!("power loss");
            disk.cut_at(0);
            disk = Arc::new(disk.after(if below(3) == 0 {
                Loss::Everything
            } else {
                Loss::Random(env::random())
            }));
            full_disk::check(&disk, kind);
        }
    }
    model.lock().check_reopened(&Life::open(&disk, kind).log);
    excuses
}

/// Schedules a fault in every second life, and returns whether it has.
fn plan_fault(disk: &PowerLoss) -> bool {
    let call = disk.calls() + below(600);
    let choice = below(6);
    match choice {
        0 => disk.cut_at(call),
        1 => disk.fill_at(call),
        2 => disk.fail_sync(1 + below(60)),
        _ => return false,
    }
    println!("fault {choice}");
    true
}

impl Life {
    fn open(disk: &Arc<PowerLoss>, kind: Kind) -> Life {
        Life::try_open(disk, kind).expect("a crash or a full disk alone fails no open")
    }

    fn try_open(disk: &Arc<PowerLoss>, kind: Kind) -> kseg_log::Result<Life> {
        let is_traced = std::env::var_os("KSEG_TRACE").is_some();
        let backend: Arc<dyn Backend> = Arc::new(Faulty::with_rule(disk.clone(), move |call, path, _| {
            env::sleep(Duration::from_micros(below(200)));
            if is_traced {
                println!("    {call:?} {}", path.display());
            }
            None
        }));
        let root = Path::new("/data");
        let config = LogConfig::from_pairs(CONFIG).unwrap();
        let manager =
            Manager::new(ManagerOptions::default(), backend.clone(), Arc::new(SystemClock)).unwrap();

        if !kind.has_dir {
            let open = if kind.is_replica { Log::open_replica } else { Log::open_unreplicated };
            let log = Arc::new(open(root.join("t-0"), OpenOptions { config, ..OpenOptions::new(backend) })?);
            manager.add(root, log.clone()).unwrap();
            return Ok(Life { log, dir: None, manager, kind });
        }

        let open = if kind.is_replica { LogDir::open_replica } else { LogDir::open_unreplicated };
        let dir = open(root, LogDirOptions { config, ..LogDirOptions::new(backend) })?;
        if !kind.is_replica && dir.topics()?.is_empty() {
            // The journal takes only the records of a topic with an id.
            dir.create_topic("t", 1, CONFIG)?;
        }
        dir.set_compaction(Some(manager.clone()));
        let log = dir.get_or_create(&TopicPartition::new("t", 0), None)?;
        Ok(Life { log, dir: Some(dir), manager, kind })
    }

    /// Closes the log, abandons it or leaves it to be dropped.
    fn end(&self, model: &mut Model, has_fault: bool) {
        if !model.is_stopped {
            model.check_open(&self.log, has_fault);
        }

        let choice = below(3);
        println!("end {choice}");
        match choice {
            0 => _ = self.close(),
            1 => self.log.abandon(),
            _ => {}
        }
        model.note_durable(self.log.durable_offset());
    }

    /// Returns whether the close has reported success.
    fn close(&self) -> bool {
        match &self.dir {
            Some(dir) => dir.shutdown().is_ok_and(|report| report.clean),
            None => self.log.close().is_ok(),
        }
    }
}
