//! Explains why retention or compaction does not free space, using the library's own policies.

use std::convert::Infallible;

use kseg_cleaner::internal::{LogFacts, Rules, Sections};
use kseg_format::{Offset, Timestamp};
use kseg_log::LogConfig;
use kseg_log::cleanup::{RetentionLimit, SegmentFacts, plan_retention};
use kseg_log::config::ResolvedConfig;

use super::report::{Kind, Report, Severity, duration, quote};
use super::survey::{Folder, Survey, size_of};
use super::{GRACE_MS, headers, timestamps};
use crate::{time, ui};

/// The size from which uncompacted data is reported even though the cleaner follows its settings.
const BACKLOG_BYTES: u64 = 256 << 20;
const NO_LIMIT: Offset = Offset::new(i64::MAX);
const CHECK_REPLICAS: &str =
    "bring the partition's replicas back in sync, so that the high watermark advances";

struct Cleanup<'a> {
    survey: &'a Survey<'a>,
    folder: &'a Folder<'a>,
    /// The retention time of each segment.
    times: Vec<i64>,
    /// Background tasks have had time to process the segments last modified before this time.
    settled: i64,
}

/// Checks one partition, reading up to `budget` bytes. Returns whether its configuration is known.
pub(super) fn check(
    survey: &Survey<'_>,
    folder: &Folder<'_>,
    first_open: Option<Offset>,
    budget: u64,
    report: &mut Report,
) -> bool {
    let config =
        survey.config.as_ref().zip(folder.partition.id.as_ref()).map(|(config, id)| config.partition(id));
    let times = folder.segments.iter().map(|segment| headers::retention_time(folder, segment)).collect();
    let cleanup = Cleanup { survey, folder, times, settled: survey.last_active - GRACE_MS };
    cleanup.future_timestamp(config.as_ref(), report);
    let has_wrong_times = timestamps::check(survey, folder, config.as_ref(), budget, report);
    let Some(config) = config else { return false };
    // With tiered storage or an archive, deletion also waits for uploads, which the directory does not show.
    let is_tiered = config.effective().remote_storage_enable || crate::read::is_offloaded(folder.path());
    if config.effective().cleanup_policy.delete && !is_tiered {
        cleanup.overdue_retention(config.effective(), report);
        // With wrong timestamps, shorter segments would lose more records.
        if !has_wrong_times {
            cleanup.long_segment(&config, report);
        }
    }
    if config.compacts() {
        cleanup.compaction(config.effective(), first_open, report);
    }
    if let Some(cause) = config.withheld() {
        report.newer(format!("retention and compaction, because {cause}"));
        return true;
    }
    config.missing_for_cleanup().is_empty()
}

