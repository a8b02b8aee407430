//! Finds timestamps in January 1970, such as those in seconds, for which retention deletes new records at once.
//!
//! Only the values count. Modification times would make every copy or import of old records look suspicious.

use std::ops::Range;

use kseg_format::Offset;
use kseg_log::config::ResolvedConfig;

use super::headers;
use super::report::{Kind, Report, Severity};
use super::survey::{Folder, Segment, Survey};
use crate::{time, ui};

/// September 2001 in seconds, and 12 January 1970 in milliseconds.
const FIRST_SECOND: i64 = 1_000_000_000;
const YEAR_MS: i64 = 365 * 86_400_000;
const RECENT_MS: i64 = 30 * 86_400_000;

/// The suspicious timestamps of one partition.
#[derive(Default)]
struct Suspects {
    /// The values that are plausible times in seconds.
    seconds: Range<i64>,
    /// The offset and timestamp of the newest batch in seconds.
    batch: Option<(Offset, i64)>,
    /// The base offset and largest timestamp of the newest segment that has no later timestamp than `seconds`.
    segment: Option<(Offset, i64)>,
    /// The size of all such segments.
    expired_bytes: u64,
    /// Whether other records are from later in 1970, as in a historical series.
    is_historical: bool,
}

impl Suspects {
    /// Reads the batch headers in up to `budget` bytes, newest segment first, and the time indexes of the rest.
    fn find(folder: &Folder<'_>, now: i64, mut budget: u64) -> Suspects {
        let seconds = FIRST_SECOND..now.saturating_add(YEAR_MS) / 1000;
        let mut suspects = Suspects { seconds, ..Suspects::default() };

        for segment in folder.segments_from(folder.log_start).iter().rev() {
            suspects.add(folder, segment, budget);
            budget = budget.saturating_sub(segment.size);
        }
        suspects
    }

    fn add(&mut self, folder: &Folder<'_>, segment: &Segment, limit: u64) {
        let mut largest = None;
        let scanned = headers::scan(folder, segment, limit, |header| {
            let Some(time) = header.max_timestamp().map(|time| time.get()) else { return };
            largest = largest.max(Some(time));
            self.is_historical |= (self.seconds.end..YEAR_MS).contains(&time);
            if self.seconds.contains(&time) && Some(header.last_offset()) >= folder.log_start {
                self.batch = self.batch.max(Some((header.last_offset(), time)));
            }
        });
        if scanned.is_none() || limit < segment.size {
            largest = largest.max(headers::indexed_time(folder, segment));
        }

        let Some(largest) = largest else { return };
        self.is_historical |= (self.seconds.end..YEAR_MS).contains(&largest);
        if (0..self.seconds.end).contains(&largest) {
            self.segment.get_or_insert((segment.base, largest));
            self.expired_bytes = self.expired_bytes.saturating_add(segment.size);
        }
    }
}

/// Checks one partition, reading up to `budget` bytes. Returns whether there is a finding.
pub(super) fn check(
    survey: &Survey<'_>,
    folder: &Folder<'_>,
    config: Option<&ResolvedConfig>,
    budget: u64,
    report: &mut Report,
) -> bool {
    let value = |key| Some(config?.get(key)?.0);
    let deletes = value("cleanup.policy").map(|policy| policy.contains("delete"));
    let retention = value("retention.ms").and_then(|ms| ms.parse::<i64>().ok());
    if deletes == Some(false) || retention.is_some_and(|ms| !(0..survey.now).contains(&ms)) {
        return false;
    }

    let suspects = Suspects::find(folder, survey.now, budget);
    let (place, time) = match (suspects.batch, suspects.segment) {
        (Some((offset, time)), _) => (format!("the batch at offset {offset}"), time),
        (None, Some((base, time))) => (format!("segment {base}"), time),
        (None, None) => return false,
    };
    let is_seconds = suspects.seconds.contains(&time);
    let is_known = deletes.is_some() && retention.is_some();
    // A series that passes through January 1970 rarely ends at a value that is a recent time in seconds.
    let is_recent = is_seconds && (survey.now - time * 1000).abs() < RECENT_MS;
    if suspects.is_historical && !is_recent || !is_seconds && !is_known {
        return false;
    }

    let cause = if is_seconds { "in seconds" } else { "of 1970" };
    let doubt =
        if is_known { "" } else { " if the topic uses retention by time (its configuration is unknown)" };
    let message = format!("timestamps {cause} can make new records expire at once{doubt}");
    let finding = report.add(Severity::Warning, Kind::PastTimestamp, folder.path(), message);
    finding.evidence(format!("{place} has the timestamp {time}, which is {}", time::format(time)));
    if is_seconds {
        finding.evidence(format!("read as seconds, it would be {}", time::format(time * 1000)));
    }
    finding.bytes(suspects.expired_bytes).evidence(match suspects.expired_bytes {
        0 => "later timestamps in the same segments protect these records, but a segment without one expires at once".to_owned(),
        bytes => format!("{} is in segments without a later timestamp, which are deleted as soon as they are the oldest", ui::size(bytes)),
    });

    finding
        .command(
            "keep the records until they are consumed, if the disk has room",
            survey.alter(folder, "retention.ms=-1"),
        )
        .command(
            "make the producer send milliseconds since 1970, or replace its timestamps",
            survey.alter(folder, "message.timestamp.type=LogAppendTime"),
        );
    true
}
