//! A model of the eviction queue. The queue is private, so its source is compiled into this test.
#![cfg(loom)]
#![allow(dead_code, unused_imports, reason = "the model uses only part of each module")]

#[path = "../src/eviction/queue.rs"]
mod queue;
#[path = "../src/sync.rs"]
mod sync;

use std::sync::Arc;

use queue::{Evict, Queue, Usage};
use sync::RwLock;

struct Resource {
    open: RwLock<bool>,
    usage: Usage,
}

impl Evict for Resource {
    fn usage(&self) -> &Usage {
        &self.usage
    }

    fn try_evict(&self) -> bool {
        self.open.try_write().map(|mut open| *open = false).is_some()
    }
}

fn resource() -> Arc<Resource> {
    Arc::new(Resource { open: RwLock::new(false), usage: Usage::default() })
}

fn open(resource: &Arc<Resource>, queue: &Queue) {
    let mut open = resource.open.write();
    if !std::mem::replace(&mut *open, true) {
        queue.admit(resource.clone());
    }
}

#[test]
fn a_reopen_during_eviction_is_never_lost() {
    loom::model(|| {
        let (queue, a, b) = (Arc::new(Queue::new(|| 1)), resource(), resource());
        open(&a, &queue);
        let other = loom::thread::spawn({
            let (queue, a) = (queue.clone(), a.clone());
            move || open(&a, &queue)
        });
        open(&b, &queue);
        other.join().unwrap();
        assert!(queue.len() <= 2);
        queue.shrink_to(0);
        assert!(!*a.open.read() && !*b.open.read());
    });
}
