//! A store on a healthy disk next to one on a stalled disk.

use std::sync::{Arc, RwLock, mpsc};
use std::thread;
use std::time::Duration;

use kseg_io_backends::{Watched, open};
use kseg_store::{Durability, Store, TopicConfig};

use crate::own_process::with_descriptors;
use crate::skip::skip;
use crate::topics::{append, builder};

fn write_to_partitions(store: &Store, count: u32) {
    let config = TopicConfig::new().partitions(count).durability(Durability::Buffered);
    for partition in store.topic_with("t", config).unwrap().partitions() {
        append(&partition, 0);
    }
}

#[test]
fn a_lack_of_descriptors_makes_no_append_wait_for_another_disk() {
    with_descriptors(128, |_| {
        let Ok(healthy_dir) = tempfile::tempdir_in("/dev/shm") else { return skip("tmpfs", "no /dev/shm") };
        let stalled_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let gate = Arc::new(RwLock::new(()));
        let passed = Arc::clone(&gate);
        let gated = Watched::new(open("std").unwrap(), move |_, _, _| drop(passed.read()));
        let stalled = builder(Arc::new(gated)).open(stalled_dir.path()).unwrap();
        write_to_partitions(&stalled, 4);

        let stall = gate.write().unwrap();
        let (sender, finished) = mpsc::channel();
        thread::spawn(move || {
            let healthy = builder(open("std").unwrap()).open(healthy_dir.path()).unwrap();
            write_to_partitions(&healthy, 150);
            sender.send(healthy.close()).unwrap();
        });
        let closed = finished.recv_timeout(Duration::from_secs(60));
        drop(stall);

        closed.expect("the healthy store waits for the stalled disk").unwrap();
        stalled.close().unwrap();
    });
}
