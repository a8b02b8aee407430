//! Saving the positions of a consumer.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use super::Consumer;
use crate::sync::block_on;
use crate::{Ack, Result, Transaction};

/// A transaction whose result the consumer has not seen.
pub(super) struct RunningCommit {
    ack: Ack,
    /// The number of buffered records that it covers.
    records: usize,
    /// Whether it has only positions, which can be saved one by one if the disk is full.
    has_fallback: bool,
}

impl Consumer {
    /// Durably saves the positions after the records that [`recv`](Self::recv) has returned, with one sync.
    ///
    /// On a full disk or without a journal, each partition takes a sync of its own.
    ///
    /// # Errors
    ///
    /// The same as [`Partition::save_position`](crate::Partition::save_position). The next commit includes these positions.
    pub fn commit(&mut self) -> Result<()> {
        block_on(self.commit_async())
    }

    /// Works like [`commit`](Self::commit) without blocking the thread.
    ///
    /// # Errors
    ///
    /// The same as [`commit`](Self::commit).
    pub async fn commit_async(&mut self) -> Result<()> {
        poll_fn(|context| self.poll_commit(context)).await?;

        if self.topic.store.catalog.committer.is_some() && self.unsaved(0).len() > 1 {
            match self.begin_commit(0, Transaction::for_positions(&self.topic.store)).await {
                Err(error) if error.is_disk_full() => {}
                begun => begun?,
            }
            poll_fn(|context| self.poll_commit(context)).await?;
        }

        // The highest partition comes first. After an interrupted first commit, it would otherwise count as added later.
        for (index, offset) in self.unsaved(0).into_iter().rev() {
            let key = self.members[&index].partition.checked_key(&self.name, offset)?;
            let member = self.member(index);
            member.saved = None;
            member.partition.save_leased(key, offset).await?;
            member.saved = Some(offset);
        }
        Ok(())
    }

    /// Queues `transaction` with the positions after the first `records` of the buffer.
    pub(super) async fn begin_commit(&mut self, records: usize, mut transaction: Transaction) -> Result<()> {
        assert!(self.running.is_none(), "a consumer has one commit at a time");
        let _leases = transaction.lease_positions()?;
        for (index, offset) in self.unsaved(records) {
            transaction.save_position(&self.members[&index].partition, &self.name, offset)?;
        }

        let has_fallback = transaction.is_quiet;
        let ack = transaction.commit_leased().await?;
        self.running = Some(RunningCommit { ack, records, has_fallback });
        Ok(())
    }

    /// Waits for the running commit, if there is one. This thread runs it if no other does.
    pub(super) fn wait_for_commit(&mut self) -> Result<()> {
        let Some(RunningCommit { ack, records, has_fallback }) = self.running.take() else { return Ok(()) };
        match ack.wait() {
            // The positions still count as unsaved.
            Err(error) if has_fallback && error.is_disk_full() => return Ok(()),
            result => result?,
        };

        for _ in 0..records {
            self.finish_record();
        }
        for member in self.members.values_mut() {
            member.saved = Some(member.done);
        }
        Ok(())
    }

    /// Works like [`wait_for_commit`](Self::wait_for_commit) without blocking.
    pub(super) fn poll_commit(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        if let Some(running) = &mut self.running {
            // A finished `Ack` returns its result again.
            let _ = ready!(Pin::new(&mut running.ack).poll(context));
        }
        Poll::Ready(self.wait_for_commit())
    }

    /// Returns the positions that must be saved once the first `records` of the buffer are done.
    pub(super) fn unsaved(&self, records: usize) -> BTreeMap<u32, u64> {
        let changed = self.members.iter().filter(|(_, member)| member.saved != Some(member.done));
        let mut positions = changed.map(|(&index, member)| (index, member.done)).collect::<BTreeMap<_, _>>();
        positions.extend(self.buffer.range(..records).map(|(index, record)| (*index, record.offset() + 1)));
        if let Some(stream) = self.stream.as_ref().filter(|_| records == self.buffer.len()) {
            for (&index, &offset) in &stream.passed_gaps {
                let position = positions.entry(index).or_insert(self.members[&index].done);
                *position = offset.max(*position);
            }
        }
        positions
    }
}
