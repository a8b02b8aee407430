//! `kseg topics`: the topics of a data directory and their configuration.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::builder::RangedI64ValueParser;
use clap::{Args, Subcommand};
use kseg_format::Uuid;
use kseg_io_backends::StdBackend;
use kseg_log::config::{ConfigOrigin, ConfigResolver, ConfigSources, ResolvedConfig};
use kseg_log::directory::{Topic, TopicSurvey};
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::read::ReadError;
use kseg_log::{LogConfig, LogDir, LogDirOptions};
use kseg_store::TopicConfig;
use serde_json::json;

use crate::config::{KnownSources, SourceArgs, key_values};
use crate::data_dir::{self, Access};
use crate::error::{Error, Result};
use crate::json::write_line;
use crate::stderr::errln;
use crate::target::Target;
use crate::{losses, read, ui};

/// Creates, lists, describes, alters, deletes and restores the topics of a data directory.
///
/// A directory that no broker uses stores its topics in kseg-topics.json. Brokers ignore that
/// file. Topics created by a broker are listed too. Their configuration comes from the metadata log
/// (--metadata-dir) and --server-properties; any other value is shown as unknown, or as null in JSON.
///
/// `list` and `describe` change nothing, take no lock, and work while a broker is running. The other actions
/// lock the directory. In a broker's directory they require --write, because they
/// do not update the broker's metadata log.
///
/// Exit codes: 0 success, 1 failure (readable topics are still printed), 2 usage error.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct TopicsArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    sources: SourceArgs,
}

const EXAMPLES: &str = "\
Examples:
  kseg topics create data orders --partitions 3 --config cleanup.policy=compact
  kseg topics list data
  kseg topics describe data orders --all
  kseg topics alter data orders --config retention.ms=86400000 --delete-config cleanup.policy
  kseg topics alter data orders --partitions 6
  kseg topics delete data orders
  kseg topics restore data orders --from /mnt/backups/data";

#[derive(Debug, Subcommand)]
enum Action {
    /// Creates a topic and its partition folders
    Create {
        /// The data directory; created if missing
        #[arg(value_name = "DATA")]
        dir: PathBuf,
        /// The topic's name
        topic: String,
        /// Number of partitions, at most 10000
        #[arg(long, default_value_t = 1, value_name = "N", value_parser = partition_count())]
        partitions: i32,
        /// A Kafka topic setting; may be repeated
        #[arg(long = "config", value_name = "KEY=VALUE")]
        config: Vec<String>,
        /// Allow changing a broker's directory
        #[arg(long)]
        write: bool,
    },
    /// Prints the topics' names
    List {
        /// The data directory
        #[arg(value_name = "DATA")]
        dir: PathBuf,
        /// Print JSON lines
        #[arg(long)]
        json: bool,
    },
    /// Prints a topic's partition count, id and configuration
    Describe {
        /// The data directory
        #[arg(value_name = "DATA")]
        dir: PathBuf,
        /// The topic's name; all topics by default
        topic: Option<String>,
        /// Include settings that have their default value
        #[arg(long)]
        all: bool,
        /// Print JSON lines
        #[arg(long)]
        json: bool,
    },
    /// Changes a topic's configuration or adds partitions
    Alter {
        /// The data directory
        #[arg(value_name = "DATA")]
        dir: PathBuf,
        /// The topic's name
        topic: String,
        /// Change a setting; may be repeated
        #[arg(long = "config", value_name = "KEY=VALUE")]
        config: Vec<String>,
        /// Reset a setting to its default; may be repeated
        #[arg(long = "delete-config", value_name = "KEY")]
        delete_config: Vec<String>,
        /// New number of partitions; must exceed the current number, and is at most 10000
        #[arg(long, value_name = "N", value_parser = partition_count())]
        partitions: Option<i32>,
        /// Allow changing a broker's directory
        #[arg(long)]
        write: bool,
    },
    /// Deletes a topic and the folders of its partitions. Outside a broker's directory, an interruption leaves it whole or gone
    Delete {
        /// The data directory
        #[arg(value_name = "DATA")]
        dir: PathBuf,
        /// The topic's name
        topic: String,
        /// Allow changing a broker's directory
        #[arg(long)]
        write: bool,
    },
    /// Copies a topic with its settings and consumer positions from a backup. Never overwrites a topic
    Restore {
        /// The directory of a closed store
        #[arg(value_name = "DATA")]
        dir: PathBuf,
        /// The topic's name
        topic: String,
        /// A directory written by `kseg backup`. For an archive, use `kseg archive restore --topic`
        #[arg(long, value_name = "BACKUP")]
        from: PathBuf,
    },
}

