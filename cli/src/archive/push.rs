//! `kseg archive push`: uploads a directory once or repeatedly.
//!
//! `--force` moves the records that it discards to the archive's history, but erases a topic that is past its own `retention.ms`.
//! `--follow` prints a persistent warning or error once, and ends early only if the archive refuses it as a writer. For a running
//! broker, the final upload warns if it left out records above the checkpointed high watermark.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_archive::{Archive, Error as ArchiveError, PushReport, Pusher};
use kseg_format::checkpoint::checkpoint_files::HIGH_WATERMARKS;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::internal::units::parse_duration;
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::CLUSTER_METADATA_TOPIC;
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_store::internal::Directory;
use serde_json::json;

use super::UrlArg;
use crate::error::{Error, Result};
use crate::json::write_line;
use crate::limit::parse_limit;
use crate::signal::StopSignal;
use crate::stderr::errln;
use crate::target::Target;
use crate::ui;

const HELP: &str = "\
DATA is only read, and its store or broker may be running. Of a running broker, only the records
below the checkpointed high watermark are uploaded. Repeating the command uploads only what changed.
If it is interrupted, the archive still holds the previous upload. SIGINT and SIGTERM first abort
the open multipart uploads.

If DATA is damaged or a partition keeps failing, the other records are uploaded, the missing ones
are named, and the exit code is 1.

With --follow, an unreachable archive is retried. SIGINT or SIGTERM starts a last upload, and the
exit code is 0 if that succeeds. Repeating the signal exits immediately.

Examples:
  kseg archive push data file:///mnt/backups/app
  kseg archive push /var/lib/kafka/data s3://backups/broker-1 --follow --interval 10s";

/// The longest wait before a failed request is repeated.
const RETRY: Duration = Duration::from_secs(5);
/// The interval between signal checks.
const CHECK: Duration = Duration::from_millis(50);

/// Uploads a store or a broker's directory
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(super) struct PushArgs {
    /// A store's directory, or one of a broker's log.dirs
    data: PathBuf,
    #[command(flatten)]
    archive: UrlArg,
    /// Keep uploading until SIGINT or SIGTERM
    #[arg(short, long)]
    follow: bool,
    /// The time between uploads, such as 500ms, 10s or 5m
    #[arg(long, value_name = "DURATION", default_value = "60s", requires = "follow", value_parser = parse_interval)]
    interval: Duration,
    /// Keep earlier states for this long, such as 30d or 0. The archive stores the value [default for a new archive: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    grace_period: Option<Duration>,
    /// Limit the bytes that only earlier states need, such as 50GiB. The archive stores the value [default: auto, the size of the largest state plus 32 MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_history_limit)]
    history_limit: Option<HistoryLimit>,
    /// Discard the archived topics and records that the directory has deleted, trimmed or replaced. Offloaded records stay, and so do those of a file that is lost or damaged after the first segment
    #[arg(long)]
    force: bool,
    /// First verify the whole archive, and upload damaged objects again
    #[arg(long)]
    repair: bool,
    /// Repeat a failed request for this long, once the server has replied
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    retry_for: Duration,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).map_err(|error| error.to_string())?;
    if interval < Duration::from_millis(10) {
        return Err("the interval must be at least 10ms".to_owned());
    }
    Ok(interval)
}

/// A number of bytes, or `None` for the default.
#[derive(Clone, Copy, Debug)]
struct HistoryLimit(Option<u64>);

fn parse_history_limit(text: &str) -> Result<HistoryLimit, String> {
    if text == "auto" {
        return Ok(HistoryLimit(None));
    }
    parse_limit(text).map(|bytes| HistoryLimit(Some(bytes)))
}

pub(super) fn run(args: &PushArgs, json: bool) -> Result<bool> {
    let archive = args.grace_period.into_iter().fold(super::open(&args.archive.url)?, Archive::grace_period);
    let archive = args.history_limit.map(|limit| limit.0).into_iter().fold(archive, Archive::history_limit);
    if !matches!(Target::resolve(&args.data)?, Target::DataDir { .. }) {
        return Err(Error::invalid(&args.data, "not a store's or a broker's directory"));
    }
    let archive = archive.upload_interval(args.interval);
    let mut pusher = archive.pusher(&args.data)?.force(args.force).retry_for(args.retry_for);
    if args.repair {
        pusher.repair(&archive.verify(super::advance(&ui::progress_bytes("verifying", 0)))?);
    }
    let mut uploads = Uploads { archive, pusher, json, warned: BTreeSet::new() };
    let stop = StopSignal::listen().map_err(|error| Error::io(&args.data, "listen for signals", error))?;
    if args.follow {
        uploads.follow(args, &stop)?;
    }
    // The upload reports an unreadable directory.
    let uncommitted = uncommitted(&args.data).unwrap_or_default();
    let report = if args.follow { uploads.push()? } else { uploads.push_until_signal(&stop)? };
    uploads.print(&report)?;
    uploads.note_left_out(uncommitted).map(|()| !report.has_errors)
}

struct Uploads {
    archive: Archive,
    pusher: Pusher,
    json: bool,
    /// The warnings of the previous upload, without their numbers.
    warned: BTreeSet<String>,
}

