//! The removal of deleted files, which a store runs itself and without Kafka's delay.
//!
//! Removing a large file takes long next to a durable writer. A call therefore removes only the files of its own partition or topic.

use std::sync::Arc;

use kseg_log::Log;
use kseg_log::internal::store::{StoreDir, is_deleted_folder_of};
use kseg_log::runtime::{Scheduler, Task};

use crate::space::reserve::Permit;
use crate::sync::Mutex;

/// Removes all deleted files, and waits for those that other threads are removing.
pub(crate) fn all(dir: &StoreDir) {
    let _permit = Permit::new();
    dir.remove_deleted_files();
}

/// Removes the deleted files of `log`.
pub(crate) fn of_log(log: &Log) {
    let _permit = Permit::new();
    log.remove_deleted_files();
}

/// Removes the folders of the deleted `topic`. Returns whether any removal has succeeded.
pub(crate) fn of_topic(dir: &StoreDir, topic: &str) -> bool {
    let _permit = Permit::new();
    dir.remove_deleted_folders(&|folder| is_deleted_folder_of(folder, topic))
}

/// Removes the deleted folders, except those of the topics in `removing`.
pub(crate) fn of_left_folders(dir: &StoreDir, removing: &Mutex<Vec<String>>) {
    let _permit = Permit::new();
    dir.remove_deleted_folders(&|folder| {
        !removing.lock().iter().any(|topic| is_deleted_folder_of(folder, topic))
    });
}

/// A guard that lists a topic while its caller removes the folders.
pub(crate) struct Removing {
    topics: Arc<Mutex<Vec<String>>>,
    topic: String,
}

impl Removing {
    pub(crate) fn new(topics: &Arc<Mutex<Vec<String>>>, topic: &str) -> Removing {
        topics.lock().push(topic.to_owned());
        Removing { topics: Arc::clone(topics), topic: topic.to_owned() }
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }
}

impl Drop for Removing {
    fn drop(&mut self) {
        let mut topics = self.topics.lock();
        let index = topics.iter().position(|topic| *topic == self.topic).expect("the guard has listed it");
        topics.swap_remove(index);
    }
}

/// A scheduler that holds removals until the store runs them, and lets the other tasks use the reserve.
#[derive(Debug)]
pub(crate) struct DirScheduler(pub(crate) Arc<dyn Scheduler>);

impl Scheduler for DirScheduler {
    fn schedule(&self, name: &'static str, delay_ms: u64, task: Task) {
        let task = move || {
            let _permit = Permit::new();
            task();
        };
        self.0.schedule(name, delay_ms, Box::new(task));
    }

    fn spawn_blocking(&self, name: &'static str, task: Task) {
        self.0.spawn_blocking(name, task);
    }

    fn holds_removals(&self) -> bool {
        true
    }
}