/// Returns a parser that applies the store's limit. The log reports a count that is too low for the topic.
fn partition_count() -> RangedI64ValueParser<i32> {
    clap::value_parser!(i32).range(0..=i64::from(TopicConfig::MAX_PARTITIONS))
}

/// Runs the command.
pub(crate) fn run(args: &TopicsArgs) -> Result<bool> {
    let (Action::Create { dir, .. }
    | Action::List { dir, .. }
    | Action::Describe { dir, .. }
    | Action::Alter { dir, .. }
    | Action::Restore { dir, .. }
    | Action::Delete { dir, .. }) = &args.action;
    let sources = &args.sources.checked(&[], dir)?;
    match &args.action {
        Action::Create { dir, topic, partitions, config, write } => {
            allowed("create", dir, *write)?;
            let config = key_values("--config", config)?;
            let made =
                change(dir, sources, Access::Create, |open| open.create_topic(topic, *partitions, config))?;
            let partitions = ui::count(made.partitions.unsigned_abs().into(), "partition");
            errln!("kseg: created topic {topic} with {partitions}, id {}", made.id);
        }
        Action::List { dir, json } => return list(dir, sources, *json),
        Action::Describe { dir, topic, all, json } => {
            return describe(dir, sources, topic.as_deref(), *all, *json);
        }
        Action::Alter { dir, topic, config, delete_config, partitions, write } => {
            allowed("alter", dir, *write)?;
            let set = key_values("--config", config)?;
            if set.is_empty() && delete_config.is_empty() && partitions.is_none() {
                let what = "alter requires --config, --delete-config or --partitions".to_owned();
                return Err(Error::Usage(what));
            }
            let compacts =
                |(key, value): &(&str, &str)| *key == "cleanup.policy" && value.contains("compact");
            if set.iter().any(compacts) && is_offloaded(dir, topic) {
                let cause = format!(
                    "cannot enable compaction for topic {topic}, because older records are only in its archive"
                );
                return Err(Error::invalid(dir, cause));
            }
            let altered = change(dir, sources, Access::Write, |open| {
                open.change_topic(topic, set, delete_config.iter().map(String::as_str), *partitions)
            })?;
            // The open directory's configuration includes this command's own deletion delay.
            let config = ConfigResolver::read(&*Access::ReadOnly.backend(), dir, sources)?.topic(topic);
            let partitions = ui::count(altered.partitions.unsigned_abs().into(), "partition");
            errln!("kseg: topic {topic}: {partitions}, {}", Settings::of(&altered, &config, false));
        }
        Action::Restore { dir, topic, from } => {
            let backup = kseg_store::Store::open_read_only(from).map_err(Error::Store)?;
            for warning in backup.restore_topic(topic, dir).map_err(Error::Store)?.warnings {
                errln!("kseg: warning: {warning}");
            }
            errln!("kseg: restored topic {topic}");
        }
        Action::Delete { dir, topic, write } => {
            allowed("delete", dir, *write)?;
            let is_archived = is_offloaded(dir, topic);
            // The open finishes an interrupted deletion.
            let is_resumed =
                DirSnapshot::load(&StdBackend::new(), dir).is_ok_and(|dir| dir.is_being_deleted(topic));
            change(dir, sources, Access::Write, |open| match open.delete_topic(topic) {
                Err(kseg_log::Error::Topic { .. }) if is_resumed => Ok(()),
                deleted => deleted,
            })?;
            errln!("kseg: deleted topic {topic}");
            if is_archived {
                errln!(
                    "kseg: warning: the store's archive keeps the uploaded records of topic {topic}; see `kseg archive remove`"
                );
            }
        }
    }
    Ok(true)
}

