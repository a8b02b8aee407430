//! The facts that the checks share: listings, checkpoints, configuration and the broker's process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};
use kseg_io_backends::{Kind, StdBackend};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::{CLUSTER_METADATA_TOPIC, DirKind};
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::runtime::{Clock, SystemClock};
use kseg_segment::{FileKind, Suffix, file_name, parse_file_name};

use super::identity::BOOTSTRAP;
use super::owners::{Need, Owners};
use super::process::Process;
use super::report::{Report, quote};
use crate::error::Result;
use crate::target::{Partition, Target};
use crate::ui;

pub(super) const CHECKPOINTS: [&str; 4] = [RECOVERY_POINTS, HIGH_WATERMARKS, LOG_STARTS, CLEANER_OFFSETS];
pub(super) const PARTITION_FILES: [&str; 2] = [LEADER_EPOCHS, PartitionMetadata::FILE_NAME];

pub(super) struct Segment {
    pub(super) base: Offset,
    pub(super) size: u64,
    /// The last change to the segment's files in milliseconds. A roll counts, because it trims the indexes.
    pub(super) modified: i64,
}

pub(super) struct Folder<'a> {
    pub(super) partition: &'a Partition,
    pub(super) segments: Vec<Segment>,
    pub(super) size: u64,
    pub(super) modified: i64,
    pub(super) latest_snapshot: Option<Offset>,
    /// The first index whose length is not a whole number of entries.
    pub(super) suspect_index: Option<PathBuf>,
    /// The files that stop Kafka from loading the folder because of their names.
    pub(super) misnamed: Vec<String>,
    pub(super) recovery_point: Option<Offset>,
    pub(super) high_watermark: Option<Offset>,
    pub(super) log_start: Option<Offset>,
    pub(super) cleaned_to: Option<Offset>,
}

impl Folder<'_> {
    pub(super) fn path(&self) -> &Path {
        &self.partition.path
    }

    pub(super) fn file(&self, base: Offset, kind: FileKind) -> PathBuf {
        self.path().join(file_name(base, kind, Suffix::None))
    }

    /// Returns the segments, starting with the one that contains `offset`.
    pub(super) fn segments_from(&self, offset: Option<Offset>) -> &[Segment] {
        &self.segments
            [self.segments.partition_point(|segment| Some(segment.base) <= offset).saturating_sub(1)..]
    }

    /// Returns whether a broker serves the folder as a partition of a topic.
    pub(super) fn is_served(&self) -> bool {
        self.partition.kind == DirKind::Current && self.partition.topic() != CLUSTER_METADATA_TOPIC
    }
}

pub(super) fn size_of(segments: &[Segment]) -> u64 {
    segments.iter().fold(0, |sum, segment| sum.saturating_add(segment.size))
}

pub(super) struct Survey<'a> {
    /// The data directory, even if only one of its partitions is examined.
    pub(super) dir: PathBuf,
    pub(super) whole_dir: bool,
    pub(super) folders: Vec<Folder<'a>>,
    pub(super) owners: Owners,
    pub(super) config: Option<ConfigResolver>,
    pub(super) is_broker: bool,
    pub(super) process: Option<Process>,
    pub(super) now: i64,
    /// The time from which ages are measured. Nothing becomes overdue while the broker is stopped.
    pub(super) last_active: i64,
    pub(super) sources: ConfigSources,
}

