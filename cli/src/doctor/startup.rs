//! Finds what prevents or delays the start of a broker, apart from damaged files.

use kseg_io_backends::StdBackend;
use kseg_log::directory::{REMOTE_LOG_INDEX_CACHE, parse_dir_name};
use kseg_log::internal::inspect::{has_own_checkpoint, is_closed_dir};

use super::report::{Kind, Report, Severity, quote};
use super::survey::{Folder, Survey, size_of, subfolders};
use crate::ui;

const SLOW_RECOVERY_BYTES: u64 = 1 << 30;
const MANY_SEGMENTS: u64 = 500;
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

pub(super) fn blockers(survey: &Survey<'_>, report: &mut Report) {
    let dir = &survey.dir;
    let severity = if survey.is_broker { Severity::Error } else { Severity::Warning };
    for name in subfolders(dir) {
        let path = dir.join(&name);
        if name == REMOTE_LOG_INDEX_CACHE || parse_dir_name(&name.to_string_lossy()).is_ok() {
            continue;
        }
        if !survey.is_broker && has_own_checkpoint(&StdBackend::new(), &path) {
            continue;
        }
        let finding =
            report.add(severity, Kind::StrayFolder, &path, "this folder stops a broker from starting");
        finding.evidence("Kafka requires every folder in a data directory to be named TOPIC-PARTITION");
        finding.command(
            "move it out of the data directory",
            format!("mv -n {} {}", quote(&path), quote(&dir.join(".."))),
        );
        if name == "lost+found" {
            finding.action(
                "fsck recreates this folder, so keep the data and log.dirs in a subfolder of the mount point",
            );
        }
    }
}

pub(super) fn recovery(survey: &Survey<'_>, report: &mut Report) {
    if survey.process.is_some() || is_closed_dir(&StdBackend::new(), &survey.dir).unwrap_or(false) {
        return;
    }
    let (mut segments, mut bytes, mut unlisted) = (0, 0_u64, 0);
    for folder in survey.folders.iter().filter(|folder| folder.is_served() && folder.size > 0) {
        let unflushed = folder.segments_from(folder.recovery_point);
        segments += unflushed.len() as u64;
        bytes = bytes.saturating_add(size_of(unflushed));
        unlisted += u64::from(folder.recovery_point.is_none());
    }
    let message =
        format!("the next start recovers {} in {}", ui::size(bytes), ui::count(segments, "segment"));
    let cause = "there is no clean shutdown marker, and no running broker is visible";
    if bytes >= SLOW_RECOVERY_BYTES || segments >= MANY_SEGMENTS {
        let finding =
            report.add(Severity::Advice, Kind::SlowStart, &survey.dir, message).bytes(bytes).evidence(cause);
        if unlisted > 0 {
            finding.evidence(format!(
                "{} without a recovery point will be read in full",
                ui::count(unlisted, "partition")
            ));
        }
        finding.action(
            "raise num.recovery.threads.per.data.dir in server.properties, up to the number of cores",
        );
        finding.action("give the broker time to shut down (TimeoutStopSec, terminationGracePeriodSeconds)");
    } else if segments > 0 {
        report.note("unclean-shutdown", format!("{cause}; {message}"));
    }
}

pub(super) fn small_segments(survey: &Survey<'_>, folder: &Folder<'_>, report: &mut Report) {
    let count = folder.segments.len() as u64;
    if count >= MANY_SEGMENTS && folder.size / count < SMALL_SEGMENT_BYTES {
        report
            .add(
                Severity::Advice,
                Kind::SmallSegments,
                folder.path(),
                "many small segments slow down every start",
            )
            .bytes(folder.size)
            .evidence(format!("{count} segments average {}", ui::size(folder.size / count)))
            .command("roll less often", survey.alter(folder, "segment.ms=604800000"))
            .action("also check segment.bytes, and look for producers that mix old and new timestamps");
    }
}
