//! `kseg archive`: uploads, lists, checks, restores and trims a copy in object storage.

mod push;
mod remove;
mod restore;

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{ArgMatches, Args, Subcommand};
use indicatif::ProgressBar;
use kseg_archive::{Archive, ArchivedTopic, Contents, Gap, Progress};
use kseg_format::{Offset, Timestamp};
use serde_json::json;

use crate::error::{Error, Result};
use crate::json::write_line;
use crate::rows::{Cell, Rows};
use crate::stderr::errln;
use crate::ui::{self, Tone};

const HELP: &str = "\
URL is s3://BUCKET/PREFIX or file:///ABSOLUTE/PATH. S3 is configured by AWS_ACCESS_KEY_ID,
AWS_SECRET_ACCESS_KEY, AWS_REGION and, for other servers than Amazon's, AWS_ENDPOINT_URL.

Examples:
  kseg archive push data s3://backups/app --follow
  kseg archive ls s3://backups/app
  kseg archive verify s3://backups/app
  kseg archive restore s3://backups/app restored --topic events --as-of 2026-01-01T00:00:00Z
  kseg cat s3://backups/app/events-0";

/// Uploads, lists, verifies and restores an archive in object storage
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct ArchiveArgs {
    #[command(subcommand)]
    command: Command,
    /// Print JSON lines
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    Push(push::PushArgs),
    /// Lists the archived partitions, consumer positions, gaps and restore points
    Ls(UrlArg),
    /// Downloads every object and compares its size and checksum with the manifest
    #[command(
        after_help = "Exits with 0 if every object is intact and no records are lost, and with 1 otherwise."
    )]
    Verify(UrlArg),
    Restore(restore::RestoreArgs),
    Remove(remove::RemoveArgs),
    Expire(remove::ExpireArgs),
}

#[derive(Debug, Args)]
struct UrlArg {
    /// The archive: s3://BUCKET/PREFIX or file:///ABSOLUTE/PATH
    url: String,
}

pub(crate) fn run(args: &ArchiveArgs) -> Result<bool> {
    match &args.command {
        Command::Push(push) => push::run(push, args.json),
        Command::Ls(archive) => list(&open(&archive.url)?, args.json),
        Command::Verify(archive) => verify(&open(&archive.url)?, args.json),
        Command::Restore(options) => restore::run(options, args.json),
        Command::Remove(options) => remove::remove(options, args.json),
        Command::Expire(options) => remove::expire(options, args.json),
    }
}

/// Opens an archive without any request.
pub(crate) fn open(url: &str) -> Result<Archive> {
    let report = |error: &kseg_archive::Error| errln!("kseg: {error}; retrying");
    Archive::open(url).map(|archive| archive.on_retry(report)).map_err(|error| match error {
        kseg_archive::Error::InvalidInput(message) => Error::Usage(message),
        error => error.into(),
    })
}

/// Returns `path` as text if it is the URL of an archive, and not the name of an existing file.
pub(crate) fn as_url(path: &Path) -> Option<&str> {
    path.to_str().filter(|text| (text.starts_with("s3://") || text.starts_with("file://")) && !path.exists())
}

/// Fails if a command got a URL in place of a path, which it might otherwise create as a local directory.
pub(crate) fn refuse_urls(matches: &ArgMatches) -> Result<()> {
    let Some((name, args)) = matches.subcommand() else { return Ok(()) };
    let instead = match name {
        "cat" | "compat" | "forward" => return Ok(()),
        "ls" | "du" | "stats" | "groups" => "use `kseg archive ls URL`",
        "verify" | "doctor" => "use `kseg archive verify URL`",
        "find" | "dump" => "use `kseg cat URL/TOPIC-PARTITION`",
        "backup" | "append" => "use `kseg archive push DATA URL` to upload a local directory",
        "push" => "the order is `kseg archive push DATA URL`",
        "restore" => "the order is `kseg archive restore URL DIR`",
        _ => "use `kseg archive restore URL DIR` to get a local copy",
    };
    let mut paths = args.ids().filter_map(|id| args.try_get_many::<PathBuf>(id.as_str()).ok()?).flatten();
    if paths.any(|path| as_url(path).is_some()) {
        // The URL is left out, because it may hold a secret.
        return Err(Error::Usage(format!("expected a local path, found a URL; {instead}")));
    }
    refuse_urls(args)
}

fn advance(bar: &ProgressBar) -> impl FnMut(Progress) {
    |progress| {
        bar.set_length(progress.total_bytes);
        bar.set_position(progress.bytes);
    }
}

fn offset(offset: u64) -> Cell<'static> {
    Cell::Offset(offset.try_into().ok().map(Offset::new))
}

fn timestamp(time: SystemTime) -> Timestamp {
    let age = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::new(age.as_millis().try_into().unwrap_or(i64::MAX))
}

fn warn(warnings: &[String]) {
    warnings.iter().for_each(|warning| errln!("kseg: warning: {warning}"));
}

fn print_gaps(gaps: &[Gap], json: bool) -> Result<()> {
    let mut rows = Rows::new(json, &ProgressBar::hidden());
    for gap in gaps.iter().filter(|_| json) {
        let message = gap.to_string();
        let cells = [
            ("topic", Cell::Text(&gap.topic)),
            ("id", Cell::Text(&gap.topic_id)),
            ("partition", Cell::Count(gap.partition.into())),
            ("start", offset(gap.offsets.start)),
            ("end", offset(gap.offsets.end)),
            ("message", Cell::Text(&message)),
        ];
        rows.push("gap", &cells)?;
    }
    gaps.iter().for_each(|gap| errln!("kseg: warning: {gap}"));
    rows.flush()
}

