//! The state that all connections share.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Result, ensure};
use kafka_protocol::ResponseError;
use kseg_log::directory::TopicPartition;
use kseg_log::{Log, LogDir};

use crate::options::TopicOption;

pub struct Broker {
    pub dir: LogDir,
    pub address: SocketAddr,
}

/// The error of one partition in a response.
#[derive(Clone, Copy)]
pub struct ErrorCode(pub i16);

impl From<ResponseError> for ErrorCode {
    fn from(error: ResponseError) -> Self {
        ErrorCode(error.code())
    }
}

impl From<kseg_log::Error> for ErrorCode {
    /// Prints the error, because the client gets only its code.
    fn from(error: kseg_log::Error) -> Self {
        let code = error.protocol_code();
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        let mut message = error.to_string();
        if let Some(cause) = causes.last().filter(|cause| !message.contains(&cause.to_string())) {
            message += &format!(": {cause}");
        }

        eprintln!("{}", message.escape_debug());
        ErrorCode(code)
    }
}

impl Broker {
    /// Returns the log of a partition that a request names.
    pub fn log(&self, topic: &str, index: i32) -> Result<Arc<Log>, ErrorCode> {
        let log = self.dir.get(&TopicPartition::new(topic, index))?;
        log.ok_or(ResponseError::UnknownTopicOrPartition.into())
    }

    /// Creates a topic, or changes the settings of an existing one.
    pub fn configure_topic(&self, TopicOption { name, partitions, settings }: &TopicOption) -> Result<()> {
        let settings = settings.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let Some(topic) = self.dir.topic(name)? else {
            self.dir.create_topic(name, *partitions, settings)?;
            return Ok(());
        };

        ensure!(topic.partitions == *partitions, "topic {name} already has {} partitions", topic.partitions);
        self.dir.alter_topic(name, settings, [])?;
        Ok(())
    }

    /// Opens the logs of new topics, including those whose creation a crash has interrupted.
    pub fn open_partitions(&self) -> Result<()> {
        for (name, topic) in self.dir.topics()? {
            for index in 0..topic.partitions {
                self.dir.get_or_create(&TopicPartition::new(&name, index), None)?;
            }
        }
        Ok(())
    }
}
