//! Four steps of an application, each with and without a race. `tests/loom.rs` checks both versions.

#[cfg(not(loom))]
pub mod server;

use kseg_log::{Log, Offset, Result};
use kseg_store::{Ack, Consumer, Partition, Record, Store};

/// Appends a record and makes it visible to consumers. Returns its offset.
pub fn publish(log: &Log, value: &[u8]) -> Result<Offset> {
    let offset = log.append_record(None, Some(value))?;
    log.advance_high_watermark(offset.next());
    Ok(offset)
}

/// Publishes like [`publish`], but with a deliberate race.
///
/// Another thread can publish between the check and the update. The update then hides that thread's record.
pub fn publish_racy(log: &Log, value: &[u8]) -> Result<Offset> {
    let offset = log.append_record(None, Some(value))?;
    if log.high_watermark() <= offset {
        log.update_high_watermark(offset.next());
    }
    Ok(offset)
}

/// Books the only seat. Returns whether this call got it.
pub fn book(seats: &Partition) -> bool {
    seats.append_at(0, [Record::new("booked")]).and_then(Ack::wait).is_ok()
}

/// Books like [`book`], but with a deliberate race: another thread can append between the check and the append.
pub fn book_racy(seats: &Partition) -> bool {
    seats.end_offset() == 0 && seats.append(Record::new("booked")).and_then(Ack::wait).is_ok()
}

/// Books like [`book`], on any executor.
pub async fn book_async(seats: &Partition) -> bool {
    match seats.append_at_async(0, [Record::new("booked")]).await {
        Ok(ack) => ack.await.is_ok(),
        Err(_) => false,
    }
}

/// Finishes the next job, and deletes the finished ones.
pub fn work(worker: &mut Consumer, jobs: &Partition) -> kseg_store::Result<()> {
    let (_, job) = worker.recv()?;
    worker.commit()?;
    jobs.delete_before(job.offset() + 1)
}

/// Works like [`work`], but with a deliberate race: it also deletes a job that has arrived meanwhile.
pub fn work_racy(worker: &mut Consumer, jobs: &Partition) -> kseg_store::Result<()> {
    worker.recv()?;
    worker.commit()?;
    jobs.delete_before(jobs.end_offset())
}

/// Enters a transfer in both accounts.
pub fn transfer(store: &Store, accounts: &[Partition]) -> kseg_store::Result<()> {
    let mut transaction = store.transaction();
    transaction.append(&accounts[0], Record::new("-5"))?;
    transaction.append(&accounts[1], Record::new("+5"))?;
    transaction.commit()?.wait().map(drop)
}

/// Works like [`transfer`], but with a deliberate race: the power can fail between the two appends.
pub fn transfer_racy(_store: &Store, accounts: &[Partition]) -> kseg_store::Result<()> {
    accounts[0].append(Record::new("-5"))?.wait()?;
    accounts[1].append(Record::new("+5"))?.wait().map(drop)
}
