//! Translating consumer positions into group offsets.
//!
//! Markers, aborted records and other producers make the offsets in the cluster unpredictable, so the record at a position
//! is searched by its timestamp and checksum. If in doubt, the group starts earlier: it repeats records and misses none.

use std::ops::ControlFlow;
use std::sync::Arc;

use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::{Message, Offset, TopicPartitionList};

use crate::cluster::{self, Consumer, REQUEST};
use crate::error::{ErrorKind, Stop};
use crate::lane::{self, Lane};
use crate::source::Fault;
use crate::status::{GroupOffset, Shared};
use crate::{progress, session};

/// Commits the offsets of `group` for its `positions` in `lanes`. Keeps those that the group has already.
pub(crate) fn translate(
    shared: &Arc<Shared>,
    group: &str,
    lanes: &mut [Lane],
    positions: &[(usize, u64)],
) -> Result<(), Stop> {
    if group.contains('\0') {
        return Err(Stop::fatal(ErrorKind::Other, format!("{group:?} is not a valid name for a group")));
    }
    let consumer: Consumer = cluster::client(shared, &shared.settings.consumer(group, "read_committed"))?;
    let (mut wanted, mut offsets) = (TopicPartitionList::new(), TopicPartitionList::new());
    for &(index, _) in positions {
        wanted.add_partition(&lanes[index].topic, lanes[index].index.cast_signed());
    }
    let (existing, mut translated) = (consumer.committed_offsets(wanted, REQUEST)?, Vec::new());
    for &(index, position) in positions {
        let lane = &mut lanes[index];
        let offset = find(shared, &consumer, lane, group, position);
        lane.feed.release();
        let (offset, partition) = (offset?, lane.index.cast_signed());
        match existing.find_partition(&lane.topic, partition).map(|found| found.offset()) {
            Some(Offset::Offset(own)) if own.cast_unsigned() != offset => {
                let name = lane.name();
                shared.warn(format!(
                    "{name}: the group {group:?} keeps its offset {own}; position {position} would be offset {offset}"
                ));
                continue;
            }
            Some(Offset::Offset(_)) => {}
            _ => {
                offsets.add_partition_offset(&lane.topic, partition, Offset::Offset(offset.cast_signed()))?
            }
        }
        let (group, topic) = (group.to_owned(), lane.topic.clone());
        translated.push(GroupOffset { group, topic, partition: lane.index, position, offset });
    }
    if offsets.count() > 0 {
        consumer.commit(&offsets, CommitMode::Sync).map_err(|error| {
            let message = format!(
                "cannot set the offsets of the group {group:?}; stop its consumers and repeat: {error}"
            );
            Stop::fatal(ErrorKind::Other, message)
        })?;
    }
    let groups = &mut shared.state.lock().status.groups;
    groups.retain(|earlier| earlier.group != group);
    groups.extend(translated);
    Ok(())
}

/// Returns the offset in the cluster at which a consumer continues.
fn find(
    shared: &Shared,
    consumer: &Consumer,
    lane: &mut Lane,
    group: &str,
    position: u64,
) -> Result<u64, Stop> {
    let (name, topic, partition) = (lane.name(), lane.topic.clone(), lane.index.cast_signed());
    let earliest = || Ok(consumer.fetch_watermarks(&topic, partition, REQUEST)?.0.max(0).cast_unsigned());
    let cause = match (lane.committed.last, identify(lane, position)) {
        (None, _) => return earliest(),
        (Some(last), _) if position > last.offset && last.after > 0 => return Ok(last.after),
        (_, Ok(Some(Wanted { timestamp, checksum, mut earlier }))) => {
            let mut query = TopicPartitionList::new();
            query.add_partition_offset(&topic, partition, Offset::Offset(timestamp.max(0)))?;
            let from = match consumer
                .offsets_for_times(query, REQUEST)?
                .elements()
                .first()
                .map(|one| one.offset())
            {
                Some(Offset::Offset(from)) if timestamp >= 0 => from.cast_unsigned(),
                _ => 0,
            };
            let found = progress::scan(shared, consumer, (&topic, lane.index), from, None, &mut |message| {
                let is_same = message.timestamp().to_millis().unwrap_or(-1) == timestamp
                    && progress::checksum(timestamp, message.key(), message.payload()) == checksum;
                match earlier.checked_sub(u64::from(is_same)) {
                    None => return ControlFlow::Break(message.offset().cast_unsigned()),
                    Some(left) => earlier = left,
                }
                ControlFlow::Continue(())
            })?;
            match found {
                Some(offset) => return Ok(offset),
                None => "the cluster does not have the record".to_owned(),
            }
        }
        (_, Ok(None)) => "the source has no record there".to_owned(),
        (_, Err(fault)) => lane::describe(fault),
    };
    shared.warn(format!(
        "{name}: the group {group:?} starts at the beginning instead of position {position}: {cause}"
    ));
    earliest()
}

/// The record at a position.
struct Wanted {
    timestamp: i64,
    checksum: u32,
    /// The number of equal records before it.
    earlier: u64,
}

fn identify(lane: &mut Lane, position: u64) -> Result<Option<Wanted>, Fault> {
    let found = lane.first_record(position, |record| (session::timestamp(record), lane::checksum(record)))?;
    let Some((timestamp, checksum)) = found else { return Ok(None) };
    let (mut next, mut earlier) = (Some(lane.feed.bounds()?.0), 0);
    while let Some(from) = next.filter(|&from| from < position) {
        let read = lane.feed.read(from, &mut |record| {
            let is_candidate = lane::offset(record) < position && session::timestamp(record) == timestamp;
            earlier += u64::from(is_candidate && lane::checksum(record) == checksum);
        });
        // A count that is too low only selects an earlier record.
        next = read.ok().flatten();
    }
    Ok(Some(Wanted { timestamp, checksum, earlier }))
}
