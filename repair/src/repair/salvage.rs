//! Evidence from damaged bytes.

use bytes::BytesMut;
use kseg_format::internal::header_positions::{
    ATTRIBUTES, BASE_SEQUENCE, BASE_TIMESTAMP, CRC, LAST_OFFSET_DELTA, LENGTH, MAX_TIMESTAMP, PRODUCER_ID,
    RECORDS_COUNT,
};
use kseg_format::producer_snapshot::SnapshotEntry;
use kseg_format::{
    BATCH_OVERHEAD, Batch, BatchMut, EndTransactionMarker, LOG_OVERHEAD, LeaderEpoch, Offset, ProducerEpoch,
    Timestamp,
};
use kseg_log::Result;
use kseg_log::internal::inspect::{BufferedFile, DECOMPRESSED_MAX, field};

use super::survey::Hole;
use crate::verify::walk::reframe::set_frame;

/// The size of a batch that holds a transaction marker.
pub(super) const MARKER_BYTES: usize = 78;

/// The position of the coordinator epoch in a batch that holds a transaction marker.
const COORDINATOR_EPOCH: usize = 73;

/// Returns the first offset of a legacy message, which its header does not store.
pub(super) fn legacy_start(bytes: &[u8]) -> Option<Offset> {
    Batch::parse(bytes).ok()?.base_offset_deep(&mut Vec::new(), DECOMPRESSED_MAX).ok()
}

/// Corrects the fields outside the checksum of an intact batch, if its offsets are certain.
pub(super) fn batch(
    file: &mut BufferedFile,
    hole: &Hole,
    epoch: Option<LeaderEpoch>,
) -> Result<Option<BytesMut>> {
    let Some(header) = hole.intact else { return Ok(None) };
    if hole.offsets.start.checked_add(i64::from(header.last_offset_delta()) + 1) != Some(hole.offsets.end) {
        return Ok(None);
    }
    let mut bytes = BytesMut::from(file.bytes(hole.bytes.start, header.size())?);
    if let Some(start) = bytes.first_chunk_mut().filter(|_| !header.magic().is_legacy()) {
        set_frame(start, header.size() as u64);
    }
    let corrected = BatchMut::parse(&mut bytes).is_ok_and(|mut batch| {
        batch.set_base_offset(hole.offsets.start).and_then(|()| batch.set_leader_epoch(epoch)).is_ok()
    });
    Ok(corrected.then_some(bytes))
}

/// Corrects one changed bit in a batch of consumer positions, whose loss would affect all consumers.
///
/// The checksum alone is too weak for that, so the result must also consist of well-formed positions.
pub(super) fn positions(file: &mut BufferedFile, hole: &Hole) -> Result<Option<BytesMut>> {
    const SIZE_MAX: u64 = 128 << 10;

    let size = hole.bytes.end - hole.bytes.start;
    let mut bytes = BytesMut::from(file.bytes(hole.bytes.start, size.min(SIZE_MAX) as usize)?);
    if bytes.len() < BATCH_OVERHEAD {
        return Ok(None);
    }
    // Preallocated space can follow the batch.
    let length = u32::from_be_bytes(field(&bytes, LENGTH)) as usize;
    let rest = bytes.split_off(length.saturating_add(LOG_OVERHEAD).clamp(BATCH_OVERHEAD, bytes.len()));

    let checksum = crc32c::crc32c(&bytes[ATTRIBUTES..]);
    let difference = checksum ^ u32::from_be_bytes(field(&bytes, CRC));
    match kseg_journal::internal::changed_bit(difference, (bytes.len() - ATTRIBUTES) as u64) {
        Some(bit) => bytes[ATTRIBUTES + bit as usize / 8] ^= 1 << (bit % 8),
        None if difference.is_power_of_two() => {
            bytes[CRC..ATTRIBUTES].copy_from_slice(&checksum.to_be_bytes())
        }
        None => return Ok(None),
    }

    let is_valid = || {
        let batch = Batch::parse(&bytes).ok()?;
        let offsets = batch.base_offset()?..batch.next_offset();
        for record in batch.verify().ok()?.records(&mut Vec::new(), SIZE_MAX as usize).ok()? {
            let record = record.ok()?;
            str::from_utf8(record.key()?).ok()?.split(':').nth(3)?;
            str::from_utf8(record.value().unwrap_or(b"0")).ok()?.parse::<u64>().ok()?;
        }
        let is_alone =
            rest.is_empty() && hole.offsets.start <= offsets.start && offsets.end <= hole.offsets.end;
        Some(is_alone || offsets == hole.offsets)
    };
    Ok((is_valid() == Some(true)).then_some(bytes))
}

