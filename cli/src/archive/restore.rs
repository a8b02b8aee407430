//! `kseg archive restore`: rebuilds a directory.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kseg_archive::Restore;
use kseg_io_backends::internal::units::parse_duration;
use serde_json::json;

use super::UrlArg;
use crate::error::{Error, Result, describe_holder};
use crate::json::write_line;
use crate::stderr::errln;
use crate::time::{self, TimeArg};
use crate::ui;

const HELP: &str = "\
An interrupted restore does not open. Repeat the command to continue it. An existing store
stays usable, and gets each topic whole or not at all.

Exits with 0 if nothing is known to be lost, and with 1 otherwise. The lost offsets are printed.
Records that are newer than the restored state are not lost, and cause at most a warning.

Examples:
  kseg archive restore s3://backups/app restored
  kseg archive restore s3://backups/app restored --as-of 2026-01-01T09:30:00Z
  kseg archive restore s3://backups/app restored --partial
  kseg archive restore s3://backups/app existing-store --topic users";

/// Rebuilds a store or a broker's directory from an archive
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    archive: UrlArg,
    /// A new or empty directory, or an interrupted restore. With --topic, also a closed store that lacks the topic
    dir: PathBuf,
    /// Restore only this topic (repeatable). A name selects the newest topic of that name, and an id any topic
    #[arg(long, value_name = "NAME|ID")]
    topic: Vec<String>,
    /// Restore the last state that was uploaded by this time, with what was deleted since. The default zone is UTC
    #[arg(long, value_name = "TIME", value_parser = time::parse_checked)]
    as_of: Option<TimeArg>,
    /// End each partition before its first record that is newer than this time
    #[arg(long, value_name = "TIME", value_parser = time::parse_checked)]
    until: Option<TimeArg>,
    /// Leave the older segments of topics with local retention in the archive
    #[arg(long, conflicts_with_all = ["until", "as_of"])]
    keep_offloaded: bool,
    /// Restore the rest if objects or the newest manifest are lost, or records before --until are gone
    #[arg(long)]
    partial: bool,
    /// Repeat a failed request for this long
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    retry_for: Duration,
}

/// Converts the value of `option`. A time in the wrong unit would restore nothing, or everything.
fn checked(option: &str, arg: &TimeArg) -> Result<SystemTime> {
    let ms = arg.time.get();
    let time = u64::try_from(ms).ok().and_then(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms)));
    let problem = match (time, &arg.doubt) {
        (_, Some(doubt)) => doubt.clone(),
        (None, _) => "must not be before 1970".to_owned(),
        _ if arg.lacks_unit && ms < time::PLAUSIBLE_MS => {
            format!("{ms} is read as milliseconds ({}); write a date, such as 2024-01-01", time::format(ms))
        }
        (Some(time), None) => {
            if let Some(warning) = arg.future_warning(super::timestamp(SystemTime::now()).get()) {
                errln!("kseg: warning: {option} {warning}");
            }
            return Ok(time);
        }
    };
    Err(Error::Usage(format!("{option} {problem}")))
}

pub(super) fn run(args: &RestoreArgs, json: bool) -> Result<bool> {
    let options = super::open(&args.archive.url)?.restorer().keep_offloaded(args.keep_offloaded);
    let mut options =
        args.topic.iter().fold(options.partial(args.partial).retry_for(args.retry_for), Restore::topic);
    if let Some(as_of) = &args.as_of {
        options = options.as_of(checked("--as-of", as_of)?);
    }
    if let Some(until) = &args.until {
        options = options.until(checked("--until", until)?);
        errln!("kseg: restoring the records up to {}", time::format(until.time.get()));
    }
    let restored = options.run(&args.dir, super::advance(&ui::progress_bytes("restoring", 0)));
    if matches!(restored, Err(kseg_archive::Error::InvalidInput(_)))
        && let Some(holder) = describe_holder(&args.dir.join(".lock"))
    {
        errln!("kseg: {} is locked by {holder}", ui::path(&args.dir));
    }

    let report = restored?;
    super::print_topics(&report.topics, json)?;
    super::print_gaps(&report.gaps, json)?;
    super::warn(&report.warnings);
    let (topics, uploaded, mut out) =
        (report.topics.len() as u64, super::timestamp(report.uploaded).get(), Vec::new());
    if json {
        let fields = json!({
            "topics": topics,
            "bytes": report.bytes,
            "until": args.until.as_ref().map(|until| until.time.get()),
            "as_of": uploaded,
            "complete": report.is_complete,
        });
        write_line(&mut out, "restore", fields);
    } else {
        let (topics, dir, size) = (ui::count(topics, "topic"), ui::path(&args.dir), ui::size(report.bytes));
        let loss = if report.is_complete { "" } else { "; records are lost" };
        out =
            format!("restored {topics} to {dir} as of {}; downloaded {size}{loss}\n", time::format(uploaded))
                .into_bytes();
    }
    if report.gaps.iter().any(|gap| !gap.is_left_out) && !args.partial {
        errln!(
            "kseg: readers stop at a gap; `kseg repair {} --write` accepts the loss",
            ui::shell_word(&args.dir)
        );
    }
    ui::print_verdict(out).map(|()| report.is_complete)
}
