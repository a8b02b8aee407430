//! The follower: it truncates by epoch, and then copies the leader's batches as Kafka's fetcher does.

use kseg_format::Offset;
use kseg_log::{Error, Isolation};

use super::Cluster;
use super::checks::checked_append;
use super::history::{History, Stored};
use super::node::{Node, Promised, SEGMENT_BYTES, partition};
use crate::simulation::below;

/// More steps than a follower needs to copy a whole log.
const CATCH_UP_STEPS_MAX: u32 = 1000;

#[derive(Default)]
pub(super) struct Fetcher {
    /// Whether the follower has removed the records that this term's leader lacks.
    is_truncated: bool,
}

impl Fetcher {
    pub(super) fn catch_up(&mut self, cluster: &Cluster) {
        let (leader, follower) = (&cluster.nodes[0].log, &cluster.nodes[1].log);
        for _ in 0..CATCH_UP_STEPS_MAX {
            self.step(cluster);
            if self.is_truncated && follower.high_watermark() == leader.log_end_offset() {
                return;
            }
        }
    }

    pub(super) fn step(&mut self, cluster: &Cluster) {
        let (leader, follower) = (cluster.leader(), &*cluster.nodes[1]);
        if follower.is_down() {
            return;
        }
        if !self.is_truncated {
            self.is_truncated = truncate(leader, follower);
            return;
        }

        let is_following = fetch(cluster, leader, follower);
        if is_following && !follower.is_down() {
            cluster.commit(follower.log.log_end_offset());
            let committed = follower.log.update_high_watermark(leader.log.high_watermark());
            let start = leader.log.log_start_offset().min(committed);
            follower.expect(format!("start at {start}"), follower.log.increment_log_start_offset(start));
        }
    }
}

/// Makes one round of the truncation by epoch. Returns whether the follower is a prefix of the leader.
fn truncate(leader: &Node, follower: &Node) -> bool {
    let end = follower.log.log_end_offset();
    let mut shared = end;
    let mut is_same_epoch = true;
    if let Some(epoch) = follower.log.latest_epoch() {
        let theirs = leader.log.end_offset_for_epoch(epoch);
        require!(theirs.is_some(), Epochs, "the leader knows no end of epoch {epoch}");
        let theirs = theirs.unwrap();

        let own = follower.log.end_offset_for_epoch(theirs.epoch).map_or(end, |own| own.end_offset);
        shared = theirs.end_offset.min(own).min(end);
        is_same_epoch = theirs.epoch == epoch;
    }

    // The leader has forgotten the epochs below its start, so it cannot vouch for those records.
    let start = leader.log.log_start_offset();
    if shared <= start && follower.log.log_start_offset() < start {
        return restart(leader, follower);
    }

    let mut history = follower.history.lock();
    let mut promised = follower.promised.lock();
    promised.end = promised.end.min(history.batch_base(shared));
    // A truncation below the log start restarts the log there.
    promised.start = promised.start.min(shared);
    drop(promised);
    match follower.expect(format!("truncate to {shared}"), follower.dir.truncate_to(&partition(), shared)) {
        Some(_) => history.truncate(follower.log.log_end_offset()),
        None => follower.set_down(),
    }
    is_same_epoch
}

/// Empties the follower, and starts it at the leader's first batch. Returns whether that has succeeded.
fn restart(leader: &Node, follower: &Node) -> bool {
    let mut restarted = leader.history.lock().clone();
    let start = restarted.batch_base(leader.log.log_start_offset());
    restarted.truncate(start);
    restarted.untrack();

    let mut history = follower.history.lock();
    *follower.promised.lock() = Promised { restarted: Some(restarted.clone()), ..Promised::default() };
    let done = follower.dir.truncate_fully_and_start_at(&partition(), start, None);
    if follower.expect(format!("restart at {start}"), done).is_none() {
        follower.set_down();
        return false;
    }

    *history = restarted;
    *follower.promised.lock() = Promised { start, end: start, restarted: None };
    true
}

/// Copies one fetch. Returns whether the follower's end is now one of the leader's offsets.
fn fetch(cluster: &Cluster, leader: &Node, follower: &Node) -> bool {
    let (end, start) = (follower.log.log_end_offset(), leader.log.log_start_offset());
    let first_base = leader.history.lock().batch_base(start);
    // Recovery can start an empty log within a batch.
    if end < first_base || end != follower.history.lock().end() {
        return restart(leader, follower);
    }

    let size = 1 + below(SEGMENT_BYTES as u64) as usize;
    let read = match leader.log.read(end.max(start), size, Isolation::LogEnd, true) {
        Err(Error::OffsetOutOfRange { .. }) if leader.log.log_start_offset() > start => return false,
        read => leader.expect(format!("serve {end}"), read),
    };
    let Some(read) = read else { return false };
    let Some(bytes) = leader.expect("send", read.region.map(|region| region.to_bytes()).transpose()) else {
        return false;
    };

    let source = leader.history.lock().clone();
    let mut history = follower.history.lock();
    require!(
        source.entries.starts_with(&history.entries),
        ReplicasAgree,
        "the follower keeps diverged records"
    );
    let bytes = bytes.unwrap_or_default();
    let batches = Stored::decode(&bytes);
    if let Some(last) = batches.last() {
        let next = last.header.next_offset();
        copy_entries(&source, &mut history, &batches, next);
        let append = || follower.log.append_as_follower(bytes, cluster.epoch);
        checked_append(follower, &mut history, end, &format!("copy {end}..{next}"), append);
    }
    true
}

/// Adds the leader's entries below `end`, of which the follower gets `batches`.
fn copy_entries(leader: &History, follower: &mut History, batches: &[Stored], end: Offset) {
    for entry in &leader.entries[follower.entries.len()..leader.index_of(end)] {
        let is_whole = |batch: &Stored| batch.marker.is_some() || !batch.records.is_empty();
        follower
            .push(entry.clone(), batches.iter().any(|batch| batch.base() == entry.base && is_whole(batch)));
    }
}
