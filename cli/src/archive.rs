//! `kseg archive`: uploads, lists, checks and restores a copy in object storage.

mod push;

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::{ArgMatches, Args, Subcommand};
use indicatif::ProgressBar;
use kseg_archive::{Archive, ArchivedTopic, Progress};
use kseg_format::{Offset, Timestamp};

use crate::error::{Error, Result};
use crate::json::Line;
use crate::rows::{Cell, Rows};
use crate::stderr::errln;
use crate::time::{self, TimeArg};
use crate::ui::{self, Tone};

const HELP: &str = "\
URL is s3://BUCKET/PREFIX or file:///ABSOLUTE/PATH. S3 is configured by AWS_ACCESS_KEY_ID,
AWS_SECRET_ACCESS_KEY, AWS_REGION and, for other servers than Amazon's, AWS_ENDPOINT_URL.

Examples:
  kseg archive push data s3://backups/app --follow
  kseg archive ls s3://backups/app
  kseg archive verify s3://backups/app
  kseg archive restore s3://backups/app restored --topic events --until 2026-01-01T00:00:00Z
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
    /// Lists the archived partitions and consumer positions
    Ls(UrlArg),
    /// Downloads every object and compares its size and checksum with the manifest
    #[command(after_help = "Exits with 0 if every object is intact, and with 1 otherwise.")]
    Verify(UrlArg),
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
struct UrlArg {
    /// The archive: s3://BUCKET/PREFIX or file:///ABSOLUTE/PATH
    url: String,
}

/// Rebuilds a store or a broker's directory from an archive
#[derive(Debug, Args)]
struct RestoreArgs {
    #[command(flatten)]
    archive: UrlArg,
    /// A new or empty directory
    dir: PathBuf,
    /// Restore only this topic (repeatable). A name selects the newest topic of that name, and an id any topic
    #[arg(long, value_name = "NAME|ID")]
    topic: Vec<String>,
    /// End each partition before its first record that is newer than this time. The default zone is UTC
    #[arg(long, value_name = "TIME", value_parser = time::parse_checked)]
    until: Option<TimeArg>,
    /// Leave the older segments of topics with local retention in the archive
    #[arg(long, conflicts_with = "until")]
    keep_offloaded: bool,
}

pub(crate) fn run(args: &ArchiveArgs) -> Result<bool> {
    match &args.command {
        Command::Push(push) => push::run(push, args.json),
        Command::Ls(archive) => list(&open(&archive.url)?, args.json),
        Command::Verify(archive) => verify(&open(&archive.url)?, args.json),
        Command::Restore(options) => restore(options, args.json),
    }
}

/// Opens an archive without any request.
pub(crate) fn open(url: &str) -> Result<Archive> {
    Archive::open(url).map_err(|error| match error {
        kseg_archive::Error::InvalidInput(message) => Error::Usage(ui::escape(message)),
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
        "cat" | "compat" => return Ok(()),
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
    let age = contents.updated.duration_since(UNIX_EPOCH).unwrap_or_default();
    let updated = Timestamp::new(age.as_millis().try_into().unwrap_or(i64::MAX));
    let partitions = contents.topics.iter().flat_map(|topic| &topic.partitions);
    let cells = [
        ("source", Cell::Text(if contents.is_broker { "broker" } else { "store" })),
        ("topics", Cell::Count(contents.topics.len() as u64)),
        ("size", Cell::Size(partitions.fold(0, |sum, partition| partition.bytes.saturating_add(sum)))),
        ("last_upload", Cell::Time(Some(updated))),
    ];
    if !json && !contents.topics.is_empty() {
        ui::print("\n")?;
    }
    let mut rows = Rows::new(json, &ProgressBar::hidden());
    rows.push("summary", &cells)?;
    rows.flush().map(|()| true)
}

fn verify(archive: &Archive, json: bool) -> Result<bool> {
    let report = archive.verify(advance(&ui::progress_bytes("verifying", 0)))?;
    let (objects, errors, mut out) = (report.objects as u64, report.problems.len() as u64, Vec::new());
    for problem in &report.problems {
        let (name, object, message) = match problem {
            kseg_archive::Error::Missing { object, .. } => {
                ("missing", &**object, "the object does not exist")
            }
            kseg_archive::Error::Damaged { object, cause, .. } => ("damaged", &**object, &**cause),
            other => return Err(other.clone().into()),
        };
        if json {
            let mut line = Line::new(&mut out, "finding");
            line.text("name", name).text("object", object).text("message", message).end();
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
        Line::new(&mut out, "summary")
            .flag("healthy", errors == 0)
            .number("errors", errors)
            .number("objects", objects)
            .number("bytes", report.bytes)
            .end();
    } else {
        let verdict =
            if errors == 0 { ui::paint(Tone::Good, "healthy") } else { ui::paint(Tone::Bad, "damaged") };
        let (errors, objects) = (ui::count(errors, "error"), ui::count(objects, "object"));
        out.extend(format!("{verdict}: {errors} ({objects}, {})\n", ui::size(report.bytes)).bytes());
    }
    ui::print_verdict(out).map(|()| errors == 0)
}

fn restore(args: &RestoreArgs, json: bool) -> Result<bool> {
    let options = open(&args.archive.url)?.restorer().keep_offloaded(args.keep_offloaded);
    let mut options = args.topic.iter().fold(options, |options, topic| options.topic(topic));
    if let Some(TimeArg { time, doubt, .. }) = &args.until {
        // A time in the wrong unit would restore nothing, or everything.
        if let Some(doubt) = doubt {
            return Err(Error::Usage(format!("--until {doubt}")));
        }
        let age = u64::try_from(time.get()).ok().map(Duration::from_millis);
        let until = age.and_then(|age| UNIX_EPOCH.checked_add(age));
        options =
            options.until(until.ok_or_else(|| Error::Usage("--until must not be before 1970".to_owned()))?);
        errln!("kseg: restoring the records up to {}", time::format(time.get()));
    }
    let report = options.run(&args.dir, advance(&ui::progress_bytes("restoring", 0)))?;
    print_topics(&report.topics, json)?;
    let (topics, mut out) = (report.topics.len() as u64, Vec::new());
    if json {
        Line::new(&mut out, "restore")
            .number("topics", topics)
            .number("bytes", report.bytes)
            .maybe("until", args.until.as_ref().map(|until| until.time.get()))
            .end();
    } else {
        let (topics, dir) = (ui::count(topics, "topic"), ui::path(&args.dir));
        out = format!("restored {topics} to {dir}; downloaded {}\n", ui::size(report.bytes)).into_bytes();
    }
    ui::print(out).map(|()| true)
}
