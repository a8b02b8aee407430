//! Independence from the process-wide blocking pool. Each test has its own process, because it may fill the pool.

use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use kseg_io_backends::{Call, Moment, Watched, spawn_blocking};
use kseg_store::{Backend, Durability, Record, TopicConfig};

use crate::examples::in_child;
use crate::scratch::scratch;
use crate::topics::{eventually, first, memory, open};

/// The most threads of the pool. It has fewer if the limit on descriptors is low.
const POOL_THREADS: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a backend whose first `call` under `dir` waits twice at the barrier: on arrival, and to continue.
fn pausing(call: Call, dir: &'static str) -> (Arc<dyn Backend>, Arc<Barrier>) {
    let barrier = Arc::new(Barrier::new(2));
    let once = Mutex::new(Some(barrier.clone()));
    let backend = Watched::new(memory(), move |moment, seen, path| {
        let matches = (moment, seen) == (Moment::Before, call) && path.starts_with(dir);
        let barrier = once.lock().unwrap().take_if(|_| matches);
        if let Some(barrier) = barrier {
            barrier.wait();
            barrier.wait();
        }
    });
    (Arc::new(backend), barrier)
}

#[test]
fn deleting_and_closing_need_no_free_pool_thread() {
    let name = "lifecycle::pool::deleting_and_closing_need_no_free_pool_thread";
    in_child(name, scratch().path(), || {
        let (backend, write) = pausing(Call::Write, "/data/old-0");
        let store = open(backend);
        let [old, kept] = ["old", "kept"].map(|name| first(&store, name, TopicConfig::new()));
        // Jobs start in order, so no later one gets a thread.
        for _ in 0..POOL_THREADS {
            spawn_blocking(|| {
                loop {
                    thread::park();
                }
            });
        }
        let running = old.append(Record::new(vec![0; 64 << 10])).unwrap();
        let running = thread::spawn(move || running.wait());
        write.wait();
        let queued = kept.append(Record::new("queued")).unwrap();
        let (done, ended) = mpsc::channel();
        thread::spawn(move || done.send(store.delete_topic("old").and_then(|()| store.close())));
        // The deletion has to find the write in progress.
        eventually(|| old.append(Record::new("")).is_err());
        write.wait();
        ended.recv_timeout(TIMEOUT).unwrap().unwrap();
        assert_eq!((running.join().unwrap().unwrap(), queued.wait().unwrap()), (0, 0));
    });
}

fn assert_pool_is_free() {
    let (done, ended) = mpsc::channel();
    spawn_blocking(move || done.send(()).is_err());
    ended.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn first_position_saves_during_a_deletion_leave_the_pool_free() {
    let name = "lifecycle::pool::first_position_saves_during_a_deletion_leave_the_pool_free";
    in_child(name, scratch().path(), || {
        let (backend, write) = pausing(Call::Write, "/data/old-0");
        let store = open(backend);
        let [old, kept] = ["old", "kept"].map(|name| first(&store, name, TopicConfig::new()));
        drop(old.append(Record::new(vec![0; 64 << 10])).unwrap());
        write.wait();
        let deletion = thread::spawn(move || store.delete_topic("old"));
        eventually(|| old.append(Record::new("")).is_err());
        let names: Vec<_> = (0..2 * POOL_THREADS).map(|n| n.to_string()).collect();
        let mut saves: Vec<_> =
            names.iter().map(|name| Box::pin(kept.save_position_async(name, 0))).collect();
        for save in &mut saves {
            assert!(save.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert_pool_is_free();
        write.wait();
        deletion.join().unwrap().unwrap();
        saves.into_iter().try_for_each(block_on).unwrap();
        assert!(names.iter().all(|name| kept.position(name).unwrap() == Some(0)));
    });
}

#[test]
fn a_stalled_interval_flush_leaves_the_pool_free() {
    let name = "lifecycle::pool::a_stalled_interval_flush_leaves_the_pool_free";
    in_child(name, scratch().path(), || {
        let (backend, sync) = pausing(Call::Flush, "/data/t-0/00000000000000000000.log");
        let store = open(backend);
        let config = TopicConfig::new().durability(Durability::Interval(Duration::from_millis(1)));
        let [partition, other] = ["t", "other"].map(|name| first(&store, name, config.clone()));
        partition.append(Record::new("")).unwrap().wait().unwrap();
        sync.wait();
        for _ in 0..2 * POOL_THREADS {
            partition.append(Record::new("")).unwrap().wait().unwrap();
            // A sync of the other partition shows that the interval has passed.
            let syncs = store.stats().syncs;
            other.append(Record::new("")).unwrap().wait().unwrap();
            eventually(|| store.stats().syncs > syncs);
        }
        assert_pool_is_free();
        sync.wait();
        store.close().unwrap();
    });
}
