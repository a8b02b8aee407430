//! Dumps `.snapshot` and `.txnindex` files like Kafka's tool.

use std::io::{ErrorKind, Write};

use kseg_format::producer_snapshot::{SnapshotEntry, SnapshotError, decode_snapshot};
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Offset, ProducerEpoch, Sequence, Timestamp};

use super::abort::Abort;
use super::java;
use super::options::Release;
use super::put::put;
use crate::stderr::errln;

/// Dumps a producer snapshot. A corrupt one is reported without failing.
pub(super) fn dump_snapshot(file: &str, out: &mut impl Write) -> Result<(), Abort> {
    let bytes = java::read_all_bytes(file).map_err(|error| Abort::io(file, &error))?;
    let entries = match decode_snapshot(&bytes) {
        Ok(entries) => entries,
        Err(error) => {
            out.flush()?;
            errln!("{}", snapshot_error(&error, &bytes));
            return Ok(());
        }
    };
    for entry in entries {
        let timestamp = Timestamp::to_raw(entry.timestamp);
        put!(out, "producerId: ", entry.producer_id.get());
        put!(out, " producerEpoch: ", ProducerEpoch::to_raw(entry.producer_epoch));
        put!(out, " coordinatorEpoch: ", entry.coordinator_epoch.unwrap_or(-1));
        put!(out, " currentTxnFirstOffset: ", entry.transaction_start.map(Offset::get));
        put!(out, " lastTimestamp: ", timestamp);
        if let Some(batch) = entry.last_batch {
            let (last, delta) = (Sequence::to_raw(batch.last_sequence), batch.offset_delta);
            let first = last.wrapping_sub(delta).wrapping_add(if last < delta { i32::MIN } else { 0 });
            put!(out, " firstSequence: ", first, " lastSequence: ", last);
            put!(out, " lastOffset: ", batch.last_offset.get(), " offsetDelta: ", delta);
            put!(out, " timestamp: ", timestamp);
        }
        put!(out, "\n");
    }
    Ok(())
}

fn snapshot_error(error: &SnapshotError, bytes: &[u8]) -> String {
    let count = bytes
        .split_first_chunk::<{ SnapshotEntry::position(0) }>()
        .map(|(&[.., a, b, c, d], rest)| (u32::from_be_bytes([a, b, c, d]) as usize, rest.len()));
    let cause = match (error, count) {
        (SnapshotError::Crc { expected, found }, _) => {
            return format!(
                "Snapshot is corrupt (CRC is no longer valid). Stored crc: {expected}. Computed crc: {found}"
            );
        }
        (SnapshotError::Version { found, .. }, _) => {
            format!("Snapshot contained an unknown file version {found}")
        }
        (SnapshotError::Count { .. }, _) => {
            "non-nullable field producerEntries was serialized as null".to_owned()
        }
        (_, Some((count, left))) if count > left => {
            format!(
                "Tried to allocate a collection of size {count}, but there are only {left} bytes remaining."
            )
        }
        _ => "null".to_owned(),
    };
    format!("Snapshot failed schema validation: {cause}")
}

/// Dumps a transaction index. A missing file and a partial last entry are ignored.
pub(super) fn dump_aborted(file: &str, release: Release, out: &mut impl Write) -> Result<(), Abort> {
    java::base_offset(file)?;
    let bytes = match java::read_all_bytes(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|error| Abort::io(file, &error))?,
    };
    let entries = bytes.chunks_exact(AbortedTransaction::LEN).map(|entry| {
        let version = i16::from_be_bytes([entry[0], entry[1]]);
        if release == Release::V4_4 && version != 0 {
            let path = java::absolute(file);
            return Err(Abort::kafka(format!(
                "Unexpected aborted transaction version {version} in transaction index {path}, \
                 supported version range is 0 to 0"
            )));
        }

        // Kafka 4.3 reads only the high byte of the version.
        let version = entry[0].cast_signed();
        AbortedTransaction::decode(entry, 0).map(|entry| (version, entry)).map_err(|_| {
            let path = java::absolute(file);
            Abort::kafka(format!(
                "Unexpected aborted transaction version {version} in transaction index {path}, \
                 current version is 0"
            ))
        })
    });
    // Kafka decodes every entry before it prints the first.
    entries.clone().try_for_each(|entry| entry.map(drop))?;
    for (version, entry) in entries.flatten() {
        put!(out, "version: ", version, " producerId: ", entry.producer_id.get());
        put!(out, " firstOffset: ", entry.first_offset.get(), " lastOffset: ", entry.last_offset.get());
        put!(out, " lastStableOffset: ", entry.last_stable_offset.get(), "\n");
    }
    Ok(())
}
