//! Checkpoints that another thread writes during a truncation.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use kseg_format::Offset;
use kseg_io_backends::{Backend, Call, Loss, Moment, PowerLoss, Watched};
use kseg_log::runtime::{Scheduler, Task};
use kseg_log::{Log, OpenOptions, Result};

use crate::support::*;

/// A scheduler that only collects the checkpoints of rolls.
#[derive(Default)]
struct Held(Mutex<Vec<Task>>);

impl std::fmt::Debug for Held {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Held")
    }
}

impl Scheduler for Held {
    fn schedule(&self, name: &'static str, _: u64, task: Task) {
        if name == "checkpoint" {
            self.0.lock().unwrap().push(task);
        }
    }
}

type Truncation = fn(&Log) -> Result<()>;

const TRUNCATIONS: [Truncation; 4] = [
    |log| log.truncate_to(Offset::new(2)).map(drop),
    |log| log.truncate_to(Offset::new(8)).map(drop),
    |log| log.truncate_exactly_to(Offset::new(3)).map(drop),
    |log| log.truncate_fully_and_start_at(Offset::new(1), None),
];

/// Runs `truncate`, with the late checkpoint before its `nth` change of a segment. Returns the disks that a kill can leave.
fn kills_during(truncate: Truncation, is_unreplicated: bool, nth: usize) -> Vec<PowerLoss> {
    let (disk, held) = (Arc::new(PowerLoss::new()), Arc::new(Held::default()));
    let images = Arc::new(Mutex::new(Vec::new()));
    let is_truncating = Arc::new(AtomicBool::new(false));
    let backend = Watched::new(disk.clone(), {
        let (held, images, is_truncating) = (held.clone(), images.clone(), is_truncating.clone());
        move |moment, call, path| {
            // The checkpoint's lock is held during its own write.
            let is_state = path.to_string_lossy().contains("kseg-state");
            if !is_truncating.load(Ordering::Relaxed)
                || moment != Moment::Before
                || is_state
                || call == Call::Read
            {
                return;
            }
            if images.lock().unwrap().len() == nth {
                let tasks = std::mem::take(&mut *held.0.lock().unwrap());
                tasks.into_iter().for_each(|task| task());
            }
            images.lock().unwrap().push(disk.after(Loss::Nothing));
        }
    });

    let options = OpenOptions { scheduler: held, ..options_on(Arc::new(backend)) };
    let open = if is_unreplicated { Log::open_unreplicated } else { Log::open_replica };
    let log = open(Path::new(DIR), options).unwrap();
    (0..3).for_each(|_| _ = lead(&log, 2, 1, 200));
    log.roll(None).unwrap();
    (0..2).for_each(|_| _ = lead(&log, 2, 1, 200));
    log.flush(false).unwrap();

    is_truncating.store(true, Ordering::Relaxed);
    truncate(&log).unwrap();
    is_truncating.store(false, Ordering::Relaxed);
    std::mem::take(&mut *images.lock().unwrap())
}

fn options_on(backend: Arc<dyn Backend>) -> OpenOptions {
    Bench::on(backend, &[("segment.index.bytes", "4096")]).options()
}

#[test]
fn a_late_checkpoint_does_not_undo_a_lowered_one() {
    for (number, truncate) in TRUNCATIONS.into_iter().enumerate() {
        for is_unreplicated in [false, true] {
            let calls = kills_during(truncate, is_unreplicated, usize::MAX).len();
            for nth in crate::sample::some(5, 0..calls) {
                for image in kills_during(truncate, is_unreplicated, nth).into_iter().skip(nth) {
                    let open = if is_unreplicated { Log::open_unreplicated } else { Log::open_replica };
                    let opened = open(Path::new(DIR), options_on(Arc::new(image)));
                    let missing = opened.map(|log| log.load_report().missing_up_to);
                    assert!(matches!(missing, Ok(None)), "truncation {number}, call {nth}: {missing:?}");
                }
            }
        }
    }
}
