//! Leader-side validation and offset assignment.
//!
//! | path | input | action |
//! |---|---|---|
//! | A | magic 2, stays uncompressed | Check the records and update the header in place. |
//! | B | magic 0 or 1, stays uncompressed | Convert to one magic 2 batch. |
//! | C | anything else | Decode the records. Update in place if the codec is unchanged and offsets are consecutive, otherwise rebuild. |
//!
//! An append holds one batch or several uncompressed legacy messages. All invalid records of a batch are
//! reported together. Each legacy message is its own batch, so only the first invalid one is reported.
//!
//! Unlike Kafka, this fully decodes compressed records even if they are stored unchanged, so unreadable data
//! is never stored. Only one decompressed chunk is held at a time, unless the batch is rebuilt.
//!
//! Source: Kafka `LogValidator`.

mod error;
mod fault;
mod record_size;
mod rules;
mod scan;

use bytes::BytesMut;

pub use error::{RecordFault, RecordFaultKind, ValidationError};
pub use fault::{BatchFault, Rejections};
pub use record_size::check_record_sizes;
pub use rules::{Assigned, LeaderRules, Levels};
pub use scan::{ScanError, ScanRules, Scanned, scan_append};

use crate::batch::Batch;
use crate::batch::builder::{BatchOptions, Producer, RecordBatchBuilder, can_grow_to};
use crate::batch::header::{BATCH_OVERHEAD, BatchHeader};
use crate::batch::mutate::BatchMut;
use crate::batches::Batches;
use crate::codec::{Codec, Magic, TimestampType};
use crate::error::DecodeError;
use crate::legacy::read::{Inner, WrapperStream};
use crate::number::{Offset, ProducerEpoch, ProducerId, Timestamp};
use crate::record::Record;
use crate::records::{V2Records, summarize};
use error::Faults;
use rules::check_batch;

/// The most bytes of records that are copied before their whole batch is known to be valid and within the limits.
const UNCHECKED_COPY_MAX: u64 = 256 << 10;

/// Validates a leader append, assigns consecutive offsets starting at `first`, and sets the leader epoch and
/// timestamp.
///
/// `batches` must contain only complete batches with verified checksums. `source_codec` is the codec of the
/// last compressed batch, or [`Codec::None`]. Call [`scan_append`] first to establish both.
///
/// On success, `batches` holds the data to store, either updated in place or rebuilt. Rebuilding a batch with
/// no records leaves it empty. On error, its contents are unspecified.
///
/// Call [`scan_append`] first, which verifies the checksums.
///
/// # Errors
/// - [`ValidationError::Batch`] if a batch is invalid as a whole.
/// - [`ValidationError::Records`] if records violate `rules`.
/// - [`ValidationError::Decode`] or [`ValidationError::InnerChecksum`] if records are corrupt.
/// - [`ValidationError::Encode`] if rebuilding the batch fails.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::validate::{LeaderRules, ScanRules, assign_offsets, scan_append};
/// use kseg_format::{Batch, BatchOptions, LeaderEpoch, Offset, Origin, RecordBatchBuilder, Timestamp};
///
/// // A batch sent by a client.
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// builder.append(Some(Timestamp::new(1_000)), Some(b"key"), Some(b"value"), &[])?;
/// builder.append(Some(Timestamp::new(1_001)), None, Some(b"value"), &[])?;
/// let mut bytes = BytesMut::new();
/// builder.finish(&mut bytes)?;
///
/// let leader_epoch = LeaderEpoch::new(3);
/// let scan = ScanRules { origin: Origin::Client, leader_epoch, batch_size_max: 1 << 20 };
/// let scanned = scan_append(&bytes, &scan)?.expect("a whole batch");
/// bytes.truncate(scanned.valid_bytes);
///
/// let rules = LeaderRules {
///     now: Timestamp::new(2_000),
///     leader_epoch,
///     decompressed_limit: 1 << 20,
///     ..LeaderRules::default()
/// };
/// let compacted = LeaderRules { compacted: true, ..rules.clone() };
/// let refused = assign_offsets(&mut bytes.clone(), Offset::new(40), scanned.source_codec, &compacted);
/// assert_eq!(refused.unwrap_err().record_faults()[0].batch_index, 1, "the second record has no key");
///
/// let assigned = assign_offsets(&mut bytes, Offset::new(40), scanned.source_codec, &rules)?;
/// assert_eq!(assigned.next_offset, Offset::new(42));
/// let stored = Batch::parse(&bytes)?.verify()?;
/// assert_eq!((stored.base_offset(), stored.leader_epoch()), (Some(Offset::new(40)), Some(leader_epoch)));
///
/// // A follower stores the same bytes unchanged.
/// let follower = ScanRules { origin: Origin::Replication, ..scan };
/// assert_eq!(scan_append(&bytes, &follower)?.expect("a whole batch").last_offset, Offset::new(41));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Source: Kafka `LogValidator.validateMessagesAndAssignOffsets`.
pub fn assign_offsets(
    batches: &mut BytesMut,
    first: Offset,
    source_codec: Codec,
    rules: &LeaderRules,
) -> Result<Assigned, ValidationError> {
    let target_codec = rules.target_codec.unwrap_or(source_codec);
    let batch = only_batch(batches, source_codec)?;
    let head = *batch.header();
    if source_codec == Codec::None && target_codec == Codec::None && head.magic() == Magic::V2 {
        let seen = check_uncompressed(batch, rules)?;
        return stamp(batches, head, first, seen, rules);
    }
    assign_decoded(batches, head, first, (source_codec, target_codec), rules)
}

