//! Committed readers: Kafka's consumer on raw fetches, and `Log::records`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use kseg_format::Offset;
use kseg_log::{Error, Isolation, Log, Result};

use super::Cluster;
use super::history::{Committed, Kind, Record, Stored};
use super::node::Node;
use crate::simulation::below;

/// The records of a read, and the offsets that it has passed.
pub(super) type Read = (Vec<Record>, Range<Offset>);

pub(super) fn step(cluster: &Cluster, node: &Node) {
    let (start, end) = (node.log.log_start_offset().get(), node.log.high_watermark().get());
    let from = Offset::new(start + below((end - start).max(1) as u64) as i64);

    let read = if below(2) == 0 { fetch(&node.log, from) } else { records(&node.log, from) };
    if !cluster.note_own_commits() {
        return;
    }
    match read {
        Ok(read) => check(node, &read, &cluster.committed.lock()),
        // Retention or a restart of the follower has overtaken the read.
        Err(Error::OffsetOutOfRange { .. } | Error::Overtaken { .. }) => {}
        Err(error) => _ = node.expect(format!("read from {from}"), Err::<(), _>(error)),
    }
}

/// Makes one fetch, and filters it as a `read_committed` consumer does.
pub(super) fn fetch(log: &Log, from: Offset) -> Result<Read> {
    let fetch = log.read(from, 1 + below(2000) as usize, Isolation::Committed, true)?;
    let bytes = fetch.region.map(|region| region.to_bytes()).transpose()?.unwrap_or_default();
    let mut listed = fetch.aborted.unwrap_or_default();
    listed.sort_by_key(|aborted| Reverse(aborted.first_offset));

    let (mut records, mut next, mut aborting) = (Vec::new(), from, BTreeSet::new());
    for batch in Stored::decode(&bytes) {
        while let Some(aborted) = listed.pop_if(|aborted| aborted.first_offset <= batch.header.last_offset())
        {
            aborting.insert(Some(aborted.producer_id));
        }
        let producer = batch.header.producer_id();
        if batch.marker == Some(Kind::Abort) {
            aborting.remove(&producer);
        }
        if !(batch.header.is_transactional() && aborting.contains(&producer)) {
            records.extend(batch.records.into_iter().filter(|record| record.offset >= from));
        }
        next = batch.header.next_offset();
    }
    Ok((records, from..next))
}

pub(super) fn records(log: &Log, from: Offset) -> Result<Read> {
    let mut records = Vec::new();
    for record in log.records(from, Isolation::Committed)? {
        let record = record?;
        records.push(Record::new(record.offset, record.key.as_deref(), record.value.as_deref()));
    }
    let next = records.last().map_or(from, |record| record.offset.next());
    Ok((records, from..next))
}

pub(super) fn check(node: &Node, (records, offsets): &Read, committed: &Committed) {
    let (name, visible) = (node.name, committed.visible());
    for record in records {
        let is_committed = visible.get(&record.offset) == Some(&record);
        require!(is_committed, CommittedRead, "a read of {offsets:?} on {name} returns {record:?}");
    }
    require!(
        records.is_sorted_by(|one, next| one.offset < next.offset),
        CommittedRead,
        "{name}: {records:?}"
    );

    for (_, record) in visible.range(offsets.clone()) {
        let is_accounted = records.contains(record) || committed.may_compact(record, &visible);
        require!(is_accounted, CommittedRead, "a read of {offsets:?} on {name} omits {record:?}");
    }
}
