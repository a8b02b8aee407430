//! Asks the brokers about producer ids and markers. A healthy run makes none of these requests.

use std::collections::{BTreeMap, BTreeSet};

use super::Kafka;
use super::calls::Urgency;
use super::config::transactional_id;
use super::wire::Address;
use super::wire::transactions::{Brokers, Partitions};
use crate::client::{Answer, BatchHeader, NoAnswer, Producers};
use crate::error::Stop;

impl Kafka {
    pub(super) fn find_producer_id(&mut self, id: &str) -> Result<Answer<Option<i64>>, Stop> {
        let (addresses, id) = (self.brokers.clone(), transactional_id(id));
        self.ask_brokers(move |brokers| brokers.producer_id(&addresses, &id))
    }

    pub(super) fn describe_producers(
        &mut self,
        partitions: &[(String, u32)],
    ) -> Result<Vec<Answer<Producers>>, Stop> {
        let topics = Vec::from_iter(BTreeSet::from_iter(partitions.iter().map(|(topic, _)| topic.as_str())));
        let leaders = self.leaders(&topics)?;

        let mut by_leader = BTreeMap::<Address, Partitions>::new();
        for partition @ (topic, index) in BTreeSet::from_iter(partitions) {
            if let Some(leader) = leaders.get(partition) {
                by_leader.entry(leader.clone()).or_default().entry(topic.clone()).or_default().push(*index);
            }
        }

        let by_leader = self.ask_brokers(move |brokers| {
            BTreeMap::from_iter(
                by_leader.iter().map(|(leader, led)| (leader.clone(), brokers.producers(leader, led))),
            )
        })?;
        let answer = |partition| {
            let leader = leaders.get(partition).ok_or_else(no_leader)?;
            let answers = by_leader[leader].as_ref().map_err(NoAnswer::clone)?;
            answers.get(partition).ok_or_else(no_leader)?.clone()
        };
        Ok(partitions.iter().map(answer).collect())
    }

    pub(super) fn fetch_batches(
        &mut self,
        topic: &str,
        partition: u32,
        from: u64,
    ) -> Result<Answer<Vec<BatchHeader>>, Stop> {
        let topic = topic.to_owned();
        let Some(leader) = self.leaders(&[&topic])?.remove(&(topic.clone(), partition)) else {
            return Ok(Err(no_leader()));
        };
        self.ask_brokers(move |brokers| brokers.batches(&leader, &topic, partition, from))
    }

    fn ask_brokers<T: Send + 'static>(
        &mut self,
        call: impl FnOnce(&Brokers) -> T + Send + 'static,
    ) -> Result<T, Stop> {
        let timeout = self.short_timeout();
        let brokers = self.direct.get_or_insert_with(|| Brokers::new(self.shared.clone(), timeout)).clone();

        let result = self.calls.spawn(move || call(&brokers))?;
        self.calls.receive(&result, None, Urgency::Cancellable)
    }
}

fn no_leader() -> NoAnswer {
    NoAnswer::Failed("the partition has no leader".to_owned())
}
