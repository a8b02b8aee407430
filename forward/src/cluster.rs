//! Reaching the cluster, and inspecting and creating its topics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::Client;
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseProducer, Producer, ProducerContext};
use rdkafka::{ClientConfig, ClientContext, Message, Offset, TopicPartitionList};

use crate::error::{ErrorKind, Stop};
use crate::status::Shared;
use crate::sync::Mutex;

/// The time limit of one request. It bounds the time that stopping a forwarder takes.
pub(crate) const REQUEST: Duration = Duration::from_secs(10);
/// The number of topics in one request.
const TOPICS_PER_REQUEST: usize = 100;

pub(crate) type Config = BTreeMap<String, String>;

/// The receiver of a client's errors, log messages and delivery reports.
pub(crate) struct Context {
    shared: Arc<Shared>,
    /// The last error of a connection. It explains a timeout.
    pub(crate) cause: Mutex<Option<(Code, String)>>,
    /// The offset in the cluster or the error of each record, by the number that it was sent with.
    pub(crate) deliveries: Mutex<Vec<(usize, Result<i64, Code>)>>,
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(facility, "{}", self.shared.settings.redact(message));
    }

    fn error(&self, error: KafkaError, reason: &str) {
        // This summary follows a more specific error.
        let code = error.rdkafka_error_code().unwrap_or(Code::Unknown);
        if code != Code::AllBrokersDown && code != Code::PartitionEOF {
            self.shared.set_error(Some(reason));
            *self.cause.lock() = Some((code, reason.to_owned()));
        }
    }

    fn stats_raw(&self, _: &[u8]) {}
}

impl ProducerContext for Context {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, number: usize) {
        let code = |error: &KafkaError| error.rdkafka_error_code().unwrap_or(Code::Unknown);
        let result = result.as_ref().map(Message::offset).map_err(|(error, _)| code(error));
        self.deliveries.lock().push((number, result));
    }
}

impl ConsumerContext for Context {}

/// Creates a client, without a request.
pub(crate) fn client<C: FromClientConfigAndContext<Context>>(
    shared: &Arc<Shared>,
    config: &ClientConfig,
) -> Result<C, Stop> {
    let context = Context { shared: shared.clone(), cause: Mutex::default(), deliveries: Mutex::default() };
    config.create_with_context(context).map_err(|error| Stop::Fatal(shared.settings.invalid(error)))
}

/// Connects a new client to a broker. Otherwise, its first request waits for a timer of half a second.
pub(crate) fn warm_up(client: &Client<Context>, topic: &str) -> Result<(), Stop> {
    // The first reply makes the client replace its connection to the bootstrap server.
    Ok((0..2).try_for_each(|_| client.fetch_metadata(Some(topic), REQUEST).map(drop))?)
}

pub(crate) type Consumer = BaseConsumer<Context>;

pub(crate) struct Cluster {
    shared: Arc<Shared>,
    /// Unlike the admin client, a producer reports why a connection fails.
    probe: BaseProducer<Context>,
    admin: AdminClient<Context>,
    /// The number of partitions of each topic.
    pub(crate) topics: BTreeMap<String, u32>,
}

impl Cluster {
    /// Connects and lists the topics. With `is_strict`, rejected credentials are not tried again.
    pub(crate) fn connect(shared: &Arc<Shared>, is_strict: bool) -> Result<Cluster, Stop> {
        let config = shared.settings.common();
        let (probe, admin) = (client(shared, &config)?, client(shared, &config)?);
        let mut cluster = Cluster { shared: shared.clone(), probe, admin, topics: BTreeMap::new() };
        // Short attempts first, so that the status soon shows why the cluster is unreachable.
        let mut timeout = Duration::from_millis(500);
        while let Err(error) = cluster.list(timeout) {
            cluster.probe.poll(Duration::from_millis(10));
            shared.is_finishing()?;
            match cluster.probe.context().cause.lock().take() {
                Some((Code::Authentication | Code::SSL, cause)) if is_strict => {
                    return Err(Stop::fatal(ErrorKind::Refused, cause));
                }
                Some((_, cause)) => return Err(Stop::Retry(cause)),
                None if timeout >= REQUEST => {
                    return Err(Stop::Retry(format!("{}: no response: {error}", shared.settings.bootstrap)));
                }
                None => timeout = REQUEST.min(timeout * 3),
            }
        }
        Ok(cluster)
    }

