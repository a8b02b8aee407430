//! Selecting the topics and records of a restore.

use std::collections::{BTreeMap, BTreeSet};

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::directory::CLUSTER_METADATA_TOPIC;
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use kseg_store::internal::POSITIONS_TOPIC;

use super::until::{Cut, cut, find_loss};
use super::{Restore, State};
use crate::manifest::{self, ArchiveManifest, BLOCKS, BatchId, Cause, Partition, Segment, Topic, folder};
use crate::report::{Findings, offsets_text, time_text, to_ms};
use crate::{Error, Gap, Result};

/// The number of partitions that one message names.
const NAMED_MAX: usize = 5;

pub(super) struct Plan {
    /// The manifest without what is left out.
    pub(super) manifest: ArchiveManifest,
    /// The number of leading segments that stay in the archive.
    pub(super) offloaded: BTreeMap<TopicPartition, usize>,
    /// The place at which the last segment of a partition ends early.
    pub(super) cuts: BTreeMap<TopicPartition, Cut>,
    /// The last archived batch of each partition that is restored up to its end, by folder.
    pub(super) last_batches: BTreeMap<String, Option<BatchId>>,
    /// Whether to continue after a lost object.
    pub(super) partial: bool,
    pub(super) findings: Findings,
    /// Whether something is lost that the gaps do not show.
    pub(super) has_other_loss: bool,
}

impl Restore {
    fn includes_ahead(&self) -> bool {
        self.partial && !self.topics.is_empty()
    }

    /// Fails if the options do not fit the archive.
    pub(super) fn check(&self, manifest: &ArchiveManifest) -> Result<()> {
        if self.keep_offloaded && (self.until.or(self.as_of).is_some() || manifest.origin.broker) {
            return Err(Error::invalid(
                "segments can stay offloaded only for a store, and only for its newest records",
            ));
        }
        self.select(manifest).map(drop)
    }

    pub(super) fn select(&self, manifest: &ArchiveManifest) -> Result<BTreeMap<String, Topic>> {
        let (newest, url) = (manifest.by_name(), self.archive.url());
        let mut chosen: BTreeMap<_, _> = newest.clone();
        chosen.retain(|name, _| self.topics.is_empty() || *name == CLUSTER_METADATA_TOPIC);
        for wanted in &self.topics {
            let by_id = manifest.topics.get_key_value(wanted).map(|(key, topic)| (key.as_str(), topic));
            let (key, topic) = newest
                .get(wanted.as_str())
                .copied()
                .or(by_id)
                .ok_or_else(|| Error::invalid(format!("{url}: the archive has no topic {wanted:?}")))?;
            if chosen.insert(&topic.name, (key, topic)).is_some_and(|(other, _)| other != key) {
                return Err(Error::invalid(format!(
                    "{url}: two of the chosen topics are named {}; restore them separately",
                    topic.name
                )));
            }
        }
        Ok(chosen.into_values().map(|(key, topic)| (key.to_owned(), topic.clone())).collect())
    }
}

impl Plan {
    /// Plans the restore of `state` without the objects that are `unusable`, or that a listing lacks.
    pub(super) fn new(options: &Restore, state: &State, unusable: &BTreeMap<String, Error>) -> Result<Plan> {
        let mut manifest = ArchiveManifest {
            topics: options.select(&state.manifest)?,
            ..ArchiveManifest::clone(&state.manifest)
        };
        let mut listing = options.archive.bucket.list_data()?;
        let objects = manifest.objects();
        options.archive.bucket.complete_listing(&mut listing, objects.keys().map(String::as_str))?;
        let lost = |name: &str| {
            unusable.get(name).cloned().or_else(|| {
                (!listing.contains_key(name)).then(|| options.archive.bucket.location.missing(name))
            })
        };

        if options.includes_ahead() {
            include_ahead(&mut manifest, lost);
        }
        if !options.topics.is_empty() {
            let is_chosen = |name: &String| manifest.topics.values().any(|topic| topic.name == *name);
            manifest.unreadable.retain(|(name, _)| name == POSITIONS_TOPIC || is_chosen(name));
        }
        let mut findings = Findings::of(&manifest);
        findings.warnings.extend(state.warnings.iter().cloned());
        let (offloaded, cuts, last_batches) = Default::default();
        let (partial, has_other_loss) = (options.partial, state.is_outdated);
        let mut plan = Plan { manifest, offloaded, cuts, last_batches, partial, findings, has_other_loss };
        plan.note_left_out(options, &state.manifest);
        if state.manifest.sequence == state.newest {
            plan.findings.warnings.extend(state.manifest.warn_of_later_upload(&listing));
        }
        let errors = plan.leave_out_lost(lost);
        if let Some(until) = options.until {
            plan.cut(options, state, to_ms(until))?;
        }
        // A cut can leave out the lost objects.
        let is_needed = |(key, index, base, _): &(String, i32, i64, Error)| {
            plan.manifest.partition(key, *index).is_none_or(|log| *base < log.end_with_gaps())
        };
        let mut needed = errors.into_iter().filter(is_needed);
        if let Some((.., error)) = needed.next().filter(|_| !partial) {
            return Err(match needed.count() {
                0 => error,
                others => error.with_effect(&format!(
                    "{others} more objects are missing, which `kseg archive verify` lists"
                )),
            });
        }
        let ArchiveManifest { topics, positions, .. } = &mut plan.manifest;
        let all = std::mem::take(positions);
        for topic in topics.values() {
            for (&index, log) in &topic.logs {
                if options.keep_offloaded && is_offloadable(topic, log) {
                    plan.offloaded.insert(
                        TopicPartition::new(&*topic.name, index),
                        log.segments.len().saturating_sub(1),
                    );
                }
                let (prefix, end) = (
                    format!("{}:{}:{index}:", topic.name, topic.entry.id),
                    log.end_with_gaps().unsigned_abs(),
                );
                let saved = all.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
                positions.extend(saved.map(|(key, &position)| (key.clone(), position.min(end))));
            }
        }
        Ok(plan)
    }

