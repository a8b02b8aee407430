//! A simulated machine on which an application can test its own recovery. Needs the `testing` feature.
//!
//! The real store runs on a disk in memory, with simulated clocks and threads. One seed decides the order of its
//! background work, the point of each power cut and the unsynced writes that survive, so a failure repeats exactly.
//!
//! ```
//! use kseg_store::{Record, testing::simulate};
//!
//! simulate(0..10, |machine| {
//!     let mut acknowledged = 0;
//!     machine.cut_power_during(|| {
//!         let events = machine.open()?.topic("events")?;
//!         for _ in 0..20 {
//!             events.append(Record::new("event"))?.wait()?;
//!             acknowledged += 1;
//!         }
//!         Ok(())
//!     })?;
//!
//!     let events = machine.open()?.topic("events")?;
//!     assert!(events.read_all()?.count() >= acknowledged);
//!     Ok(())
//! });
//! ```
//!
//! A simulated store works only inside its test. Use [`Machine::block_on`] and [`Machine::advance`] in place of another
//! executor, other threads and sleeps.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Faulty, Loss, PowerLoss};

use crate::{Backend, Result, Store, StoreBuilder};

/// The longest time that a call of the disk takes.
const LATENCY_MAX_MICROS: u64 = 100;
/// The longest step of the clocks, which keeps them far from an overflow.
const ADVANCE_MAX: Duration = Duration::from_secs(10_000 * 31_557_600);

/// The result of a test or of a part of it.
pub type TestResult = std::result::Result<(), Box<dyn std::error::Error>>;

/// Runs `test` on a new machine for each seed.
///
/// For each seed, `test` runs once, and once more for each call of [`Machine::cut_power_during`]. One run lets that
/// call's work finish and counts its writes, and the next cuts the power among them. Keep all of a test's state inside
/// the closure.
///
/// # Panics
/// Panics with the seed if `test` returns an error, panics or deadlocks. Also panics if there is no seed.
#[track_caller]
pub fn simulate(
    seeds: impl IntoIterator<Item = u64>,
    test: impl Fn(&Machine) -> TestResult + Send + Sync + 'static,
) {
    let test: Arc<Test> = Arc::new(test);
    let mut seeds = seeds.into_iter().peekable();
    assert!(seeds.peek().is_some(), "there is no seed to simulate");

    for seed in seeds {
        if let Err(message) = run_seed(seed, &test) {
            panic!("seed {seed} failed: {message}\nTo repeat it, call `simulate([{seed}], ...)`.");
        }
    }
}

type Test = dyn Fn(&Machine) -> TestResult + Send + Sync;

/// Repeats `test`, and interrupts one more piece of work each time.
///
/// A power cut hides the result of its work, so each piece first runs to its end from the same state.
fn run_seed(seed: u64, test: &Arc<Test>) -> Result<(), String> {
    let mut known_lengths = Vec::new();
    loop {
        let lengths = run(seed, test, known_lengths.clone())?;
        let Some(&next) = lengths.get(known_lengths.len()) else { return Ok(()) };
        known_lengths.push(next);
    }
}

/// Runs `test` once, and returns the number of writes in each piece of work that ended with a power cut.
fn run(seed: u64, test: &Arc<Test>, known_lengths: Vec<u64>) -> Result<Vec<u64>, String> {
    let test = Arc::clone(test);
    let main = move || {
        let spec = StoreBuilder::DEFAULT_BACKEND.parse().expect("the default backend is valid");
        let disk = RefCell::new(Arc::new(PowerLoss::imitating(spec, seed)));
        let machine = Machine { seed, disk, known_lengths, lengths: RefCell::default() };

        test(&machine).map_err(|error| error.to_string())?;
        simulation::background_panic().map_or(Ok(machine.lengths.take()), Err)
    };

    catch_unwind(AssertUnwindSafe(|| simulation::run(seed, main))).unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        Err(message.unwrap_or("the test panicked").to_owned())
    })
}

