//! A device's disk in a simulation.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::{Faulty, Loss, PowerLoss};
use kseg_store::Store;

use crate::sync::{Instant, Mutex, rng};

pub(super) struct Disk {
    pub(super) files: Arc<PowerLoss>,
    /// Each backend call with its time.
    pub(super) trace: Arc<Mutex<Vec<String>>>,
    pub(super) is_full: bool,
    started: Instant,
}

impl Disk {
    pub(super) fn new() -> Disk {
        Disk {
            files: Arc::new(PowerLoss::new()),
            trace: Arc::default(),
            is_full: false,
            started: Instant::now(),
        }
    }

    pub(super) fn open(&self) -> Store {
        let trace = self.trace.clone();
        let started = self.started;
        let backend = Faulty::with_rule(self.files.clone(), move |call, path, _| {
            trace.lock().push(format!("{:?} {call:?} {}", started.elapsed(), path.display()));
            env::yield_now();
            None
        });

        let builder = Store::builder().custom_backend(Arc::new(backend)).journal_size(1 << 20);
        builder.maintenance_interval(Duration::from_secs(15)).open("/store").unwrap()
    }

    pub(super) fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
        self.files.fill_at(if is_full { 0 } else { u64::MAX });
    }

    /// Cuts the power, and restores it with free space. An open store can no longer reach the disk.
    pub(super) fn cut_power(&mut self) {
        self.files.cut_at(0);

        let loss = if rng().bool() { Loss::Everything } else { Loss::Random(env::random()) };
        self.files = Arc::new(self.files.after(loss));
        self.is_full = false;
    }
}