    fn list(&mut self, timeout: Duration) -> Result<(), KafkaError> {
        let metadata = self.probe.client().fetch_metadata(None, timeout)?;
        let topics = metadata.topics().iter().filter(|topic| !topic.partitions().is_empty());
        self.topics =
            topics.map(|topic| (topic.name().to_owned(), topic.partitions().len() as u32)).collect();
        Ok(())
    }

    /// Returns the end offsets that the cluster reports for `partitions`, including uncommitted records.
    pub(crate) fn end_offsets(
        &self,
        partitions: &[(&str, u32)],
    ) -> Result<BTreeMap<(String, u32), u64>, Stop> {
        let Some((first, _)) = partitions.first() else { return Ok(BTreeMap::new()) };
        let mut query = TopicPartitionList::new();
        for (topic, index) in partitions {
            query.add_partition_offset(topic, index.cast_signed(), Offset::End)?;
        }
        let consumer: Consumer =
            client(&self.shared, &self.shared.settings.consumer("kseg-forward", "read_uncommitted"))?;
        warm_up(consumer.client(), first)?;
        let found = consumer.offsets_for_times(query, REQUEST)?;
        let ends = found.elements().into_iter().filter_map(|one| match (one.error(), one.offset()) {
            (Ok(()), Offset::Offset(end)) => {
                Some(((one.topic().to_owned(), one.partition().cast_unsigned()), end.cast_unsigned()))
            }
            _ => None,
        });
        Ok(ends.collect())
    }

    fn options() -> AdminOptions {
        AdminOptions::new().request_timeout(Some(3 * REQUEST)).operation_timeout(Some(REQUEST))
    }

    /// Creates a topic with the cluster's replication factor. Returns the reason if the cluster will never create it.
    pub(crate) fn create(
        &mut self,
        name: &str,
        partitions: u32,
        config: &Config,
    ) -> Result<Option<Code>, Stop> {
        self.shared.is_finishing()?;
        let topic = NewTopic::new(name, partitions.cast_signed(), TopicReplication::Fixed(-1));
        let topic = config.iter().fold(topic, |topic, (key, value)| topic.set(key, value));
        match block_on(self.admin.create_topics([&topic], &Cluster::options()))?.pop() {
            Some(Err((
                _,
                code @ (Code::TopicAuthorizationFailed
                | Code::ClusterAuthorizationFailed
                | Code::PolicyViolation
                | Code::InvalidConfig
                | Code::InvalidPartitions
                | Code::InvalidTopic),
            ))) => Ok(Some(code)),
            // Another client may have created it with other settings, so plan again.
            Some(Err((_, code))) => Err(Stop::Retry(format!("cannot create the topic {name}: {code}"))),
            _ => Ok(None),
        }
    }

    /// Waits until the cluster lists the new topics `names`.
    pub(crate) fn await_topics(&mut self, names: &[&str]) -> Result<(), Stop> {
        let started = Instant::now();
        while let Some(name) = names.iter().find(|name| !self.topics.contains_key(**name)) {
            if started.elapsed() > REQUEST {
                return Err(Stop::Retry(format!("the new topic {name} is not available yet")));
            }
            self.shared.pause(Duration::from_millis(50));
            self.shared.is_finishing()?;
            self.list(REQUEST)?;
        }
        Ok(())
    }

    /// Returns the settings of those topics that the client may inspect.
    pub(crate) fn configs(&self, names: &[&str]) -> Result<BTreeMap<String, Config>, Stop> {
        let mut configs = BTreeMap::new();
        for names in names.chunks(TOPICS_PER_REQUEST) {
            self.shared.is_finishing()?;
            let topics: Vec<_> = names.iter().map(|name| ResourceSpecifier::Topic(name)).collect();
            let found = block_on(self.admin.describe_configs(&topics, &Cluster::options()))?;
            for (name, topic) in names.iter().zip(found) {
                let entries = topic.into_iter().flat_map(|topic| topic.entries);
                let config: Config = entries.filter_map(|entry| Some((entry.name, entry.value?))).collect();
                configs.extend((!config.is_empty()).then(|| ((*name).to_owned(), config)));
            }
        }
        Ok(configs)
    }
}
