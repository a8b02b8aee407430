//! Publishing a record and booking a seat, each with and without a race. `tests/loom.rs` checks both versions.

use std::sync::Arc;

use kseg_log::{BatchWriter, Log, Offset, Result, WriterOptions};
use kseg_store::{Ack, Partition, Record};

/// Appends a record and makes it visible to consumers. Returns its offset.
pub fn publish(log: &Arc<Log>, value: &[u8]) -> Result<Offset> {
    let offset = append(log, value)?;
    log.advance_high_watermark(offset.next());
    Ok(offset)
}

/// Publishes like [`publish`], but with a deliberate race.
///
/// Another thread can publish between the check and the update. The update then hides that thread's record.
pub fn publish_racy(log: &Arc<Log>, value: &[u8]) -> Result<Offset> {
    let offset = append(log, value)?;
    if log.high_watermark() <= offset {
        log.update_high_watermark(offset.next());
    }
    Ok(offset)
}

fn append(log: &Arc<Log>, value: &[u8]) -> Result<Offset> {
    let mut writer = BatchWriter::new(Arc::clone(log), WriterOptions::default());
    let sent = writer.append(None, None, Some(value), &[])?;
    Ok(writer.flush()?.or(sent).and_then(|info| info.last_offset).expect("one record was written"))
}

/// Books the only seat. Returns whether this call got it.
pub fn book(seats: &Partition) -> bool {
    seats.append_at(0, [Record::new("booked")]).and_then(Ack::wait).is_ok()
}

/// Books like [`book`], but with a deliberate race: another thread can append between the check and the append.
pub fn book_racy(seats: &Partition) -> bool {
    seats.end_offset() == 0 && seats.append(Record::new("booked")).and_then(Ack::wait).is_ok()
}
