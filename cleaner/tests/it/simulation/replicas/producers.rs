//! The clients of the leader: one plain producer, two idempotent and three transactional ones, and their coordinator.

use std::ops::Range;

use bytes::BytesMut;
use kseg_format::{
    BatchOptions, Codec, EndTransactionMarker, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    RecordBatchBuilder, Sequence, Timestamp,
};
use kseg_io_backends::internal::env;

use super::Cluster;
use super::checks::checked_append;
use super::history::{Entry, History, Kind, Record};
use crate::simulation::below;

pub(super) const IDS: Range<i64> = 0..5;
const TRANSACTIONAL_IDS: Range<i64> = 2..5;
const KEYS: u64 = 8;

pub(super) fn step(cluster: &Cluster) {
    let leader = cluster.leader();
    let id = ProducerId::new(below(IDS.end as u64) as i64);
    match below(16) {
        0 => send(cluster, |history| Some(data(cluster, history, None))),
        1..=10 => send(cluster, |history| Some(next_batch(cluster, history, id))),
        11..=12 => retry(cluster, id),
        13 if cluster.is_leader_safe && !leader.is_down() => cluster.commit(leader.log.log_end_offset()),
        _ => commit_durably(cluster),
    }
}

/// Ends every open transaction.
pub(super) fn end_all(cluster: &Cluster) {
    for id in TRANSACTIONAL_IDS.map(ProducerId::new) {
        let is_open = |history: &History| !history.open_transaction(id).is_empty();
        send(cluster, |history| is_open(history).then(|| next_marker(cluster, history, id)));
    }
}

/// Commits the records that are on the leader's disk.
fn commit_durably(cluster: &Cluster) {
    let leader = cluster.leader();
    let end = leader.log.log_end_offset();
    if leader.expect("commit", leader.dir.commit(&[&leader.log]).remove(0)).is_some() {
        leader.promised.lock().end = end;
        cluster.commit(end);
    }
}

fn next_batch(cluster: &Cluster, history: &History, id: ProducerId) -> Entry {
    let last_data = history.last_data(id);
    // A client starts a new epoch if the leader may not know its sequence.
    let must_bump = last_data.is_some_and(|index| !history.is_tracked[index]);
    let is_open = !history.open_transaction(id).is_empty();
    if is_open && (must_bump || below(2) == 0) {
        return next_marker(cluster, history, id);
    }

    let epoch = ProducerEpoch::new(current_epoch(history, id) + i16::from(must_bump));
    let previous = last_data.filter(|_| !must_bump).map(|index| &history.entries[index]);
    let after =
        |entry: &Entry| entry.producer.unwrap().base_sequence.unwrap().get() + entry.records.len() as i32;
    let base_sequence = Some(Sequence::new(previous.map_or(0, after)));
    data(cluster, history, Some(Producer { id, epoch, base_sequence }))
}

fn current_epoch(history: &History, id: ProducerId) -> i16 {
    history.of_producer(id).next().map_or(0, |index| history.entries[index].producer.unwrap().epoch.get())
}

fn next_marker(cluster: &Cluster, history: &History, id: ProducerId) -> Entry {
    let epoch = ProducerEpoch::new(current_epoch(history, id) + i16::from(below(4) == 0));
    let producer = Some(Producer { id, epoch, base_sequence: None });
    let kind = if below(2) == 0 { Kind::Commit } else { Kind::Abort };
    Entry {
        base: history.end(),
        last: history.end(),
        epoch: cluster.epoch,
        producer,
        kind,
        records: Vec::new(),
    }
}

fn data(cluster: &Cluster, history: &History, producer: Option<Producer>) -> Entry {
    let base = history.end();
    let record = |delta| Record {
        offset: Offset::new(base.get() + delta as i64),
        key: below(KEYS) as u8,
        value: (below(5) > 0).then(env::random),
    };
    let records = Vec::from_iter((0..=below(3)).map(record));

    let is_transactional = producer.is_some_and(|producer| TRANSACTIONAL_IDS.contains(&producer.id.get()));
    let kind = if is_transactional { Kind::Transactional } else { Kind::Plain };
    Entry { base, last: records.last().unwrap().offset, epoch: cluster.epoch, producer, kind, records }
}

/// Appends the entry that `choose` returns.
fn send(cluster: &Cluster, choose: impl FnOnce(&History) -> Option<Entry>) {
    let leader = cluster.leader();
    let mut history = leader.history.lock();
    let Some(entry) = choose(&history).filter(|_| !leader.is_down()) else { return };

    let origin = if entry.is_marker() { Origin::Coordinator } else { Origin::Client };
    let bytes = encode(&entry, Timestamp::new(leader.log.now_ms()));
    let call = format!("append {}..={} {:?} of {:?}", entry.base, entry.last, entry.kind, entry.producer);
    history.push(entry.clone(), true);
    checked_append(leader, &mut history, entry.base, &call, || {
        leader.log.append_as_leader(bytes, cluster.epoch, origin)
    });
}

/// Sends the producer's last batch again, as a client does that has missed the response.
fn retry(cluster: &Cluster, id: ProducerId) {
    let leader = cluster.leader();
    let history = leader.history.lock();
    let is_last = |&index: &usize| history.is_tracked[index] && history.of_producer(id).next() == Some(index);
    let Some(index) = history.last_data(id).filter(is_last).filter(|_| !leader.is_down()) else { return };

    let entry = &history.entries[index];
    let bytes = encode(entry, Timestamp::new(leader.log.now_ms()));
    let appended = leader.log.append_as_leader(bytes, cluster.epoch, Origin::Client);
    if let Some(info) = leader.expect(format!("retry {}", entry.base), appended) {
        let is_once = info.first_offset == Some(entry.base) && leader.log.log_end_offset() == history.end();
        require!(is_once, RetryStoredOnce, "the retry of offset {} returns {info:?}", entry.base);
    }
}

fn encode(entry: &Entry, time: Timestamp) -> BytesMut {
    let mut out = BytesMut::new();
    if let Some(producer) = entry.producer.filter(|_| entry.is_marker()) {
        let marker = EndTransactionMarker { committed: entry.kind == Kind::Commit, coordinator_epoch: 0 };
        marker.encode_batch(Offset::ZERO, time, None, (producer.id, producer.epoch), &mut out).unwrap();
        return out;
    }

    let codec = [Codec::None, Codec::None, Codec::Lz4, Codec::Snappy][below(4) as usize];
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        codec: if codec.is_enabled() { codec } else { Codec::None },
        producer: entry.producer,
        transactional: entry.kind == Kind::Transactional,
        ..BatchOptions::default()
    });
    for record in &entry.records {
        let value = record.value.map(|value| value.to_be_bytes().repeat(1 + value as usize % 12));
        builder.append(Some(time), Some(&[record.key]), value.as_deref(), &[]).unwrap();
    }
    builder.finish(&mut out).unwrap();
    out
}
