//! One producer and its transactions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_format::Record;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer as _, PurgeConfig};

use super::calls::{Calls, Handle, Urgency, Warming, step};
use super::context::{Identity, Native, Producer, Trouble, code_of};
use super::{REQUEST, config};
use crate::client::{Delivery, ProducerOptions};
use crate::error::Stop;
use crate::progress;
use crate::shared::Shared;
use crate::sync::sleep;

/// The `transaction.timeout.ms` that every cluster is expected to accept.
const USUAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of records after which the delivery reports are collected.
const RECORDS_PER_POLL: usize = 1024;
const SILENT: &str = "the cluster does not acknowledge the records";

pub(super) struct Session {
    shared: Arc<Shared>,
    pub(super) producer: Handle<Producer>,
    has_transactions: bool,
    pub(super) transactional_id: String,
    is_idempotent: bool,
    /// Whether the cluster has refused this producer's idempotence, which a forwarder without transactions can do without.
    pub(super) lacks_idempotence: bool,
    state: State,

    /// The number of the first record since the last flush, and the outcome of each record from there on.
    first: usize,
    outcomes: Vec<Option<Delivery>>,
    /// The number of those that have no outcome yet.
    outstanding: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    /// Records have been sent since the last commit.
    Open,
    /// One of them has failed, so later ones are dropped.
    Failed,
}

impl Session {
    /// Connects. With transactions, this fences the earlier producers of the id and ends their transactions.
    pub(super) fn start(
        calls: &mut Calls,
        options: &ProducerOptions,
        is_idempotent: bool,
        warming: Option<Warming<Producer>>,
    ) -> Result<Session, Stop> {
        let shared = calls.shared.clone();
        let config = config::producer(&shared.settings, options, is_idempotent);
        let producer: Handle<Producer> = warming.map_or_else(|| calls.warm_up(&config), Ok)?.wait(calls)?;

        if options.has_transactions
            && let Err(error) =
                calls.run(&producer, Urgency::Cancellable, |own| own.init_transactions(REQUEST))?
        {
            let may_lower = options.timeout > USUAL_TIMEOUT && shared.settings.timeout().is_none();
            if code_of(&error) != Code::InvalidTransactionTimeout || !may_lower {
                return Err(init_failure(&producer, &error, &options.id));
            }

            let lower =
                ProducerOptions { timeout: USUAL_TIMEOUT.max(options.timeout / 2), ..options.clone() };
            return Session::start(calls, &lower, is_idempotent, None);
        }

        Ok(Session {
            shared,
            producer,
            has_transactions: options.has_transactions,
            transactional_id: config::transactional_id(&options.id),
            is_idempotent: config.get("enable.idempotence") == Some("true"),
            lacks_idempotence: false,
            state: State::Idle,
            first: 0,
            outcomes: Vec::new(),
            outstanding: 0,
        })
    }

    /// Returns the identity of a producer with transactions. The first call can wait for the next statistics.
    pub(super) fn identity(&self, calls: &mut Calls) -> Result<Option<Identity>, Stop> {
        assert!(self.state == State::Idle, "a transaction is open");
        if !self.has_transactions {
            return Ok(None);
        }

        let started = Instant::now();
        loop {
            calls.serve_events();
            calls.check(Urgency::Cancellable)?;
            if let Some(identity) = *self.producer.events().identity.lock() {
                return Ok(Some(identity));
            }

            if started.elapsed() > REQUEST {
                return Err(Stop::Retry("the client does not report its producer id".to_owned()));
            }
            sleep(step(started));
        }
    }

