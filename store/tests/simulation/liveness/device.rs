//! A simulated disk of limited speed. All reads and writes share one queue, and no cache hides them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::Instant;
use kseg_io_backends::{Backend, Call, Fault, Faulty, PowerLoss};
use parking_lot::Mutex;

use super::plan::{LONG_TIME, LongWork, OLD, Plan, TABLE};
use crate::run::ROOT;

pub(super) struct Device {
    /// The files. A call that goes there directly takes no time.
    pub(super) disk: Arc<PowerLoss>,
    plan: Plan,
    started: Instant,
    is_traced: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The time at which the queue is empty.
    busy_until: Duration,
    /// The long work, until it starts.
    long_work: Option<LongWork>,
    /// The time of the last rename, by the old path.
    renames: BTreeMap<PathBuf, Duration>,
    /// The number of processes that were killed.
    kills: u32,
    /// The folder whose first use kills the running process.
    fatal_folder: Option<PathBuf>,
}

impl Device {
    pub(super) fn new(plan: &Plan) -> Arc<Device> {
        let disk = PowerLoss::imitating(plan.backend.parse().unwrap(), plan.seed);
        disk.set_capacity(Some(plan.disk_bytes()));
        disk.names().create_dir_all(Path::new(ROOT)).unwrap();
        disk.names().sync_dir(Path::new("/")).unwrap();

        Arc::new(Device {
            disk: Arc::new(disk),
            plan: plan.clone(),
            started: Instant::now(),
            is_traced: std::env::var_os("KSEG_TRACE").is_some(),
            state: Mutex::new(State { long_work: plan.long_work, ..State::default() }),
        })
    }

    /// Returns the backend for a new process.
    pub(super) fn backend(self: &Arc<Self>) -> Arc<dyn Backend> {
        let device = Arc::clone(self);
        let kills = self.state.lock().kills;

        Arc::new(Faulty::with_rule(self.disk.clone(), move |call, path, bytes| {
            device.serve(call, path, bytes);

            let is_killed = device.state.lock().kills > kills;
            // A failed sync would drop the writes that a kill leaves in the page cache.
            is_killed.then(|| if call == Call::Flush { Fault::on_any().lost() } else { Fault::on_any() })
        }))
    }

    /// Keeps all further calls of the running process from the disk.
    pub(super) fn kill(&self) {
        self.state.lock().kills += 1;
    }

    /// Kills the running process when it first writes a file in `folder`.
    pub(super) fn kill_in(&self, folder: PathBuf) {
        self.state.lock().fatal_folder = Some(folder);
    }

    /// Keeps the long work from starting.
    pub(super) fn cancel_long_work(&self) {
        self.state.lock().long_work = None;
    }

    /// Returns the time of the last rename of `path`.
    pub(super) fn renamed_at(&self, path: &Path) -> Option<Duration> {
        self.state.lock().renames.get(path).copied()
    }

    /// Blocks for the time that a call takes.
    fn serve(&self, call: Call, path: &Path, bytes: u64) {
        let now = self.started.elapsed();
        if self.is_traced {
            println!("{now:12.6?} {call:?} {} {bytes}", path.display());
        }

        let time = self.duration(now, call, path, bytes);
        if !time.is_zero() {
            env::sleep(time);
        }
    }

    fn duration(&self, now: Duration, call: Call, path: &Path, bytes: u64) -> Duration {
        let mut state = self.state.lock();
        if call == Call::Rename {
            state.renames.insert(path.to_owned(), now);
        }
        if bytes > 0 && state.fatal_folder.take_if(|folder| path.starts_with(folder)).is_some() {
            state.kills += 1;
        }
        if now >= self.plan.long_work_start
            && state.long_work.take_if(|work| starts(*work, call, path)).is_some()
        {
            return LONG_TIME;
        }

        let syncs = match call {
            Call::Flush | Call::SyncFile | Call::SyncDir => 1,
            Call::Replace => 2,
            _ if bytes > 0 => 0,
            _ => return Duration::ZERO,
        };
        state.busy_until = state.busy_until.max(now) + self.plan.transfer_time(bytes);
        state.busy_until - now + self.plan.sync_time * syncs
    }
}

/// Returns whether a call is the one that makes `work` long.
fn starts(work: LongWork, call: Call, path: &Path) -> bool {
    let is_in = |topic: &str| path.to_string_lossy().starts_with(&format!("{ROOT}/{topic}-0"));

    match work {
        LongWork::Compaction => {
            call == Call::Write && path.to_string_lossy().ends_with(".log.cleaned") && is_in(TABLE)
        }
        LongWork::Removal => call == Call::RemoveDir && is_in(OLD),
    }
}
