//! Independence from the process-wide blocking pool. Each test has its own process, because it fills the pool.

use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use kseg_io_backends::{Call, Moment, Watched, spawn_blocking};
use kseg_store::{Backend, Record, TopicConfig};

use crate::examples::in_child;
use crate::topics::{first, memory, open};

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
    in_child(name, tempfile::tempdir().unwrap().path(), || {
        let (backend, write) = pausing(Call::Write, "/data/old-0");
        let store = open(backend);
        let [old, kept] = ["old", "kept"].map(|name| first(&store, name, TopicConfig::new()));
        let full = Arc::new(Barrier::new(POOL_THREADS + 1));
        for full in vec![full.clone(); POOL_THREADS] {
            spawn_blocking(move || {
                full.wait();
                loop {
                    thread::park();
                }
            });
        }
        full.wait();
        let running = old.append(Record::new("running")).unwrap();
        let running = thread::spawn(move || running.wait());
        write.wait();
        let queued = kept.append(Record::new("queued")).unwrap();
        let (done, ended) = mpsc::channel();
        thread::spawn(move || done.send(store.delete_topic("old").and_then(|()| store.close())));
        // The deletion has to find the write in progress.
        while old.append(Record::new("")).is_ok() {
            thread::sleep(Duration::from_millis(1));
        }
        write.wait();
        ended.recv_timeout(TIMEOUT).unwrap().unwrap();
        assert_eq!((running.join().unwrap().unwrap(), queued.wait().unwrap()), (0, 0));
    });
}
