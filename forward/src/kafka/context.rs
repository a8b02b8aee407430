//! The receiver of a client's errors, log messages, delivery reports, statistics and requests for a token.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rdkafka::admin::AdminClient;
use rdkafka::client::{Client, OAuthToken};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};
use rdkafka::{ClientContext, Message, Statistics};

use crate::shared::Shared;
use crate::sync::Mutex;

/// The most events that one call of [`Native::serve_events`] handles.
const EVENTS_MAX: usize = 1000;

pub(super) type Consumer = BaseConsumer<Context>;
pub(super) type Producer = BaseProducer<Context>;

pub(super) struct Context {
    shared: Arc<Shared>,
    pub(super) trouble: Mutex<Trouble>,
    /// The offset in the cluster or the error of each record, with the number that it was sent with.
    pub(super) reports: Mutex<Vec<(usize, Result<i64, Code>)>>,
    /// The end of the latest delay that a quota has imposed.
    pub(super) throttled_until: Mutex<Option<Instant>>,
    /// The producer's identity in the latest statistics, which are its only source.
    pub(super) identity: Mutex<Option<Identity>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Identity {
    pub(super) producer_id: i64,
    pub(super) epoch: i16,
}

/// The errors of a client's connections since its last successful request.
#[derive(Clone, Default)]
pub(super) struct Trouble {
    /// The last one. It explains a timeout.
    pub(super) cause: Option<String>,
    /// Whether all brokers have failed. One dead broker is no reason to give up.
    pub(super) is_down: bool,
    /// The reason why a broker has rejected the login, or why its certificate is not trusted.
    pub(super) denial: Option<String>,
    /// Whether a consumer may not use its group. It needs that only for the group's offsets.
    pub(super) lacks_group: bool,
}

impl Context {
    pub(super) fn new(shared: Arc<Shared>) -> Context {
        Context {
            shared,
            trouble: Mutex::default(),
            reports: Mutex::default(),
            throttled_until: Mutex::default(),
            identity: Mutex::default(),
        }
    }

    /// Adds the last error of a connection to a failure.
    pub(super) fn explain(&self, failure: impl std::fmt::Display) -> String {
        let trouble = self.trouble.lock();
        match trouble.denial.as_ref().or(trouble.cause.as_ref()) {
            Some(cause) => format!("{failure}; {cause}"),
            None => failure.to_string(),
        }
    }
}

impl ClientContext for Context {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(facility, "{}", self.shared.settings.redact(message));
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let mut trouble = self.trouble.lock();
        match error.rdkafka_error_code() {
            Some(Code::PartitionEOF) => {}
            Some(Code::GroupAuthorizationFailed) => trouble.lacks_group = true,
            Some(Code::AllBrokersDown) => trouble.is_down = true,
            // A connection that breaks during the login has the same code, with a local error in its text.
            Some(Code::Authentication | Code::SSL) if !reason.contains("Local: ") => {
                trouble.denial = Some(reason.to_owned());
                self.shared.settings.token.iter().for_each(|source| source.expire());
            }
            _ => trouble.cause = Some(reason.to_owned()),
        }
    }

    fn stats(&self, statistics: Statistics) {
        if let Some(eos) = statistics.eos.as_ref().filter(|eos| eos.producer_id >= 0)
            && let Ok(epoch) = eos.producer_epoch.try_into()
        {
            *self.identity.lock() = Some(Identity { producer_id: eos.producer_id, epoch });
        }

        let windows = statistics.brokers.values().filter_map(|broker| broker.throttle.as_ref());
        let longest_ms = windows.filter_map(|window| u32::try_from(window.max).ok()).max().unwrap_or(0);
        if longest_ms > 0 {
            let until = Instant::now() + Duration::from_millis(longest_ms.into());
            let mut known = self.throttled_until.lock();
            *known = known.max(Some(until));
        }
    }

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        let token = self.shared.settings.token.as_ref().ok_or("no token callback is set")?.get()?;
        let expires = token.expires.duration_since(UNIX_EPOCH)?;

        // The broker takes the principal from the token.
        Ok(OAuthToken {
            token: token.value,
            principal_name: "kseg-forward".to_owned(),
            lifetime_ms: expires.as_millis().try_into()?,
        })
    }
}

impl ProducerContext for Context {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, number: usize) {
        let result = result.as_ref().map(Message::offset).map_err(|(error, _)| code_of(error));
        self.reports.lock().push((number, result));
    }
}

impl ConsumerContext for Context {}

pub(super) fn code_of(error: &KafkaError) -> Code {
    match error {
        KafkaError::AdminOp(code) => *code,
        error => error.rdkafka_error_code().unwrap_or(Code::Unknown),
    }
}

/// One of librdkafka's clients.
pub(super) trait Native: Send + Sync + 'static {
    fn base(&self) -> &Client<Context>;

    /// Passes the pending events to the context, without waiting. A consumer must have no partition assigned.
    fn serve_events(&self);

    fn events(&self) -> &Context {
        self.base().context()
    }
}

impl Native for Consumer {
    fn base(&self) -> &Client<Context> {
        self.client()
    }

    fn serve_events(&self) {
        // A log message also ends a poll, and looks like an empty queue.
        for _ in 0..8 {
            self.poll(Duration::ZERO);
        }
    }
}

impl Native for Producer {
    fn base(&self) -> &Client<Context> {
        self.client()
    }

    fn serve_events(&self) {
        // The count includes the events. A poll with a timeout spins during its last millisecond.
        for _ in 0..EVENTS_MAX {
            let before = self.in_flight_count();
            self.poll(Duration::ZERO);
            if self.in_flight_count() == before {
                break;
            }
        }
    }
}

impl Native for AdminClient<Context> {
    fn base(&self) -> &Client<Context> {
        self.inner()
    }

    fn serve_events(&self) {}
}
