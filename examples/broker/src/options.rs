//! The command line.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, Error, Result};

#[derive(clap::Parser)]
#[command(name = "broker", about)]
pub struct Options {
    /// The data directory
    pub dir: PathBuf,
    /// Create a topic, or change its settings. Can be repeated
    #[arg(long = "topic", value_name = "NAME:PARTITIONS[:KEY=VALUE]...")]
    pub topics: Vec<TopicOption>,
    /// The port on 127.0.0.1, or 0 for a free one
    #[arg(long, default_value_t = 9092)]
    pub port: u16,
    /// The I/O backend, such as std, uring, uring+direct or mmap
    #[arg(long, default_value = "std,dirty=32m")]
    pub backend: String,
    /// The time between checks for retention and compaction
    #[arg(long, value_name = "MS", default_value_t = 15_000)]
    pub cleanup_interval_ms: u64,
}

/// A topic with its settings, which have Kafka's keys.
#[derive(Clone)]
pub struct TopicOption {
    pub name: String,
    pub partitions: i32,
    pub settings: Vec<(String, String)>,
}

impl FromStr for TopicOption {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut fields = text.split(':');
        let name = fields.next().unwrap_or_default().to_owned();
        let partitions = fields.next().and_then(|count| count.parse().ok());
        let partitions =
            partitions.context("the number of partitions must follow the name, as in orders:3")?;

        let mut settings = Vec::new();
        for field in fields {
            let (key, value) =
                field.split_once('=').with_context(|| format!("{field:?} is not KEY=VALUE"))?;
            settings.push((key.to_owned(), value.to_owned()));
        }
        Ok(TopicOption { name, partitions, settings })
    }
}
