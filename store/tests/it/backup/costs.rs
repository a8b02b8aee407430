//! The syncs that a backup takes.

use kseg_io_backends::{Call, Metered};

use super::*;

fn syncs(count: u32) -> u64 {
    let metered = Arc::new(Metered::new(Arc::new(MemoryBackend::new())));
    let store = builder(metered.clone()).open("/store").unwrap();
    for partition in store.topic_with("t", small().partitions(count)).unwrap().partitions() {
        partition.append(Record::new("value")).unwrap().wait().unwrap();
    }
    store.flush_to_segments().unwrap();

    metered.reset();
    store.backup("/backup").unwrap();
    let is_sync = |call| matches!(call, Call::Flush | Call::SyncFile | Call::SyncDir);
    let tallies = metered.tallies().into_iter().filter(|((call, _), _)| is_sync(*call));
    tallies.map(|(_, tally)| tally.calls).sum::<u64>()
}

#[test]
fn a_first_backup_takes_five_syncs_for_each_small_partition() {
    // The segment, its time index, the leader epochs, the topic id and the folder. The offset index is empty.
    with_fixed_schedule(|| assert_eq!(syncs(3) - syncs(2), 5));
}
