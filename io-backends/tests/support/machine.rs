//! The disk and the faults of a crate's own simulation. Other crates share this file through a symbolic link.

use std::panic::catch_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kseg_io_backends::internal::env::{random, simulation, yield_now};
use kseg_io_backends::{Call, Fault, Faulty, Loss, PowerLoss};

use crate::sample::simulation_seeds;

const SPECS: [&str; 8] = [
    "std",
    "default",
    "std,zeroed=8k",
    "std,dsync=on",
    "mmap",
    "uring,inline=0",
    "std+direct",
    "uring+direct",
];

/// Returns a random number below `end`.
pub(crate) fn below(end: u64) -> u64 {
    random() % end
}

/// Runs `history` for each seed, on a disk that imitates one of the backends.
pub(crate) fn for_each_seed(history: fn(Machine)) {
    let fails = |&seed: &u64| {
        let spec = SPECS[seed as usize % SPECS.len()];
        let main = move || {
            let disk = PowerLoss::imitating(spec.parse().unwrap(), seed);
            simulation::process(simulation::DESCRIPTOR_LIMIT, || history(Machine::new(disk)));
            assert_eq!(simulation::take_panics(), [""; 0]);
        };

        let result = catch_unwind(|| simulation::run(seed, main));
        result.inspect_err(|_| eprintln!("to repeat with {spec}: KSEG_SEEDS={seed}..{}", seed + 1)).is_err()
    };

    let failed: Vec<_> = simulation_seeds(32, 2000).filter(fails).collect();
    assert_eq!(failed, [0_u64; 0], "these seeds failed");
}

/// A disk from one boot to the next.
pub(crate) struct Machine {
    disk: Arc<PowerLoss>,
    pub(crate) backend: Arc<Faulty>,
    /// Whether [`disturb`](Self::disturb) has any effect.
    pub(crate) has_faults: bool,
    may_be_short: AtomicBool,
}

impl Machine {
    fn new(disk: PowerLoss) -> Machine {
        let disk = Arc::new(disk);
        let backend = Faulty::with_rule(disk.clone(), |_, _, _| {
            yield_now();
            None
        });
        Machine {
            disk,
            backend: Arc::new(backend),
            has_faults: below(3) > 0,
            may_be_short: AtomicBool::new(false),
        }
    }

    /// Schedules a fault for one of the next calls, or frees the disk.
    pub(crate) fn disturb(&self) {
        if !self.has_faults || self.disk.is_off() {
            return;
        }

        let choice = below(10);
        self.may_be_short.fetch_or(choice == 3 || choice == 6, Ordering::Relaxed);

        match choice {
            0 => self.disk.cut_at(self.disk.calls() + below(40)),
            1 | 2 => self.disk.fail_sync(1 + below(3)),
            3 => self.disk.fill_at(self.disk.calls() + below(10)),
            4 => self.backend.inject(Fault::on_any().nth(1 + below(40))),
            5 => self.backend.inject(Fault::on(Call::Write).error_after(512 * below(3), Fault::EIO)),
            6 => self.backend.inject(Fault::on(Call::Open).nth(1 + below(4)).error(Fault::EMFILE)),
            _ => self.disk.fill_at(u64::MAX),
        }
    }

    /// Returns whether space or descriptors may have been lacking since the boot.
    #[allow(dead_code, reason = "not every simulation asks")]
    pub(crate) fn may_be_short(&self) -> bool {
        self.may_be_short.load(Ordering::Relaxed)
    }

    /// Returns a copy of the disk after `loss`. [`Loss::Nothing`] is a kill.
    #[allow(dead_code, reason = "not every simulation damages files")]
    pub(crate) fn disk_after(&self, loss: Loss) -> PowerLoss {
        self.disk.after(loss)
    }

    /// Returns the machine after a power loss at this moment.
    pub(crate) fn rebooted(&self) -> Machine {
        let losses = [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes, Loss::Random(random())];
        Machine::new(self.disk.after(losses[below(8).min(4) as usize]))
    }
}
