//! A log or directory that is dropped during a background task can be opened again at once.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_format::{LeaderEpoch, Origin, testing};
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Backend, Faulty, MemoryBackend};
use kseg_log::config::BrokerConfig;
use kseg_log::runtime::ThreadScheduler;
use kseg_log::{Log, LogDir, LogDirOptions, OpenOptions, TopicPartition};

use super::below;

/// Returns a backend whose calls take a millisecond each.
fn slow_backend() -> Arc<dyn Backend> {
    Arc::new(Faulty::with_rule(Arc::new(MemoryBackend::new()), |_, _, _| {
        env::sleep(Duration::from_millis(1));
        None
    }))
}

/// Appends in a new epoch, and lets the background tasks get partway.
fn append(log: &Log, epoch: i32) {
    let batch = testing::batch(Default::default(), log.now_ms(), None, ["v"]);
    log.append_as_leader(batch, LeaderEpoch::new(epoch), Origin::Client).unwrap();
    log.advance_high_watermark(log.log_end_offset());
    env::sleep(Duration::from_micros(below(5000)));
}

#[test]
fn the_task_of_an_append_does_not_keep_a_dropped_log_locked() {
    simulation::run(0, || {
        let scheduler = ThreadScheduler::start().unwrap();
        let options = OpenOptions { scheduler, ..OpenOptions::new(slow_backend()) };

        for life in 0..30 {
            let log = Log::open_replica(Path::new("/data/t-0"), options.clone()).unwrap();
            assert_eq!(log.log_end_offset().get(), i64::from(life));
            append(&log, life);
        }
    });
}

#[test]
fn a_periodic_task_does_not_keep_a_dropped_directory_locked() {
    simulation::run(0, || {
        let backend = slow_backend();
        let config = BrokerConfig {
            log_initial_task_delay_ms: 1,
            replica_high_watermark_checkpoint_interval_ms: 1,
            ..BrokerConfig::default()
        };

        for life in 0..30 {
            let dir = LogDir::open_replica(Path::new("/data"), LogDirOptions::new(backend.clone())).unwrap();
            let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
            assert_eq!(log.log_end_offset().get(), i64::from(life));

            dir.start_background(&config);
            append(&log, life);
        }
    });
}