/// Returns whether a partition of `topic` has offloaded segments. Opening the directory reports an invalid path.
fn is_offloaded(dir: &Path, topic: &str) -> bool {
    let Ok(Target::DataDir { partitions, .. }) = Target::resolve(dir) else { return false };
    partitions.iter().any(|partition| partition.topic() == topic && read::is_offloaded(&partition.path))
}

/// Refuses `action` in a broker's directory unless `--write` was given.
fn allowed(action: &str, dir: &Path, write: bool) -> Result<()> {
    // Opening the directory reports an invalid path.
    if write
        || !dir.is_dir()
        || !ConfigResolver::read(&StdBackend::new(), dir, &ConfigSources::default())?.is_broker_dir()
    {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "topics {action} would change a broker's directory ({}) without updating its metadata log; pass --write to proceed",
        dir.display()
    )))
}

/// Opens the data directory for writing and runs `f`.
fn change<T>(
    dir: &Path,
    sources: &ConfigSources,
    access: Access,
    f: impl FnOnce(&LogDir) -> kseg_log::Result<T>,
) -> Result<T> {
    // The process exits before a delayed deletion would run.
    let config = LogConfig { file_delete_delay_ms: 0, ..LogConfig::default() };
    let options = LogDirOptions { config, ..LogDirOptions::new(access.backend()) };
    data_dir::with(dir, access, options, sources, |data| Ok(f(&data.dir)?))
}

/// Reads the directory's topics without changing it, and reports unreadable partitions.
fn survey(dir: &Path, sources: &ConfigSources) -> Result<(TopicSurvey, ConfigResolver, KnownSources)> {
    let options = LogDirOptions::new(Access::ReadOnly.backend());
    let (mut found, resolver, known) = data_dir::with(dir, Access::ReadOnly, options, sources, |data| {
        Ok((data.dir.survey()?, data.dir.resolver(), data.known))
    })?;
    // A writer may have created further folders since the settings were read.
    let with_folders =
        BTreeSet::from_iter(resolver.partitions().into_iter().map(|partition| partition.topic));
    let is_known = |name: &String| resolver.topics.0.contains_key(name) || with_folders.contains(name);
    found.topics.retain(|name, _| is_known(name));
    found.failed.retain(|(partition, _)| is_known(&partition.topic));

    for (partition, error) in &found.failed {
        errln!("kseg: {partition}: {error}");
    }
    Ok((found, resolver, known))
}

/// Fails if a crash has left a `selected` topic only in the journal, so that the survey has not `found` it.
fn check_replayed(dir: &Path, found: &TopicSurvey, selected: impl Fn(&str) -> bool) -> Result<()> {
    let disk = StdBackend::new();
    for partition in DirSnapshot::load(&disk, dir)?.awaited_folders(&disk) {
        if selected(&partition.topic)
            && !found.topics.contains_key(&partition.topic)
            && let Err(error @ ReadError::ReplayNeeded { .. }) =
                read::inspect(&dir.join(partition.to_string()))
        {
            return Err(error.into());
        }
    }
    Ok(())
}

fn list(dir: &Path, sources: &ConfigSources, json: bool) -> Result<bool> {
    let (found, ..) = survey(dir, sources)?;
    let mut out = Vec::new();
    for (name, topic) in &found.topics {
        if json {
            write_line(&mut out, "topic", json_fields(name, topic));
        } else {
            out.extend_from_slice(name.as_bytes());
            out.push(b'\n');
        }
    }
    print(&out)?;
    let is_whole = losses::report(&Target::resolve(dir)?, &[])?;
    check_replayed(dir, &found, |_| true)?;
    Ok(is_whole && found.failed.is_empty())
}

