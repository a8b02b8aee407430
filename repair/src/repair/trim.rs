//! Offline retention.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use kseg_format::checkpoint::checkpoint_files::{CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS};
use kseg_format::checkpoint::print_epochs;
use kseg_format::{Batch, Offset, Timestamp, TopicPartition};
use kseg_io_backends::Backend;
use kseg_log::config::{ConfigOrigin, ConfigResolver, ConfigSources, ResolvedConfig};
use kseg_log::directory::CLUSTER_METADATA_TOPIC;
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::internal::inspect::Offloaded;
use kseg_log::internal::inspect::journal::{PendingFile, Summary};
use kseg_log::{Error, Result};
use kseg_segment::FileKind;

use super::action::Action;
use super::files::{Files, Scope, epochs_within};
use super::manifest::Update;
use super::plan::{Draft, Plan, StepKind, refuse};
use crate::verify::walk::leader_epochs;

/// Options for deleting the oldest segments of a data directory or a partition folder.
///
/// A segment is deleted if any limit selects it and all earlier segments are deleted. The active segment is always kept.
/// Trimming needs no free space.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Trim {
    backend: Arc<dyn Backend>,
    /// Selects segments whose records are all older than this time.
    pub before_time: Option<Timestamp>,
    /// Selects segments whose records are all below this offset.
    pub before_offset: Option<Offset>,
    /// Selects segments until the `.log` files of each partition total at most this size.
    pub max_bytes: Option<u64>,
    /// Selects segments that their topic's `retention.ms` or `retention.bytes` has expired at this time. An unknown limit selects
    /// nothing. Kafka's default of seven days applies only in a broker's directory.
    pub retention_at: Option<Timestamp>,
    /// The topics to trim. Default: empty, which means all.
    pub topics: Vec<String>,
    /// Whether to also trim compacted, tiered, offloaded and internal topics, open transactions, unreplicated records and
    /// partitions that wait for a replay of the journal. Requires
    /// `topics` or a partition folder. The metadata log is never trimmed, and a tiered partition keeps its log start and leader
    /// epochs. Default: `false`.
    pub force: bool,
    /// Whether to plan without the lock. Such a plan cannot be applied. Default: `false`.
    pub dry_run: bool,
    /// Additional sources of topic configuration.
    pub sources: ConfigSources,
}

/// The limits that a topic's configuration sets.
#[derive(Clone, Copy, Default)]
struct Retention {
    before_time: Option<Timestamp>,
    /// As in Kafka, a deletion leaves at least this size.
    bytes: Option<u64>,
}

