//! The threads, locks and clocks that the storage crates get inside a model.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::atomic::AtomicU32;
use kseg_io_backends::internal::env::atomic::Ordering::SeqCst;
use kseg_io_backends::internal::env::{Instant, Mutex, OnceLock, ProcessLocal, RwLock, model};

const HOUR: Duration = Duration::from_secs(3600);

/// Returns the distinct results of all interleavings.
pub(crate) fn outcomes<T: Ord + Send + 'static>(body: impl Fn() -> T + Send + Sync + 'static) -> Vec<T> {
    let seen = Arc::new(std::sync::Mutex::new(BTreeSet::new()));
    let shared = Arc::clone(&seen);
    model::check(move || {
        let outcome = body();
        shared.lock().unwrap().insert(outcome);
    });
    Vec::from_iter(std::mem::take(&mut *seen.lock().unwrap()))
}

/// Starts a background thread that never ends.
fn start_ticker() {
    let tick = || {
        loop {
            env::park_timeout(Duration::from_millis(1));
        }
    };
    env::spawn::<()>("ticker", tick).unwrap();
}

/// Returns a call that adds one to `counter` with a race.
fn racy_increment(counter: &Arc<Mutex<u32>>) -> impl FnOnce() + use<> {
    let counter = Arc::clone(counter);
    move || {
        let value = *counter.lock();
        *counter.lock() = value + 1;
    }
}

#[test]
fn a_race_with_a_background_thread_is_found() {
    let totals = outcomes(|| {
        let counter = Arc::default();
        let other = env::spawn("other", racy_increment(&counter)).unwrap();
        racy_increment(&counter)();
        other.join().unwrap();
        *counter.lock()
    });
    assert_eq!(totals, [1, 2]);
}

#[test]
fn an_idle_timer_hides_no_interleaving() {
    let orders = |has_timer: bool| {
        outcomes(move || {
            if has_timer {
                start_ticker();
            }
            let order = Arc::new(Mutex::new(Vec::new()));
            let write = |number: u8| {
                let order = Arc::clone(&order);
                move || (0..3).for_each(|_| order.lock().push(number))
            };

            let others = [1, 2].map(|number| model::spawn(write(number)));
            write(0)();
            for other in others {
                other.join().unwrap();
            }
            order.lock().clone()
        })
    };

    let (without, with) = (orders(false), orders(true));
    assert!(without.len() > 50 && without.iter().all(|order| with.contains(order)));
}

#[test]
fn background_threads_leave_three_threads_to_the_model() {
    let sums = outcomes(|| {
        let background = Vec::from_iter((0..10).map(|_| env::spawn("job", || 1).unwrap()));
        let own = [10; 3].map(|value| model::spawn(move || value));

        let sum: u32 = background.into_iter().map(|thread| thread.join().unwrap()).sum();
        sum + own.map(|thread| thread.join().unwrap()).iter().sum::<u32>()
    });
    assert_eq!(sums, [40]);
}

#[test]
#[should_panic(expected = "a kseg model can spawn 3 threads")]
fn a_fourth_thread_is_refused_with_advice() {
    model::check(|| drop([(); 4].map(|()| model::spawn(|| ()))));
}

#[test]
fn a_job_that_waits_for_a_lock_does_not_stop_other_jobs() {
    let seen = outcomes(|| {
        let lock = Arc::new(RwLock::new(0));
        let shared = Arc::clone(&lock);
        let reader = env::spawn("reader", move || *shared.read()).unwrap();

        let mut guard = lock.write();
        *guard = env::spawn("other", || 7).unwrap().join().unwrap();
        drop(guard);
        reader.join().unwrap()
    });
    assert_eq!(seen, [0, 7]);
}

#[test]
fn jobs_race_although_others_are_awaited_between_them() {
    for between in 0..=2 {
        let seen = outcomes(move || {
            let counter = Arc::new(Mutex::new(0));
            let first = env::spawn_job("first", racy_increment(&counter)).unwrap();
            for _ in 0..between {
                env::spawn_job("unrelated", || ()).unwrap().join().unwrap();
            }
            let last = env::spawn_job("last", racy_increment(&counter)).unwrap();

            first.join().unwrap();
            last.join().unwrap();
            *counter.lock()
        });
        assert_eq!(seen, [1, 2], "{between} jobs between them");
    }
}

#[test]
fn a_time_limit_in_a_job_ends_in_either_way() {
    let seen = outcomes(|| {
        let job = env::spawn_job("waiter", || {
            let (started, waiter) = (Instant::now(), env::current());
            env::spawn("waker", move || waiter.unpark()).unwrap();
            env::park_timeout(HOUR);
            started.elapsed() >= HOUR
        });
        job.unwrap().join().unwrap()
    });
    assert_eq!(seen, [false, true]);
}

