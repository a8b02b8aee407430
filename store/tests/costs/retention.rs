//! Retention next to a long series of compactions, in simulated time.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Call, Faulty, PowerLoss};
use kseg_store::{Record, Store, TopicConfig};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn retention_runs_between_the_rounds_of_a_long_compaction() {
    simulation::run(0, || {
        let slow = Faulty::with_rule(Arc::new(PowerLoss::new()), |call, path, _| {
            if call == Call::Rename && path.to_string_lossy().ends_with(".log.cleaned") {
                env::sleep(SECOND);
            }
            None
        });
        let store = Store::builder()
            .custom_backend(Arc::new(slow))
            .maintenance_interval(SECOND)
            .open("/data")
            .unwrap();

        let table = store.topic_with("table", TopicConfig::new().compacted(true).partitions(20)).unwrap();
        let old = || Record::new("value").key("key").timestamp(UNIX_EPOCH);
        for partition in table.partitions() {
            partition.append_all([old(), old()]).unwrap().wait().unwrap();
        }
        let events = store.topic_with("events", TopicConfig::new().retention(4 * SECOND)).unwrap();
        events.append(Record::new("event")).unwrap().wait().unwrap();

        env::sleep(10 * SECOND);
        assert_eq!(events.read_all().unwrap().count(), 0);
        assert!(table.read_all().unwrap().count() > 20);

        env::sleep(20 * SECOND);
        assert_eq!(table.read_all().unwrap().count(), 20);
    });
}