    /// Warns about the records of the archive that a restore does not include.
    fn note_left_out(&mut self, options: &Restore, whole: &ArchiveManifest) {
        let warnings = &mut self.findings.warnings;
        for (key, topic) in whole
            .topics
            .iter()
            .filter(|(key, _)| options.topics.is_empty() && !self.manifest.topics.contains_key(*key))
        {
            warnings.push(format!(
                "an older topic named {} is left out; restore it separately by its id {key}",
                topic.name
            ));
        }
        for (key, topic, index, log) in self.manifest.partitions() {
            self.last_batches.insert(folder(key, index), log.last_batch());
            warnings.extend(log.ahead.last().map(|last| {
                let offsets = offsets_text(&(log.end()..last.end));
                let advice = if options.includes_ahead() { "" } else { "; --topic with --partial includes them" };
                format!(
                    "{}-{index}: {offsets} are left out, because they are newer than the last full upload{advice}",
                    topic.name
                )
            }));
        }
    }

    /// Turns the segments that are `lost` into gaps. Returns their topic keys, partitions, base offsets and errors.
    fn leave_out_lost(&mut self, lost: impl Fn(&str) -> Option<Error>) -> Vec<(String, i32, i64, Error)> {
        let mut errors = Vec::new();
        for (key, topic) in &mut self.manifest.topics {
            for (&index, log) in &mut topic.logs {
                let (folder, start) = (folder(key, index), log.start);
                log.ahead.clear();
                log.segments.retain_mut(|segment| {
                    if lost(&segment.name(&folder, BLOCKS)).is_some() {
                        segment.indexes.remove(BLOCKS);
                    }
                    let Some(error) = lost(&segment.name(&folder, "log")).filter(|_| segment.log.size > 0)
                    else {
                        return true;
                    };
                    let offsets = segment.base.max(start)..segment.end;
                    log.gaps.push(manifest::Gap::new(offsets.clone(), Cause::Missing));
                    self.findings.gaps.push(Gap::new(
                        (key, &topic.name, index),
                        offsets,
                        format!("are lost: {error}"),
                    ));
                    errors.push((key.clone(), index, segment.base, error));
                    false
                });
                log.gaps.sort_by_key(|gap| gap.base);
            }
        }
        self.manifest.files.retain(|path, file| {
            let Some(error) = lost(&file.name(path)) else { return true };
            self.findings.warnings.push(format!("{path} is lost: {error}"));
            self.has_other_loss = true;
            errors.push((String::new(), 0, 0, error));
            false
        });
        errors
    }