/// Encodes every marker that could end an `open` transaction, and returns the one with the damaged batch's checksum.
///
/// If none has it, the checksum itself may be damaged, and the marker with identical contents is returned.
pub(super) fn marker(
    damaged: &[u8],
    open: &[SnapshotEntry],
    offset: Offset,
    leader_epoch: Option<LeaderEpoch>,
) -> Option<BytesMut> {
    let mut identical = None;
    for producer in open {
        let epoch = ProducerEpoch::to_raw(producer.producer_epoch);
        let coordinators = [
            i32::from_be_bytes(field(damaged, COORDINATOR_EPOCH)),
            producer.coordinator_epoch.unwrap_or(0).max(0),
        ];
        for choices in 0..16 {
            let choice = |bit: usize| (choices >> bit) & 1usize;
            let marker = EndTransactionMarker {
                committed: choice(0) == 1,
                coordinator_epoch: coordinators[choice(1)],
            };
            let time = Timestamp::new(i64::from_be_bytes(field(
                damaged,
                [BASE_TIMESTAMP, MAX_TIMESTAMP][choice(2)],
            )));
            let epoch = ProducerEpoch::new([epoch, epoch.saturating_add(1)][choice(3)]);
            let mut bytes = BytesMut::new();
            if marker
                .encode_batch(offset, time, leader_epoch, (producer.producer_id, epoch), &mut bytes)
                .is_err()
            {
                continue;
            }
            if field::<4>(&bytes, CRC) == field(damaged, CRC) {
                return Some(bytes);
            }
            // A coordinator epoch that is too high would fence the real coordinator.
            if choice(1) == 1 && bytes.get(ATTRIBUTES..) == damaged.get(ATTRIBUTES..) {
                identical = Some(bytes);
            }
        }
    }
    identical
}

/// Returns whether the remains of the headers show that the hole had no marker.
pub(super) fn is_only_data(file: &mut BufferedFile, hole: &Hole) -> Result<bool> {
    let (mut position, mut remaining) = (hole.bytes.start, hole.offsets.end.get() - hole.offsets.start.get());
    while position + BATCH_OVERHEAD as u64 <= hole.bytes.end {
        let header = file.bytes(position, BATCH_OVERHEAD)?;
        let int = |at| i64::from(i32::from_be_bytes(field(header, at)));
        let (size, span, count) =
            (int(LENGTH) + LOG_OVERHEAD as i64, int(LAST_OFFSET_DELTA) + 1, int(RECORDS_COUNT));
        let control =
            kseg_format::Attributes::new(i16::from_be_bytes(field(header, ATTRIBUTES))).is_control();
        let no_sequence = int(BASE_SEQUENCE) == -1 && i64::from_be_bytes(field(header, PRODUCER_ID)) != -1;
        let marker_size = size == MARKER_BYTES as i64;
        if marker_size && (control || no_sequence || span != count || count == 1) || control && no_sequence {
            return Ok(false);
        }
        position = position.saturating_add_signed(size);
        // Two of the three fields must agree that this is the last batch.
        if [position == hole.bytes.end, span == remaining, count == remaining]
            .iter()
            .filter(|&&agrees| agrees)
            .count()
            >= 2
        {
            return Ok(true);
        }
        if size < BATCH_OVERHEAD as i64 || span != count {
            break;
        }
        remaining -= span;
    }
    Ok(false)
}
