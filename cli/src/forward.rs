//! `kseg forward`: sends the records of a directory or an archive to a Kafka cluster.

#[cfg(feature = "forward")]
mod changes;
#[cfg(feature = "forward")]
mod client_file;
#[cfg(feature = "forward")]
mod command;
#[cfg(feature = "forward")]
mod feed;
#[cfg(feature = "forward")]
mod origin;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kseg_io_backends::internal::units::parse_duration_in;

#[cfg(feature = "forward")]
pub(crate) use self::command::run;
use crate::config::SourceArgs;

/// Sends the records of a store, a stopped broker or an archive to a Kafka cluster.
///
/// The source is only read. Each committed record arrives once for read_committed consumers, with its partition, key,
/// value, headers and timestamp. Missing topics are created. The cluster stores the progress, so the command can be
/// repeated after any failure.
///
/// Exit codes: 0 everything was sent, 1 some records were not, 2 usage error.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  kseg forward data --bootstrap-server broker:9092 --dry-run
  kseg forward data --bootstrap-server broker:9092 --translate-positions
  kseg forward s3://backups/app --bootstrap-server broker:9093 --command-config client.properties")]
pub(crate) struct ForwardArgs {
    /// A store, a stopped broker's data directory, or the URL of an archive
    source: PathBuf,
    /// The cluster: HOST:PORT, or several with commas
    #[arg(long, value_name = "HOST:PORT")]
    bootstrap_server: String,
    /// Send only this topic (repeatable)
    #[arg(long, short, value_name = "NAME")]
    topic: Vec<String>,
    /// Keep sending new records and topics until interrupted
    #[arg(long, short)]
    follow: bool,
    /// A properties file with librdkafka's settings, such as security.protocol. Java's sasl.jaas.config also works
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Log in with SASL/OAUTHBEARER. The shell command prints a token, and optionally its lifetime in seconds on a second line
    #[arg(long, value_name = "COMMAND")]
    token_command: Option<OsString>,
    /// Create topics with this many replicas [default: the cluster's]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=32767))]
    replication_factor: Option<u16>,
    /// Create topics with this setting instead of the source's (repeatable). An empty value leaves it to the cluster
    #[arg(long, value_name = "KEY=VALUE", value_parser = topic_setting)]
    topic_config: Vec<(String, String)>,
    /// Print the plan and the warnings, check what the cluster would refuse, and change no topic
    #[arg(long, conflicts_with = "follow")]
    dry_run: bool,
    /// At the end, commit each consumer's position as the offset of the group with its name
    #[arg(long, conflicts_with = "follow")]
    translate_positions: bool,
    /// Also translate the group offsets that this directory of the same cluster stores (repeatable)
    #[arg(long, value_name = "DIR", requires = "translate_positions")]
    groups_dir: Vec<PathBuf>,
    /// Send without transactions. A failure can then repeat records
    #[arg(long)]
    at_least_once: bool,
    /// Continue after records that are damaged, rejected, expired or in an unfinished transaction. The exit code is still 1
    #[arg(long)]
    skip_unsendable: bool,
    /// Also send records that the retention of the cluster's topic deletes at once
    #[arg(long)]
    send_expired: bool,
    /// Store the progress under this id instead of the source's own. A new id sends all records again
    #[arg(long, value_name = "ID")]
    source_id: Option<String>,
    /// Store the progress in this compacted topic, which sources may share [default: one topic for each source]
    #[arg(long, value_name = "NAME")]
    progress_topic: Option<String>,
    /// Give up if errors prevent any progress for this long, such as 90s or 10m. A number alone is seconds
    #[arg(long, value_name = "DURATION", default_value = "60s", conflicts_with = "follow")]
    #[arg(value_parser = |text: &str| parse_duration_in(text, "s"))]
    timeout: Duration,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    sources: SourceArgs,
}

fn topic_setting(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.trim().to_owned(), value.trim().to_owned()))
}

#[cfg(not(feature = "forward"))]
pub(crate) fn run(_: &ForwardArgs) -> crate::error::Result<bool> {
    let install = "cargo install --locked --path cli --features forward";
    Err(crate::error::Error::Usage(format!(
        "this build has no Kafka client; install make, pkg-config and OpenSSL's headers, and run `{install}`"
    )))
}