impl Uploads {
    /// Uploads once, and prints the warnings that the previous upload did not have.
    fn push(&mut self) -> Result<PushReport, ArchiveError> {
        let report = self.pusher.push_intact(super::advance(&ui::progress_bytes("uploading", 0)))?;
        for warning in report.warnings.iter().filter(|warning| !self.warned.contains(&subject(warning))) {
            errln!("kseg: warning: {warning}");
        }
        self.warned = report.warnings.iter().map(|warning| subject(warning)).collect();
        Ok(report)
    }

    /// Uploads once. A signal aborts the open multipart uploads, and then ends the process as it does by default.
    fn push_until_signal(&mut self, stop: &StopSignal) -> Result<PushReport, ArchiveError> {
        let result = stop.run_cancellable(self.pusher.cancel(), || self.push());
        if let Some(signal) = stop.received() {
            // It fails only for an unknown signal.
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
        result
    }

    /// Uploads repeatedly until a signal arrives.
    fn follow(&mut self, args: &PushArgs, stop: &StopSignal) -> Result<()> {
        let (mut failure, mut is_first) = (None, true);
        let hurry = self.pusher.hurry();
        while stop.received().is_none() {
            let (started, mut pause) = (Instant::now(), args.interval);
            match stop.run_cancellable(&hurry, || self.push()) {
                Ok(report) => {
                    if failure.take().is_some() {
                        errln!("kseg: uploads have resumed");
                    }
                    if std::mem::take(&mut is_first)
                        || report.uploaded_bytes > 0
                        || report.removed_objects > 0
                    {
                        self.print(&report)?;
                    }
                }
                // An unreadable file may become readable again.
                Err(error @ (ArchiveError::Request { .. } | ArchiveError::Local(_))) => {
                    let cause = if let ArchiveError::Local(error) = &error {
                        subject(&error.to_string())
                    } else {
                        // Each failed request of one outage has another message.
                        pause = pause.min(RETRY);
                        String::new()
                    };
                    if failure.as_ref() != Some(&cause) {
                        errln!("kseg: {}; retrying", Error::from(error));
                    }
                    failure = Some(cause);
                }
                Err(error) => return Err(error.into()),
            }
            while stop.received().is_none() && started.elapsed() < pause {
                std::thread::sleep(pause.saturating_sub(started.elapsed()).min(CHECK));
            }
        }
        hurry();
        Ok(())
    }

    fn print(&self, report: &PushReport) -> Result<()> {
        let (segments, removed) = (report.uploaded_segments as u64, report.removed_objects as u64);
        let mut out = Vec::new();
        if self.json {
            let fields = json!({
                "uploaded_segments": segments,
                "uploaded_bytes": report.uploaded_bytes,
                "removed_objects": removed,
                "warnings": report.warnings.len(),
                "has_errors": report.has_errors,
            });
            write_line(&mut out, "push", fields);
        } else {
            out = format!(
                "uploaded {} ({}) to {}; removed {}\n",
                ui::count(segments, "segment"),
                ui::size(report.uploaded_bytes),
                self.archive.url(),
                ui::count(removed, "old object"),
            )
            .into_bytes();
        }
        ui::print_verdict(out)
    }

    /// Warns about the partitions that are not archived up to the given offsets.
    fn note_left_out(&self, mut ends: Vec<(TopicPartition, Offset)>) -> Result<()> {
        if !ends.is_empty() {
            let topics = self.archive.contents()?.topics;
            ends.retain(|(id, end)| {
                let topic = topics.iter().find(|topic| topic.in_source && topic.name == id.topic);
                !topic.into_iter().flat_map(|topic| &topic.partitions).any(|archived| {
                    archived.index == id.partition.unsigned_abs()
                        && archived.end_offset >= end.get().unsigned_abs()
                })
            });
        }
        if let Some((first, _)) = ends.first() {
            let others = (ends.len() > 1)
                .then(|| format!(" and {}", ui::count(ends.len() as u64 - 1, "other partition")));
            errln!(
                "kseg: warning: the records above the checkpointed high watermark were left out of {}{}; a running \
                 broker writes that checkpoint every five seconds, so push again or use --follow",
                first,
                others.unwrap_or_default()
            );
        }
        Ok(())
    }
}

/// Returns a message without the offsets and counts in it, which change while its cause lasts.
fn subject(message: &str) -> String {
    let ends = [": the request failed", " was not uploaded: "];
    let message = ends.into_iter().fold(message, |message, end| message.split(end).next().unwrap_or(message));
    message.split(' ').filter(|word| word.contains(char::is_alphabetic)).collect()
}

/// Returns the end offsets of a running broker's partitions that have records above the checkpointed high watermark.
fn uncommitted(dir: &Path) -> Option<Vec<(TopicPartition, Offset)>> {
    let backend = Arc::new(StdBackend::new());
    let is_broker = ConfigResolver::read(&*backend, dir, &ConfigSources::default()).ok()?.is_broker_dir();
    if !is_broker || !backend.names().is_locked(&dir.join(".lock")) {
        return None;
    }
    let committed = OffsetCheckpoint::new(dir.join(HIGH_WATERMARKS)).read(backend.names()).ok()?;
    let directory = Directory::new(backend, dir);
    let partitions = directory.topics().ok()?.partitions.into_keys();
    let ends = partitions.filter(|id| id.topic != CLUSTER_METADATA_TOPIC).filter_map(|id| {
        let committed = committed.get(&id).copied().unwrap_or_default();
        let end = directory.end(&id, committed).ok()?;
        (end > committed).then_some((id, end))
    });
    Some(ends.collect())
}
