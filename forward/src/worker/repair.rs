//! Applies the remedies for transactions that stay open in the partitions of the records.

use std::time::Duration;

use super::Worker;
use crate::client::{Answer, Delivery, Isolation};
use crate::error::Stop;
use crate::lane::{Context, Remedy};
use crate::progress::Entry;
use crate::watch::Finding;

impl Worker {
    /// Returns the remedy that is due for a lane. A run without transactions repairs nothing.
    pub(super) fn remedy(&mut self, number: usize, grace: Duration) -> Option<Remedy> {
        let remedy = self.lanes[number].remedy(grace)?;
        (remedy == Remedy::Inspect || !self.shared.settings.at_least_once).then_some(remedy)
    }

    pub(super) fn apply_remedies(&mut self, grace: Duration) -> Result<(), Stop> {
        let mut uninspected = Vec::from_iter(0..self.lanes.len());
        uninspected.retain(|&number| self.remedy(number, grace) == Some(Remedy::Inspect));
        self.inspect_lanes(&uninspected)?;

        let mut aborts = Vec::new();
        let mut own_id = None;
        for number in 0..self.lanes.len() {
            match self.remedy(number, grace) {
                None | Some(Remedy::Inspect) => {}
                Some(Remedy::Fence) => return Err(self.fence()),
                Some(Remedy::Undo) => self.lanes[number].undo(),
                Some(Remedy::Abort) => aborts.push(number),
                Some(Remedy::Continue) => self.lanes[number].continue_transaction(),
                Some(Remedy::Doubt) => self.lanes[number].pending.is_unsure = true,
                Some(Remedy::ReadBack) => {
                    let known = own_id.take().map_or_else(|| self.own_id(), Ok)?;
                    self.sent += self.lanes[number].read_back(known.clone(), &mut *self.client)?;
                    own_id = Some(known);
                }
            }
        }
        if own_id.is_some() || !uninspected.is_empty() {
            self.client.release();
            self.update_ledger();
            self.publish_health();
        }

        let result = self.abort_in(&aborts);
        if result.is_err() {
            self.roll_back_lanes();
        }
        result
    }

    fn own_id(&mut self) -> Result<Answer<Option<i64>>, Stop> {
        self.client.producer_id(&self.owner_key())
    }

    /// Asks the cluster whose transactions are open in each partition.
    pub(super) fn find_transactions(&mut self, partitions: &[(String, u32)]) -> Result<Vec<Finding>, Stop> {
        let own_id = match self.own_id()? {
            Ok(own_id) => own_id,
            Err(cause) => return Ok(vec![Finding::Unknown(cause); partitions.len()]),
        };

        let answers = self.client.open_transactions(partitions)?;
        Ok(answers.into_iter().map(|answer| Finding::new(own_id, answer)).collect())
    }

    fn inspect_lanes(&mut self, numbers: &[usize]) -> Result<(), Stop> {
        if numbers.is_empty() {
            return Ok(());
        }

        let lanes = numbers.iter().map(|&number| &self.lanes[number]);
        let partitions = Vec::from_iter(lanes.map(|lane| (lane.topic.clone(), lane.index)));
        let findings = self.find_transactions(&partitions)?;

        for (&number, finding) in numbers.iter().zip(findings) {
            self.lanes[number].watch_mut().note_finding(finding);
            if let Some(start) = self.lanes[number].lacks_undo()
                && let Err(stop) = self.recover_undo(number, start)
            {
                self.lanes[number].watch_mut().finding = None;
                return Err(stop);
            }
            self.sent += self.lanes[number].update_visibility();
        }
        Ok(())
    }

    /// Looks among the older entries for the progress from before the transaction at `start`. An old entry has no `undo`.
    fn recover_undo(&mut self, number: usize, start: u64) -> Result<(), Stop> {
        let lane = &mut self.lanes[number];
        let topic = &self.connection.book().topic;
        let key = format!("{}/{}", self.source_id, lane.key);

        let mut before = None;
        let offsets = self.client.bounds(topic, 0, Isolation::Committed)?;
        self.client.read(topic, 0, offsets, Isolation::Committed, &mut |record| {
            if record.key == Some(key.as_bytes())
                && let Some(Entry::Progress(progress)) = record.value.and_then(Entry::parse)
                && progress.after() <= start
            {
                before = Some(progress);
            }
        })?;

        if let Some(before) = before.filter(|before| before.next < lane.committed.next) {
            lane.set_undo(&before);
        }
        Ok(())
    }

    /// Writes an abort marker to the partitions of these lanes.
    fn abort_in(&mut self, numbers: &[usize]) -> Result<(), Stop> {
        for &number in numbers {
            let context = Context { shared: &self.shared, source: &*self.source };
            let lane = &mut self.lanes[number];
            if !lane.queue_for_abort(self.client.now(), &mut *self.client, context)? {
                continue;
            }
            self.shared
                .warn(format!("{}: aborting a transaction that the cluster has left open", lane.name()));

            // A rejected record has added the partition to the transaction too.
            let deliveries = self.client.flush(self.pace.patience(0))?;
            lane.roll_back();
            self.client.abort()?;

            if deliveries.iter().any(|delivery| matches!(delivery, Delivery::Stalled(_))) {
                return Err(Stop::Reconnect);
            }
        }
        Ok(())
    }
}