/// A simulated machine with a disk, a clock and a power supply. [`simulate`] creates it.
#[derive(Debug)]
pub struct Machine {
    seed: u64,
    /// Replaced at each power cut, so that the handles of earlier stores cannot reach it.
    disk: RefCell<Arc<PowerLoss>>,
    /// The full lengths of the pieces of work that this run interrupts. Later pieces run to their end.
    known_lengths: Vec<u64>,
    /// The number of writes in each call of `cut_power_during`.
    lengths: RefCell<Vec<u64>>,
}

impl Machine {
    /// The directory of the store that [`open`](Self::open) returns.
    pub const PATH: &str = "/data";

    /// Returns the seed of this run, from which a test can derive its own random input.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Creates or opens the store at [`PATH`](Self::PATH) with default options.
    ///
    /// # Errors
    /// The same as [`StoreBuilder::open`]. It also fails while the power is off.
    pub fn open(&self) -> Result<Store> {
        self.builder().open(Self::PATH)
    }

    /// Returns a builder for stores on this machine's disk. It works until the next power cut.
    pub fn builder(&self) -> StoreBuilder {
        Store::builder().custom_backend(self.backend())
    }

    /// Returns this machine's disk. It works until the next power cut.
    pub fn backend(&self) -> Arc<dyn Backend> {
        Arc::new(Faulty::with_rule(self.disk(), |_, _, _| {
            assert!(env::is_simulated(), "a simulated store works only on the thread of its test");
            env::sleep(Duration::from_micros(env::random() % LATENCY_MAX_MICROS));
            None
        }))
    }

    /// Returns the wall-clock time, which is also the default timestamp of a record.
    pub fn now(&self) -> SystemTime {
        env::now()
    }

    /// Lets `time` pass without waiting for it. Open stores run their syncs, retention and compaction meanwhile.
    ///
    /// All but the last two minutes pass in one jump, as on a machine that was suspended.
    ///
    /// # Panics
    /// Panics if `time` exceeds 10,000 years.
    pub fn advance(&self, time: Duration) {
        assert!(time <= ADVANCE_MAX, "cannot advance the clock by {time:?}: the limit is 10,000 years");
        simulation::advance(time);
    }

    /// Sets the wall clock, also backwards. No time passes for timers.
    pub fn set_clock(&self, time: SystemTime) {
        simulation::set_wall_clock(time);
    }

    /// Runs a future of the store to its end. To run several at once, join them.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        simulation::block_on(future)
    }

    /// Cuts the power now, and restores it. Any unsynced write may be lost or torn.
    ///
    /// Stores that were open can no longer reach the disk. Open them again.
    pub fn cut_power(&self) {
        let disk = self.disk();
        disk.cut_at(0);

        let loss = match env::random() % 4 {
            0 => Loss::Everything,
            _ => Loss::Random(env::random()),
        };
        self.disk.replace(Arc::new(disk.after(loss)));
    }

    /// Runs `work`, and cuts the power before a write or sync that the seed chooses, or else at the end.
    ///
    /// From that point, calls that need the disk fail, and `work` should return. Its error or panic is then ignored. The
    /// power is back when this call returns, as after [`cut_power`](Self::cut_power).
    ///
    /// # Errors
    /// Returns the error of `work` if the power was still on.
    ///
    /// # Panics
    /// Panics if `work` cuts the power itself, or panics while the power is on.
    pub fn cut_power_during(&self, work: impl FnOnce() -> TestResult) -> TestResult {
        let disk = self.disk();
        let first_call = disk.calls();
        let index = self.lengths.borrow().len();

        // Every run draws this number, so that the runs are identical up to the cut.
        let choice = env::random();
        if let Some(length) = self.known_lengths.get(index) {
            disk.cut_at(first_call + choice % (length + 1));
        }

        let result = catch_unwind(AssertUnwindSafe(work));
        assert!(
            Arc::ptr_eq(&disk, &self.disk()),
            "power cuts cannot be nested; make them one after the other"
        );

        let was_cut = disk.is_off();
        self.lengths.borrow_mut().push(disk.calls() - first_call);
        self.cut_power();

        if was_cut { Ok(()) } else { result.unwrap_or_else(|panic| resume_unwind(panic)) }
    }

    fn disk(&self) -> Arc<PowerLoss> {
        Arc::clone(&self.disk.borrow())
    }
}