/// Handles paths B and C. `head` is the header of the first batch.
#[inline(never)]
fn assign_decoded(
    batches: &mut BytesMut,
    head: BatchHeader,
    first: Offset,
    (source_codec, target_codec): (Codec, Codec),
    rules: &LeaderRules,
) -> Result<Assigned, ValidationError> {
    if source_codec == Codec::None && target_codec == Codec::None {
        return convert(batches, &head, first, rules);
    }
    let same = source_codec == target_codec && head.magic() == Magic::V2;
    // Uncompressed control batches stay uncompressed.
    let in_place = same || (source_codec == Codec::None && head.is_control());
    let start_copy = || {
        let level = rules.target_codec.and_then(|codec| rules.levels.of(codec));
        Rebuilt::new(&head, first, (target_codec, level), rules)
    };

    let copy = (!in_place && head.magic() == Magic::V2).then(|| Box::new(start_copy()));
    let mut walk = RecordValidator { rules, count: 0, uncompressed: 0, largest: -1, consecutive: true, copy };
    walk.all(batches, &head)?;

    if in_place && walk.consecutive {
        let assigned = stamp(batches, head, first, (walk.count, walk.largest), rules)?;
        return Ok(Assigned { temporary_bytes: walk.uncompressed, ..assigned });
    }
    if same && source_codec != Codec::None {
        return Err(ValidationError::batch(BatchFault::OffsetDeltas));
    }

    let rebuilt = match walk.copy {
        Some(copy) => *copy,
        None => start_copy().with_records_of(batches, rules)?,
    };
    let assigned = rebuilt.replace(batches, rules)?;
    Ok(Assigned { temporary_bytes: walk.uncompressed + assigned.temporary_bytes, ..assigned })
}

/// Handles path B. Each record is checked and then copied, so validation and encoding errors occur in record
/// order.
fn convert(
    batches: &mut BytesMut,
    head: &BatchHeader,
    first: Offset,
    rules: &LeaderRules,
) -> Result<Assigned, ValidationError> {
    let mut rebuilt = Rebuilt::new(head, first, (Codec::None, None), rules);
    for batch in Batches::partial(batches) {
        let batch = batch?;
        check_batch(head, batch.header(), rules.origin)?;
        let checks = rules.record_checks(batch.header());
        // A message is a batch of one record.
        batch.skip_checksum().stream_records(rules.decompressed_limit)?.try_for_each(
            |record| match checks.fault(record.key.is_some(), record.timestamp) {
                Some(kind) => {
                    Err(ValidationError::Records { faults: vec![RecordFault { batch_index: 0, kind }] })
                }
                None => rebuilt.append(record),
            },
        )?;
    }
    rebuilt.replace(batches, rules)
}

/// Returns the first batch. Only uncompressed legacy messages may be followed by more.
#[inline]
fn only_batch(bytes: &[u8], source_codec: Codec) -> Result<Batch<'_>, ValidationError> {
    match Batch::whole_v2(bytes, i32::MAX) {
        Some(batch) if batch.size() == bytes.len() => Ok(batch),
        _ => first_batch(bytes, source_codec),
    }
}