impl Trim {
    /// Creates options with no limits.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Trim {
            backend,
            before_time: None,
            before_offset: None,
            max_bytes: None,
            retention_at: None,
            topics: Vec::new(),
            force: false,
            dry_run: false,
            sources: ConfigSources::default(),
        }
    }

    /// Locks `path` and returns the deletions.
    ///
    /// # Errors
    /// Fails if `path` is unreadable or locked, a topic does not exist, or `force` or `before_offset` selects too much.
    pub fn plan(&self, path: &Path) -> Result<Plan> {
        self.plan_with_progress(path, |_, _| {})
    }

    /// Plans like [`plan`](Self::plan), and reports the numbers of finished and selected partitions.
    pub fn plan_with_progress(&self, path: &Path, mut progress: impl FnMut(usize, usize)) -> Result<Plan> {
        let backend = &*self.backend;
        let mut scope = Scope::open(backend, path, self.dry_run)?;
        let named = self.select(&mut scope, path)?;
        let resolver = ConfigResolver::read(backend, &scope.root, &self.sources)?;
        let checkpoint = |name| self.read_checkpoint(&scope.root.join(name), &resolver);
        let (cleaned, watermarks) = (checkpoint(CLEANER_OFFSETS)?, checkpoint(HIGH_WATERMARKS)?);
        // A replay skips deleted segments and needs space, so the journal of a killed process does not prevent a trim.
        let journal = if self.dry_run { Summary::of_idle } else { Summary::of }(backend, &scope.root)?;
        let needs_replay = |dir: &Path| {
            !matches!(PendingFile::read(backend, dir), Ok(None))
                || journal.as_ref().is_some_and(|journal| {
                    !journal.damage.is_empty() || !matches!(journal.missing(backend, dir), Ok(None))
                })
        };
        let mut updates = Vec::new();
        let mut draft = Draft::default();
        for (n, (dir, id, _)) in scope.partitions.iter().enumerate() {
            progress(n, scope.partitions.len());
            let config = resolver.partition(id);
            let value = |key| config.get(key).map(|(value, _)| value);
            let tiered = config.effective().remote_storage_enable;
            let is_offloaded = Offloaded::is_marked(backend, dir);
            let skipped = if named { StepKind::Refused } else { StepKind::Advice };
            let compacted =
                (skipped, "a compacted topic's old segments hold current values; --force trims it anyway");
            let unknown = format!("the topic may be compacted; {}, or use --force", self.sources.advice());
            let guard = match value("cleanup.policy") {
                _ if id.topic == CLUSTER_METADATA_TOPIC => {
                    Some((skipped, "the metadata log is never trimmed"))
                }
                _ if self.force => None,
                _ if needs_replay(dir) => Some((
                    StepKind::Refused,
                    "the journal needs a replay; run kseg repair --write first, or use --force if the disk is too full for that",
                )),
                _ if id.topic.starts_with("__") => {
                    Some((skipped, "the topic is internal; --force trims it anyway"))
                }
                _ if is_offloaded => Some((
                    skipped,
                    "older segments are in an archive, which may not have these yet; let the store's local retention delete them, or use --force",
                )),
                policy if tiered => Some((
                    if policy.is_some() { skipped } else { StepKind::Refused },
                    "the segments may not be in tiered storage yet; --force trims them anyway",
                )),
                Some(policy) if policy.contains("compact") => Some(compacted),
                None if cleaned.contains_key(id) => Some(compacted),
                None if resolver.is_zookeeper_dir() => Some((
                    StepKind::Refused,
                    "the topic may be compacted; look up its cleanup.policy with kafka-configs.sh, then use --force",
                )),
                None => Some((StepKind::Refused, &*unknown)),
                _ => None,
            };
            let watermark = watermarks.get(id).copied().filter(|_| resolver.is_broker_dir());
            match (guard, Files::list(backend, dir)) {
                (Some(_), Ok(files)) if !named && files.offsets(FileKind::Log).len() < 2 => {}
                (Some((kind, reason)), _) => draft.note(kind, dir, format!("skipped: {reason}")),
                (None, files) => {
                    if is_offloaded {
                        let advice = "trimmed offsets will count as offloaded, and the store cannot use its archive if that lacks them; run kseg archive push first";
                        draft.note(StepKind::Advice, dir, advice);
                    }
                    let retention = self.retention(&config, dir, &mut draft);
                    let deletions = files.and_then(|files| {
                        self.partition(&files, id, watermark, tiered, retention, &mut updates)
                    });
                    draft.merge(dir, deletions);
                }
            }
        }
        // Free the space before anything is written.
        draft.actions.sort_by_key(|action| !matches!(action, Action::Delete(_)));
        if !updates.is_empty() {
            let update = Action::UpdateManifest(scope.root.clone(), updates);
            draft.actions.insert(0, update.clone());
            draft.actions.push(update);
        }
        Ok(Plan { backend: self.backend.clone(), lock: scope.lock, draft, replay: None, next_pass: None })
    }

    /// Limits `scope` to the chosen topics. Returns whether the caller has named its partitions or topics.
    fn select(&self, scope: &mut Scope, path: &Path) -> Result<bool> {
        scope.partitions.retain(|(_, id, _)| self.topics.is_empty() || self.topics.contains(&id.topic));
        if let Some(topic) =
            self.topics.iter().find(|topic| scope.partitions.iter().all(|(_, id, _)| id.topic != **topic))
        {
            return refuse(path, format!("no partition of topic {topic:?}"));
        }
        let named = scope.single || !self.topics.is_empty();
        if self.force && !named {
            return refuse(path, "a forced trim requires a topic or a partition folder");
        }
        if self.before_offset.is_some() && scope.partitions.len() > 1 {
            return refuse(path, "an offset applies to one partition; pass its folder");
        }
        Ok(named)
    }

    /// Reads a checkpoint. A broker's damaged one is refused unless the trim is forced.
    fn read_checkpoint(
        &self,
        path: &Path,
        resolver: &ConfigResolver,
    ) -> Result<BTreeMap<TopicPartition, Offset>> {
        let mut file = OffsetCheckpoint::new(path.to_owned());
        let offsets = match file.read(self.backend.names()) {
            Err(Error::Newer { .. }) if self.force => Default::default(),
            read => read?,
        };
        match file.damage().filter(|_| resolver.is_broker_dir() && !self.force) {
            Some(damage) => refuse(path, format!("{damage}; --force trims without this checkpoint")),
            None => Ok(offsets),
        }
    }

    /// Returns the limits of the partition at `dir`, and reports those that cannot be applied.
    fn retention(&self, config: &ResolvedConfig, dir: &Path, draft: &mut Draft) -> Retention {
        let Some(now) = self.retention_at else { return Retention::default() };

        // The effective configuration has these limits switched off.
        for key in ["cleanup.policy", "retention.ms", "retention.bytes"] {
            if config.get(key).is_none() {
                let message = format!("{key} is unknown, so it deletes nothing; {}", self.sources.advice());
                draft.note(StepKind::Refused, dir, message);
            }
        }
        if let Some(cause) = config.withheld() {
            draft.note(StepKind::Refused, dir, format!("the cluster's retention is not applied: {cause}"));
        }
        let effective = config.effective();
        if !effective.cleanup_policy.delete || effective.remote_storage_enable {
            return Retention::default();
        }

        let age_ms = effective.retention_age_ms_max();
        if config.get("retention.ms") == Some(("-1", ConfigOrigin::Default)) {
            draft.note(StepKind::Advice, dir, "retention.ms is not set, so no record is deleted for its age");
        }

        Retention {
            before_time: age_ms.map(|age| Timestamp::new(now.get().saturating_sub(age))),
            bytes: effective.retention_size_max(),
        }
    }

    fn partition(
        &self,
        files: &Files<'_>,
        id: &TopicPartition,
        watermark: Option<Offset>,
        tiered: bool,
        retention: Retention,
        updates: &mut Vec<Update>,
    ) -> Result<Draft> {
        if files.has_swap {
            return refuse(
                files.dir,
                "a compaction is unfinished; if no broker is running, run kseg repair first",
            );
        }
        let (mut draft, bases) = (Draft::default(), files.offsets(FileKind::Log));
        let Some(&first) = bases.first() else { return Ok(draft) };
        let size = |base| files.size(base, FileKind::Log).unwrap_or(0);
        let (mut total, mut count) = (bases.iter().copied().map(size).sum::<u64>(), 0);
        let before_time = self.before_time.max(retention.before_time);
        while let [base, next, ..] = bases[count..]
            && (self.max_bytes.is_some_and(|max| total > max)
                || self.before_offset.is_some_and(|offset| next <= offset)
                || retention.bytes.is_some_and(|bytes| total - size(base) >= bytes)
                || self.is_expired(files, base, before_time, &mut draft)?)
        {
            total -= size(base);
            count += 1;
        }
        if count > 0 && !self.force {
            for (limit, name) in [
                (watermark, "the high watermark"),
                (first_open_transaction(files, &bases)?, "an open transaction"),
            ] {
                if let Some(limit) = limit.filter(|&limit| count > 0 && limit < bases[count]) {
                    count = bases.partition_point(|&base| base <= limit).saturating_sub(1);
                    draft.note(
                        StepKind::Refused,
                        files.dir,
                        format!("stopped before {name} at offset {limit}; --force trims past it"),
                    );
                }
            }
        }
        let start = bases[count];
        if count > 0 {
            updates.push(Update::Trimmed { partition: id.clone(), start });
        }
        if count + 1 == bases.len()
            && (self.max_bytes.is_some_and(|max| total > max) || self.before_offset > Some(start))
        {
            draft.note(
                StepKind::Advice,
                files.dir,
                format!("the active segment at offset {start} is always kept"),
            );
        }
        // Oldest first, with a sync after each, so that a crash leaves no gap. The transaction index outlives its records.
        let old = files.sizes.range(..(start, FileKind::Log));
        for &base in &bases[..count] {
            let kinds = [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::Log];
            draft.actions.push(Action::Delete(kinds.map(|kind| files.path(base, kind)).into()));
        }
        let (rest, sizes): (Vec<_>, Vec<_>) = old
            .map(|(&(base, kind), &len)| (files.path(base, kind), len))
            .chain(files.deleted.iter().cloned())
            .unzip();
        if !rest.is_empty() {
            draft.freed = sizes.iter().sum();
            let what = match count {
                0 => "leftover files".to_owned(),
                _ => format!("{count} of {} segments", bases.len()),
            };
            draft.range(
                StepKind::Delete,
                files.dir,
                first..start,
                format!("delete {what} ({} bytes)", draft.freed),
            );
            draft.actions.push(Action::Delete(rest));
        }
        let stored = leader_epochs(files.backend, files.dir);
        let epochs = epochs_within(&stored, start..Offset::new(i64::MAX));
        // A broker deletes the remote segments that are older than its first epoch.
        if epochs != stored && !tiered {
            draft.actions.push(Action::ReplaceIfSpace(files.dir.join(LEADER_EPOCHS), print_epochs(&epochs)));
        }
        Ok(draft)
    }

    /// Checks the batches, because a damaged time index must not cause a deletion.
    fn is_expired(
        &self,
        files: &Files<'_>,
        base: Offset,
        limit: Option<Timestamp>,
        draft: &mut Draft,
    ) -> Result<bool> {
        let Some(limit) = limit else { return Ok(false) };
        let (path, mut newest) = (files.path(base, FileKind::Log), None);
        let damaged = files.scan(base, |_, _, header| {
            newest = newest.max(header.max_timestamp());
            Ok(())
        })?;
        if damaged && !self.force && newest < Some(limit) {
            draft.note(
                StepKind::Refused,
                &path,
                "stopped at a damaged segment, whose age is uncertain; --force trims past it",
            );
            return Ok(false);
        }
        // Like Kafka, use the modification time for records without timestamps.
        let modified =
            files.backend.names().stat(&path)?.and_then(|stat| stat.modified.duration_since(UNIX_EPOCH).ok());
        Ok(newest
            .or(modified.map(|time| Timestamp::new(time.as_millis() as i64)))
            .is_some_and(|time| time < limit))
    }
}

/// Replays the log from its newest valid snapshot.
fn first_open_transaction(files: &Files<'_>, bases: &[Offset]) -> Result<Option<Offset>> {
    let is_valid = |offset: &Offset| matches!(files.snapshot(*offset), Ok(Some(_)));
    let from = files.offsets(FileKind::Snapshot).into_iter().rfind(is_valid).unwrap_or(Offset::ZERO);
    let mut producers = files.producers(from)?;
    for &segment in &bases[bases.partition_point(|&base| base <= from).saturating_sub(1)..] {
        files.scan(segment, |walk, position, header| {
            if header.is_transactional()
                && header.last_offset() >= from
                && let Ok(batch) = Batch::parse(walk.bytes(position, header.size())?)
            {
                // An unreadable marker leaves its transaction open.
                producers.observe(&batch);
            }
            Ok(())
        })?;
    }
    Ok(producers.first_undecided())
}