    pub(super) fn send(
        &mut self,
        topic: &str,
        partition: u32,
        record: &Record<'_>,
    ) -> Result<Option<String>, Stop> {
        let mut headers: Option<OwnedHeaders> = None;
        for header in record.headers() {
            let key = str::from_utf8(header.key).expect("the lane has checked the names");
            headers = Some(headers.unwrap_or_default().insert(Header { key, value: header.value }));
        }

        self.queue(BaseRecord {
            topic,
            partition: Some(partition.cast_signed()),
            payload: record.value(),
            key: record.key(),
            timestamp: Some(progress::timestamp(record)),
            headers,
            delivery_opaque: self.first + self.outcomes.len(),
        })
    }

    pub(super) fn send_entry(&mut self, topic: &str, key: &str, value: &str) -> Result<(), Stop> {
        let record = BaseRecord::with_opaque_to(topic, self.first + self.outcomes.len()).partition(0);
        let refusal = self.queue(record.key(key.as_bytes()).payload(value.as_bytes()))?;
        refusal.map_or(Ok(()), |cause| Err(Stop::Retry(format!("{topic}: {cause}"))))
    }

    /// Returns the cause if the client can never send the record.
    fn queue(&mut self, mut record: BaseRecord<'_, [u8], [u8], usize>) -> Result<Option<String>, Stop> {
        if self.state == State::Idle {
            self.begin()?;
        }

        let mut outcome = Some(Delivery::Dropped);
        while self.state == State::Open {
            let Err((error, returned)) = self.producer.send(record) else {
                outcome = None;
                break;
            };
            record = returned;

            match code_of(&error) {
                Code::QueueFull if self.outstanding > 0 => self.wait_for_room()?,
                Code::QueueFull | Code::MessageSizeTooLarge => {
                    return Ok(Some("the record is larger than the client's settings allow".to_owned()));
                }
                code => {
                    outcome = Some(classify(code));
                    self.fail();
                }
            }
        }

        self.outstanding += usize::from(outcome.is_none());
        self.outcomes.push(outcome);
        if self.outcomes.len().is_multiple_of(RECORDS_PER_POLL) {
            self.collect();
        }
        Ok(None)
    }

    fn begin(&mut self) -> Result<(), Stop> {
        // Errors from the time without records explain nothing.
        self.producer.serve_events();
        *self.producer.events().trouble.lock() = Trouble::default();

        if self.has_transactions {
            self.producer.begin_transaction().map_err(|error| self.failure(&error))?;
        }
        self.state = State::Open;
        Ok(())
    }

    /// Waits because the user has made the client's queue smaller than a round. The records' time limit ends the wait.
    fn wait_for_room(&mut self) -> Result<(), Stop> {
        self.shared.is_finishing()?;
        sleep(Duration::from_millis(1));
        self.collect();
        Ok(())
    }

    fn fail(&mut self) {
        // librdkafka purges a failed transaction itself, and keeps its sequence numbers valid.
        if self.state == State::Open && !self.has_transactions {
            self.producer.purge(PurgeConfig::default().queue().inflight());
        }
        self.state = State::Failed;
    }

    /// Applies the delivery reports. Returns whether there were any.
    fn collect(&mut self) -> bool {
        self.producer.serve_events();
        let reports = std::mem::take(&mut *self.producer.events().reports.lock());
        let before = self.outstanding;

        for (number, result) in reports {
            // The others are from a flush that has given up.
            let Some(index) = number.checked_sub(self.first) else { continue };
            assert!(self.outcomes[index].is_none(), "a record has one outcome");
            if result.is_err() {
                self.fail();
            }

            self.outcomes[index] =
                Some(result.map_or_else(classify, |offset| Delivery::Arrived(offset.try_into().ok())));
            self.outstanding -= 1;
        }
        self.outstanding < before
    }

