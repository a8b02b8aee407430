//! Background jobs that run the application's code, which uses loom's own locks and atomics.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::{JoinHandle, model};
use loom::sync::Mutex;
use loom::sync::atomic::{AtomicU32, Ordering::SeqCst};

use crate::environment::outcomes;

fn job<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    env::spawn_job("job", work).unwrap()
}

/// Returns the total after two jobs have each added one with a race.
fn add_in_two_jobs() -> u32 {
    let counter = Arc::new(AtomicU32::new(0));
    let add = |counter: Arc<AtomicU32>| job(move || counter.swap(counter.fetch_add(0, SeqCst) + 1, SeqCst));
    for adder in [counter.clone(), counter.clone()].map(add) {
        adder.join().unwrap();
    }
    counter.load(SeqCst)
}

/// Returns the warnings that a test of this program prints.
fn warnings_of(test: &str) -> String {
    let output = Command::new(std::env::current_exe().unwrap()).args(["--exact", test]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn jobs_preempt_each_other() {
    assert_eq!(outcomes(add_in_two_jobs), [1, 2]);
}

#[test]
fn jobs_take_only_the_threads_that_the_model_never_spawns() {
    for (spawns, expected) in [(1, &[1, 2][..]), (3, &[2])] {
        let totals = outcomes(move || {
            (0..4).for_each(|_| job(|| ()).join().unwrap());
            let total = add_in_two_jobs();
            (0..spawns).for_each(|_| model::spawn(|| ()).join().unwrap());
            total
        });
        assert_eq!(totals, expected);
    }
}

#[test]
fn a_job_that_waits_for_the_applications_lock_does_not_stop_the_clock() {
    model::check(|| {
        let lock = Arc::new(Mutex::new(()));
        let (held, shared) = (lock.lock().unwrap(), lock.clone());
        let timer = env::spawn("timer", move || env::run_as_job(move || drop(shared.lock()))).unwrap();

        env::sleep(Duration::from_secs(1));

        drop(held);
        timer.join().unwrap();
    });
}

#[test]
fn a_job_that_waits_for_timers_ends_with_the_model() {
    let tick = || {
        loop {
            env::park_timeout(Duration::from_millis(1));
        }
    };
    model::check(move || drop(job::<()>(tick)));
}

#[test]
fn three_time_limits_are_more_than_the_search_tries() {
    let expired = outcomes(|| (0..3).filter(|_| env::expires_early(Duration::from_secs(1))).count());
    assert_eq!(expired, [0, 1, 2]);
}

#[test]
fn a_search_says_what_it_has_not_explored() {
    assert_eq!(warnings_of("jobs::jobs_preempt_each_other"), "");
    assert!(
        warnings_of("jobs::jobs_take_only_the_threads_that_the_model_never_spawns")
            .contains("shared one loom thread")
    );
    assert!(warnings_of("jobs::three_time_limits_are_more_than_the_search_tries").contains("time limits"));
}
