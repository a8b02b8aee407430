//! The limit on the decompressed size of one record.

use super::ValidationError;
use crate::batch::Batch;
use crate::batches::Batches;
use crate::codec::Codec;
use crate::compression::BufferedStream;
use crate::error::DecodeError;
use crate::legacy::read as legacy;
use crate::records::open_payload;
use crate::varint::{self, VarintFault};

/// Checks that no record of a compressed batch is larger than `record_limit`, Kafka's `max.decompressed.message.bytes`.
///
/// A record's size is the value of its length field, so a large record is rejected before it is decompressed.
/// [`assign_offsets`](crate::validate::assign_offsets) checks everything else.
///
/// # Errors
/// - [`ValidationError::RecordSize`] for the first record that is too large.
/// - [`ValidationError::Decode`] if a batch cannot be decompressed to at most `batch_limit` bytes.
///
/// Source: Kafka `DefaultRecord.readFrom`, `AbstractLegacyRecordBatch.DataLogInputStream`.
pub fn check_record_sizes(
    batches: &[u8],
    record_limit: usize,
    batch_limit: usize,
) -> Result<(), ValidationError> {
    for batch in Batches::partial(batches) {
        let batch = batch?;
        let oversized = match batch.codec()? {
            Codec::None => None,
            _ if batch.magic().is_legacy() => legacy::first_size_above(&batch, record_limit, batch_limit)?,
            _ => first_size_above(&batch, record_limit, batch_limit)?,
        };
        if let Some(size) = oversized {
            return Err(ValidationError::RecordSize { size, limit: record_limit });
        }
    }
    Ok(())
}

/// Returns the first record size above `record_limit`. The search ends at a malformed length.
fn first_size_above(
    batch: &Batch<'_>,
    record_limit: usize,
    batch_limit: usize,
) -> Result<Option<usize>, DecodeError> {
    let count = batch.header().raw_records_count();
    if count <= 0 {
        return Ok(None);
    }

    let mut pieces = BufferedStream::new(open_payload(batch, batch.codec()?, batch_limit)?, 0);
    for _ in 0..count {
        pieces.until(|mut rest| !matches!(varint::take_i32(&mut rest), Err(VarintFault::End)))?;
        let mut body = pieces.rest();
        let Ok(Ok(size)) = varint::take_i32(&mut body).map(usize::try_from) else { break };
        if size > record_limit {
            return Ok(Some(size));
        }

        let prefix = pieces.rest().len() - body.len();
        pieces.skip(prefix + size)?;
    }
    Ok(None)
}
