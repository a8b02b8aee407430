//! `kseg ls`: lists topics, partitions or segments.

use std::sync::Arc;
use std::{fs, io};

use clap::{Args, ValueEnum};
use kseg_format::checkpoint::checkpoint_files::LOG_STARTS;
use kseg_io_backends::{Entry, Kind, StdBackend};
use kseg_log::directory::DirKind;
use kseg_log::internal::inspect::{SegmentFile, SegmentSummary, Survey};
use kseg_log::read::{ReadError, ReadWarning};

use crate::error::{Error, Result};
use crate::rows::{Cell, Rows};
use crate::source::{Scan, SelectedLog};
use crate::target::Target;
use crate::targets::{PathArgs, Targets};
use crate::{read, ui};

/// Lists topics, partitions or segments with their offsets and times.
///
/// END is the offset after the last record. SIZE counts .log files only; `kseg du` counts everything. FIRST_TS is the time
/// of the first stored batch. LAST_TS is the largest time in the newest segment with data, and MAX_TS is the largest in one
/// segment. Only the ends of files are read, so use `kseg verify` to find damage.
///
/// Exit codes: 0 success, 1 some data could not be read, 2 usage error.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kseg ls data\n  kseg ls data --by topic\n  kseg ls data/orders-0\n  kseg ls /disk1/kafka /disk2/kafka\n  kseg ls --server-properties config/server.properties"
)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    listing: ListArgs,
}

/// The arguments that `ls` and `du` share.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    paths: PathArgs,
    /// Only this topic of a data directory (repeatable)
    #[arg(long, short, value_name = "NAME")]
    pub(crate) topic: Vec<String>,
    /// Print JSON lines
    #[arg(long)]
    pub(crate) json: bool,
    /// The unit of a row [default: partition for a data directory, otherwise segment]
    #[arg(long, value_name = "UNIT")]
    by: Option<Unit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Unit {
    Topic,
    Partition,
    Segment,
}

impl ListArgs {
    pub(crate) fn resolve(&self) -> Result<(Targets, Unit)> {
        let targets = self.paths.resolve(&self.topic)?;
        let has_data_dir = targets.found.iter().any(|target| matches!(target, Target::DataDir { .. }));
        Ok((targets, self.by.unwrap_or(if has_data_dir { Unit::Partition } else { Unit::Segment })))
    }
}

#[derive(Default)]
struct Total {
    partitions: u64,
    segments: u64,
    size: u64,
}

pub(crate) fn run(args: &LsArgs) -> Result<bool> {
    let (mut targets, unit) = args.listing.resolve()?;
    let mut scan = Scan::new(ui::progress("listing", 0));
    let (mut rows, mut total) = (Rows::new(args.listing.json, &scan.bar), Total::default());
    for target in std::mem::take(&mut targets.found) {
        let Some(mut sources) = targets.check(&target, SelectedLog::all(&target))? else { continue };
        sources.retain(|source| unit != Unit::Topic || source.partition.kind == DirKind::Current);
        if sources.is_empty() {
            scan.note(format_args!("{}: no partitions", target.path().display()));
        }
        list(targets.label(&target).as_deref(), &sources, unit, &mut total, &mut scan, &mut rows)?;
        scan.check_losses(&target, &args.listing.topic)?;
    }
    if targets.several {
        let cells = [
            ("partitions", Cell::Count(total.partitions)),
            ("segments", Cell::Count(total.segments)),
            ("size", Cell::Size(total.size)),
        ];
        rows.push("total", &cells)?;
    }
    targets.finish(rows, scan)
}

