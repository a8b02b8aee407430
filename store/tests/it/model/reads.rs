//! The calls that only read. One full read is compared with the model, and every other way of reading with that one.

use std::time::Duration;

use futures::executor::block_on_stream;
use kseg_store::{Result, Store, StoredRecord};

use super::state::{self, Place};
use super::{ROOT, Run};
use crate::topics::builder;

#[track_caller]
fn assert_reads<'a>(
    records: impl Iterator<Item = Result<StoredRecord>>,
    expected: impl Iterator<Item = &'a StoredRecord>,
) -> Result<()> {
    let records = records.collect::<Result<Vec<_>>>()?;
    assert!(
        records.iter().eq(expected),
        "read {:?}",
        records.iter().map(StoredRecord::offset).collect::<Vec<_>>()
    );
    Ok(())
}

impl Run {
    pub(super) fn read(&mut self, store: &Store, place: Place) -> Result<()> {
        self.note(format!("read {place:?}"));
        let found = state::observe(store)?;
        self.state.check(&found, false).unwrap();
        let (topic, partitions) = (store.topic(place.0)?, &found[place.0].1);
        let (partition, expected) = (topic.partition(place.1)?, &partitions[place.1 as usize]);
        let (all, offset) = (&expected.records, self.rng.u64(expected.start..=expected.end));
        let (before, after) = all.split_at(all.partition_point(|record| record.offset() < offset));

        assert_reads(partition.read_from(offset)?, after.iter())?;
        assert_reads(partition.read_backward(offset)?, before.iter().rev())?;
        assert_reads(partition.tail_from(offset)?.take(after.len()), after.iter())?;
        assert_reads(block_on_stream(partition.stream_from(offset)?).take(after.len()), after.iter())?;
        let since = self.now - Duration::from_secs(1);
        assert_reads(
            partition.read_since(since)?,
            all.iter().skip_while(|record| record.timestamp() < since),
        )?;
        let point = self.rng.u64(..=expected.end);
        assert_reads(
            partition.get(point).transpose().into_iter(),
            all.iter().filter(|record| record.offset() == point),
        )?;

        let from =
            |index: usize| if index == place.1 as usize { after } else { &partitions[index].records[..] };
        let count = (0..partitions.len()).map(|index| from(index).len()).sum();
        let streamed = block_on_stream(topic.stream_from([(place.1, offset)])?).take(count).collect();
        for items in [topic.read_from([(place.1, offset)])?.collect::<Result<Vec<_>>>(), streamed] {
            let mut items = items?;
            items.sort_by_key(|item| item.0);
            assert_reads(items.into_iter().map(|item| Ok(item.1)), (0..partitions.len()).flat_map(from))?;
        }

        let stats = store.stats().partitions;
        let stats = stats.iter().find(|stats| (&*stats.topic, stats.index) == place).unwrap();
        let lag = expected
            .positions
            .iter()
            .map(|(&name, &at)| (name.to_owned(), expected.end - at.max(expected.start)));
        assert_eq!(
            (stats.start_offset, stats.end_offset, &stats.lag),
            (expected.start, expected.end, &lag.collect())
        );

        // A read-only store syncs what it reads. Linux reports a failed sync to every open descriptor of the file, but
        // the simulated disk only to the caller, so the writer would never learn of it.
        if self.disk.will_fail_sync() {
            return Ok(());
        }
        // A queued write can leave a hole, for which the reader pauses. The simulated disk fills it only for the writer.
        if self.queues_writes && self.state.partition(place).durable < expected.end {
            return Ok(());
        }
        // The files can be ahead of the store after a fault.
        let files = builder(self.faulty.clone()).open_read_only(ROOT)?.topic(place.0)?.partition(place.1)?;
        let records = files.read_all()?.collect::<Result<Vec<_>>>()?;
        if !self.has_been_full() && !self.has_sync_failed() {
            assert_reads(records.into_iter().map(Ok), all.iter())?;
        }
        Ok(())
    }
}
