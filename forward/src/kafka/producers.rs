//! Reads producer ids and markers from the brokers, and writes markers. A healthy run makes none of these requests.

use std::collections::{BTreeMap, BTreeSet};

use super::Kafka;
use super::calls::Urgency;
use super::wire::Address;
use super::wire::transactions::{Brokers, Partitions, Producer};
use crate::client::{Answer, BatchHeader, Marker, NoAnswer, Producers};
use crate::error::Stop;

impl Kafka {
    /// librdkafka adds a partition to a transaction only with a record. The epoch of its producer fences these requests too.
    pub(super) fn end_empty_transaction(
        &mut self,
        topic: &str,
        indexes: &[u32],
        marker: Marker,
    ) -> Result<Answer<()>, Stop> {
        let session = self.session.as_ref().expect("the producer has started");
        let identity = session.identity(&mut self.calls)?.expect("the producer has transactions");
        let producer = Producer { transactional_id: session.transactional_id.clone(), identity };

        let addresses = self.brokers.clone();
        let partitions = Partitions::from([(topic.to_owned(), indexes.to_vec())]);
        let ended = self
            .ask_brokers(move |brokers| brokers.write_markers(&addresses, &producer, &partitions, marker))?;
        ended.map_err(|cause| Stop::Retry(format!("{topic}: cannot end the open transaction: {cause}")))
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
        self.calls.receive(&result, None, Urgency::Finishing)
    }
}

fn no_leader() -> NoAnswer {
    NoAnswer::Failed("the partition has no leader".to_owned())
}
