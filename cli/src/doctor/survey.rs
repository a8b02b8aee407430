//! The facts that the checks share: listings, checkpoints, configuration and the broker's process.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::{MetaProperties, Offset, PartitionMetadata};
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::{
    CLUSTER_METADATA_TOPIC, Clock, ConfigResolver, ConfigSources, DirKind, OffsetCheckpoint, SystemClock,
};
use kseg_segment::{FileKind, Suffix, file_name, parse_file_name};

use super::owners::Owners;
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
    sources: ConfigSources,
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
        let process = Process::find(&dir, pid)?;
        // The options have been checked, so the fault is in the node's files and the diagnosis continues.
        let config = ConfigResolver::read(&backend, &dir, &sources)
            .inspect_err(|error| {
                report.note("config-source", format!("cannot read the topic configuration: {error}"))
            })
            .ok();
        for warning in config.iter().flat_map(ConfigResolver::warnings) {
            report.note("config-source", warning);
        }
        let mut owners = Owners::default();
        let mut last_write = 0;
        for name in CHECKPOINTS.into_iter().chain(["", ".lock", MetaProperties::FILE_NAME]) {
            let Ok(metadata) = fs::metadata(dir.join(name)) else { continue };
            if CHECKPOINTS.contains(&name) {
                last_write = last_write.max(modified(&metadata));
            }
            if whole_dir {
                owners.add(&dir.join(name), &metadata, name == ".lock");
            }
        }
        // The damage check reports unreadable checkpoints and folders.
        let checkpoints = CHECKPOINTS
            .map(|name| OffsetCheckpoint::new(dir.join(name)).read(backend.names()).unwrap_or_default());
        let progress = ui::progress("listing", target.partitions().len() as u64);
        let folders: Vec<_> = progress
            .wrap_iter(target.partitions().iter())
            .map(|partition| {
                let offsets =
                    checkpoints.each_ref().map(|offsets| offsets.get(partition.id.as_ref()?).copied());
                list(partition, offsets, &mut owners)
            })
            .collect();
        let now = SystemClock.now_ms();
        let segments = folders.iter().flat_map(|folder| &folder.segments);
        let last_write = segments.map(|segment| segment.modified).fold(last_write, i64::max);
        let last_active = if process.is_some() { now } else { last_write.min(now) };
        let is_broker = config
            .as_ref()
            .map_or(dir.join(MetaProperties::FILE_NAME).exists(), ConfigResolver::is_broker_dir);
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

/// Lists a partition folder. `offsets` are its entries in [`CHECKPOINTS`].
fn list<'a>(partition: &'a Partition, offsets: [Option<Offset>; 4], owners: &mut Owners) -> Folder<'a> {
    let mut files = BTreeMap::<Offset, (Option<u64>, i64)>::new();
    let (mut latest_snapshot, mut suspect_index) = (None, None);
    for entry in fs::read_dir(&partition.path).into_iter().flatten().flatten() {
        let path = entry.path();
        let Ok(metadata) = fs::metadata(&path) else { continue };
        let name = entry.file_name();
        let Some(name) = name.to_str().and_then(parse_file_name).filter(|name| name.suffix == Suffix::None)
        else {
            if PARTITION_FILES.iter().any(|known| name == *known) {
                owners.add(&path, &metadata, false);
            }
            continue;
        };
        owners.add(&path, &metadata, name.kind != FileKind::Snapshot);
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
        fs::metadata(&partition.path).inspect(|metadata| owners.add(&partition.path, metadata, true));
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
        recovery_point,
        high_watermark,
        log_start,
        cleaned_to,
    }
}

fn modified(metadata: &Metadata) -> i64 {
    metadata.mtime().max(0).saturating_mul(1000)
}