impl<'a> Survey<'a> {
    pub(super) fn take(
        target: &'a Target,
        dir: PathBuf,
        sources: ConfigSources,
        pid: Option<u32>,
        report: &mut Report,
    ) -> Result<Self> {
        let (backend, whole_dir) = (StdBackend::new(), matches!(target, Target::DataDir { .. }));
        // The options have been checked, so the fault is in the node's files and the diagnosis continues.
        let config = ConfigResolver::read(&backend, &dir, &sources)
            .inspect_err(|error| {
                report.note("config-source", format!("cannot read the topic configuration: {error}"))
            })
            .ok();
        for warning in config.iter().flat_map(ConfigResolver::warnings) {
            report.note("config-source", warning);
        }
        let is_broker = config
            .as_ref()
            .map_or(dir.join(MetaProperties::FILE_NAME).exists(), ConfigResolver::is_broker_dir);
        let process = Process::find(&dir, pid, is_broker, report)?;
        let mut owners =
            Owners::new(&dir, target.path(), process.as_ref().and_then(|process| process.user.clone()));
        let mut last_write = 0;
        let mut add = |name: &str, need| {
            let metadata = fs::metadata(dir.join(name)).ok()?;
            if whole_dir {
                owners.add(&dir.join(name), &metadata, need);
            }
            Some(modified(&metadata))
        };
        for name in CHECKPOINTS {
            last_write = last_write.max(add(name, Need::Read).unwrap_or(0));
            // A checkpoint is replaced through this file, which a crash can leave behind.
            add(&format!("{name}.tmp"), Need::Write);
        }
        for (name, need) in [
            ("", Need::Folder),
            (".lock", Need::Write),
            (MetaProperties::FILE_NAME, Need::Read),
            (BOOTSTRAP, Need::Read),
        ] {
            add(name, need);
        }
        // The damage check reports unreadable checkpoints and folders.
        let snapshot = DirSnapshot::without_claims(&backend, &dir);
        let checkpoints = CHECKPOINTS.map(|name| snapshot.checkpoint(name).ok());
        let progress = ui::progress("listing", target.partitions().len() as u64);
        let folders: Vec<_> = progress
            .wrap_iter(target.partitions().iter())
            .map(|partition| {
                let offsets = checkpoints.map(|offsets| offsets?.get(partition.id.as_ref()?).copied());
                list(partition, offsets, is_broker, &mut owners)
            })
            .collect();
        let now = SystemClock.now_ms();
        let segments = folders.iter().flat_map(|folder| &folder.segments);
        let last_write = segments.map(|segment| segment.modified).fold(last_write, i64::max);
        let last_active = if process.is_some() { now } else { last_write.min(now) };
        Ok(Survey { dir, whole_dir, folders, owners, config, is_broker, process, now, last_active, sources })
    }

    /// Returns the command that changes a setting of the folder's topic.
    pub(super) fn alter(&self, folder: &Folder<'_>, setting: &str) -> String {
        let topic = ui::shell_word(Path::new(folder.partition.topic()));
        if self.is_broker {
            format!(
                "kafka-configs.sh --bootstrap-server \"$BROKER\" --alter --topic {topic} --add-config {setting}"
            )
        } else {
            format!("kseg topics alter {} {topic} --config {setting}", quote(&self.dir))
        }
    }

    pub(super) fn has_server_properties(&self) -> bool {
        self.sources.server_properties.is_some()
    }

    /// Adds this run's configuration files to a command.
    pub(super) fn with_sources(&self, command: String) -> String {
        with_sources(&self.sources, command)
    }

    /// Returns the command that previews the compaction of a folder with the configuration of this run.
    pub(super) fn clean_plan(&self, folder: &Folder<'_>) -> String {
        let name = ui::shell_word(Path::new(&folder.partition.name));
        let mut command = self.with_sources(format!("kseg clean plan {} {name}", quote(&self.dir)));
        for (key, value) in &self.sources.overrides {
            command.extend([" --set ", &ui::shell_word(Path::new(&format!("{key}={value}")))]);
        }
        command
    }
}

/// Adds the options for the configuration files to a command.
pub(super) fn with_sources(sources: &ConfigSources, mut command: String) -> String {
    let ConfigSources { metadata_dir, server_properties, .. } = sources;
    for (option, path) in [("metadata-dir", metadata_dir), ("server-properties", server_properties)] {
        command.extend(path.iter().map(|path| format!(" --{option} {}", quote(path))));
    }
    command
}

