//! `kseg archive remove` and `kseg archive expire`: delete a topic or the history from an archive.

use kseg_archive::ArchivedTopic;
use serde_json::json;

use super::UrlArg;
use crate::error::{Error, Result};
use crate::json::write_line;
use crate::stderr::errln;
use crate::{time, ui};

/// Removes a topic from an archive. Prints the plan unless --write is given
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The history keeps the topic for the grace period. `kseg archive expire` removes it from there."
)]
pub(super) struct RemoveArgs {
    #[command(flatten)]
    archive: UrlArg,
    /// A topic id, or a name for all topics of that name that the source no longer has
    #[arg(value_name = "NAME|ID")]
    topic: String,
    /// Also remove a topic that the source still had at the last upload. Its offloaded records become unreadable
    #[arg(long)]
    force: bool,
    /// Apply the plan
    #[arg(long)]
    write: bool,
}

/// Removes the earlier states of an archive now. Prints the plan unless --write is given
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Upload a deletion or a compaction first. The newest state and the grace period stay as they are.

Exits with 1 if the newest state keeps keys that the source no longer has, or still has the deleted topic that --topic names."
)]
pub(super) struct ExpireArgs {
    #[command(flatten)]
    archive: UrlArg,
    /// Remove only the earlier records of this topic, and keep the restore points of the others
    #[arg(long, value_name = "NAME|ID")]
    topic: Option<String>,
    /// Apply the plan
    #[arg(long)]
    write: bool,
}

/// Prints the last line: `text`, or a JSON line of the type `kind`.
fn conclude(kind: &str, (write, json): (bool, bool), bytes: u64, text: &str) -> Result<bool> {
    let mut out = Vec::new();
    if json {
        write_line(&mut out, kind, json!({"written": write, "bytes": bytes}));
    } else {
        let hint = if write { "" } else { "; nothing was changed, add --write to apply this" };
        out = format!("{text}{hint}\n").into_bytes();
    }
    ui::print(out).map(|()| true)
}

pub(super) fn remove(args: &RemoveArgs, json: bool) -> Result<bool> {
    let archive = super::open(&args.archive.url)?;
    let contents = archive.contents()?;
    let named =
        contents.topics.into_iter().filter(|topic| topic.id == args.topic || topic.name == args.topic);
    let (topics, kept): (Vec<_>, Vec<_>) = named.partition(|topic| !topic.in_source || args.force);
    if topics.is_empty() {
        let (url, topic) = (archive.url(), &args.topic);
        return Err(Error::from(kseg_archive::Error::InvalidInput(match kept[..] {
            [] => format!("{url}: the archive has no topic {topic:?}"),
            _ => format!(
                "{url}: the source still had the topic {topic} at the last upload; delete it there and upload, or pass --force"
            ),
        })));
    }
    super::print_topics(&topics, json)?;
    if args.write {
        topics.iter().try_for_each(|topic| archive.remove_topic(&topic.id, args.force))?;
    } else {
        archive.check_removal(None)?;
    }
    if !contents.grace_period.is_zero() {
        let grace = time::format_age(time::to_millis(contents.grace_period));
        errln!(
            "kseg: the history keeps the records for up to {grace}; `kseg archive expire --topic` erases them"
        );
    }
    let bytes =
        topics.iter().flat_map(|topic| &topic.partitions).fold(0, |sum, one| one.bytes.saturating_add(sum));
    let (verb, count) =
        (if args.write { "removed" } else { "would remove" }, ui::count(topics.len() as u64, "topic"));
    conclude("remove", (args.write, json), bytes, &format!("{verb} {count} ({})", ui::size(bytes)))
}

pub(super) fn expire(args: &ExpireArgs, json: bool) -> Result<bool> {
    let archive = super::open(&args.archive.url)?;
    let contents = archive.contents()?;
    super::print_restore_points(&contents, json)?;
    let mut bytes = contents.history_bytes;
    if args.write {
        args.topic
            .as_ref()
            .map_or_else(|| archive.expire_history(), |topic| archive.expire_topic_history(topic))?;
        bytes = bytes.saturating_sub(archive.contents()?.history_bytes);
    } else {
        archive.check_removal(args.topic.as_deref())?;
    }
    let points = ui::count(contents.restore_points.len() as u64, "restore point");
    let what = match &args.topic {
        Some(topic) => format!("the earlier records of {} from {points}", ui::escape(topic)),
        None => points,
    };
    let (verb, bound) = if args.write { ("removed", "") } else { ("would remove", "up to ") };
    let text = match bytes {
        0 if args.write => {
            "the history did not shrink; upload a deletion or a compaction first, and after `kseg trim` use `push --force`".to_owned()
        }
        _ => format!("{verb} {what} ({bound}{})", ui::size(bytes)),
    };
    conclude("expire", (args.write, json), bytes, &text)?;
    let is_selected = |topic: &&ArchivedTopic| {
        args.topic.as_ref().is_none_or(|one| [&topic.id, &topic.name].contains(&one))
    };
    let mut is_erased = true;
    for topic in contents.topics.iter().filter(is_selected) {
        let name = ui::escape(&topic.name);
        if !topic.in_source {
            errln!(
                "kseg: warning: the newest state still has the deleted topic {name}; run `kseg archive remove`, and expire again"
            );
            is_erased &= args.topic.is_none();
        }
        for partition in &topic.partitions {
            let Some((first, last)) = partition.retained.first().zip(partition.retained.last()) else {
                continue;
            };
            errln!(
                "kseg: {name}-{}: the newest state keeps keys within offsets {} to {} that the source no longer has; to erase \
                 them, run `kseg archive push --force`, and expire again",
                partition.index,
                first.start,
                last.end.saturating_sub(1)
            );
            is_erased = false;
        }
    }
    Ok(is_erased)
}
