//! Checks disk space, file descriptors and memory mappings.

use std::cmp::Reverse;
use std::fs;
use std::path::Path;

use kseg_log::directory::DirKind;
use rustix::process::{Resource, getrlimit};

use super::GRACE_MS;
use super::report::{Kind, Report, Severity, quote};
use super::survey::Survey;
use crate::ui;

/// The share of a process limit at which it is reported.
const LIMIT_PERCENT: u64 = 80;

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).checked_div(whole).unwrap_or(0)
}

pub(super) fn disk(survey: &Survey<'_>, threshold: u64, report: &mut Report) {
    for folder in &survey.folders {
        let reason = match folder.partition.kind {
            DirKind::Stray => {
                "the broker set it aside because its topic id was missing or not assigned to this node"
            }
            DirKind::Deleted if folder.modified < survey.last_active - GRACE_MS => {
                "it is marked for deletion"
            }
            _ => continue,
        };
        let message = format!("{} is stored but not served", ui::size(folder.size));
        report
            .add(Severity::Advice, Kind::UnusedFolder, folder.path(), message)
            .bytes(folder.size)
            .evidence(reason)
            .command(
                "check its contents, and delete the folder if the records are not needed",
                format!("kseg ls {}", quote(folder.path())),
            );
    }
    let disk = match rustix::fs::statvfs(&survey.dir) {
        Ok(disk) => disk,
        Err(error) => {
            return report.note("disk-unknown", format!("cannot read the free disk space: {error}"));
        }
    };
    if survey.is_broker && disk.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        report.note(
            "read-only",
            format!(
                "{} is mounted read-only, so a broker cannot use it through this mount",
                survey.dir.display()
            ),
        );
    }
    let used = disk.f_blocks.saturating_sub(disk.f_bfree);
    let space = percent(used, used.saturating_add(disk.f_bavail));
    let inodes = percent(disk.f_files.saturating_sub(disk.f_ffree), disk.f_files);
    if space.max(inodes) < threshold {
        return;
    }
    let [used, free] = [used, disk.f_bavail].map(|blocks| ui::size(blocks.saturating_mul(disk.f_frsize)));
    let logs = ui::size(report.log_bytes);
    let message = format!("the file system has used {space}% of its space and {inodes}% of its inodes");
    let finding = report.add(Severity::Warning, Kind::DiskFilling, &survey.dir, message);
    finding.evidence(format!("{free} free and {used} used; the logs in this directory hold {logs}"));
    finding.command("see what uses the space", format!("kseg du {}", quote(&survey.dir)));
    let mut largest: Vec<_> = survey.folders.iter().filter(|folder| folder.is_served()).collect();
    largest.sort_by_key(|folder| Reverse(folder.size));
    let mut candidate = None;
    for folder in largest.into_iter().take(3) {
        let Some(id) = &folder.partition.id else { continue };
        let config = survey.config.as_ref().map(|config| config.partition(id));
        let value =
            |key| config.as_ref().and_then(|config| config.get(key)).map_or("unknown", |found| found.0);
        let settings =
            ["cleanup.policy", "retention.ms", "retention.bytes"].map(|key| format!("{key}={}", value(key)));
        finding.evidence(format!("{id} holds {} ({})", ui::size(folder.size), settings.join(", ")));
        // Trimming a compacted topic would delete the current value of some keys.
        if value("cleanup.policy") == "delete" && !id.is_internal() && folder.segments.len() > 1 {
            candidate = candidate.or(Some(folder));
        }
    }
    match candidate {
        Some(folder) => finding.command(
            "lower the topic's retention, or preview the offline deletion of its older half",
            survey.with_sources(format!(
                "kseg trim {} --max-size {}B",
                quote(folder.path()),
                folder.size / 2
            )),
        ),
        None => finding.action(
            "add space, or lower retention.ms or retention.bytes; `kseg trim` deletes old segments offline",
        ),
    };
}

pub(super) fn limits(survey: &Survey<'_>, report: &mut Report) {
    let process = survey.process.as_ref();
    // Only Kafka keeps every segment open.
    let counted = survey.folders.iter().filter(|_| survey.is_broker);
    let segments = counted.map(|folder| folder.segments.len() as u64).sum();
    if let Some(process) = process.filter(|process| process.descriptors.and(process.mappings).is_none()) {
        let text =
            "descriptor and mapping use is estimated from the segment count; run as the user of process";
        report.note("process-unreadable", format!("{text} {} to measure it", process.pid));
    }
    let (limit, source) = match process.and_then(|process| Some((process.descriptor_limit?, process.pid))) {
        Some((limit, pid)) => (Some(limit), format!("the limit is that of process {pid}")),
        // The JVM raises its soft limit to the hard limit.
        None => (
            getrlimit(Resource::Nofile).maximum,
            "this is the current shell's hard limit; the broker's may differ (see --pid)".to_owned(),
        ),
    };
    let open = process.and_then(|process| process.descriptors);
    let needed = open.unwrap_or(0).max(segments);
    if let Some(limit) = limit.filter(|&limit| percent(needed, limit) >= LIMIT_PERCENT) {
        let wanted = (needed * 2).max(100_000);
        let message = format!("{needed} file descriptors are needed and the limit is {limit}");
        let finding = report.add(Severity::Warning, Kind::DescriptorLimit, &survey.dir, message);
        finding.evidence(source).evidence(match open {
            Some(open) if open >= segments => format!("{open} descriptors are open"),
            _ => format!("a broker opens each of the {segments} segments, and each connection"),
        });
        finding.action(format!(
            "set LimitNOFILE={wanted} in the systemd unit, or `ulimit -n {wanted}` in the start script"
        ));
        if let Some(process) = process {
            finding.command(
                "as root, raise it without a restart",
                format!("prlimit --pid {} --nofile={wanted}", process.pid),
            );
        }
    }
    if let Some(limit) =
        fs::read_to_string("/proc/sys/vm/max_map_count").ok().and_then(|text| text.trim().parse().ok())
    {
        mappings(&survey.dir, segments, process.and_then(|process| process.mappings), limit, report);
    }
}

fn mappings(dir: &Path, segments: u64, mapped: Option<u64>, limit: u64, report: &mut Report) {
    let needed = mapped.unwrap_or(0).max(2 * segments);
    if percent(needed, limit) >= LIMIT_PERCENT {
        let message = format!("up to {needed} memory mappings are needed and vm.max_map_count is {limit}");
        report
            .add(Severity::Warning, Kind::MmapLimit, dir, message)
            .examples(mapped.iter().map(|mapped| format!("the process has {mapped} mappings")))
            .evidence("a broker maps two indexes per segment, and fails with \"Map failed\" at the limit")
            .command(
                "as root, raise the limit, and save it in /etc/sysctl.d",
                format!("sysctl -w vm.max_map_count={}", needed * 2),
            );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_reported_near_the_limit() {
        let text = |segments, mapped| {
            let mut report = Report::default();
            mappings(Path::new("d"), segments, mapped, 65_530, &mut report);
            report.text(true)
        };
        assert!(text(26_211, Some(500)).starts_with("No problems found"));
        assert!(text(26_212, None).contains("$ sysctl -w vm.max_map_count=104848\n"));
        assert!(text(10, Some(60_000)).contains("warning[mmap-limit] d: up to 60000 "));
    }
}
