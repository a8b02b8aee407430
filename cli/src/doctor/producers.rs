//! Finds hanging transactions and tiny batches.

use std::collections::BTreeMap;
use std::path::Path;

use kseg_format::producer_snapshot::decode_snapshot;
use kseg_format::{Offset, ProducerId, Timestamp};
use kseg_segment::FileKind;

use super::headers;
use super::report::{Kind, Report, Severity, duration, quote};
use super::survey::{Folder, Survey, size_of};
use crate::read::open_file;
use crate::{time, ui};

/// Kafka's default `transaction.max.timeout.ms`, plus five minutes for the coordinator to abort.
const HANGING_MS: i64 = 20 * 60 * 1000;
const SNAPSHOT_BYTES_MAX: usize = 32 << 20;
const OPEN_TRANSACTIONS_MAX: usize = 100_000;
const SAMPLE_BATCHES: u64 = 1000;
const TINY_BATCH_BYTES: u64 = 256;

/// The first offset and the time of the last write of each open transaction.
pub(super) type Transactions = BTreeMap<ProducerId, (Offset, i64)>;

/// Returns the transactions that are open in the latest producer snapshot.
pub(super) fn snapshot(folder: &Folder<'_>) -> Option<Transactions> {
    let mut file = open_file(&folder.file(folder.latest_snapshot?, FileKind::Snapshot)).ok()?;
    let entries = decode_snapshot(file.bytes(0, SNAPSHOT_BYTES_MAX).ok()?).ok()?;
    let open = entries.iter().filter_map(|entry| {
        let start = entry.transaction_start?;
        let written = folder.segments_from(Some(start)).first()?.modified;
        Some((entry.producer_id, (start, entry.timestamp.map_or(written, Timestamp::get))))
    });
    Some(open.collect())
}

/// Replays the batches after the latest snapshot. Returns `None` if they are unreadable or exceed the budget.
pub(super) fn open_transactions(folder: &Folder<'_>, budget: &mut u64) -> Option<Transactions> {
    let saved = snapshot(folder);
    let from = saved.as_ref().and(folder.latest_snapshot);
    let mut open = saved.unwrap_or_default();
    // A clean shutdown leaves a snapshot at the log end.
    if from.is_some() && from == crate::read::log_end(folder.path()).ok() {
        return Some(open);
    }
    let segments = folder.segments_from(from);
    *budget = budget.checked_sub(size_of(segments))?;
    for segment in segments {
        headers::scan(folder, segment, u64::MAX, |header| {
            let (Some(id), Some(base)) = (header.producer_id(), header.base_offset()) else { return };
            if Some(base) < from || !header.is_transactional() || open.len() >= OPEN_TRANSACTIONS_MAX {
                return;
            }
            if header.is_control() {
                open.remove(&id);
            } else {
                let time = header.max_timestamp().map_or(i64::MAX, Timestamp::get).min(segment.modified);
                open.entry(id).or_insert((base, time)).1 = time;
            }
        })?;
    }
    (open.len() < OPEN_TRANSACTIONS_MAX).then_some(open)
}

pub(super) fn hanging(survey: &Survey<'_>, folder: &Folder<'_>, open: &Transactions, report: &mut Report) {
    let mut late: Vec<_> =
        open.iter().filter(|(_, (_, time))| *time < survey.last_active - HANGING_MS).collect();
    late.sort_by_key(|(_, (start, _))| *start);
    let Some(&(_, &(start, _))) = late.first() else { return };
    let message =
        format!("an open transaction holds read_committed consumers and compaction at offset {start}");
    let finding = report.add(Severity::Warning, Kind::HangingTransaction, folder.path(), message);
    finding
        .bytes(size_of(folder.segments_from(Some(start))))
        .examples(late.iter().map(|(id, (start, last))| {
        let (idle, last) = (duration(survey.last_active.saturating_sub(*last)), time::format(*last));
        format!(
            "producer {id} began at offset {start}; its last timestamp is {last}, with no marker for {idle}"
        )
    }));
    match folder.partition.id.as_ref().filter(|_| survey.is_broker) {
        Some(id) => {
            let tool = "kafka-transactions.sh --bootstrap-server \"$BROKER\"";
            let place =
                format!("--topic {} --partition {}", ui::shell_word(Path::new(&id.topic)), id.partition);
            finding
                .command(
                    "confirm with the coordinator, because producers choose their timestamps",
                    format!("{tool} find-hanging {place}"),
                )
                .command("if it is listed, abort it", format!("{tool} abort {place} --start-offset {start}"))
        }
        None => finding.action("make the application append a commit or abort marker for the producer"),
    };
}

pub(super) fn tiny_batches(folder: &Folder<'_>, report: &mut Report) {
    // The broker writes internal topics, and compaction shrinks the batches below the cleaner's checkpoint.
    if folder.partition.id.as_ref().is_some_and(|id| id.is_internal()) {
        return;
    }
    let (mut batches, mut records, mut bytes) = (0_u64, 0, 0);
    for segment in
        folder.segments.iter().rev().take(2).filter(|segment| Some(segment.base) >= folder.cleaned_to)
    {
        headers::scan(folder, segment, (SAMPLE_BATCHES * TINY_BATCH_BYTES).saturating_sub(bytes), |header| {
            if let Some(count) = header.records_count().filter(|_| !header.is_control()) {
                batches += 1;
                records += u64::from(count.unsigned_abs());
                bytes += header.size() as u64;
            }
        });
    }
    if batches >= SAMPLE_BATCHES && bytes / batches < TINY_BATCH_BYTES {
        let overhead = batches * kseg_format::BATCH_OVERHEAD as u64 * 100 / bytes;
        let (size, records) = (ui::size(bytes / batches), records as f64 / batches as f64);
        report
            .add(
                Severity::Advice,
                Kind::TinyBatches,
                folder.path(),
                format!("batch headers take {overhead}% of the sampled bytes"),
            )
            .bytes(folder.size)
            .evidence(format!(
                "{batches} batches from the newest segments average {size} and {records:.1} records"
            ))
            .action(
                "set linger.ms=20 and batch.size=65536 in the producer, and do not flush after each record",
            )
            .command("see all batch sizes", format!("kseg stats {}", quote(folder.path())));
    }
}