#[inline(never)]
fn first_batch(bytes: &[u8], source_codec: Codec) -> Result<Batch<'_>, ValidationError> {
    let mut batches = Batches::partial(bytes);
    let Some(batch) = batches.next().transpose()? else {
        return Err(ValidationError::batch(BatchFault::Missing));
    };
    if (batch.magic() == Magic::V2 || source_codec != Codec::None) && batches.next().transpose()?.is_some() {
        return Err(ValidationError::batch(BatchFault::Second));
    }
    Ok(batch)
}

/// Checks the records for path A. Returns their count and largest timestamp, or -1 for no timestamp.
#[inline]
fn check_uncompressed(batch: Batch<'_>, rules: &LeaderRules) -> Result<(u64, i64), ValidationError> {
    let head = batch.header();
    check_batch(head, head, rules.origin)?;
    match summarize(&batch) {
        Some(all) if rules.record_checks(head).admit(&all) => Ok((all.count, all.newest.max(-1))),
        _ => check_each(batch, rules),
    }
}

/// Checks records one at a time, when the summary cannot prove that they are valid.
#[cold]
fn check_each(batch: Batch<'_>, rules: &LeaderRules) -> Result<(u64, i64), ValidationError> {
    let checks = rules.record_checks(batch.header());
    let mut records = V2Records::uncompressed(&batch)?;
    let mut faults = Faults::default();
    let mut largest = -1;
    let mut count = 0u64;
    while let Some(record) = records.next_raw() {
        let record = record?;
        let timestamp = records.timestamp(record.timestamp_delta);
        if let Some(fault) = checks.fault(record.key.is_some(), timestamp) {
            faults.add(count, fault);
        }
        largest = largest.max(timestamp);
        count += 1;
    }
    faults.into_result()?;
    Ok((count, largest))
}

/// Updates the batch header in place. `head` is the current header.
#[inline]
fn stamp(
    bytes: &mut BytesMut,
    head: BatchHeader,
    first: Offset,
    (count, largest): (u64, i64),
    rules: &LeaderRules,
) -> Result<Assigned, ValidationError> {
    let next_offset = after(first, count);
    let max_timestamp = match rules.timestamp_type {
        TimestampType::LogAppendTime => Some(rules.now),
        TimestampType::CreateTime => Timestamp::from_raw(largest),
    };
    let mut batch = BatchMut::of(bytes, head);
    batch.set_last_offset(Offset::new(next_offset.get().wrapping_sub(1)));
    batch.set_leader_epoch(Some(rules.leader_epoch))?;
    batch.set_max_timestamp(rules.timestamp_type, max_timestamp)?;
    Ok(Assigned {
        next_offset,
        max_timestamp,
        log_append_time: rules.log_append_time(),
        sizes_may_have_changed: false,
        record_count: count,
        converted_records: 0,
        temporary_bytes: 0,
    })
}

fn after(first: Offset, count: u64) -> Offset {
    Offset::new(first.get().wrapping_add(count as i64))
}

/// The first pass of path C, which decodes and checks every record.
struct RecordValidator<'r> {
    rules: &'r LeaderRules,
    count: u64,
    /// Bytes of the records, and 61 for each batch.
    uncompressed: u64,
    largest: i64,
    /// Whether the records have the offsets 0, 1, 2 and so on.
    consecutive: bool,
    /// The rebuilt batch, which saves a second pass. It is dropped at an error, or at [`UNCHECKED_COPY_MAX`].
    copy: Option<Box<Rebuilt>>,
}

