//! Applies the remedies for transactions that stay open in the partitions of the records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Worker;
use crate::client::{Marker, NoAnswer};
use crate::error::Stop;
use crate::lane::Remedy;
use crate::watch::Finding;

const NO_TRANSACTIONS: &str = "only a run with transactions can recognize and end such a transaction";

impl Worker {
    /// Returns the remedy that is due for a lane. A run without transactions repairs nothing.
    pub(super) fn remedy(&self, number: usize, grace: Duration) -> Option<Remedy> {
        let remedy = self.lanes[number].remedy(grace)?;
        (remedy == Remedy::Inspect || !self.shared.settings.at_least_once).then_some(remedy)
    }

    pub(super) fn apply_remedies(&mut self, grace: Duration) -> Result<(), Stop> {
        if (0..self.lanes.len()).all(|number| self.remedy(number, grace).is_none()) {
            return Ok(());
        }

        let mut uninspected = Vec::from_iter(0..self.lanes.len());
        uninspected.retain(|&number| self.remedy(number, grace) == Some(Remedy::Inspect));
        self.inspect_lanes(&uninspected)?;

        let mut endings = BTreeMap::<_, Vec<_>>::new();
        for number in 0..self.lanes.len() {
            let remedy = self.remedy(number, grace);
            let lane = &mut self.lanes[number];
            match remedy {
                None | Some(Remedy::Inspect) => {}
                Some(Remedy::Doubt) => lane.pending.is_unsure = true,
                Some(Remedy::End(marker)) => {
                    endings.entry((lane.topic.clone(), marker)).or_default().push(number)
                }
                Some(Remedy::ReadBack) => self.sent += lane.read_back(&mut *self.client)?,
            }
        }
        for ((topic, marker), numbers) in endings {
            self.end_in(topic, numbers, marker)?;
        }

        self.client.release();
        self.update_ledger();
        self.publish_health();
        Ok(())
    }

    /// Asks the cluster whose transactions are open in each partition.
    pub(super) fn find_transactions(&mut self, partitions: &[(String, u32)]) -> Result<Vec<Finding>, Stop> {
        let Some(own_id) = self.client.producer_id()? else {
            return Ok(vec![
                Finding::Unknown(NoAnswer::Failed(NO_TRANSACTIONS.to_owned()));
                partitions.len()
            ]);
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
            let lane = &mut self.lanes[number];
            lane.watch_mut().note_finding(finding);
            self.sent += lane.update_visibility();
        }
        Ok(())
    }

    /// Ends this source's hanging transactions in some partitions of a topic.
    fn end_in(&mut self, topic: String, mut numbers: Vec<usize>, marker: Marker) -> Result<(), Stop> {
        // A further attempt needs another inspection.
        for &number in &numbers {
            self.lanes[number].watch_mut().restart(false);
        }

        // A marker that a partition cannot take would block all transactions of the source.
        self.survey(&BTreeSet::from([topic.clone()]), false)?;
        numbers.retain(|&number| {
            let lane = &self.lanes[number];
            self.has_leader(lane) && !self.topics[&topic].lacks_replicas(lane.index)
        });

        let partitions = Vec::from_iter(numbers.iter().map(|&number| self.lanes[number].index));
        if self.write_markers(&topic, &partitions, marker)? && marker == Marker::Commit {
            for number in numbers {
                self.lanes[number].end_doubt();
            }
        }
        Ok(())
    }

    /// Writes markers, and warns about the repair or its refusal. Returns whether the coordinator has confirmed them.
    pub(super) fn write_markers(
        &mut self,
        topic: &str,
        partitions: &[u32],
        marker: Marker,
    ) -> Result<bool, Stop> {
        if partitions.is_empty() {
            return Ok(false);
        }
        let action = if marker == Marker::Commit { "committing" } else { "aborting" };
        for partition in partitions {
            self.shared
                .warn(format!("{topic}-{partition}: {action} a transaction that the cluster has left open"));
        }

        let answer = self.client.write_markers(topic, partitions, marker)?;
        if let Err(cause) = &answer {
            self.shared.warn(format!("{topic}: cannot end the open transaction yet: {cause}"));
        }
        Ok(answer.is_ok())
    }
}
