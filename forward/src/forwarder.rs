//! The builder of a forwarder, and the handle to a running one.

use std::ffi::OsString;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use kseg_store::Store;

use crate::error::{Error, ErrorKind, Result};
use crate::kafka::{self, Kafka};
use crate::ledger::Membership;
use crate::settings::Settings;
use crate::shared::{Request, Shared};
use crate::source::Source;
use crate::status::Status;
use crate::store::OpenStore;
use crate::sync::{Builder, JoinHandle};
use crate::token::{self, Token, TokenSource};
use crate::worker::Worker;

/// The options for sending a store's records to a Kafka cluster.
///
/// By default, it sends all topics exactly once for `read_committed` consumers, and deletes nothing.
#[derive(Clone, Debug)]
#[must_use]
pub struct Forwarder {
    settings: Settings,
}

impl Forwarder {
    /// Creates a forwarder to the cluster at `bootstrap_servers`, a comma-separated list of `HOST:PORT`.
    pub fn new(bootstrap_servers: impl Into<String>) -> Forwarder {
        Forwarder { settings: Settings { bootstrap: bootstrap_servers.into(), ..Settings::default() } }
    }

    /// Sends only this topic and those of other calls. The store may create it later.
    pub fn topic(mut self, name: impl Into<String>) -> Forwarder {
        self.settings.topics.insert(name.into());
        self
    }

    /// Passes a setting to librdkafka, such as `security.protocol` or `compression.type`.
    ///
    /// `security.protocol` defaults to `SASL_SSL` if there is a SASL setting, and otherwise to `SSL` if there is a TLS setting.
    pub fn set(mut self, key: impl Into<String>, value: impl Into<String>) -> Forwarder {
        self.settings.set(key.into(), value.into());
        self
    }

    /// Logs in with SASL/OAUTHBEARER and the tokens that `fetch` returns. This needs the feature `tls`.
    ///
    /// The forwarder calls it before a token expires, and after the cluster has rejected one. `security.protocol` then
    /// defaults to `SASL_SSL`. The function must not block for long, because the forwarder waits for it.
    pub fn token_callback<F>(mut self, fetch: F) -> Forwarder
    where
        F: Fn() -> Result<Token, Box<dyn std::error::Error + Send + Sync>> + Send + Sync + 'static,
    {
        self.settings.token = Some(TokenSource::new(fetch));
        self
    }

    /// Works like [`token_callback`](Self::token_callback) with a command for `sh -c`.
    ///
    /// The command prints the token, and optionally its lifetime in seconds on a second line. The default is 300.
    pub fn token_command(self, command: impl Into<OsString>) -> Forwarder {
        let command = command.into();
        self.token_callback(move || token::from_command(&command))
    }

    /// Creates topics with this many replicas instead of the cluster's default. This includes the progress topics.
    pub fn replication_factor(mut self, replicas: u16) -> Forwarder {
        self.settings.replication_factor = Some(replicas);
        self
    }

    /// Creates topics with this setting instead of the source's. An empty value leaves the setting to the cluster.
    pub fn topic_config(mut self, key: impl Into<String>, value: impl Into<String>) -> Forwarder {
        self.settings.topic_config.insert(key.into(), value.into());
        self
    }

    /// Deletes records from the store once the cluster has committed them, even if a local consumer has not read them.
    ///
    /// The store keeps the records that another of its clusters still lacks, and a copy of each
    /// [skipped](Self::skip_unsendable) one. New topics get unlimited retention instead of the store's limits.
    pub fn delete_sent(mut self, delete: bool) -> Forwarder {
        self.settings.delete_sent = delete;
        self
    }

    /// Stops keeping records for the cluster with this id, which the store has fed earlier. A warning names the id.
    pub fn forget_cluster(mut self, id: impl Into<String>) -> Forwarder {
        self.settings.forgotten_clusters.insert(id.into());
        self
    }

    /// Sends without transactions, for a service that has none. A failure can then repeat records.
    pub fn at_least_once(mut self, enable: bool) -> Forwarder {
        self.settings.at_least_once = enable;
        self
    }

    /// Continues after records that are damaged or that the cluster rejects, instead of stopping their partition.
    /// [`Status::problems`] lists them, and the store keeps copies in [`SKIPPED_TOPIC`](crate::SKIPPED_TOPIC).
    pub fn skip_unsendable(mut self, skip: bool) -> Forwarder {
        self.settings.skip_unsendable = skip;
        self
    }

    /// Also sends the records that the retention of the cluster's topic deletes at once, instead of stopping their partition.
    ///
    /// By default, a partition stops at a record that is older than `retention.ms`, and is refused if its unsent records exceed
    /// `retention.bytes` plus one segment, which `segment.ms` can end early. It does not stop at records that are past the store's own
    /// limits too.
    pub fn send_expired(mut self, send: bool) -> Forwarder {
        self.settings.send_expired = send;
        self
    }

    /// Makes [`Forwarding::finish`] commit each saved position as the offset of the consumer group with the same name.
    /// An offset that the group already has is kept.
    pub fn translate_positions(mut self, translate: bool) -> Forwarder {
        self.settings.translate_positions = translate;
        self
    }

    /// Stores the progress under `id` instead of the store's own id. A new id sends all records again.
    pub fn source_id(mut self, id: impl Into<String>) -> Forwarder {
        self.settings.source_id = Some(id.into());
        self
    }

    /// Stores the progress in this compacted topic instead of one for each source.
    ///
    /// Sources that share the topic can delay each other.
    pub fn progress_topic(mut self, name: impl Into<String>) -> Forwarder {
        self.settings.progress_topic = Some(name.into());
        self
    }

