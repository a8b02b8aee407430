//! Models with the default clock and schedulers, as in the README.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_log::config::BrokerConfig;
use kseg_log::runtime::ThreadScheduler;
use kseg_log::{Log, LogDir, LogDirOptions, OpenOptions, TopicPartition, model};
use loom::future::block_on;

use super::{append, append_durable, bases, memory};

#[test]
fn a_dropped_log_can_be_opened_again_with_any_scheduler() {
    for has_thread in [false, true] {
        model::check(move || {
            let mut options = OpenOptions::new(memory());
            if has_thread {
                options.scheduler = ThreadScheduler::start().unwrap();
            }

            append(&Log::open_replica(Path::new("/t-0"), options.clone()).unwrap(), 0);

            assert_eq!(bases(&Log::open_replica(Path::new("/t-0"), options).unwrap(), 0), [0]);
        });
    }
}

#[test]
fn a_timer_that_is_due_does_not_keep_a_dropped_log_open() {
    model::check(|| {
        let mut options = OpenOptions::new(memory());
        options.config.flush_ms = 1000;
        let log = Log::open_replica(Path::new("/t-0"), options.clone()).unwrap();
        append(&log, 0);

        // The timer and this thread wake together.
        model::sleep(Duration::from_millis(1000));
        drop(log);

        assert_eq!(bases(&Log::open_replica(Path::new("/t-0"), options).unwrap(), 0), [0]);
    });
}

#[test]
fn an_awaited_flush_runs_in_the_background() {
    model::check(|| {
        let log = Arc::new(Log::open_replica(Path::new("/t-0"), OpenOptions::new(memory())).unwrap());

        block_on(append_durable(&log, 0)).unwrap();

        assert_eq!(log.durable_offset().get(), 1);
    });
}

#[test]
fn a_directory_with_periodic_tasks_shuts_down_cleanly() {
    model::check(|| {
        let dir = LogDir::open_unreplicated(
            Path::new("/d"),
            LogDirOptions::new(memory()).for_broker(&BrokerConfig::default()),
        )
        .unwrap();
        dir.create_topic("t", 2, []).unwrap();
        append(&dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap(), 0);

        assert!(dir.shutdown().unwrap().clean);
    });
}
