//! Creates topics and reads their settings.
//!
//! Without a token, the client reports only the code of a refused topic, and not the broker's message.

use std::collections::BTreeMap;

use futures::executor::block_on;
use rdkafka::admin::{self, AdminClient, AdminOptions, ResourceSpecifier, TopicReplication};
use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};

use super::calls::{Urgency, Warming};
use super::context::{Context, code_of};
#[cfg(feature = "tls")]
use super::wire;
use super::{Kafka, REQUEST, config};
use crate::client::{Config, NewTopic, Refusal};
use crate::error::Stop;

/// The number of topics in one request. The settings of each take about 2 KB in the reply.
const TOPICS_PER_REQUEST: usize = 50;
/// The replication factor for a broker before 2.4, which has no default.
const REPLICAS_MAX: usize = 3;

pub(super) enum Admin {
    Library(Warming<AdminClient<Context>>),
    /// rust-rdkafka's admin client never asks for a token.
    #[cfg(feature = "tls")]
    WithToken(wire::admin::Admin),
}

/// A [`NewTopic`] that another thread can own.
#[derive(Clone)]
pub(super) struct Creation {
    pub(super) name: String,
    pub(super) partitions: i32,
    /// -1 for the cluster's default.
    pub(super) replicas: i16,
    pub(super) config: Config,
    pub(super) is_trial: bool,
}

/// The error of a creation, with the broker's message if the client passes it on.
pub(super) type Failure = (Code, Option<String>);

impl Kafka {
    pub(super) fn open_admin(&mut self) -> Result<(), Stop> {
        if self.admin.is_some() {
            return Ok(());
        }

        #[cfg(feature = "tls")]
        if self.shared.settings.token.is_some() {
            self.admin =
                Some(Admin::WithToken(wire::admin::Admin::new(self.shared.clone(), self.brokers.clone())));
            return Ok(());
        }
        self.admin = Some(Admin::Library(self.calls.warm_up(&config::common(&self.shared.settings))?));
        Ok(())
    }

    pub(super) fn describe_configs(&mut self, names: &[&str]) -> Result<BTreeMap<String, Config>, Stop> {
        let mut configs = BTreeMap::new();
        for names in names.chunks(TOPICS_PER_REQUEST) {
            let names = Vec::from_iter(names.iter().map(|&name| name.to_owned()));
            let found = self.request_configs(names.clone())?;

            // A topic that the client may not inspect has no settings.
            configs.extend(names.into_iter().zip(found).filter(|(_, config)| !config.is_empty()));
        }
        Ok(configs)
    }

    fn request_configs(&mut self, names: Vec<String>) -> Result<Vec<Config>, Stop> {
        self.open_admin()?;
        let found = match self.admin.as_mut().expect("the admin client was opened") {
            Admin::Library(admin) => {
                let admin = admin.wait(&mut self.calls)?;
                match self.calls.run(&admin, Urgency::Cancellable, move |own| configs_of(own, &names))? {
                    Err(error) if is_unsupported(code_of(&error)) => Ok(Vec::new()),
                    found => found.map_err(|error| error.to_string()),
                }
            }
            #[cfg(feature = "tls")]
            Admin::WithToken(admin) => {
                let admin = admin.clone();
                let result = self.calls.spawn(move || admin.configs(&names))?;
                self.calls.receive(&result, None, Urgency::Cancellable)?
            }
        };
        found.map_err(|cause| Stop::Retry(format!("cannot read the settings of the topics: {cause}")))
    }

    pub(super) fn create_topic(
        &mut self,
        topic: &NewTopic<'_>,
        is_trial: bool,
    ) -> Result<Option<Refusal>, Stop> {
        let mut creation = Creation {
            name: topic.name.to_owned(),
            partitions: topic.partitions.cast_signed(),
            replicas: topic.replicas.map_or(-1, u16::cast_signed),
            config: topic.config.clone(),
            is_trial,
        };
        let mut failure = self.request_creation(creation.clone())?;
        if topic.replicas.is_none() && failure.as_ref().is_some_and(|(code, _)| is_unsupported(*code)) {
            creation.replicas = self.brokers.len().clamp(1, REPLICAS_MAX) as i16;
            failure = self.request_creation(creation)?;
        }

        let Some((code, message)) = failure else { return Ok(None) };
        let cause = message.map_or_else(|| code.to_string(), |message| format!("{code}: {message}"));
        match code {
            Code::PolicyViolation | Code::InvalidConfig | Code::InvalidRequest => {
                Ok(Some(Refusal { is_about_settings: true, cause }))
            }
            Code::TopicAuthorizationFailed
            | Code::ClusterAuthorizationFailed
            | Code::InvalidPartitions
            | Code::InvalidReplicationFactor
            | Code::InvalidTopic
            | Code::UnsupportedFeature
            | Code::UnsupportedVersion
            | Code::Unknown => Ok(Some(Refusal { is_about_settings: false, cause })),
            // If another client has just created the topic, the next connection checks its settings.
            _ => Err(Stop::Retry(format!("cannot create the topic {}: {cause}", topic.name))),
        }
    }

    fn request_creation(&mut self, creation: Creation) -> Result<Option<Failure>, Stop> {
        self.open_admin()?;
        match self.admin.as_mut().expect("the admin client was opened") {
            Admin::Library(admin) => {
                let admin = admin.wait(&mut self.calls)?;
                let code = self.calls.run(&admin, Urgency::Cancellable, move |own| create(own, &creation))?;
                Ok(code.map(|code| (code, None)))
            }
            #[cfg(feature = "tls")]
            Admin::WithToken(admin) => {
                let (admin, name) = (admin.clone(), creation.name.clone());
                let result = self.calls.spawn(move || admin.create(&creation))?;
                let failure = self.calls.receive(&result, None, Urgency::Cancellable)?;
                failure.map_err(|cause| Stop::Retry(format!("cannot create the topic {name}: {cause}")))
            }
        }
    }
}

fn is_unsupported(code: Code) -> bool {
    matches!(code, Code::UnsupportedFeature | Code::UnsupportedVersion)
}

fn options() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(REQUEST * 2)).operation_timeout(Some(REQUEST))
}

fn configs_of(admin: &AdminClient<Context>, names: &[String]) -> KafkaResult<Vec<Config>> {
    let topics = Vec::from_iter(names.iter().map(|name| ResourceSpecifier::Topic(name)));
    let found = block_on(admin.describe_configs(&topics, &options()))?;

    let entries = found.into_iter().map(|topic| topic.into_iter().flat_map(|topic| topic.entries));
    Ok(entries
        .map(|entries| entries.filter_map(|entry| Some((entry.name, entry.value?))).collect())
        .collect())
}

/// Returns the error if the topic was not created.
fn create(admin: &AdminClient<Context>, creation: &Creation) -> Option<Code> {
    let replication = TopicReplication::Fixed(creation.replicas.into());
    let topic = admin::NewTopic::new(&creation.name, creation.partitions, replication);
    let topic = creation.config.iter().fold(topic, |topic, (key, value)| topic.set(key, value));

    match block_on(admin.create_topics([&topic], &options().validate_only(creation.is_trial))) {
        Ok(mut results) => results.pop().and_then(Result::err).map(|(_, code)| code),
        Err(error) => Some(code_of(&error)),
    }
}