fn print_restore_points(contents: &Contents, json: bool) -> Result<()> {
    let mut rows = Rows::new(json, &ProgressBar::hidden());
    for point in &contents.restore_points {
        let cells = [
            ("as_of", Cell::Time(Some(timestamp(point.time)))),
            ("replaced", Cell::Time(Some(timestamp(point.replaced)))),
            ("size", Cell::Size(point.bytes)),
            ("all_topics", Cell::Flag(point.is_whole)),
            ("complete", Cell::Flag(point.is_complete)),
        ];
        rows.push("restore_point", &cells)?;
    }
    rows.flush()
}

/// Prints the partitions of `topics`, and then their consumer positions.
fn print_topics(topics: &[ArchivedTopic], json: bool) -> Result<()> {
    let mut rows = Rows::new(json, &ProgressBar::hidden());
    let partitions = || topics.iter().flat_map(|topic| topic.partitions.iter().map(move |one| (topic, one)));
    for (topic, partition) in partitions() {
        let cells = [
            ("topic", Cell::Text(&topic.name)),
            ("id", Cell::Text(&topic.id)),
            ("partition", Cell::Count(partition.index.into())),
            ("start", offset(partition.start_offset)),
            ("end", offset(partition.end_offset)),
            ("segments", Cell::Count(partition.segments as u64)),
            ("size", Cell::Size(partition.bytes)),
            ("in_source", Cell::Flag(topic.in_source)),
        ];
        rows.push("partition", &cells)?;
    }
    for (topic, partition) in partitions() {
        for (consumer, &position) in &partition.positions {
            let cells = [
                ("topic", Cell::Text(&topic.name)),
                ("id", Cell::Text(&topic.id)),
                ("partition", Cell::Count(partition.index.into())),
                ("consumer", Cell::Text(consumer)),
                ("position", offset(position)),
            ];
            rows.push("position", &cells)?;
        }
    }
    rows.flush()
}

fn list(archive: &Archive, json: bool) -> Result<bool> {
    let contents = archive.contents()?;
    print_topics(&contents.topics, json)?;
    print_gaps(&contents.gaps, json)?;
    warn(&contents.warnings);
    let grace_ms = contents.grace_period.as_millis().try_into().unwrap_or(i64::MAX);
    let grace = crate::time::format_age(grace_ms);
    let partitions = contents.topics.iter().flat_map(|topic| &topic.partitions);
    let cells = [
        ("source", Cell::Text(if contents.is_broker { "broker" } else { "store" })),
        ("topics", Cell::Count(contents.topics.len() as u64)),
        ("size", Cell::Size(partitions.fold(0, |sum, partition| partition.bytes.saturating_add(sum)))),
        ("last_upload", Cell::Time(Some(timestamp(contents.updated)))),
        ("restore_points", Cell::Count(contents.restore_points.len() as u64)),
        ("history_size", Cell::Size(contents.history_bytes)),
        ("history_limit", Cell::Size(contents.history_limit)),
        if json {
            ("grace_period_ms", Cell::Count(grace_ms.unsigned_abs()))
        } else {
            ("grace_period", Cell::Text(&grace))
        },
    ];
    if !json && !contents.topics.is_empty() {
        ui::print("\n")?;
    }
    let mut rows = Rows::new(json, &ProgressBar::hidden());
    rows.push("summary", &cells)?;
    rows.flush()?;
    if !json && !contents.restore_points.is_empty() {
        ui::print("\n")?;
    }
    print_restore_points(&contents, json).map(|()| true)
}

fn verify(archive: &Archive, json: bool) -> Result<bool> {
    let report = archive.verify(advance(&ui::progress_bytes("verifying", 0)))?;
    let (objects, errors, mut out) = (report.objects as u64, report.problems.len() as u64, Vec::new());
    warn(&report.warnings);
    for problem in &report.problems {
        let (name, object, message) = match problem {
            kseg_archive::Error::Missing { object, effect, .. } => {
                ("missing", &**object, &format!("the object does not exist{effect}"))
            }
            kseg_archive::Error::Damaged { object, cause, .. } => {
                let is_gap = report.gaps.iter().any(|gap| gap.to_string() == *cause);
                (if is_gap { "gap" } else { "damaged" }, &**object, cause)
            }
            other => return Err(other.clone().into()),
        };
        if json {
            write_line(&mut out, "finding", json!({"name": name, "object": object, "message": message}));
        } else {
            let (name, object, message) =
                (ui::paint(Tone::Bad, name), ui::escape(object), ui::escape(message));
            out.extend(format!("{name}: {object}\n  {message}\n").bytes());
        }
    }
    if errors > 0 && !json {
        out.extend(
            b"If the source still has these records, `kseg archive push --repair` uploads them again.\n",
        );
    }
    if json {
        let fields = json!({
            "healthy": errors == 0,
            "errors": errors,
            "objects": objects,
            "bytes": report.bytes,
        });
        write_line(&mut out, "summary", fields);
    } else {
        let verdict =
            if errors == 0 { ui::paint(Tone::Good, "healthy") } else { ui::paint(Tone::Bad, "damaged") };
        let (errors, objects) = (ui::count(errors, "error"), ui::count(objects, "object"));
        out.extend(format!("{verdict}: {errors} ({objects}, {})\n", ui::size(report.bytes)).bytes());
    }
    ui::print_verdict(out).map(|()| errors == 0)
}
