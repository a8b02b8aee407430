//! Descriptions of the records that an archive lacks.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kseg_store::internal::POSITIONS_TOPIC;

use crate::Error;
use crate::manifest::{ArchiveManifest, UploadId, folder, topic_of};

/// Offsets of one partition whose records are lost.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The topic's name.
    pub topic: String,
    /// The topic's [id](crate::ArchivedTopic::id).
    pub topic_id: String,
    /// The index of the partition.
    pub partition: u32,
    /// The offsets. The range is empty if its end is unknown, because an upload could not read the partition.
    pub offsets: Range<u64>,
    /// The rest of a sentence about the offsets, such as "were damaged in the source".
    pub cause: String,
    /// Whether an upload has left out the partition, so that the source may still have the records. A restored partition then
    /// ends before them, and needs no repair.
    pub is_left_out: bool,
}

impl Gap {
    pub(crate) fn new(
        (key, topic, index): (&str, &str, i32),
        offsets: Range<i64>,
        cause: impl Into<String>,
    ) -> Gap {
        Gap {
            topic: topic.to_owned(),
            topic_id: key.to_owned(),
            partition: index.unsigned_abs(),
            offsets: offsets.start.unsigned_abs()..offsets.end.unsigned_abs(),
            cause: cause.into(),
            is_left_out: false,
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offsets = if self.offsets.is_empty() {
            format!("offsets from {} on", self.offsets.start)
        } else {
            offsets_text(&(self.offsets.start.cast_signed()..self.offsets.end.cast_signed()))
        };
        write!(f, "{}-{}: {offsets} {}", self.topic, self.partition, self.cause)
    }
}

/// The gaps that a manifest lists.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) gaps: Vec<Gap>,
    /// The gaps that may not be losses.
    pub(crate) warnings: Vec<String>,
}

impl Findings {
    pub(crate) fn of(manifest: &ArchiveManifest) -> Findings {
        let mut findings = Findings::default();
        for (key, topic, index, log) in manifest.partitions() {
            for known in &log.gaps {
                let gap = Gap::new((key, &topic.name, index), known.offsets(), known.cause.text());
                if known.is_certain() {
                    findings.gaps.push(gap)
                } else {
                    findings.warnings.push(gap.to_string())
                }
            }
            if let Some(end) = log.pending_end.filter(|&end| end > log.end_with_gaps()) {
                let cause = "failed to upload, so the other partitions may hold parts of their transactions";
                let gap = Gap::new((key, &topic.name, index), log.end_with_gaps()..end, cause);
                findings.gaps.push(Gap { is_left_out: true, ..gap });
            }
        }

        let topics = manifest.by_name();
        for (name, index) in &manifest.unreadable {
            if name == POSITIONS_TOPIC {
                let warning =
                    "the consumer positions could not be read, so they are those of an earlier upload";
                findings.warnings.push(warning.to_owned());
                continue;
            }

            let key = topics.get(name.as_str()).map_or(name.as_str(), |(key, _)| key);
            let end = manifest.partition(key, *index).map_or(0, |log| log.end_with_gaps());
            let cause = "could not be read in the source, so the other partitions may hold parts of their transactions";
            findings.gaps.push(Gap { is_left_out: true, ..Gap::new((key, name, *index), end..end, cause) });
        }
        findings
    }
}

impl ArchiveManifest {
    /// Returns a warning if `listing` has objects that were uploaded for a later manifest than this one.
    pub(crate) fn warn_of_later_upload(&self, listing: &BTreeMap<String, u64>) -> Option<String> {
        let is_later =
            |name: &&String| UploadId::of_path(name).is_some_and(|upload| upload.0 > self.sequence);
        let name = listing.keys().find(is_later)?;
        Some(format!(
            "objects such as {name:?} are newer than the state of {}; an upload is running or was interrupted, or a \
             release up to 0.1.5 has made it and its manifest was deleted",
            time_text(self.written_ms)
        ))
    }

    /// Adds the offsets of the `.log` object `name` to the error about it.
    pub(crate) fn explain(&self, name: &str, error: Error) -> Error {
        let effect = || {
            let (key, topic) = self.topics.get_key_value(topic_of(name)?)?;
            let index = name.split('/').nth(2)?.parse().ok()?;
            let (log, folder) = (topic.logs.get(&index)?, folder(key, index));
            let segment =
                log.segments.iter().chain(&log.ahead).find(|one| one.name(&folder, "log") == name)?;
            Some(format!(
                "it holds {} of {}-{index}",
                offsets_text(&(segment.base.max(log.start)..segment.end)),
                topic.name
            ))
        };
        match effect() {
            Some(effect) => error.with_effect(&effect),
            None => error,
        }
    }
}

pub(crate) fn offsets_text(offsets: &Range<i64>) -> String {
    format!("offsets {} to {}", offsets.start, offsets.end.saturating_sub(1))
}

/// Converts milliseconds since 1970. The result is before the year 10000.
pub(crate) fn to_time(ms: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms.clamp(0, 253_402_300_799_999).unsigned_abs())
}

pub(crate) fn to_ms(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(-1, |age| age.as_millis().try_into().unwrap_or(i64::MAX))
}

pub(crate) fn time_text(ms: i64) -> String {
    humantime::format_rfc3339_millis(to_time(ms)).to_string()
}