/// Returns the folders in a data directory, sorted by name. The damage check reports one that is unreadable.
pub(super) fn subfolders(dir: &Path) -> Vec<OsString> {
    let snapshot = DirSnapshot::without_claims(&StdBackend::new(), dir);
    let entries = snapshot.entries().unwrap_or_default().iter();
    entries.filter(|entry| entry.kind == Kind::Dir).map(|entry| entry.name.clone()).collect()
}

/// Returns the name, path and metadata of each accessible entry in a partition folder.
pub(super) fn entries(folder: &Path) -> impl Iterator<Item = (String, PathBuf, Metadata)> {
    fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|entry| {
        let metadata = fs::metadata(entry.path()).ok()?;
        Some((entry.file_name().to_string_lossy().into_owned(), entry.path(), metadata))
    })
}

/// Lists a partition folder. `offsets` are its entries in [`CHECKPOINTS`].
fn list<'a>(
    partition: &'a Partition,
    offsets: [Option<Offset>; 4],
    is_broker: bool,
    owners: &mut Owners,
) -> Folder<'a> {
    let mut files = BTreeMap::<Offset, (Option<u64>, i64)>::new();
    let (mut latest_snapshot, mut suspect_index) = (None, None);
    let mut misnamed = Vec::new();
    for (name, path, metadata) in entries(&partition.path) {
        if is_broker && metadata.is_file() && is_misnamed(&name) {
            misnamed.push(name.clone());
        }
        let parsed = parse_file_name(&name);
        let is_side_file = |name| PARTITION_FILES.contains(&name);
        let is_written = name.strip_suffix(".tmp").is_some_and(is_side_file)
            || parsed.is_some_and(|file| {
                file.kind != FileKind::Snapshot && matches!(file.suffix, Suffix::None | Suffix::Swap)
            });
        if is_written {
            owners.add(&path, &metadata, Need::Write);
        } else if is_broker && metadata.is_file() || parsed.is_some() || is_side_file(&name) {
            // Kafka refuses to load a folder with any unreadable file, even one that it does not use.
            owners.add(&path, &metadata, Need::Read);
        }
        let Some(name) = parsed.filter(|name| name.suffix == Suffix::None) else { continue };
        let (size, time) = files.entry(name.offset).or_default();
        *time = modified(&metadata).max(*time);
        match name.kind {
            FileKind::Log => *size = Some(metadata.len()),
            FileKind::Snapshot => latest_snapshot = latest_snapshot.max(Some(name.offset)),
            FileKind::OffsetIndex if metadata.len() % 8 != 0 => suspect_index = suspect_index.or(Some(path)),
            FileKind::TimeIndex if metadata.len() % 12 != 0 => suspect_index = suspect_index.or(Some(path)),
            _ => {}
        }
    }
    let metadata =
        fs::metadata(&partition.path).inspect(|metadata| owners.add(&partition.path, metadata, Need::Folder));
    let segments: Vec<_> = files
        .into_iter()
        .filter_map(|(base, (size, modified))| Some(Segment { base, size: size?, modified }))
        .collect();
    let [recovery_point, high_watermark, log_start, cleaned_to] = offsets;
    let (size, modified) = (size_of(&segments), metadata.map_or(0, |metadata| modified(&metadata)));
    Folder {
        partition,
        segments,
        size,
        modified,
        latest_snapshot,
        suspect_index,
        misnamed,
        recovery_point,
        high_watermark,
        log_start,
        cleaned_to,
    }
}

/// Returns whether Kafka expects an offset at the start of a file's name and finds none.
///
/// Source: Kafka `LogLoader.load`, `LogFileUtils.offsetFromFileName`.
pub(super) fn is_misnamed(name: &str) -> bool {
    let has_offset = |extension| {
        matches!(extension, "swap" | "cleaned")
            || FileKind::ALL.iter().any(|kind| kind.extension() == extension)
    };
    name.rsplit_once('.').is_some_and(|(_, extension)| has_offset(extension))
        && name.split('.').next().is_some_and(|offset| offset.parse::<i64>().is_err())
}

fn modified(metadata: &Metadata) -> i64 {
    metadata.mtime().max(0).saturating_mul(1000)
}
