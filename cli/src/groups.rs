//! `kseg groups`: committed offsets and lag.
//!
//! Deleted offsets and aborted commits are omitted. The lag includes records above the high watermark. The replay of a partition stops
//! at a damaged batch, and the offsets read until then are printed with a warning. Memory use grows with the number of rows.
//!
//! The progress of share groups and unknown groups is not read, so `--topic` does not hide them.

mod replay;
mod report;
mod reset;
mod roster;
mod store;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{TopicPartition, Uuid};
use kseg_log::directory::DirKind;

use crate::error::{Error, Result};
use crate::read::{open_log, open_segment};
use crate::stderr::errln;
use crate::target::{self, Partition, Target};
use crate::{read, ui};
use replay::{Commits, Key, Replay};
use report::{Row, lag_of};
use reset::ResetArgs;
use roster::GroupType;
pub(crate) use store::{Slowest, slowest_consumers};

const OFFSETS_TOPIC: &str = "__consumer_offsets";
const SHARE_TOPIC: &str = "__share_group_state";

/// Shows the committed offsets and lag of consumer groups, or resets a store's consumer.
///
/// Reads the __consumer_offsets partitions in the given paths, so groups stored on other brokers are not listed.
/// Lag is the log end offset of the local replica minus the committed offset. It is unknown if the partition is not
/// in these data directories. An offset in an open transaction is shown as pending. Share groups and other groups
/// without committed offsets are listed by name and type only.
///
/// In a store, a group is the name of a consumer. A reset prints a plan and changes nothing without --write.
///
/// Exit codes: 0 success, 1 data is missing or unreadable, 2 usage error.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  kseg groups /var/lib/kafka/data
  kseg groups /disk1/kafka /disk2/kafka --group billing
  kseg groups store --group billing --topic orders --reset-to earliest --write
  kseg groups data --json | jq 'select(.lag > 1000)'")]
pub(crate) struct GroupsArgs {
    /// One store, a broker's data directories, or folders or .log files of __consumer_offsets
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Show only this group
    #[arg(long, short)]
    group: Option<String>,
    /// Show only this topic
    #[arg(long, short)]
    topic: Option<String>,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    reset: ResetArgs,
}

impl GroupsArgs {
    fn selects(&self, group: &str, topic: &str) -> bool {
        self.group.as_ref().is_none_or(|only| only == group)
            && self.topic.as_ref().is_none_or(|only| only == topic)
    }

    /// Returns whether to list a group without commits. A group whose progress is not read may consume any topic.
    fn selects_other(&self, group: &str, group_type: GroupType) -> bool {
        self.group.as_ref().is_none_or(|only| only == group)
            && (self.topic.is_none() || !group_type.commits_offsets())
    }
}

/// Runs the command. Returns whether all data was readable.
pub(crate) fn run(args: &GroupsArgs) -> Result<bool> {
    if let Some(goal) = args.reset.goal() {
        return reset::run(args, goal).map(|()| true);
    }

    match args.paths.as_slice() {
        [dir] if store::is_store(dir) => store::show(args, dir),
        _ => show_broker(args),
    }
}

fn show_broker(args: &GroupsArgs) -> Result<bool> {
    let Inputs { sources, folders } = Inputs::find(&args.paths)?;
    let (mut rows, mut complete) = (BTreeMap::new(), true);
    let mut others = BTreeMap::new();
    let mut skipped = Vec::new();
    let progress = ui::progress("reading offsets", sources.len() as u64);
    for (dir, files) in progress.wrap_iter(sources.iter()) {
        let mut replay = Replay::default();
        let read = if files.is_empty() {
            open_log(dir).and_then(|reader| replay.log(dir, reader))
        } else {
            files.iter().try_for_each(|file| replay.log(file, open_segment(file)?))
        };
        if read.inspect_err(|error| errln!("kseg: {error}")).is_err() || replay.incomplete {
            errln!(
                "kseg: offsets may be missing or outdated; run kseg verify --deep {}",
                ui::shell_word(dir)
            );
            complete = false;
        }

        let mut groups = replay.roster.into_groups();
        for (group, _) in replay.offsets.keys() {
            if groups.get(group) != Some(&GroupType::Share) {
                groups.remove(group);
            }
        }
        others
            .extend(groups.into_iter().filter(|(group, group_type)| args.selects_other(group, *group_type)));
        skipped.extend(replay.first_skipped.map(|from| (dir, from)));
        rows.extend(replay.offsets.into_iter().filter(|((group, id), _)| args.selects(group, &id.topic)));
    }
    drop(progress);

    let mut replicas = BTreeMap::new();
    let mut compared = Vec::new();
    for (key, commits) in &rows {
        let replica = replicas.entry(&key.1).or_insert_with(|| {
            Replica::read(folders.get(&key.1).ok_or("partition not here")?).map_err(|error| {
                errln!("kseg: {error}");
                complete = false;
                "partition unreadable"
            })
        });
        compared.push(broker_row(key, commits, *replica));
    }

    report::print(&compared, &others, args.json)?;
    if args.json {
        skipped.into_iter().try_for_each(|(dir, from)| report::print_skipped_json(dir, from))?;
    }

    // Another broker can coordinate a share group whose state is stored here.
    let may_have_share_state =
        folders.keys().any(|id| id.topic == SHARE_TOPIC) && (args.group.is_none() || rows.is_empty());
    if may_have_share_state || others.values().any(|&group_type| group_type == GroupType::Share) {
        errln!(
            "kseg: the progress of share groups in {SHARE_TOPIC} is not read; use kafka-share-groups.sh --describe"
        );
    }
    Ok(complete)
}