#[test]
fn two_jobs_can_share_a_read_lock() {
    let seen = outcomes(|| {
        let lock = Arc::new(RwLock::new(1));
        let shared = Arc::clone(&lock);
        let read_twice = move || {
            let inner = Arc::clone(&shared);
            let first = shared.read();
            *first + env::spawn("inner", move || *inner.read()).unwrap().join().unwrap()
        };

        let outer = env::spawn("outer", read_twice).unwrap();
        *lock.write() = 10;
        outer.join().unwrap()
    });
    assert_eq!(seen, [2, 20]);
}

#[test]
fn each_of_two_time_limits_ends_in_either_way() {
    let expires = || {
        let (started, waiter) = (Instant::now(), env::current());
        let waker = model::spawn(move || waiter.unpark());
        env::park_timeout(HOUR);
        waker.join().unwrap();

        let has_expired = started.elapsed() >= HOUR;
        if has_expired {
            env::park();
        }
        has_expired
    };
    assert_eq!(outcomes(move || [expires(), expires()]).len(), 4);
}

#[test]
fn a_long_sleep_ends_next_to_a_fast_timer() {
    model::check(|| {
        start_ticker();
        let started = Instant::now();

        model::spawn(|| env::sleep(1000 * HOUR)).join().unwrap();

        assert!(started.elapsed() >= 1000 * HOUR);
    });
}

#[test]
fn time_passes_while_a_thread_spins() {
    let seen = outcomes(|| {
        let value = Arc::new(AtomicU32::new(0));
        let shared = Arc::clone(&value);
        let set_later = move || {
            env::sleep(HOUR);
            shared.store(7, SeqCst);
        };

        env::spawn("timer", set_later).unwrap();
        while value.load(SeqCst) == 0 {
            loom::thread::yield_now();
        }
        value.load(SeqCst)
    });
    assert_eq!(seen, [7]);
}

#[test]
#[should_panic(expected = "deadlock")]
fn a_timer_does_not_hide_a_deadlock() {
    model::check(|| {
        start_ticker();
        OnceLock::<()>::new().wait();
    });
}

#[test]
#[should_panic(expected = "a job has failed")]
fn a_panic_in_the_background_fails_the_model() {
    model::check(|| kseg_io_backends::spawn_blocking(|| panic!("a job has failed")));
}

#[test]
fn statics_random_numbers_and_clocks_are_reset() {
    static COUNTER: ProcessLocal<Mutex<u32>> = ProcessLocal::new(Mutex::default);

    let seen = outcomes(|| {
        let other = model::spawn(|| *COUNTER.get().lock() += 1);
        *COUNTER.get().lock() += 1;
        other.join().unwrap();
        (*COUNTER.get().lock(), env::random(), env::now())
    });
    assert!(matches!(seen[..], [(2, _, _)]), "{seen:?}");
}

#[test]
fn a_search_that_stops_at_a_limit_says_so() {
    let is_complete = |permutations, duration| {
        let mut limits = model::builder();
        limits.max_permutations = permutations;
        limits.max_duration = duration;
        model::check_with(&limits, || {
            let counter = Arc::default();
            model::spawn(racy_increment(&counter));
            racy_increment(&counter)();
        })
    };

    assert!(is_complete(Some(10_000), Some(HOUR)));
    assert!(!is_complete(Some(2), None));
    assert!(!is_complete(None, Some(Duration::ZERO)));
}

#[test]
#[should_panic(expected = "is used outside a running model")]
fn a_call_outside_a_model_is_refused_with_advice() {
    drop(kseg_io_backends::open("memory"));
}

#[test]
#[should_panic(expected = "the backend `std` cannot run in a model")]
fn real_files_are_refused_with_advice() {
    model::check(|| drop(kseg_io_backends::open("std")));
}

#[test]
#[should_panic(expected = "too early")]
fn a_failure_right_after_a_spawn_does_not_abort_the_process() {
    struct LocksOnDrop(Mutex<()>);

    impl Drop for LocksOnDrop {
        fn drop(&mut self) {
            drop(self.0.lock());
        }
    }

    model::check(|| {
        let value = LocksOnDrop(Mutex::new(()));
        model::spawn(move || drop(value));
        panic!("too early");
    });
}

#[test]
fn a_sleep_next_to_a_periodic_timer_moves_the_wall_clock() {
    let has_moved = outcomes(|| {
        start_ticker();
        let start = env::now();
        env::sleep(HOUR);
        env::now() >= start + HOUR
    });

    assert_eq!(has_moved, [true]);
}

#[test]
fn a_loop_that_sleeps_sees_its_stop_flag() {
    model::check(|| {
        let stop = Arc::new(AtomicU32::new(0));
        let shared = Arc::clone(&stop);
        let worker = model::spawn(move || {
            while shared.load(SeqCst) == 0 {
                model::pass_time(Duration::from_millis(1));
            }
        });

        stop.store(1, SeqCst);
        worker.join().unwrap();
    });
}

#[test]
fn a_short_sleep_after_a_long_one_stays_short() {
    model::check(|| {
        model::pass_time(HOUR);
        let start = env::now();

        model::pass_time(Duration::from_millis(1));

        assert!(env::now() < start + Duration::from_secs(1));
    });
}
