//! Compares a node's batches, aborts, producers and epochs with its history.

use std::collections::BTreeMap;

use kseg_format::{Offset, ProducerId};
use kseg_log::append::AppendInfo;
use kseg_log::{Isolation, Result};

use super::history::{Committed, History, Kind, Stored};
use super::node::Node;
use super::{consumer, producers, report};
use crate::simulation::below;

/// The batches of a log, by their index in its history.
type Present = BTreeMap<usize, Stored>;

/// Makes an append at `first`, whose entries are already in the `history`.
///
/// On a full disk, a failure must change nothing. After another fault, the outcome is unknown until the restart.
pub(super) fn checked_append(
    node: &Node,
    history: &mut History,
    first: Offset,
    call: &str,
    append: impl FnOnce() -> Result<AppendInfo>,
) {
    let log = &node.log;
    let state = || (log.log_end_offset(), log.latest_epoch(), log.producers(), log.epoch_for_offset(first));
    let before = state();
    let appended = append();
    let is_fenced = matches!(appended, Err(kseg_log::Error::Fenced { .. } | kseg_log::Error::Offline { .. }));

    if node.expect(call, appended).is_some() {
        let end = log.log_end_offset();
        require!(end == history.end(), Batches, "{} ends at {end} after an append", node.name);
    } else if node.has_full_disk() {
        require!(!is_fenced, FailedAppendChangesNothing, "a full disk has stopped {}", node.name);
        require!(state() == before, FailedAppendChangesNothing, "{before:?} has become {:?}", state());
        history.truncate(first);
    } else {
        node.set_down();
    }
}

/// Checks a node that has no fault and no other caller.
pub(super) fn check_node(node: &Node, committed: &Committed) {
    let history = node.history.lock();
    let present = check_batches(node, &history);
    check_removals(node, &history, &present, committed);
    check_epochs(node, &history, &present);
    for id in producers::IDS.map(ProducerId::new) {
        check_producer(node, &history, &present, committed, id);
    }
    // Each of these rebuilds a lost index, and would hide it from the other.
    if below(2) == 0 {
        check_aborts(node, &history, &present);
    }
    check_committed_read(node, &history, &present, committed);
}

fn check_batches(node: &Node, history: &History) -> Present {
    let (name, log) = (node.name, &node.log);
    let mut present = Present::new();
    let mut next = log.log_start_offset();
    while let Some(region) = log.read(next, 1 << 20, Isolation::LogEnd, true).unwrap().region {
        let batches = Stored::decode(&region.to_bytes().unwrap());
        let Some(last) = batches.last() else { break };
        let mut end = std::mem::replace(&mut next, last.header.next_offset());

        for batch in batches {
            let index = history.index_of(batch.base());
            let (header, is_gapless) = (&batch.header, !node.setup.is_replicated);
            require!(
                !is_gapless || batch.base() <= end,
                Batches,
                "{name} has a gap from {end} to {header:?}"
            );
            end = header.next_offset();

            // A single node covers the offsets that compaction has removed, with empty batches or with longer ones.
            let may_cover = is_gapless && header.producer_id().is_none();
            if may_cover && batch.records.is_empty() {
                continue;
            }
            let is_original = history.entries.get(index).is_some_and(|entry| {
                (batch.base(), header.leader_epoch()) == (entry.base, Some(entry.epoch))
                    && (header.last_offset() == entry.last || may_cover && header.last_offset() > entry.last)
                    && header.producer_id() == entry.producer_id()
                    && batch.marker.is_none_or(|kind| kind == entry.kind)
                    && batch.records.iter().all(|record| entry.records.contains(record))
            });
            require!(
                is_original,
                Batches,
                "{name} has {:?} for {:?}",
                batch.header,
                history.entries.get(index)
            );
            present.insert(index, batch);
        }
    }
    present
}

/// Checks that only compaction has removed anything from the log start on, and that nothing has lost its meaning.
fn check_removals(node: &Node, history: &History, present: &Present, committed: &Committed) {
    let (name, start, visible) = (node.name, node.log.log_start_offset(), committed.visible());
    let kept =
        Vec::from_iter(present.values().flat_map(|batch| &batch.records).filter(|one| one.offset >= start));

    for (index, entry) in history.entries.iter().enumerate().skip(history.index_of(start)) {
        for record in entry.records.iter().filter(|record| record.offset >= start && !kept.contains(record)) {
            require!(committed.may_compact(record, &visible), Batches, "{name} has lost {record:?}");

            let is_last = visible.values().rfind(|later| later.key == record.key) == Some(&record);
            let older = kept.iter().find(|old| old.key == record.key && old.offset < record.offset);
            let revived =
                older.filter(|old| is_last && old.value.is_some() && visible.contains_key(&old.offset));
            require!(revived.is_none(), Batches, "{name} keeps {revived:?} without its tombstone {record:?}");
        }

        let has_records = entry.records.iter().any(|record| kept.contains(&record));
        if let Some(marker) =
            history.marker_of(index).filter(|_| entry.kind == Kind::Transactional && has_records)
        {
            let has_marker =
                present.get(&history.index_of(marker.base)).is_some_and(|end| end.marker.is_some());
            require!(
                has_marker,
                Batches,
                "{name} has offset {} without its marker {}",
                entry.base,
                marker.base
            );
        }
    }
}

