//! Interrupts commits, rolls, truncations and deletions in a `LogDir` at every backend call.

use std::sync::Arc;

use kseg_io_backends::{Loss, PowerLoss};
use kseg_log::{LogDir, Offset, Result};

use super::dir::{append, create, log, open, partition, records};
use super::{has_journal, losses};
use crate::sweep::{simulated_disk, sweep, sweep_copies};

/// The expected contents of a partition. Each record has a unique tag.
#[derive(Clone, Debug, Default)]
struct Expected {
    /// The tags by offset that the log may have.
    tags: Vec<u8>,
    /// The number of them that it must have.
    durable: usize,
}

type History = [Expected; 2];

#[derive(Clone, Copy)]
enum Step {
    Commit,
    Roll(usize),
    Truncate(usize, usize),
    Recreate(usize),
    Shutdown,
}

use Step::{Commit, Recreate, Roll, Shutdown, Truncate};

/// The fourth commit in a row recycles a journal file.
const STEPS: &[Step] = &[
    Commit,
    Commit,
    Roll(0),
    Commit,
    Commit,
    Commit,
    Truncate(1, 3),
    Commit,
    Truncate(0, 1),
    Commit,
    Recreate(1),
    Commit,
    Commit,
    Shutdown,
];

fn run(dir: &LogDir, steps: &[Step], history: &mut History) -> Result<()> {
    for (tag, step) in (1..).zip(steps) {
        match *step {
            Commit => {
                let logs = [log(dir, 0)?, log(dir, 1)?];
                for (log, expected) in logs.iter().zip(&mut *history) {
                    expected.tags.push(tag);
                    append(log, tag..tag + 1)?;
                }
                let results = dir.commit(&[&logs[0], &logs[1]]);
                for (_, expected) in results.iter().zip(&mut *history).filter(|(result, _)| result.is_ok()) {
                    expected.durable = expected.tags.len();
                }
                results.into_iter().collect::<Result<()>>()?;
            }
            Roll(index) => drop(log(dir, index)?.roll(None)?),
            Truncate(index, len) => {
                history[index].durable = len;
                dir.truncate_to(&partition(index), Offset::new(len as i64))?;
                history[index].tags.truncate(len);
            }
            Recreate(index) => {
                history[index].durable = 0;
                dir.delete(&partition(index))?;
                history[index].tags.clear();
                log(dir, index)?;
            }
            Shutdown => drop(dir.shutdown()?),
        }
    }
    Ok(())
}

/// Opens the directory, checks it against `history`, and requires the same contents from then on.
fn recover(disk: &Arc<PowerLoss>, history: &mut History, case: &str) -> LogDir {
    let case = format!("{case}, {history:?}");
    let dir = open(disk.clone()).expect(&case);
    assert!(!has_journal(&**disk), "{case}");
    for (index, expected) in history.iter_mut().enumerate() {
        let log = log(&dir, index).expect(&case);
        let (found, report) = (records(&log), log.load_report());
        let possible: Vec<_> = (0..).zip(expected.tags.clone()).collect();
        assert!(
            found.len() >= expected.durable && possible.starts_with(&found),
            "{index}: {found:?}: {case}"
        );
        assert!(report.journal_conflicts.is_empty(), "{report}: {case}");
        log.flush(false).expect(&case);
        expected.tags.truncate(found.len());
        expected.durable = found.len();
    }
    dir
}

/// Returns a disk with the topic, and its open directory.
fn start() -> (Arc<PowerLoss>, LogDir) {
    let disk = Arc::new(simulated_disk());
    let dir = open(disk.clone()).unwrap();
    create(&dir);
    (disk, dir)
}

/// Restarts with the page cache intact, commits, and then loses power.
fn restart_then_lose_power(disk: &Arc<PowerLoss>, mut history: History, case: &str) {
    let dir = recover(disk, &mut history, case);
    run(&dir, &[Commit], &mut history).expect(case);
    recover(&Arc::new(disk.after(Loss::Everything)), &mut history, &format!("{case}, then a power loss"));
}

#[test]
fn power_loss_or_a_crash_at_any_call_keeps_exactly_the_committed_records() {
    sweep(0.., 4, |call| {
        let ((disk, dir), mut history) = (start(), History::default());
        disk.cut_at(disk.calls() + call);
        let result = run(&dir, STEPS, &mut history);
        let is_complete = !disk.is_off();
        for loss in losses(call) {
            recover(&Arc::new(disk.after(loss)), &mut history.clone(), &format!("{loss:?} at call {call}"));
        }
        drop(dir);
        disk.cut_at(u64::MAX);
        restart_then_lose_power(&disk, history, &format!("crash at call {call}"));
        if is_complete {
            result.unwrap();
            assert!(call > 80, "only {call} calls");
            return false;
        }
        true
    });
}

#[test]
fn a_failed_sync_loses_no_committed_record() {
    sweep(1.., 1, |nth| {
        let ((disk, dir), mut history) = (start(), History::default());
        disk.fail_sync(nth);
        let result = run(&dir, STEPS, &mut history);
        if disk.will_fail_sync() {
            result.unwrap();
            assert!(nth > 25, "only {nth} syncs");
            return false;
        }
        drop((dir.shutdown(), dir));
        let case = format!("sync {nth} failed");
        recover(&Arc::new(disk.after(Loss::Everything)), &mut history.clone(), &case);
        restart_then_lose_power(&disk, history, &case);
        true
    });
}

#[test]
fn a_replay_can_be_interrupted_at_any_call() {
    let ((disk, dir), mut history) = (start(), History::default());
    run(&dir, &[Commit, Roll(0), Commit, Commit], &mut history).unwrap();
    for first in losses(1) {
        sweep_copies(&disk.after(first), 3, |disk, call| {
            disk.cut_at(call);
            let is_complete = open(disk.clone()).is_ok() && !disk.is_off();
            let case = format!("{first:?}, then call {call} of the replay");
            for second in losses(call) {
                recover(&Arc::new(disk.after(second)), &mut history.clone(), &format!("{case}, {second:?}"));
            }
            disk.cut_at(u64::MAX);
            restart_then_lose_power(&disk, history.clone(), &case);
            if is_complete {
                assert!(call > 10, "only {call} calls");
                return false;
            }
            true
        });
    }
}
