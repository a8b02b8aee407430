//! The background work of a node: retention, compaction, rolls, flushes and checkpoints.

use kseg_cleaner::{Cleaner, CleanerOptions, Unhindered};
use kseg_format::Offset;
use kseg_log::Error;

use super::Cluster;
use super::node::Node;
use crate::simulation::below;

pub(super) fn step(cluster: &Cluster, node: &Node) {
    let log = &node.log;
    match below(16) {
        0..=2 => _ = node.expect("roll", log.roll(None)),
        3..=7 if node.setup.compacts => compact(cluster, node),
        3 | 8 if node.setup.deletes => delete(node),
        4 | 9 if node.setup.deletes => _ = node.expect("apply retention", log.delete_old_segments()),
        10 => _ = node.expect("flush", log.flush(below(2) == 0)),
        11..=12 => checkpoint(node),
        13 => _ = node.expect("release idle segments", log.release_idle_segments()),
        14 => node.scheduler.run_tasks(),
        _ => node.free_space(),
    }
}

fn compact(cluster: &Cluster, node: &Node) {
    // Each node must still get the markers after the committed records that it cannot lose.
    let safe_end = |node: &Node| {
        let history = node.history.lock();
        cluster.committed.lock().end_in(&history).min(node.durable_end())
    };
    let kept_from = cluster.nodes.iter().map(|node| safe_end(node)).min();
    node.expect("keep markers", node.log.keep_markers_from(kept_from));

    let mut options = CleanerOptions::default();
    options.parallel = false;
    options.map_bytes = 4096;
    let mut cleaner = Cleaner::new(options).unwrap();
    if below(2) == 0 {
        return note!("{}: cleaner pass: {:?}", node.name, node.manager.pass(&mut cleaner).failed);
    }
    // A truncation or a deletion can overtake a round.
    let round = cleaner.compact(&node.log, None, &Unhindered);
    note!("{}: compact: {:?}", node.name, round.map(|round| round.end).map_err(|error| error.to_string()));
}

fn delete(node: &Node) {
    let (start, committed) = (node.log.log_start_offset(), node.log.high_watermark());
    let offset = Offset::new(start.get() + below((committed.get() - start.get()).max(0) as u64 + 1) as i64);
    let deleted = match below(3) {
        0 => node.log.delete_records_before_durable(offset).map(drop),
        _ => node.log.delete_records_before(Some(offset)).map(drop),
    };
    // A restart of the follower can lower its high watermark.
    if !matches!(deleted, Err(Error::OffsetOutOfRange { .. })) {
        node.expect(format!("delete before {offset}"), deleted);
    }
}

fn checkpoint(node: &Node) {
    // Without the history, the follower could restart at a lower offset meanwhile.
    let history = (below(2) == 0).then(|| node.history.lock());
    let start = node.log.log_start_offset();
    let is_stored = node.expect("checkpoint", node.dir.checkpoint()).is_some();
    if is_stored && history.is_some() && !node.is_down() {
        node.promised.lock().start = start;
    }
}