impl RecordValidator<'_> {
    fn all(&mut self, bytes: &[u8], head: &BatchHeader) -> Result<(), ValidationError> {
        for batch in Batches::partial(bytes) {
            let batch = batch?;
            check_batch(head, batch.header(), self.rules.origin)?;
            self.uncompressed += BATCH_OVERHEAD as u64;
            let mut faults = Faults::default();
            if batch.magic().is_legacy() && batch.attributes().is_compressed() {
                self.wrapper(&batch, &mut faults)?;
            } else {
                self.records(&batch, &mut faults)?;
            }
            faults.into_result()?;
        }
        Ok(())
    }

    fn records(&mut self, batch: &Batch<'_>, faults: &mut Faults) -> Result<(), ValidationError> {
        let checks = self.rules.record_checks(batch.header());
        let mut index = 0;
        batch.skip_checksum().stream_records(self.rules.decompressed_limit)?.try_for_each(
            #[inline(always)]
            |record| {
                self.uncompressed += u64::from(record.size);
                if let Some(fault) = checks.fault(record.key.is_some(), record.timestamp) {
                    faults.add(index, fault);
                } else {
                    self.largest = self.largest.max(record.timestamp);
                    self.consecutive &= record.offset as u64 == self.count;
                }
                self.count += 1;
                index += 1;
                if self.copy.is_some() {
                    self.copy_record(record);
                }
                Ok(())
            },
        )
    }

    #[inline(never)]
    fn copy_record(&mut self, record: &Record<'_>) {
        let is_small = self.uncompressed <= UNCHECKED_COPY_MAX;
        let is_copied = is_small && self.copy.as_mut().is_some_and(|copy| copy.append(record).is_ok());
        if !is_copied {
            self.copy = None;
        }
    }

    /// Checks a wrapper's messages. Wrappers are always rebuilt, so offsets and timestamps need no tracking.
    fn wrapper(&mut self, batch: &Batch<'_>, faults: &mut Faults) -> Result<(), ValidationError> {
        let checks = self.rules.record_checks(batch.header());
        let mut messages = WrapperStream::open(batch, self.rules.decompressed_limit)?;
        let mut index = 0;
        while let Some(next) = messages.next(Ok) {
            let Inner { timestamp, message, .. } = next?;
            self.uncompressed += message.size() as u64;
            let (stored, computed) = message.checksums();
            if message.magic() != batch.magic().get() {
                let (expected, found) = (batch.magic(), message.magic());
                faults.add(index, RecordFaultKind::Magic { expected, found });
            } else if stored != computed {
                return Err(ValidationError::InnerChecksum { batch_index: index, stored, computed });
            } else if let Some(fault) = checks.fault(message.key()?.is_some(), timestamp) {
                faults.add(index, fault);
            }
            index += 1;
        }
        Ok(())
    }
}

/// The replacement magic 2 batch for paths B and C.
///
/// The producer fields and transactional flag come from the first input batch. The control flag and delete
/// horizon are dropped.
struct Rebuilt {
    builder: RecordBatchBuilder,
    first: Offset,
    count: u64,
    /// The uncompressed size up to which the builder is known to find memory.
    checked_size: usize,
}

impl Rebuilt {
    fn new(
        head: &BatchHeader,
        first: Offset,
        (codec, level): (Codec, Option<i32>),
        rules: &LeaderRules,
    ) -> Rebuilt {
        let builder = RecordBatchBuilder::new(BatchOptions {
            codec,
            level,
            timestamp_type: rules.timestamp_type,
            log_append_time: rules.log_append_time(),
            base_offset: first,
            leader_epoch: Some(rules.leader_epoch),
            producer: Some(Producer {
                id: head.producer_id().unwrap_or(ProducerId::new(-1)),
                epoch: head.producer_epoch().unwrap_or(ProducerEpoch::new(-1)),
                base_sequence: head.base_sequence(),
            }),
            transactional: head.is_transactional(),
            ..BatchOptions::default()
        });
        Rebuilt { builder, first, count: 0, checked_size: 1 << 20 }
    }

    /// Copies all records of `batches`.
    fn with_records_of(mut self, batches: &[u8], rules: &LeaderRules) -> Result<Rebuilt, ValidationError> {
        for batch in Batches::partial(batches) {
            let records = batch?.skip_checksum().stream_records(rules.decompressed_limit)?;
            records.try_for_each(|record| self.append(record))?;
        }
        Ok(self)
    }

    /// Copies a record to the next offset.
    fn append(&mut self, record: &Record<'_>) -> Result<(), ValidationError> {
        let size = self.builder.uncompressed_size() + record.size();
        if size > self.checked_size {
            self.checked_size = size.saturating_add(size / 2);
            if !can_grow_to(self.checked_size) {
                return Err(DecodeError::OutOfMemory { size: Some(size) }.into());
            }
        }

        self.builder.append_record(after(self.first, self.count), record)?;
        self.count += 1;
        Ok(())
    }

    /// Replaces `batches` with the new batch, or empties it if there are no records.
    fn replace(mut self, batches: &mut BytesMut, rules: &LeaderRules) -> Result<Assigned, ValidationError> {
        let Rebuilt { first, count, .. } = self;
        let max_timestamp = if count == 0 { None } else { self.builder.max_timestamp() };
        let temporary_bytes = self.builder.uncompressed_size() as u64;
        let mut out = BytesMut::new();
        self.builder.finish(&mut out)?;
        *batches = out;
        Ok(Assigned {
            next_offset: after(first, count),
            max_timestamp,
            log_append_time: rules.log_append_time(),
            sizes_may_have_changed: true,
            record_count: count,
            converted_records: count,
            temporary_bytes,
        })
    }
}
