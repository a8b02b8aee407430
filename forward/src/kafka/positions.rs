//! Translating consumer positions into group offsets.
//!
//! Markers, aborted records and other producers make the offsets in the cluster unpredictable, so the record at a position
//! is searched by its timestamp and checksum. If in doubt, the group starts earlier: it repeats records and misses none.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::error::KafkaResult;
use rdkafka::{Message, Offset, TopicPartitionList};

use super::calls::{Calls, Handle, Urgency};
use super::context::{Consumer, Native};
use super::reader::Scanned;
use super::{REQUEST, config, reader};
use crate::client::Isolation;
use crate::error::{ErrorKind, Stop};
use crate::lane::Lane;
use crate::progress;
use crate::source::{Fault, first_record, offset_of};
use crate::status::GroupOffset;

const FETCH_BYTES: u32 = 256 << 10;

/// Commits the offsets of `group` for its `positions` in `lanes`. Keeps those that the group has already.
pub(super) fn translate(
    calls: &mut Calls,
    group: &str,
    lanes: &mut [Lane],
    positions: &[(usize, u64)],
) -> Result<(), Stop> {
    if group.contains('\0') {
        return Err(Stop::fatal(ErrorKind::Other, format!("{group:?} is not a valid name for a group")));
    }
    calls.close_unused();
    let config = config::consumer(&calls.shared.settings, group, Isolation::Committed, FETCH_BYTES);
    let consumer: Handle<Consumer> = calls.warm_up(&config)?.wait(calls)?;

    let mut wanted = TopicPartitionList::new();
    for &(index, _) in positions {
        wanted.add_partition(&lanes[index].topic, lanes[index].index.cast_signed());
    }
    let purpose = format!("read the offsets of the group {group:?}");
    let existing = calls.request(&consumer, &purpose, move |own| own.committed_offsets(wanted, REQUEST / 2));
    if existing.is_err() && consumer.events().trouble.lock().lacks_group {
        return Err(Stop::fatal(
            ErrorKind::Other,
            format!("cannot {purpose}: the client needs permission to read the group"),
        ));
    }
    let existing = existing?;

    let mut new = Vec::new();
    let mut translated = Vec::new();
    for &(index, position) in positions {
        let lane = &mut lanes[index];
        let offset = find(calls, &consumer, lane, group, position);
        lane.release();

        let offset = offset?;
        let found = GroupOffset {
            group: group.to_owned(),
            topic: lane.topic.clone(),
            partition: lane.index,
            position,
            offset,
        };
        match existing.find_partition(&lane.topic, lane.index.cast_signed()).map(|element| element.offset()) {
            Some(Offset::Offset(own)) if own.cast_unsigned() != offset => {
                let name = lane.name();
                calls.shared.warn(format!(
                    "{name}: the group {group:?} keeps its offset {own}; position {position} would be offset {offset}"
                ));
                continue;
            }
            Some(Offset::Offset(_)) => {}
            _ => new.push(found.clone()),
        }
        translated.push(found);
    }

    if !new.is_empty() {
        calls.run(&consumer, Urgency::Cancellable, move |own| commit(own, &new))?.map_err(|error| {
            let message = format!(
                "cannot set the offsets of the group {group:?}; stop its consumers and repeat: {error}"
            );
            Stop::fatal(ErrorKind::Other, message)
        })?;
    }

    let groups = &mut calls.shared.state.lock().status.groups;
    groups.retain(|earlier| earlier.group != group);
    groups.extend(translated);
    Ok(())
}

fn commit(consumer: &Consumer, offsets: &[GroupOffset]) -> KafkaResult<()> {
    let mut list = TopicPartitionList::new();
    for one in offsets {
        list.add_partition_offset(
            &one.topic,
            one.partition.cast_signed(),
            Offset::Offset(one.offset.cast_signed()),
        )?;
    }
    consumer.commit(&list, CommitMode::Sync)
}