fn check_epochs(node: &Node, history: &History, present: &Present) {
    let start = node.log.log_start_offset();
    for entry in present.keys().map(|&index| &history.entries[index]) {
        let found = node.log.epoch_for_offset(entry.base.max(start));
        require!(found == Some(entry.epoch), Epochs, "{} has epoch {found:?} for {entry:?}", node.name);
    }
}

/// The state must include each batch that is tracked or present. It may include others of the history.
fn check_producer(node: &Node, history: &History, present: &Present, committed: &Committed, id: ProducerId) {
    let name = node.name;
    let has_records = |index: &usize| present.get(index).is_some_and(|batch| !batch.records.is_empty());
    let is_known = |index: &usize| history.is_tracked[*index] || has_records(index);
    let found = node.log.producers().into_iter().find(|producer| producer.id == id);

    let last = found.as_ref().and_then(|producer| producer.batches.last()).map(|batch| batch.last_offset());
    let is_own = |last| history.of_producer(id).any(|index| history.entries[index].last == last);
    require!(last.is_none_or(is_own), Producers, "{name} has a batch that is not in its log: {found:?}");
    if let Some(entry) = history.last_data(id).filter(is_known).map(|index| &history.entries[index]) {
        if found.is_none()
            && entry.last < node.log.log_start_offset()
            && let Some(failure) = node.expected_failure()
        {
            report::end_as_expected(failure);
        }
        require!(last == Some(entry.last), Producers, "{name} has {found:?} after {entry:?}");
    }

    let open = history.open_transaction(id);
    let start = found.as_ref().and_then(|producer| producer.transaction_start);
    // A crash can take back a marker that compaction has relied on. Only the remaining records then need their transaction.
    let is_needed = |index: &usize| match committed.compacts_transaction_at(history.entries[*index].base) {
        true => has_records(index),
        false => is_known(index),
    };
    let first_known = open.iter().copied().rfind(is_needed).map(|index| history.entries[index].base);
    let is_right = match start {
        None => first_known.is_none(),
        Some(start) => {
            open.contains(&history.index_of(start)) && first_known.is_none_or(|first| start <= first)
        }
    };
    require!(is_right, Producers, "{name} has {found:?} for a transaction that is open from {first_known:?}");

    let is_listed = node.log.open_transactions().iter().any(|producer| producer.id == id);
    require!(is_listed == start.is_some(), Producers, "{name} lists other open transactions than {found:?}");
}

fn check_aborts(node: &Node, history: &History, present: &Present) {
    let (name, start) = (node.name, node.log.log_start_offset());
    let listed = node.log.aborted_transactions(start, node.log.log_end_offset()).unwrap();

    // An index is checked against the batches once they are stable.
    let end = if node.has_lost_index { node.log.last_stable_offset() } else { history.end() };

    for (&index, batch) in
        present.iter().filter(|(_, batch)| !batch.records.is_empty() && batch.header.last_offset() < end)
    {
        let entry = &history.entries[index];
        let marker = history.marker_of(index).filter(|_| entry.kind == Kind::Transactional);
        let abort = marker.filter(|marker| marker.kind == Kind::Abort).map(|marker| marker.last);
        let found = listed.iter().find(|aborted| {
            Some(aborted.producer_id) == entry.producer_id()
                && (aborted.first_offset..aborted.last_offset).contains(&batch.header.last_offset())
        });
        let is_right = found.map(|aborted| aborted.last_offset) == abort;
        require!(is_right, Aborts, "{name} lists {found:?} for {entry:?}, which is aborted at {abort:?}");
    }
}

/// Both kinds of readers must get to the first transaction whose marker is not committed.
fn check_committed_read(node: &Node, history: &History, present: &Present, committed: &Committed) {
    let (name, log) = (node.name, &node.log);
    let (start, high_watermark, stable) =
        (log.log_start_offset(), log.high_watermark(), log.last_stable_offset());
    let is_undecided = |&index: &usize| {
        history.entries[index].kind == Kind::Transactional
            && history.marker_of(index).is_none_or(|marker| marker.last >= high_watermark)
    };
    let undecided = (0..history.entries.len()).find(is_undecided).map(|index| history.entries[index].base);
    // Without its marker, a compacted transaction looks like the start of its producer's next one.
    let is_removed_marker = |index: usize| {
        history.entries[index].is_marker() && present.get(&index).is_none_or(|batch| batch.marker.is_none())
    };
    let has_removed_marker = (history.index_of(start)..history.entries.len()).any(is_removed_marker);
    let stable_min = match undecided {
        Some(_) if has_removed_marker => start,
        undecided => undecided.unwrap_or(high_watermark).min(high_watermark),
    };
    require!(stable >= stable_min, Stable, "{name} is stable up to {stable} instead of {stable_min}");

    let check = |read: &consumer::Read| {
        let mut committed = committed.clone();
        // The background flush after a roll commits the records of a single node, also during the read.
        if !node.setup.is_replicated {
            committed.extend(history, log.high_watermark());
        }
        consumer::check(node, read, &committed);
    };

    let (records, _) = node.expect("read all records", consumer::records(log, start)).unwrap();
    check(&(records, start..stable));

    let mut next = start;
    loop {
        let read = node.expect(format!("fetch {next}"), consumer::fetch(log, next)).unwrap();
        check(&read);
        if read.1.is_empty() {
            return check(&(Vec::new(), next..stable.max(next)));
        }
        next = read.1.end;
    }
}