    pub(super) fn flush(&mut self, calls: &mut Calls, patience: Duration) -> Result<Vec<Delivery>, Stop> {
        let started = Instant::now();
        let mut last_reply = started;
        while self.outstanding > 0 && self.silence(last_reply) < patience {
            sleep(step(last_reply));
            calls.serve_events();
            calls.check(Urgency::Finishing)?;
            if self.collect() {
                last_reply = Instant::now();
                continue;
            }

            if let Some((code, cause)) = self.producer.base().fatal_error() {
                return Err(self.fatal(code, &cause));
            }
            if self.silence(last_reply) > patience / 2 {
                self.shared.set_error(Some(&self.producer.events().explain(SILENT)));
            } else {
                calls.publish_outage(self.producer.events());
            }
        }

        if self.outstanding > 0 {
            self.fail();
        }
        let silent = Delivery::Stalled(self.producer.events().explain(SILENT));
        self.first += self.outcomes.len();
        self.outstanding = 0;
        let mut deliveries =
            Vec::from_iter(self.outcomes.drain(..).map(|outcome| outcome.unwrap_or_else(|| silent.clone())));

        match self.state {
            State::Failed => self.explain_drops(&mut deliveries)?,
            State::Idle | State::Open => *self.producer.events().trouble.lock() = Trouble::default(),
        }
        Ok(deliveries)
    }

    /// Returns the time for which a reply has been due. The broker announces how long a quota delays the next one.
    fn silence(&self, last_reply: Instant) -> Duration {
        let throttled_until = *self.producer.events().throttled_until.lock();
        throttled_until.map_or(last_reply, |until| until.max(last_reply)).elapsed()
    }

    /// Finds out why the client has dropped records. Fails if the cause is not that of a partition.
    fn explain_drops(&mut self, deliveries: &mut [Delivery]) -> Result<(), Stop> {
        if let Some((code, cause)) = self.producer.base().fatal_error() {
            return Err(self.fatal(code, &cause));
        }
        if !deliveries.iter().all(|delivery| matches!(delivery, Delivery::Arrived(_) | Delivery::Dropped)) {
            return Ok(());
        }

        // Inside a transaction, this call changes nothing and returns the error that has failed it.
        match self.has_transactions.then(|| self.producer.begin_transaction()) {
            Some(Err(error)) if code_of(&error) == Code::TopicAuthorizationFailed => {
                let dropped = deliveries.iter_mut().filter(|delivery| **delivery == Delivery::Dropped);
                dropped.for_each(|delivery| *delivery = Delivery::Forbidden);
                Ok(())
            }
            Some(Err(KafkaError::Transaction(error))) if error.txn_requires_abort() => {
                Err(repeat(&error.string()))
            }
            _ => Err(Stop::Retry(
                self.producer.events().explain("the cluster has refused the producer's records"),
            )),
        }
    }

    pub(super) fn commit(&mut self, calls: &mut Calls) -> Result<(), Stop> {
        assert!(self.state != State::Failed && self.outcomes.is_empty(), "all records have arrived");
        if self.state == State::Open && self.has_transactions {
            let commit = |own: &Producer| own.commit_transaction(REQUEST / 2);
            let mut result = calls.run(&self.producer, Urgency::Finishing, commit)?;

            // A repeated call continues the same commit, which costs less than a new connection.
            let is_down = self.producer.events().trouble.lock().is_down;
            if matches!(&result, Err(KafkaError::Transaction(error)) if error.is_retriable()) && !is_down {
                self.shared.set_error(Some(
                    &self.producer.events().explain("the cluster does not confirm the commit"),
                ));
                result = calls.run(&self.producer, Urgency::Finishing, commit)?;
            }
            result.map_err(|error| self.failure(&error))?;
        }

        self.state = State::Idle;
        Ok(())
    }

    pub(super) fn abort(&mut self, calls: &mut Calls, timeout: Duration) -> Result<(), Stop> {
        if self.state == State::Idle {
            return Ok(());
        }
        if !self.has_transactions {
            // The sequence numbers of the purged records are missing.
            return Err(Stop::Reconnect);
        }

        let result =
            calls.run(&self.producer, Urgency::Finishing, move |own| own.abort_transaction(timeout))?;
        result.map_err(|error| self.failure(&error))?;

        self.state = State::Idle;
        self.first += self.outcomes.len();
        self.outcomes.clear();
        self.outstanding = 0;
        Ok(())
    }