/// Returns the offset in the cluster at which a consumer continues.
fn find(
    calls: &mut Calls,
    consumer: &Handle<Consumer>,
    lane: &mut Lane,
    group: &str,
    position: u64,
) -> Result<u64, Stop> {
    if let Some(last) = lane.committed.last.filter(|last| position > last.offset && last.after > 0) {
        return Ok(last.after);
    }
    let start = reader::bounds(calls, consumer, &lane.topic, lane.index)?.start;
    if lane.committed.last.is_none() {
        return Ok(start);
    }

    let cause = match identify(lane, position) {
        Ok(Some(wanted)) => match search(calls, consumer, lane, wanted)? {
            Some(offset) => return Ok(offset),
            None => "the cluster does not have the record".to_owned(),
        },
        Ok(None) => "the source has no record there".to_owned(),
        Err(fault) => fault.describe(),
    };
    let name = lane.name();
    calls.shared.warn(format!(
        "{name}: the group {group:?} starts at the beginning instead of position {position}: {cause}"
    ));
    Ok(start)
}

/// Returns the offset of a record in the cluster.
fn search(
    calls: &mut Calls,
    consumer: &Handle<Consumer>,
    lane: &Lane,
    wanted: Wanted,
) -> Result<Option<u64>, Stop> {
    let Wanted { timestamp, checksum, mut earlier } = wanted;
    let mut offsets = reader::bounds(calls, consumer, &lane.topic, lane.index)?;

    // A commit returns before its markers are written, so the last records may not be visible yet.
    let started = Instant::now();
    while offsets.end < lane.committed.after() && started.elapsed() < REQUEST * 3 {
        calls.shared.pause(Duration::from_millis(100));
        offsets = reader::bounds(calls, consumer, &lane.topic, lane.index)?;
    }

    let (topic, partition) = (lane.topic.clone(), lane.index.cast_signed());
    let first = calls.request(consumer, &format!("search {}", lane.name()), move |own| {
        let mut query = TopicPartitionList::new();
        query.add_partition_offset(&topic, partition, Offset::Offset(timestamp.max(0)))?;
        Ok(own.offsets_for_times(query, REQUEST)?.elements().first().map(|element| element.offset()))
    })?;
    if let (Some(Offset::Offset(first)), 0..) = (first, timestamp) {
        offsets.start = offsets.start.max(first.cast_unsigned());
    }

    let scanned = reader::scan(calls, consumer, (&lane.topic, lane.index), offsets, &mut |message| {
        let is_same = message.timestamp().to_millis().unwrap_or(-1) == timestamp
            && progress::checksum(timestamp, message.key(), message.payload()) == checksum;
        match earlier.checked_sub(u64::from(is_same)) {
            None => return ControlFlow::Break(message.offset().cast_unsigned()),
            Some(left) => earlier = left,
        }
        ControlFlow::Continue(())
    })?;
    match scanned {
        Scanned::Found(offset) => Ok(Some(offset)),
        Scanned::Complete => Ok(None),
        Scanned::Stuck(offset) => Err(reader::stuck(consumer, &lane.topic, lane.index, offset)),
    }
}

/// The record at a position.
struct Wanted {
    timestamp: i64,
    checksum: u32,
    /// The number of equal records before it.
    earlier: u64,
}

fn identify(lane: &mut Lane, position: u64) -> Result<Option<Wanted>, Fault> {
    let found = first_record(&mut *lane.feed, position, |record| {
        (progress::timestamp(record), progress::checksum_of(record))
    })?;
    let Some((timestamp, checksum)) = found else { return Ok(None) };
    let (mut next, mut earlier) = (Some(lane.feed.bounds()?.0), 0);
    while let Some(from) = next.filter(|&from| from < position) {
        let read = lane.feed.read(from, &mut |record| {
            let is_candidate = offset_of(record) < position && progress::timestamp(record) == timestamp;
            earlier += u64::from(is_candidate && progress::checksum_of(record) == checksum);
        });
        // A count that is too low only selects an earlier record.
        next = read.ok().flatten();
    }
    Ok(Some(Wanted { timestamp, checksum, earlier }))
}
