//! The interface to a cluster. `kafka` implements it with librdkafka, and `model` with a simulation.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use kseg_format::Record;

use crate::error::Stop;
use crate::lane::Lane;
use crate::sync::Instant;

/// The settings of a topic.
pub(crate) type Config = BTreeMap<String, String>;

pub(crate) type Visitor<'a> = &'a mut dyn FnMut(Fetched<'_>);

/// The result of a request whose failure leaves the connection and the other partitions unaffected.
pub(crate) type Answer<T> = Result<T, NoAnswer>;

/// The answer of [`Client::offsets`] if a search by time finds nothing. Kafka searches only one segment, so a record can
/// still be that new.
pub(crate) const NO_RECORD: u64 = u64::MAX;

/// A connection to a cluster, and the clock. Each call returns [`Stop::Cancelled`] soon after the application cancels.
pub(crate) trait Client {
    fn now(&self) -> Instant;

    /// Waits for `time`, or until the application makes another request.
    fn pause(&mut self, time: Duration);

    /// Reaches the cluster. With `is_strict`, rejected credentials end the forwarder.
    fn connect(&mut self, is_strict: bool) -> Result<Cluster, Stop>;

    /// Closes all connections. An open transaction stays open until the next producer starts.
    fn disconnect(&mut self);

    /// Closes the connections that only the calls for topics and progress need.
    fn release(&mut self);

    /// Returns the shortest time that a request of this connection has taken.
    fn round_trip(&self) -> Duration;

    /// Returns whether a quota has delayed this producer.
    fn is_throttled(&self) -> bool;

    /// Returns the state of each topic, in the order of `names`.
    fn describe(&mut self, names: &[&str]) -> Result<Vec<Described>, Stop>;

    /// Returns the settings of those topics that the client can inspect.
    fn configs(&mut self, names: &[&str]) -> Result<BTreeMap<String, Config>, Stop>;

    /// Creates a topic, or with `is_trial` only asks whether it could. Returns the reason if the cluster refuses.
    fn create(&mut self, topic: &NewTopic<'_>, is_trial: bool) -> Result<Option<Refusal>, Stop>;

    /// Returns the offset for each query, or `None` if the partition has not answered.
    fn offsets(&mut self, queries: &[Query<'_>], isolation: Isolation) -> Result<Vec<Option<u64>>, Stop>;

    /// Returns the offsets of a partition that a consumer can read.
    fn bounds(&mut self, topic: &str, partition: u32, isolation: Isolation) -> Result<Range<u64>, Stop>;

    /// Passes the records of a partition to `each`. `offsets` must be within the bounds.
    fn read(
        &mut self,
        topic: &str,
        partition: u32,
        offsets: Range<u64>,
        isolation: Isolation,
        each: Visitor<'_>,
    ) -> Result<(), Stop>;

    /// Returns the open transactions of each partition, as its leader knows them.
    fn open_transactions(&mut self, partitions: &[(String, u32)]) -> Result<Vec<Answer<Producers>>, Stop>;

    /// Returns the headers of some batches of a partition, from the one with the offset `from` on. At the end, there are none.
    fn batches(&mut self, topic: &str, partition: u32, from: u64) -> Result<Answer<Vec<BatchHeader>>, Stop>;

    /// Opens the connections of a producer that is likely to start, if that saves time. Fences nobody.
    fn expect_producer(&mut self, _options: &ProducerOptions) -> Result<(), Stop> {
        Ok(())
    }

    /// Starts the producer. With transactions, this fences the earlier producers of the id and ends their transactions.
    fn start_producer(&mut self, options: &ProducerOptions) -> Result<(), Stop>;

    /// Queues a record. Returns the cause if the client can never send it.
    fn send(&mut self, topic: &str, partition: u32, record: &Record<'_>) -> Result<Option<String>, Stop>;

    /// Queues a record for partition 0 of a progress topic.
    fn send_entry(&mut self, topic: &str, key: &str, value: &str) -> Result<(), Stop>;

    /// Returns the outcome of each queued record, in order. Gives up after `patience` without an acknowledgement,
    /// not counting the time for which a quota delays it.
    fn flush(&mut self, patience: Duration) -> Result<Vec<Delivery>, Stop>;

    /// Commits the transaction. After an error, its outcome is unknown.
    ///
    /// If that saves a round trip, also returns the last stable offset for each query from shortly after the commit.
    fn commit(&mut self, queries: &[Query<'_>]) -> Result<Vec<Option<u64>>, Stop>;

    /// Aborts the transaction, if one is open. Fails if the producer cannot continue.
    fn abort(&mut self) -> Result<(), Stop>;

    /// Returns the id of the producer, if it has transactions.
    fn producer_id(&mut self) -> Result<Option<i64>, Stop>;

    /// Ends a transaction without records in these partitions, whose marker also ends the producer's hanging one.
    ///
    /// No other transaction may be open. Without an answer, nothing has changed. After an error, the outcome is unknown.
    fn write_markers(&mut self, topic: &str, partitions: &[u32], marker: Marker) -> Result<Answer<()>, Stop>;

    /// Commits the offsets of `group` for its positions, which are listed by the index of their lane.
    fn translate(&mut self, group: &str, lanes: &mut [Lane], positions: &[(usize, u64)]) -> Result<(), Stop>;
}

/// A record that was read from the cluster.
#[derive(Clone, Copy)]
pub(crate) struct Fetched<'a> {
    pub(crate) offset: u64,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
}

#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    /// The cluster's id, as a single word.
    pub(crate) id: String,
    pub(crate) brokers: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Described {
    Found(Layout),
    Missing,
    /// The client may not see the topic, so it may or may not exist.
    Forbidden,
    /// The cluster cannot describe the topic at the moment.
    Unavailable(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) partitions: u32,
    /// The smallest number of replicas that a partition has.
    pub(crate) replicas: u16,
    pub(crate) leaderless: Vec<u32>,
    /// The number of in-sync replicas of each partition that has a leader and lacks some.
    pub(crate) lagging: BTreeMap<u32, u16>,
}

pub(crate) struct NewTopic<'a> {
    pub(crate) name: &'a str,
    pub(crate) partitions: u32,
    /// `None` for the cluster's default.
    pub(crate) replicas: Option<u16>,
    pub(crate) config: &'a Config,
}

/// The reason why the cluster does not create a topic.
#[derive(Debug)]
pub(crate) struct Refusal {
    /// Whether other settings could help.
    pub(crate) is_about_settings: bool,
    pub(crate) cause: String,
}

pub(crate) struct Query<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: u32,
    pub(crate) position: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Start,
    End,
    /// The first record or marker with at least this timestamp.
    Time(i64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    /// The client may not read the topic.
    Forbidden,
    /// The partition does not have the offset.
    OutOfRange,
    Failed(String),
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NoAnswer::Forbidden => "the client needs permission to read this topic",
            NoAnswer::OutOfRange => "the partition does not have the offset",
            NoAnswer::Failed(cause) => cause,
        })
    }
}

/// The transactional producers of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Producers {
    pub(crate) log_start: u64,
    pub(crate) open: Vec<OpenTransaction>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenTransaction {
    pub(crate) producer_id: i64,
    /// The offset of its first record, which may have been deleted.
    pub(crate) start: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) offsets: Range<u64>,
    /// The producer, if the batch is part of a transaction.
    pub(crate) producer_id: Option<i64>,
    pub(crate) kind: BatchKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchKind {
    Records,
    Marker(Marker),
    /// A marker of which compaction has left only the header.
    EmptyMarker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Marker {
    Commit,
    Abort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Isolation {
    Committed,
    Uncommitted,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProducerOptions {
    /// The name under which producers fence each other.
    pub(crate) id: String,
    pub(crate) has_transactions: bool,
    /// The largest batch, unless one record is larger.
    pub(crate) batch_bytes: usize,
    /// The time for which the client waits for further records of a batch.
    pub(crate) linger: Duration,
    /// The time limit of a transaction.
    pub(crate) timeout: Duration,
    pub(crate) compresses: bool,
}

/// The outcome of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The record has arrived, at this offset if the cluster has reported one.
    Arrived(Option<u64>),
    /// The cluster does not accept one of the records in the same batch.
    Rejected { is_too_large: bool, cause: String },
    /// The client may not write to one of the topics with this outcome.
    Forbidden,
    /// The partition has not answered, or cannot take records at the moment.
    Stalled(String),
    /// The client has dropped the record because another one has failed.
    Dropped,
}