fn describe(dir: &Path, sources: &ConfigSources, topic: Option<&str>, all: bool, json: bool) -> Result<bool> {
    let (found, resolver, known) = survey(dir, sources)?;
    if let Some(wanted) = topic
        && !found.topics.contains_key(wanted)
    {
        check_replayed(dir, &found, |name| name == wanted)?;
        return Err(Error::invalid(dir, format!("topic {wanted} does not exist")));
    }
    let asked = |name: &str| topic.is_none_or(|wanted| name == wanted);
    let mut out = Vec::new();
    let mut incomplete = false;
    for (name, found) in found.topics.iter().filter(|(name, _)| asked(name)) {
        let settings = Settings::of(found, &resolver.topic(name), all);
        incomplete |= settings.incomplete;
        if json {
            let mut fields = json_fields(name, found);
            for (key, value) in &settings.values {
                fields[format!("config.{key}")] = value.as_deref().into();
            }
            if settings.incomplete {
                fields["config_unknown"] = true.into();
            }
            write_line(&mut out, "topic", fields);
        } else {
            let id = known_id(found).map_or_else(|| "unknown".to_owned(), |id| id.to_string());
            out.extend_from_slice(
                format!("{name}\tpartitions={}\tid={id}\t{settings}\n", found.partitions).as_bytes(),
            );
        }
    }
    if incomplete {
        errln!("kseg: {}: some topic configuration is unknown; {}", dir.display(), known.hint(false));
    }
    print(&out)?;
    let is_whole = losses::report(&Target::resolve(dir)?, topic.map(str::to_owned).as_slice())?;
    check_replayed(dir, &found, asked)?;
    Ok(is_whole && !found.failed.iter().any(|(partition, _)| asked(&partition.topic)))
}

/// Returns the topic's id, if known.
fn known_id(topic: &Topic) -> Option<Uuid> {
    Some(topic.id).filter(|id| *id != Uuid::ZERO)
}

fn json_fields(name: &str, topic: &Topic) -> serde_json::Value {
    json!({"topic": name, "id": known_id(topic).map(|id| id.to_string()), "partitions": topic.partitions})
}

/// A topic's configuration, as it is shown.
struct Settings {
    /// Keys and values. `None` is an unknown value.
    values: Vec<(&'static str, Option<String>)>,
    /// Whether any key is unknown, shown or not.
    incomplete: bool,
}

impl Settings {
    /// Returns every key if `all` is set, and otherwise the keys with a configured value.
    fn of(topic: &Topic, config: &ResolvedConfig, all: bool) -> Settings {
        let mut settings = Settings { values: Vec::new(), incomplete: false };
        for (key, _) in config.effective().to_pairs() {
            let known = config.get(key);
            settings.incomplete |= known.is_none();
            let value = match known {
                Some((_, ConfigOrigin::Topic)) if !all && topic.config.contains_key(key) => {
                    topic.config.get(key).cloned()
                }
                None | Some((_, ConfigOrigin::Default)) if !all => continue,
                known => known.map(|(value, _)| value.to_owned()),
            };
            settings.values.push((key, value));
        }
        if !all {
            settings.values.sort();
        }
        settings
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.values.is_empty() {
            return write!(f, "configuration: {}", if self.incomplete { "unknown" } else { "defaults" });
        }
        for (n, (key, value)) in self.values.iter().enumerate() {
            let value = value.as_deref().unwrap_or("unknown").escape_debug();
            write!(f, "{}{key}={value}", if n > 0 { " " } else { "" })?;
        }
        if self.incomplete && self.values.iter().all(|(_, value)| value.is_some()) {
            f.write_str(" (other keys unknown)")?;
        }
        Ok(())
    }
}

fn print(out: &[u8]) -> Result<()> {
    std::io::stdout().write_all(out).map_err(Error::output)
}
