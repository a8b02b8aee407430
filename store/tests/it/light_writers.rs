//! The syncs of a store that is nearly idle.

use std::sync::Arc;
use std::time::Duration;

use kseg_format::Batches;
use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Call, Metered};
use kseg_store::{Record, Store, TopicConfig};

use crate::topics::{first, memory, simulated};

#[test]
fn pauses_between_commits_start_about_one_checkpoint_a_minute() {
    simulated(|| {
        for config in [TopicConfig::new(), TopicConfig::new().retention_bytes(1 << 30)] {
            let disk = Arc::new(Metered::new(memory()));
            let store = Store::builder().custom_backend(disk.clone()).open("/data").unwrap();
            let partition = first(&store, "t", config);
            disk.reset();

            for appended in 1..=100 {
                partition.append(Record::new([7; 256])).unwrap().wait().unwrap();
                env::sleep(Duration::from_secs(3));

                let segment = disk
                    .names()
                    .read("/data/t-0/00000000000000000000.log".as_ref(), u64::MAX)
                    .unwrap()
                    .unwrap();
                let stored: i32 =
                    Batches::new(&segment).filter_map(|batch| batch.unwrap().records_count()).sum();
                assert!(appended - stored <= 20, "only {stored} of {appended} records are in the segment");
            }

            let replaced: u64 = disk
                .tallies()
                .iter()
                .filter(|((call, _), _)| *call == Call::Replace)
                .map(|(_, tally)| tally.calls)
                .sum();
            let syncs = disk.calls(Call::Flush, "log").calls;
            assert!((5..=7).contains(&syncs) && replaced <= 15, "{:?}", disk.tallies());
        }
    });
}
