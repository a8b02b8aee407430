//! Observes a run from outside the writers: resource use, rolls and deletions.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use rustix::time::ClockId;

use super::load::Topic;
use super::timeline::Schedule;
use crate::contest::cpu_time;
use crate::series::{Point, Series};
use crate::usage::proc_bytes;

/// The longest time between two checks for new segments.
const POLL: Duration = Duration::from_millis(25);

/// Returns a series with the resource use of each step. Notifies `rolled` when a topic with retention has rolled.
pub(super) fn observe(
    topics: &[Topic],
    schedule: Schedule,
    start: Instant,
    rolled: &SyncSender<()>,
    stopped: &dyn Fn() -> bool,
) -> Series {
    let mut series =
        Series { ramp_seconds: schedule.after(schedule.ramp_steps).as_secs_f64(), ..Series::default() };
    let mut known: Vec<_> = topics.iter().map(|topic| segments(&topic.dirs[0])).collect();
    let mut last = (start.elapsed(), cpu_of_other_threads());
    while series.points.len() < schedule.steps && !stopped() {
        let end = schedule.after(series.points.len() + 1);
        std::thread::sleep(end.saturating_sub(start.elapsed()).min(POLL));
        let now = start.elapsed();
        for (topic, known) in topics.iter().zip(&mut known) {
            let found = segments(&topic.dirs[0]);
            let rolls = found.iter().filter(|&name| Some(name) > known.last()).count();
            series.rolls.extend(std::iter::repeat_n(now.as_secs_f64(), rolls));
            series.deletions.extend((!known.is_subset(&found)).then_some(now.as_secs_f64()));
            // Maintenance itself rolls a compacted topic.
            if rolls > 0 && !topic.lane.compacted {
                // A full channel already holds a request.
                let _ = rolled.try_send(());
            }
            *known = found;
        }
        if now >= end {
            let cpu = cpu_of_other_threads();
            series.points.push(Point {
                seconds: end.as_secs_f64(),
                cpu_cores: cpu
                    .saturating_sub(last.1)
                    .div_duration_f64(now.saturating_sub(last.0).max(schedule.step / 2)),
                dirty_bytes: proc_bytes("/proc/meminfo", &["Dirty:", "Writeback:"]),
                memory_bytes: proc_bytes("/proc/self/status", &["RssAnon:"]),
                open_files: fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as u64),
                ..Point::default()
            });
            last = (now, cpu);
        }
    }
    series
}

/// Returns the CPU time of the process without that of the monitor.
fn cpu_of_other_threads() -> Duration {
    let own = cpu_time(ClockId::ThreadCPUTime);
    cpu_time(ClockId::ProcessCPUTime).saturating_sub(own)
}

/// Returns the names of the segment files in `dir`. It does not read their metadata, which could wait for a writer.
fn segments(dir: &Path) -> BTreeSet<OsString> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter(|name| Path::new(name).extension() == Some("log".as_ref())).collect()
}