    /// Starts a thread that sends the store's records, including future ones. The cluster need not be reachable.
    ///
    /// # Errors
    /// Fails if an option or a client setting is invalid, or if the store is closed.
    pub fn start(self, store: &Store) -> Result<Forwarding> {
        let source = OpenStore::new(store).map_err(|error| Error::new(ErrorKind::Source, error))?;
        self.validate()?;

        // From here on, other forwarders of the store keep the records that this one needs.
        let ledger = join(&source, &self.settings, true)?;
        self.spawn(Request::Follow, move || Ok(Box::new(source)), Some(ledger), Worker::run)
    }

    /// Returns the topics that would be created, the warnings and the lag, without changing the cluster.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, or with the error that a forwarder would end with before its first record.
    pub fn dry_run(self, store: &Store) -> Result<Status> {
        let source = OpenStore::new(store).map_err(|error| Error::new(ErrorKind::Source, error))?;
        self.dry_run_source(move || Ok(Box::new(source)))
    }

    /// Works like [`start`](Self::start) for any source. Not part of the stable API.
    #[doc(hidden)]
    pub fn start_source(self, follow: bool, open: impl Open) -> Result<Forwarding> {
        self.validate()?;
        self.spawn(if follow { Request::Follow } else { Request::Finish }, open, None, Worker::run)
    }

    /// Works like [`dry_run`](Self::dry_run) for any source. Not part of the stable API.
    #[doc(hidden)]
    pub fn dry_run_source(self, open: impl Open) -> Result<Status> {
        self.validate()?;
        let planning = self.spawn(Request::Finish, open, None, Worker::dry_run)?;
        planning.wait(Duration::MAX).map(|()| planning.status())
    }

    fn validate(&self) -> Result<()> {
        self.settings.validate()?;
        kafka::validate(&self.settings)
    }

    /// Starts the thread. Without `ledger`, the source's ledger is only read.
    fn spawn(
        self,
        request: Request,
        open: impl Open,
        ledger: Option<Membership>,
        run: fn(&mut Worker) -> Result<()>,
    ) -> Result<Forwarding> {
        let shared = Arc::new(Shared::new(self.settings, request));
        let own = shared.clone();
        let work = move || {
            let source = open().map_err(|cause| Error::new(ErrorKind::Source, cause))?;
            let ledger = ledger.map_or_else(|| join(&*source, &own.settings, false), Ok)?;
            let client = Box::new(Kafka::new(own.clone()));
            let mut worker = Worker::new(own.clone(), client, source, ledger)?;
            let result = run(&mut worker);

            // The application need not wait for the connections to close.
            let client = worker.into_client();
            own.end(result);
            drop(client);
            Ok(())
        };

        let own = shared.clone();
        let thread = Builder::new().name("kseg-forward".to_owned()).spawn(move || {
            let panicked = |_| Err(Error::new(ErrorKind::Other, "the forwarder panicked"));
            if let Err(error) = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked) {
                own.end(Err(error));
            }
        });
        let thread = thread
            .map_err(|error| Error::new(ErrorKind::Other, format!("cannot start a thread: {error}")))?;
        Ok(Forwarding { shared, thread: Some(thread) })
    }
}

fn join(source: &dyn Source, settings: &Settings, may_write: bool) -> Result<Membership> {
    Membership::join(source, settings, may_write).map_err(|cause| Error::new(ErrorKind::Source, cause))
}

/// A function that opens a source on the forwarder's thread. Not part of the stable API.
pub trait Open: FnOnce() -> Result<Box<dyn Source>, String> + Send + 'static {}

impl<F: FnOnce() -> Result<Box<dyn Source>, String> + Send + 'static> Open for F {}

/// A running forwarder. It keeps the store open, and retries for as long as the cluster is unreachable.
///
/// Dropping the handle stops it, which can take a few seconds during an outage. The next forwarder continues there.
#[must_use = "the forwarder stops when this is dropped"]
pub struct Forwarding {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Forwarding {
    /// Returns the lag, the current error and the records that were not sent. Does no I/O.
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    /// Sends the records that have been appended so far, and ends the forwarder.
    ///
    /// # Errors
    /// Those of [`wait`](Self::wait). After a timeout, the call can be repeated.
    pub fn finish(&self, timeout: Duration) -> Result<()> {
        self.shared.request(Request::Finish);
        self.wait(timeout)
    }

    /// Waits until the forwarder has ended. Without [`finish`](Self::finish) or [`stop`](Self::stop), only an error ends it.
    ///
    /// # Errors
    /// [`ErrorKind::TimedOut`] if it is still running, [`ErrorKind::Incomplete`] if it has finished without some records,
    /// or the error that has ended it.
    pub fn wait(&self, timeout: Duration) -> Result<()> {
        self.shared.wait(timeout).unwrap_or_else(|| {
            let cause = self
                .shared
                .state
                .lock()
                .status
                .error
                .clone()
                .map_or(String::new(), |error| format!(": {error}"));
            Err(Error::new(ErrorKind::TimedOut, format!("the forwarder has not finished in time{cause}")))
        })
    }

    /// Stops after the current transaction, and returns the final status.
    pub fn stop(mut self) -> Status {
        self.join();
        self.status()
    }

    fn join(&mut self) {
        self.shared.request(Request::Cancel);
        // The thread has stored any panic as its result.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        self.join();
    }
}

impl fmt::Debug for Forwarding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forwarding").field("settings", &self.shared.settings).finish_non_exhaustive()
    }
}