    /// Ends each partition at the time `until`. Fails if records from before it are gone, unless the restore is partial.
    fn cut(&mut self, options: &Restore, state: &State, until: i64) -> Result<()> {
        let (whole, mut losses, mut shortened, mut ended) =
            (&*state.manifest, Vec::new(), BTreeSet::new(), BTreeSet::new());
        let has_removal = whole.topic_removed_ms > until;
        if has_removal && options.topics.is_empty() {
            losses.push(format!("a topic was removed at {}", time_text(whole.topic_removed_ms)));
        }
        for (key, topic) in
            self.manifest.topics.iter_mut().filter(|(_, topic)| topic.name != CLUSTER_METADATA_TOPIC)
        {
            for (&index, log) in &mut topic.logs {
                let (partition, folder, old_end) =
                    (TopicPartition::new(&*topic.name, index), folder(key, index), log.end_with_gaps());
                let cut = cut(&options.archive.bucket, &folder, log, until)?;
                let end = log.end_with_gaps();
                if end < old_end {
                    self.last_batches.remove(&folder);
                    ended.insert(folder);
                    self.findings.gaps.retain(|gap| {
                        (&gap.topic_id, gap.partition) != (key, index.unsigned_abs())
                            || gap.offsets.start < end.unsigned_abs()
                    });
                }
                losses.extend(find_loss(log, old_end, until).map(|loss| format!("{partition}: {loss}")));
                shortened.extend((log.start > 0).then(|| partition.to_string()));
                self.cuts.extend(cut.map(|cut| (partition, cut)));
            }
            let is_older = |(other, old): (&String, &Topic)| {
                old.name == topic.name
                    && other != key
                    && old.missing_since < Some(topic.missing_since.unwrap_or(u64::MAX))
            };
            if topic.logs.values().all(|log| log.segments.is_empty())
                && (has_removal && !options.topics.is_empty() || whole.topics.iter().any(is_older))
            {
                losses.push(format!(
                    "the topic {} has no such records, and may have replaced an older one",
                    topic.name
                ));
            }
        }
        let (time, mut problems) = (time_text(until), Vec::new());
        if !losses.is_empty() {
            let advice = "keep --until and add --as-of with the last time before that change, which `kseg archive ls` lists";
            problems
                .push((format!("records from before {time} are gone: {}", list(&losses)), advice.to_owned()));
        }
        if let Some((partitions, uploaded)) = options.find_later(state, &self.manifest, ended, until)? {
            problems.push((
                format!("records from before {time} were uploaded after this state: {}", list(&partitions)),
                format!("keep --until and use --as-of {}", time_text(uploaded)),
            ));
        }
        if let Some((message, advice)) = problems.first().filter(|_| !self.partial) {
            let url = options.archive.url();
            return Err(Error::invalid(format!(
                "{url}: {message}; {advice}, or restore the rest with --partial"
            )));
        } else if !problems.is_empty() {
            self.findings.warnings.extend(problems.into_iter().map(|(message, _)| message));
            self.has_other_loss = true;
        } else if !shortened.is_empty() {
            let partitions = list(&Vec::from_iter(shortened));
            self.findings.warnings.push(format!(
                "retention or an earlier deletion has removed the oldest records of {partitions}"
            ));
        }
        Ok(())
    }
}

/// Adds the segments that are ahead of the state, unless the state's records would be replaced by compacted or `lost` ones.
fn include_ahead(manifest: &mut ArchiveManifest, lost: impl Fn(&str) -> Option<Error>) {
    for (key, topic) in &mut manifest.topics {
        for (&index, log) in &mut topic.logs {
            let is_worse =
                |one: &Segment| one.sparse || lost(&one.name(&folder(key, index), "log")).is_some();
            let mut replacing = log.ahead.iter().filter(|one| !log.overlapping(&one.offsets()).is_empty());
            if !replacing.any(is_worse) {
                *log = log.with_ahead().into_owned();
            }
        }
    }
}

fn list(items: &[String]) -> String {
    let (named, others) = items.split_at(items.len().min(NAMED_MAX));
    let others = (!others.is_empty()).then(|| format!("and {} more", others.len()));
    Vec::from_iter(named.iter().cloned().chain(others)).join("; ")
}

/// Returns whether a store would offload the partition, and can therefore read it from the archive.
fn is_offloadable(topic: &Topic, log: &Partition) -> bool {
    let config = kseg_log::LogConfig::default()
        .with_pairs(topic.entry.config.iter().map(|(key, value)| (&**key, &**value)));
    topic.entry.id != Uuid::ZERO
        && !log.segments.iter().any(Segment::has_aborts)
        && config.is_ok_and(|config| {
            !config.cleanup_policy.compact && config.local_retention_bytes.max(config.local_retention_ms) >= 0
        })
}

/// Returns the name of an empty last segment, if the partition needs one to keep its end offset or to seal a compacted segment.
pub(super) fn empty_segment(log: &Partition, local: &[Segment]) -> Option<String> {
    let (written, end) = (
        local.last().and_then(|last| last.bounds).map(|[_, last]| last.0.saturating_add(1)),
        log.end_with_gaps(),
    );
    let is_compacted = local.last().is_some_and(|last| last.base < log.compacted.min(end));
    (written < Some(end) || is_compacted).then(|| file_name(Offset::new(end), FileKind::Log, Suffix::None))
}