    /// Converts the error of a call for a transaction. The next producer aborts what is left of it.
    fn failure(&mut self, error: &KafkaError) -> Stop {
        match error {
            KafkaError::Transaction(error) if error.is_fatal() => self.fatal(error.code(), &error.string()),
            KafkaError::Transaction(error) if error.txn_requires_abort() => repeat(&error.string()),
            error => Stop::Retry(self.producer.events().explain(error)),
        }
    }

    /// Converts an error that has ended the producer. If it was fenced, the next connection finds the new owner.
    fn fatal(&mut self, code: Code, cause: &str) -> Stop {
        let is_optional =
            !self.has_transactions && !self.shared.settings.client.contains_key("enable.idempotence");
        match code {
            Code::UnsupportedFeature
            | Code::UnsupportedVersion
            | Code::UnsupportedForMessageFormat
            | Code::ClusterAuthorizationFailed
                if is_optional && self.is_idempotent =>
            {
                self.shared.warn(format!(
                    "the producer is not idempotent, so each retry can repeat records: {cause}"
                ));
                self.lacks_idempotence = true;
                Stop::Reconnect
            }
            Code::TransactionalIdAuthorizationFailed | Code::ClusterAuthorizationFailed => {
                Stop::Denied(cause.to_owned())
            }
            _ => repeat(cause),
        }
    }
}

/// Converts an error after which a new producer continues at the committed progress.
fn repeat(cause: &str) -> Stop {
    Stop::Retry(format!("the producer must start again: {cause}"))
}

/// Converts the error of `init_transactions`, and adds the remedy.
fn init_failure(producer: &Producer, error: &KafkaError, id: &str) -> Stop {
    let remedy = match code_of(error) {
        Code::TransactionalIdAuthorizationFailed | Code::ClusterAuthorizationFailed => {
            format!("the client needs permission to write the transactional id kseg-forward-{id}")
        }
        Code::UnsupportedFeature | Code::UnsupportedVersion | Code::UnsupportedForMessageFormat => {
            "a service without transactions needs at-least-once delivery".to_owned()
        }
        Code::InvalidTransactionTimeout => "set a lower transaction.timeout.ms".to_owned(),
        Code::OperationTimedOut if producer.events().trouble.lock().cause.is_none() => {
            let hint = "a single broker needs transaction.state.log.replication.factor=1";
            return Stop::Retry(format!("the cluster's transaction coordinator is not ready; {hint}"));
        }
        _ => return Stop::Retry(producer.events().explain(error)),
    };
    Stop::Denied(format!("{error}; {remedy}"))
}

/// Returns the outcome of a record that has failed with `code`. The client has already retried what it can.
fn classify(code: Code) -> Delivery {
    match code {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => {
            Delivery::Rejected { is_too_large: true, cause: code.to_string() }
        }
        Code::InvalidRecord
        | Code::InvalidDifferentRecord
        | Code::InvalidTimestamp
        | Code::UnsupportedCompressionType
        | Code::PolicyViolation => Delivery::Rejected { is_too_large: false, cause: code.to_string() },
        Code::TopicAuthorizationFailed => Delivery::Forbidden,
        // These concern the producer or its transaction.
        Code::PurgeQueue
        | Code::PurgeInflight
        | Code::State
        | Code::Fatal
        | Code::Fenced
        | Code::ProducerFenced
        | Code::InvalidProducerEpoch
        | Code::InvalidProducerIdMapping
        | Code::InvalidTransactionalState
        | Code::TransactionalIdAuthorizationFailed
        | Code::OutOfOrderSequenceNumber
        | Code::UnknownProducerId => Delivery::Dropped,
        code => Delivery::Stalled(code.to_string()),
    }
}