/// Returns the groups and committed offsets of each partition, as far as the data directory `dir` stores them.
pub(crate) fn positions(dir: &Path) -> BTreeMap<TopicPartition, Vec<(String, i64)>> {
    let mut positions = BTreeMap::<_, Vec<_>>::new();
    if store::is_store(dir) {
        let saved = store::positions(dir)
            .inspect_err(|error| errln!("kseg: warning: the consumers were not checked: {error}"));
        for ((group, id), offset) in saved.unwrap_or_default() {
            positions.entry(id).or_default().push((group, offset));
        }
        return positions;
    }

    for folder in Inputs::find(&[dir.to_owned()]).unwrap_or_default().sources.keys() {
        let mut replay = Replay::default();
        if let Err(error) = open_log(folder).and_then(|reader| replay.log(folder, reader)) {
            errln!("kseg: warning: some consumer groups were not checked: {error}");
        }
        for ((group, id), commits) in replay.offsets {
            let commit = commits.committed.filter(|commit| commit.offset >= 0);
            positions.entry(id).or_default().extend(commit.map(|commit| (group, commit.offset)));
        }
    }
    positions
}

/// The folders and files that the path arguments select.
#[derive(Default)]
struct Inputs {
    /// Each folder of `__consumer_offsets`, with its sorted files if they were named individually.
    sources: BTreeMap<PathBuf, Vec<PathBuf>>,
    /// Every partition in the same data directories. Of several replicas, the first is used.
    folders: BTreeMap<TopicPartition, PathBuf>,
}

impl Inputs {
    fn find(paths: &[PathBuf]) -> Result<Inputs> {
        let mut inputs = Inputs::default();
        for path in paths {
            let (folder, file) = match Target::resolve(path)? {
                Target::DataDir { partitions, .. } => {
                    inputs.add(&partitions, true);
                    continue;
                }
                Target::Partition(partition) => (partition, None),
                Target::File(file) => (Partition::at(target::parent(&file)), Some(file)),
            };
            let not_log = file.as_ref().is_some_and(|file| file.extension().is_none_or(|kind| kind != "log"));
            if not_log || folder.id.is_some_and(|id| id.topic != OFFSETS_TOPIC) {
                return Err(Error::invalid(
                    path,
                    format!("not a log of {OFFSETS_TOPIC}; pass the data directory"),
                ));
            }
            if let Ok(parent) = Target::resolve(&folder.path.join("..")) {
                inputs.add(parent.partitions(), false);
            }
            let files = inputs.sources.entry(folder.path).or_default();
            files.extend(file);
            files.sort();
        }
        if inputs.sources.is_empty() {
            let message =
                format!("no {OFFSETS_TOPIC} partitions; pass all of the broker's log.dirs, or one store");
            return Err(Error::invalid(&paths[0], message));
        }
        Ok(inputs)
    }

    fn add(&mut self, partitions: &[Partition], as_sources: bool) {
        for Partition { id, path, .. } in partitions.iter().filter(|folder| folder.kind == DirKind::Current) {
            let Some(id) = id else { continue };
            let first = self.folders.entry(id.clone()).or_insert_with(|| path.clone());
            if as_sources && id.topic == OFFSETS_TOPIC {
                self.sources.insert(first.clone(), Vec::new());
            }
        }
    }
}

/// The local replica of a consumed partition.
#[derive(Clone, Copy)]
struct Replica {
    start: i64,
    end: i64,
    topic_id: Option<Uuid>,
}

impl Replica {
    fn read(dir: &Path) -> Result<Replica> {
        let log = read::open_log(dir)?;
        let metadata = read::open_file(&dir.join(PartitionMetadata::FILE_NAME)).ok();
        let topic_id = metadata
            .and_then(|mut file| Some(PartitionMetadata::parse(file.bytes(0, 4096).ok()?).ok()?.topic_id));
        Ok(Replica { start: log.log_start_offset()?.get(), end: log.log_end_offset()?.get(), topic_id })
    }
}

/// Compares the commits of a broker's group with the local replica.
fn broker_row<'a>(
    (group, id): &'a Key,
    commits: &'a Commits,
    replica: Result<Replica, &'static str>,
) -> Row<'a> {
    let commit = commits.committed.as_ref();
    let (lag, note) = match (commit.filter(|commit| commit.offset >= 0), replica) {
        (_, Err(note)) => (None, Some(note)),
        (None, _) => (None, None),
        (Some(commit), Ok(log)) if commit.topic_id.zip(log.topic_id).is_some_and(|(a, b)| a != b) => {
            (None, Some("topic recreated"))
        }
        (Some(commit), Ok(log)) => lag_of(commit.offset, &(log.start..log.end)),
    };

    Row {
        group,
        topic: &id.topic,
        partition: id.partition,
        committed: commit.map(|commit| commit.offset),
        end: replica.ok().map(|log| log.end),
        lag,
        timestamp: commit.and_then(|commit| commit.timestamp),
        pending: commits.pending.last().map(|(_, commit)| commit.offset),
        metadata: commit.map(|commit| commit.metadata.as_str()),
        note,
    }
}