impl Cleanup<'_> {
    fn future_timestamp(&self, config: Option<&ResolvedConfig>, report: &mut Report) {
        let Cleanup { survey, folder, .. } = self;
        let value = |key| Some(config?.get(key)?.0);
        let effect = match (value("cleanup.policy"), value("retention.ms")) {
            (Some(policy), _) if !policy.contains("delete") => return,
            (_, Some("-1")) => return,
            (Some(_), Some(_)) => "blocks retention by time",
            _ => "blocks retention by time if the topic uses it (its configuration is unknown)",
        };
        let horizon = survey.now.saturating_add(GRACE_MS);
        let mut segments = folder.segments.iter().zip(self.times.iter().copied());
        let Some((segment, largest)) =
            segments.find(|(segment, time)| *time > horizon.max(segment.modified.saturating_add(GRACE_MS)))
        else {
            return;
        };
        let (held, path) = (size_of(folder.segments_from(Some(segment.base))), quote(folder.path()));
        let finding = report.add(
            Severity::Warning,
            Kind::FutureTimestamp,
            folder.path(),
            format!("a future timestamp {effect}"),
        );
        finding
            .bytes(held)
            .evidence(format!("segment {} has the timestamp {}", segment.base, time::format(largest)))
            .evidence(format!(
                "segments are deleted in order, so {} cannot expire before then",
                ui::size(held)
            ))
            .command("find the record", format!("kseg find {path} --time {largest}ms"))
            .command("reject such records", survey.alter(folder, "message.timestamp.after.max.ms=3600000"));
        // An offset limit ignores timestamps, so offer it only if the segment would have expired without this one.
        let retention = value("retention.ms").and_then(|ms| ms.parse().ok());
        let has_expired = retention.is_some_and(|ms| segment.modified.saturating_add(ms) < survey.now);
        let is_tiered = config.is_some_and(|config| config.effective().remote_storage_enable);
        match segments.next().filter(|_| has_expired && !is_tiered) {
            Some((next, _)) => finding.command(
                "set retention.bytes, or preview the deletion of all records up to the end of that segment",
                self.survey.with_sources(format!("kseg trim {path} --before-offset {}", next.base)),
            ),
            None => finding.action("set retention.bytes, which ignores timestamps"),
        };
    }

    fn overdue_retention(&self, config: &LogConfig, report: &mut Report) {
        let (folder, all) = (self.folder, &self.folder.segments);
        let sealed = all.windows(2).zip(&self.times).take_while(|(pair, _)| pair[0].modified < self.settled);
        let facts = sealed.map(|(pair, &time_ms)| {
            let (base_offset, end_offset, size) = (pair[0].base, pair[1].base, pair[0].size);
            Ok::<_, Infallible>(SegmentFacts { base_offset, end_offset, size, last: false, time_ms })
        });
        let total = size_of(&all[..all.iter().take_while(|segment| segment.modified < self.settled).count()]);
        let count =
            |limit| plan_retention(facts.clone(), NO_LIMIT, limit).map_or(0, |decision| decision.count);
        let (ms, bytes) = (config.retention_ms, config.retention_bytes);
        let by_time =
            (count(RetentionLimit::Time { now_ms: self.settled, limit_ms: ms }), "retention.ms", ms);
        let (count, key, limit) =
            by_time.max((count(RetentionLimit::Size { total, limit: bytes }), "retention.bytes", bytes));
        if count == 0 {
            return;
        }
        let (size, end) = (size_of(&all[..count]), all[count].base);
        let message =
            format!("{} in {} should have been deleted", ui::size(size), ui::count(count as u64, "segment"));
        let finding = report.add(Severity::Warning, Kind::Retention, folder.path(), message).bytes(size);
        finding.evidence(format!(
            "the records before offset {end} have exceeded {key}={limit} for over an hour"
        ));
        // The times come from unverified indexes. With a time limit, `trim` checks the batches itself.
        let option = match key {
            "retention.ms" => format!("--before {}", time::format(self.settled.saturating_sub(ms))),
            _ => format!("--before-offset {end}"),
        };
        match folder.high_watermark.filter(|&mark| mark < end) {
            Some(mark) => finding
                .evidence(format!("retention stops at the high watermark, {mark}"))
                .action(CHECK_REPLICAS),
            None => finding
                .action(
                    "check that retention runs (log.retention.check.interval.ms, errors in the server log)",
                )
                .command(
                    "or preview the deletion offline",
                    self.survey.with_sources(format!("kseg trim {} {option}", quote(folder.path()))),
                ),
        };
    }

    /// Reports an oldest segment that spans much more than the retention time.
    fn long_segment(&self, config: &ResolvedConfig, report: &mut Report) -> Option<()> {
        let (folder, oldest) = (self.folder, self.folder.segments.first()?);
        let (retention, roll) = (config.effective().retention_age_ms_max()?, config.get("segment.ms")?.0);
        let first = headers::first_timestamp(folder, oldest)?.get();
        let span = self.times[0].min(self.survey.last_active).saturating_sub(first);
        let wanted = retention.max(GRACE_MS);
        if config.effective().segment_ms > wanted && span / 2 > wanted {
            report
                .add(
                    Severity::Advice,
                    Kind::Retention,
                    folder.path(),
                    "expired records share a segment with newer ones",
                )
                .bytes(oldest.size)
                .evidence(format!(
                    "segment {} spans {}, and only whole segments are deleted",
                    oldest.base,
                    duration(span)
                ))
                .evidence(format!("segment.ms={roll} exceeds retention.ms={retention}"))
                .command("roll more often", self.survey.alter(folder, &format!("segment.ms={wanted}")));
        }
        Some(())
    }

    fn compaction(&self, config: &LogConfig, first_open: Option<Offset>, report: &mut Report) {
        let Cleanup { survey, folder, .. } = self;
        let Some((active, sealed)) = folder.segments.split_last() else { return };
        let rules = Rules::of(config);
        let has_deadline = rules.max_compaction_lag_ms < i64::MAX;
        let facts: Vec<_> = (sealed.iter().zip(&self.times))
            .map(|(segment, &time)| kseg_cleaner::internal::SegmentFacts {
                base_offset: segment.base,
                size: segment.size,
                largest_timestamp: Timestamp::new(time),
                first_batch_timestamp: has_deadline
                    .then(|| headers::first_timestamp(folder, segment))
                    .flatten(),
            })
            .collect();
        let up_to = |last_stable_offset, now| {
            let log = LogFacts {
                sealed: &facts,
                active_base_offset: active.base,
                active_size: active.size,
                log_start_offset: folder.segments[0].base.max(folder.log_start.unwrap_or(Offset::ZERO)),
                log_end_offset: NO_LIMIT,
                last_stable_offset,
                checkpoint: folder.cleaned_to,
            };
            Sections::of(&log, &rules, Timestamp::new(now))
        };
        let current = up_to(NO_LIMIT, survey.last_active);
        let first_dirty = current.first_dirty.offset;
        let dirty = folder.segments_from(Some(first_dirty));
        let recent = dirty.iter().find(|segment| segment.modified >= self.settled).unwrap_or(active).base;
        let overdue = |limit: Offset| up_to(limit.min(recent), self.settled).is_eligible(&rules);
        let stalled = overdue(NO_LIMIT);
        let blocking = |limit: Option<Offset>| limit.filter(|&limit| stalled && !overdue(limit));
        let (cause, action, setting) = if let Some(offset) = blocking(first_open) {
            (
                format!("compaction stops at the open transaction at offset {offset}"),
                "end the transaction",
                None,
            )
        } else if let Some(mark) = blocking(folder.high_watermark) {
            (format!("compaction stops at the high watermark, {mark}"), CHECK_REPLICAS, None)
        } else if stalled {
            let action = "check that the cleaner runs (log.cleaner.enable, errors in log-cleaner.log)";
            ("the log has been eligible for compaction for over an hour".to_owned(), action, None)
        } else if current.is_eligible(&rules) {
            return;
        } else if current.first_uncleanable_offset < active.base {
            let (base, lag) = (current.first_uncleanable_offset, rules.min_compaction_lag_ms);
            let cause =
                format!("segment {base} has a timestamp newer than min.compaction.lag.ms={lag} allows");
            (cause, "lower min.compaction.lag.ms, and check for future timestamps", None)
        } else {
            let cause = if current.cleanable_bytes > active.size {
                let (ratio, minimum) = (current.cleanable_ratio(), rules.min_cleanable_dirty_ratio);
                format!("the dirty ratio {ratio:.2} does not exceed min.cleanable.dirty.ratio={minimum}")
            } else {
                format!("{} is in the active segment, which is never compacted", ui::size(active.size))
            };
            let setting = (!has_deadline).then(|| rules.min_compaction_lag_ms.max(24 * GRACE_MS));
            (cause, "lower max.compaction.lag.ms to roll and compact sooner", setting)
        };
        let backlog = size_of(dirty);
        let message = format!(
            "{} of {} is not compacted, from offset {first_dirty}",
            ui::size(backlog),
            ui::size(folder.size)
        );
        if stalled || backlog >= BACKLOG_BYTES.max(folder.size / 2) {
            let severity = if stalled { Severity::Warning } else { Severity::Advice };
            let finding =
                report.add(severity, Kind::Compaction, folder.path(), message).bytes(backlog).evidence(cause);
            match setting {
                Some(lag) => {
                    finding.command(action, survey.alter(folder, &format!("max.compaction.lag.ms={lag}")))
                }
                None => finding.action(action),
            };
            finding.command("preview an offline compaction", survey.clean_plan(folder) + " --roll");
        } else if backlog > 0 && !survey.whole_dir {
            report.note("compaction-waiting", format!("{message}: {cause}; {action}"));
        }
    }
}
