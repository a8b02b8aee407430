//! Writes the commits of a large group on several threads. Each partition costs a system call and cold memory.

use std::sync::Arc;

use super::run::{Run, contain_panic};
use crate::sync::{Mutex, OnceLock, cores};

/// The number of commits that a thread takes at a time.
const STEP: usize = 8;
/// The number of commits for which waking another thread pays.
const PER_THREAD: usize = 24;
const THREADS_MAX: usize = 4;

struct Work {
    total: usize,
    /// The commits to write, and those that are written.
    runs: Mutex<(Vec<Run>, Vec<Run>)>,
    done: OnceLock<()>,
}

/// Writes the batches of every commit. Waits only for pool jobs that have started.
pub(super) fn write_all(mut runs: Vec<Run>) -> Vec<Run> {
    let (total, threads) = (runs.len(), THREADS_MAX.min(cores()).min(runs.len() / PER_THREAD));
    if threads < 2 {
        write(&mut runs);
        return runs;
    }
    let work =
        Arc::new(Work { total, runs: Mutex::new((runs, Vec::with_capacity(total))), done: OnceLock::new() });
    for _ in 1..threads {
        let work = Arc::clone(&work);
        kseg_io_backends::spawn_blocking(move || {
            work.help();
            false
        });
    }
    work.help();
    work.done.wait();
    std::mem::take(&mut work.runs.lock().1)
}

impl Work {
    fn help(&self) {
        let mut taken = Vec::new();
        loop {
            let mut runs = self.runs.lock();
            let (left, written) = &mut *runs;
            written.append(&mut taken);
            if written.len() == self.total {
                // Several threads may see the end.
                let _ = self.done.set(());
            }
            taken.extend(left.drain(left.len().saturating_sub(STEP)..));
            drop(runs);
            if taken.is_empty() {
                return;
            }
            write(&mut taken);
        }
    }
}

fn write(runs: &mut [Run]) {
    runs.chunks_mut(1).for_each(|run| contain_panic(run, |run| run[0].write()));
}
