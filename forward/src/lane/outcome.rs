//! Finds out from its marker how the transaction of a partition's last records has ended.
//!
//! The records themselves prove nothing, because compaction removes both aborted and replaced ones. Only a repair needs
//! this, and with it the permission to read the topic.

use super::{HaltKind, Lane, Stage, Trust};
use crate::client::{Answer, BatchKind, Client, Marker, NoAnswer};
use crate::error::Stop;

const UNKNOWN: &str = "the cluster no longer shows whether it has committed the last records; \
                       run once with at-least-once delivery to continue and perhaps repeat them";
const ABORTED: &str = "the cluster has aborted records that were counted as sent; \
                       set a new source id to send all records again, or run once with at-least-once delivery to accept the loss";
const UNREADABLE: &str = "cannot find out whether a transaction that the cluster had left open was committed";

/// The outcome of the last transaction with records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Committed,
    Aborted,
    /// The cluster has removed the marker.
    Unknown,
}

impl Lane {
    /// Accepts or undoes the last records. Returns the number of those that have become visible.
    pub(crate) fn read_back(&mut self, client: &mut dyn Client) -> Result<u64, Stop> {
        let outcome = self.read_outcome(client)?;

        let in_doubt = HaltKind::InDoubt { can_skip: false };
        match outcome {
            Ok(Outcome::Committed) => {
                self.end_doubt();
                self.end_stall();
                return Ok(self.update_visibility());
            }
            Ok(Outcome::Aborted) if self.committed.undo.is_some() => self.undo(),
            Ok(Outcome::Aborted) => self.halt(in_doubt, ABORTED),
            Ok(Outcome::Unknown) | Err(NoAnswer::OutOfRange) => self.halt(in_doubt, UNKNOWN),
            Err(cause @ NoAnswer::Forbidden) => {
                self.halt(HaltKind::Forbidden, &format!("{UNREADABLE}: {cause}"))
            }
            Err(NoAnswer::Failed(cause)) => self.halt(HaltKind::Stalled, &format!("{UNREADABLE}: {cause}")),
        }
        Ok(0)
    }

    /// Notes that the last records are committed. The next commit stores that.
    pub(crate) fn end_doubt(&mut self) {
        self.committed.is_unsure = false;
        self.pending.is_unsure = false;
        self.stage = Stage::Unstored;
    }

    /// Returns to the progress from before the last commit.
    fn undo(&mut self) {
        debug_assert_eq!(self.unconfirmed, 0, "a transaction is open");

        self.committed = self.committed.undone().expect("the last commit can be undone");
        self.hidden = 0;
        self.trust = Trust::Unverified;
        self.stage = Stage::Unstored;
        self.roll_back();
        self.end_halt(HaltKind::Behind);
    }

    /// Searches for the first marker of the records' producer after them.
    fn read_outcome(&self, client: &mut dyn Client) -> Result<Answer<Outcome>, Stop> {
        let after = self.committed.after();
        let Some(mut from) = after.checked_sub(1) else { return Ok(Ok(Outcome::Unknown)) };
        let mut producer_id = client.producer_id()?;
        let mut has_last_batch = false;

        loop {
            let batches = match client.batches(&self.topic, self.index, from)? {
                Ok(batches) if batches.is_empty() => return Ok(Ok(Outcome::Unknown)),
                Ok(batches) => batches,
                // The records can be deleted while their marker remains.
                Err(NoAnswer::OutOfRange) if from < after => {
                    from = after;
                    continue;
                }
                Err(cause) => return Ok(Err(cause)),
            };

            for batch in batches {
                from = batch.offsets.end;
                if batch.offsets.start < after {
                    // The source can have had another producer id then.
                    producer_id = batch.producer_id;
                    has_last_batch = true;
                    continue;
                }
                if batch.producer_id.is_none() || batch.producer_id != producer_id {
                    continue;
                }

                match batch.kind {
                    BatchKind::Marker(Marker::Commit) => return Ok(Ok(Outcome::Committed)),
                    BatchKind::Marker(Marker::Abort) => return Ok(Ok(Outcome::Aborted)),
                    // They extend the transaction, because compaction removes no marker before its records.
                    BatchKind::Records if has_last_batch => {}
                    BatchKind::Records | BatchKind::EmptyMarker => return Ok(Ok(Outcome::Unknown)),
                }
            }
        }
    }
}
