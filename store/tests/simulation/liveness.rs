//! The progress phase: the load continues on a disk of limited speed and size, and cleanup must keep up.
//!
//! A seed has five stages: the load, an idle time, a lack of inodes, a full disk and a burst. A broken rule does not end it, so
//! one fault hides no other.

mod burst;
mod device;
mod full_disk;
mod inodes;
mod limits;
mod load;
mod plan;
mod subject;
mod watch;

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation::DESCRIPTOR_LIMIT;
use kseg_io_backends::internal::env::{Instant, simulation};
use parking_lot::Mutex;

use self::device::Device;
use self::load::Ledger;
use self::plan::{Api, LOAD_TIME, Plan};
use self::subject::{Failure, Subject};
use self::watch::Watch;
use crate::campaign::{for_each_seed, panic_message};
use crate::excuses::{Excuse, Excused, Tally};
use crate::run::{Rule, Violation};
use crate::sample::simulation_seeds;

/// The number of seeds if `KSEG_SWEEP` is a seed. A quick run takes three.
const SAMPLE: u64 = 24;

#[test]
fn a_store_keeps_up_with_its_load() {
    check_seeds(Api::Store);
}

#[test]
fn a_data_directory_keeps_up_with_its_load() {
    check_seeds(Api::Dir);
}

#[test]
fn a_lone_log_keeps_up_with_its_load() {
    check_seeds(Api::Log);
}

/// The state that all threads of one seed share.
struct Run {
    plan: Plan,
    device: Arc<Device>,
    /// One for each topic of the plan.
    ledgers: Vec<Mutex<Ledger>>,
    started: Instant,
    /// The first violation of each rule.
    violations: Mutex<Vec<Violation>>,
    excused: Excused,
}

fn check_seeds(api: Api) {
    let seeds = simulation_seeds(SAMPLE, SAMPLE);
    let is_single = seeds.end - seeds.start == 1;
    let failed = Mutex::new(Vec::new());
    let excuses = Mutex::new(Tally::new(Excuse::OF_PROGRESS));

    for_each_seed(seeds, &|seed| {
        let plan = Plan::new(api, seed);
        let long_work = plan.long_work.map(|work| format!(" with a long {work:?}")).unwrap_or_default();
        if is_single {
            println!("{plan:#?}");
        }

        let excused = Excused::default();
        let own_excused = excused.clone();
        let violations =
            catch_unwind(AssertUnwindSafe(|| simulation::run(seed, move || execute(plan, own_excused))))
                .unwrap_or_else(|panic| {
                    Vec::from_iter(Rule::NoPanicOrHang.broken(panic_message(&*panic)).err())
                });
        for Violation { rule, message, .. } in &violations {
            println!("seed {seed} violates {rule:?} in a {api:?}{long_work}: {message}");
        }

        excuses.lock().add(&excused);
        failed.lock().extend((!violations.is_empty()).then_some(seed));
        violations.is_empty()
    });

    print!("The progress phase of a {api:?}:\n{}", excuses.lock());

    let mut failed = failed.into_inner();
    failed.sort_unstable();
    assert_eq!(failed, [0_u64; 0], "these seeds failed; to repeat one: cargo xtask simulate --liveness SEED");
}

fn execute(plan: Plan, excused: Excused) -> Vec<Violation> {
    let run = Arc::new(Run {
        device: Device::new(&plan),
        ledgers: plan.topics.iter().map(|_| Mutex::default()).collect(),
        plan,
        started: Instant::now(),
        violations: Mutex::default(),
        excused,
    });

    let loaded = simulation::process(DESCRIPTOR_LIMIT, || run.load_and_idle());
    run.note(Rule::Errors, "open and close", loaded);
    run.note(Rule::Compaction, "compact after a lack of inodes", inodes::check(&run));
    run.note(Rule::FullDisk, "recover from a full disk", full_disk::check(&run));
    run.note(Rule::FullDisk, "recover from a burst", burst::check(&run.plan));

    for panic in simulation::take_panics() {
        run.violate(Rule::NoPanicOrHang, panic);
    }
    std::mem::take(&mut *run.violations.lock())
}

impl Run {
    fn load_and_idle(self: &Arc<Self>) -> Result<(), Failure> {
        let subject = Subject::open(&self.plan, self.device.backend(), &self.plan.topics)?;
        let end = LOAD_TIME + self.plan.idle_time();
        let threads = load::start(self, &subject, end);

        Watch::new(self).run_until(end);
        for thread in threads {
            thread.join().expect("a thread of the program panicked");
        }
        subject.close()
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep_until(&self, time: Duration) {
        env::sleep(time.saturating_sub(self.now()));
    }

    fn violate(&self, rule: Rule, message: impl Display) {
        let message = format!("at {:.1?}, {message}", self.now());

        let mut violations = self.violations.lock();
        if violations.iter().all(|earlier| earlier.rule != rule) {
            violations.push(Violation { rule, message, symptom: None });
        }
    }

    /// Returns the value of a call, or records its failure as a violation of `rule`.
    fn note<T>(&self, rule: Rule, work: &str, result: Result<T, Failure>) -> Option<T> {
        result.inspect_err(|error| self.violate(rule, format!("cannot {work}: {error}"))).ok()
    }
}