/// Lists the logs of one directory and adds them to `total`.
fn list(
    dir: Option<&str>,
    sources: &[SelectedLog],
    unit: Unit,
    total: &mut Total,
    scan: &mut Scan,
    rows: &mut Rows,
) -> Result<()> {
    let Some(first) = sources.first() else { return Ok(()) };
    scan.bar.inc_length(sources.len() as u64);
    scan.check(first.checkpoint(LOG_STARTS))?;
    for topic in sources.chunk_by(|a, b| a.partition.topic() == b.partition.topic()) {
        let (mut topic_segments, mut topic_size, mut earliest, mut latest) = (0, 0, None, None);
        for source in topic {
            scan.bar.inc(1);
            let Some(survey) = scan.check(survey(source))? else { continue };
            for loss in &survey.losses {
                scan.check(Err::<(), _>(ReadError::Log(loss.clone().into())))?;
            }
            let offloaded = read::offloaded(source.path(), survey.start);
            if let Some(warning) = &offloaded {
                scan.note(format_args!("{}: warning: {warning}", source.path().display()));
            }
            let start = match offloaded {
                Some(ReadWarning::Offloaded { offsets, .. }) => offsets.start,
                _ => survey.start,
            };
            let segments = survey.segments();
            let size = segments.iter().map(|segment| segment.size).sum();
            total.partitions += 1;
            total.segments += segments.len() as u64;
            total.size += size;
            if unit == Unit::Segment {
                list_segments(dir, source, &survey, scan, rows)?;
                continue;
            }
            let active = summary(&survey, segments.last(), scan)?;
            let sealed = || segments.iter().filter(|segment| segment.size > 0 && segment.next_base.is_some());
            let oldest = match sealed().next() {
                None => active,
                first => summary(&survey, first, scan)?,
            };
            let first_ts = oldest.and_then(|oldest| oldest.first_timestamp);
            let last_ts = match active.and_then(|active| active.max_timestamp) {
                None => summary(&survey, sealed().next_back(), scan)?.and_then(|s| s.max_timestamp),
                known => known,
            };
            topic_segments += segments.len() as u64;
            topic_size += size;
            earliest = earliest.into_iter().chain(first_ts).min();
            latest = last_ts.max(latest);
            if unit == Unit::Partition {
                let cells = [
                    ("partition", Cell::Text(&source.partition.name)),
                    ("segments", Cell::Count(segments.len() as u64)),
                    ("start", Cell::Offset(Some(start))),
                    ("end", Cell::Offset(active.map(|active| active.end.max(survey.start)))),
                    ("size", Cell::Size(size)),
                    ("first_ts", Cell::Time(first_ts)),
                    ("last_ts", Cell::Time(last_ts)),
                ];
                rows.push_in(dir, "partition", &cells)?;
            }
        }
        if unit == Unit::Topic {
            let cells = [
                ("topic", Cell::Text(topic[0].partition.topic())),
                ("partitions", Cell::Count(topic.len() as u64)),
                ("segments", Cell::Count(topic_segments)),
                ("size", Cell::Size(topic_size)),
                ("first_ts", Cell::Time(earliest)),
                ("last_ts", Cell::Time(latest)),
            ];
            rows.push_in(dir, "topic", &cells)?;
        }
    }
    Ok(())
}

fn list_segments(
    dir: Option<&str>,
    source: &SelectedLog,
    survey: &Survey,
    scan: &mut Scan,
    rows: &mut Rows,
) -> Result<()> {
    for segment in survey.segments() {
        let summary = summary(survey, Some(segment), scan)?;
        let cells = [
            ("partition", Cell::Text(&source.partition.name)),
            ("file", Cell::File(&segment.path)),
            ("base", Cell::Offset(Some(segment.base))),
            ("end", Cell::Offset(summary.map(|summary| summary.end))),
            ("size", Cell::Size(segment.size)),
            ("first_ts", Cell::Time(summary.and_then(|summary| summary.first_timestamp))),
            ("max_ts", Cell::Time(summary.and_then(|summary| summary.max_timestamp))),
        ];
        rows.push_in(dir, "segment", &cells)?;
    }
    Ok(())
}

/// Returns `None` for a segment that is unreadable, or that a writer has replaced since the listing.
fn summary(
    survey: &Survey,
    segment: Option<&SegmentFile>,
    scan: &mut Scan,
) -> Result<Option<SegmentSummary>> {
    match segment.map(|segment| survey.summary(segment)) {
        None | Some(Err(ReadError::Changed { .. })) => Ok(None),
        Some(summary) => scan.check(summary),
    }
}

fn survey(source: &SelectedLog) -> Result<Survey> {
    let (path, backend) = (source.path(), Arc::new(StdBackend::new()));
    if source.file.is_some() {
        return Ok(Survey::of_file(path, backend)?);
    }
    let list = || {
        let mut files = Vec::new();
        for entry in if_present(fs::read_dir(path))?.into_iter().flatten() {
            let entry = entry?;
            // Skipping indexes and snapshots saves most of the system calls.
            if let Ok(name) = entry.file_name().into_string()
                && !name.ends_with("index")
                && !name.ends_with(".snapshot")
            {
                let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
                let metadata = if_present(if is_link { entry.path().metadata() } else { entry.metadata() })?;
                files.extend(
                    metadata
                        .filter(fs::Metadata::is_file)
                        .map(|metadata| Entry::new(name, Kind::File, metadata.len())),
                );
            }
        }
        Ok(files)
    };
    let attempt = || -> Result<_> {
        Ok(Survey::new(path, backend.clone(), list().map_err(|error| Error::io(path, "list", error))?))
    };
    let survey = match attempt()? {
        // The cleaner finished a swap after the listing.
        Err(ReadError::Changed { .. }) => attempt()?,
        survey => survey,
    };

    let has_segments = survey.as_ref().is_ok_and(|survey| !survey.segments().is_empty());
    if !has_segments && let Err(loss @ ReadError::Log(kseg_log::Error::Lost { .. })) = source.open() {
        return Err(loss.into());
    }
    Ok(survey?)
}

/// Maps the error for a file that no longer exists to `None`.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
