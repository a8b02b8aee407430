//! `kseg backup`: creates or updates a consistent copy of a store.
//!
//! The source is not changed, but the segments that are copied are synced, and the checksum of each copied batch is checked.
//! A broker's directory is refused. The target counts as a backup of this store if one of these holds:
//!
//! - The two share a topic id or `kseg-store-id`.
//! - The backup was made from the same directory, and the store has since deleted every topic in it.
//! - The store has no id, because only tools have written it, and the two share a batch in each topic.
//!
//! If a backup is interrupted after it has replaced the previous one, `Store::open` or the next backup completes it. Until then, other
//! commands report an unfinished backup.

use std::path::PathBuf;

use kseg_store::Store;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use crate::error::{Error, Result, describe_holder};
use crate::json::write_line;
use crate::stderr::errln;
use crate::target::Target;
use crate::{read, ui};

const HELP: &str = "\
The store may be closed, crashed or open in another process, and is not changed. The backup holds
everything that was acknowledged before the command started, and no partial transaction.

Repeating the command copies only what changed. If it is interrupted, the previous backup stays
usable. To restore, copy TARGET or open it as a store.

Examples:
  kseg backup /var/lib/app/store /mnt/backups/store
  kseg verify /mnt/backups/store";

/// Creates or updates a consistent copy of a store
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct BackupArgs {
    /// The store's directory
    source: PathBuf,
    /// A new or empty directory, or an earlier backup of this store
    target: PathBuf,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &BackupArgs) -> Result<bool> {
    let Target::DataDir { partitions, .. } = Target::resolve(&args.source)? else {
        return Err(Error::invalid(&args.source, "not a store's directory"));
    };
    raise_descriptor_limit();
    let bar = ui::progress_bytes("copying", 0);
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let report = Store::open_read_only(&args.source).and_then(|store| store.backup(&args.target, progress));
    drop(bar);
    let report = report.map_err(|error| match error {
        kseg_store::Error::Locked { path } => {
            let mut message = "the target is open, or another backup is writing to it".to_owned();
            message.extend(describe_holder(&path).map(|holder| format!("; it is locked by {holder}")));
            Error::invalid(&args.target, message)
        }
        error => Error::Store(error),
    })?;
    for warning in &report.warnings {
        errln!("kseg: warning: {warning}");
    }
    for topic in &report.removed_topics {
        errln!(
            "kseg: warning: removed the topic {topic:?} from the backup, because the store no longer has it"
        );
    }
    for partition in
        partitions.iter().filter(|partition| read::is_offloaded(&args.target.join(&partition.name)))
    {
        let name = ui::escape(&partition.name);
        errln!(
            "kseg: warning: {name}: the backup lacks the older records that are only in the store's archive"
        );
    }
    let (topics, partitions, mut out) = (report.topics as u64, report.partitions as u64, Vec::new());
    if args.json {
        let fields = json!({
            "topics": topics,
            "partitions": partitions,
            "total_bytes": report.total_bytes,
            "copied_bytes": report.copied_bytes,
        });
        write_line(&mut out, "backup", fields);
    } else {
        out = format!(
            "backed up {} ({}, {}) to {}; copied {}\n",
            ui::count(topics, "topic"),
            ui::count(partitions, "partition"),
            ui::size(report.total_bytes),
            ui::path(&args.target),
            ui::size(report.copied_bytes),
        )
        .into_bytes();
    }
    ui::print(out).map(|()| true)
}

/// Lets the backup keep more segments of a busy writer open. Under cron, the soft limit is usually 1,024.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    // The backup adapts to a lower limit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}
