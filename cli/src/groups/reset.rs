//! Plans and applies the reset of a consumer's positions in a store.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use clap::{ArgGroup, Args};
use indicatif::ProgressBar;
use kseg_format::{Offset, Timestamp, TopicPartition};
use kseg_io_backends::StdBackend;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_store::{ReadOnlyPartition, Store};

use super::{GroupsArgs, store};
use crate::data_dir::{self, WRITE_BACKEND};
use crate::error::{Error, Result};
use crate::rows::{Cell, Rows};
use crate::stderr::errln;
use crate::{time, ui};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("goal").requires_all(["group", "topic"]))]
pub(super) struct ResetArgs {
    /// Move a store's consumer to an offset, earliest or latest; requires --group and --topic
    #[arg(long, group = "goal", value_name = "OFFSET", value_parser = parse_goal, allow_negative_numbers = true)]
    reset_to: Option<Goal>,
    /// Move a store's consumer to the first record at or after this time, or else to the end
    #[arg(long, group = "goal", value_name = "TIME", value_parser = time::parse_arg)]
    reset_to_time: Option<Timestamp>,
    /// Reset only this partition
    #[arg(long, requires = "goal", value_name = "N")]
    partition: Option<u32>,
    /// Lock the store, which must be closed, and apply the reset
    #[arg(long, requires = "goal")]
    write: bool,
}

impl ResetArgs {
    pub(super) fn goal(&self) -> Option<Goal> {
        self.reset_to.or(self.reset_to_time.map(Goal::Time))
    }
}

/// The requested position.
#[derive(Clone, Copy, Debug)]
pub(super) enum Goal {
    Earliest,
    Latest,
    Offset(i64),
    Time(Timestamp),
}

fn parse_goal(text: &str) -> Result<Goal, &'static str> {
    match (text, text.parse::<i64>()) {
        ("earliest" | "beginning", _) => Ok(Goal::Earliest),
        ("latest" | "end", _) => Ok(Goal::Latest),
        (_, Ok(offset @ 0..)) => Ok(Goal::Offset(offset)),
        _ => Err("expected an offset, earliest or latest; for a time, use --reset-to-time"),
    }
}

/// The new positions of one consumer in one topic.
struct Plan<'a> {
    dir: &'a Path,
    group: &'a str,
    topic: &'a str,
    moves: Vec<Move>,
}

struct Move {
    partition: u32,
    from: Option<i64>,
    to: i64,
    /// The number of offsets by which the consumer advances, or goes back if it is negative.
    distance: i64,
}

pub(super) fn run(args: &GroupsArgs, goal: Goal) -> Result<()> {
    let plan = Plan::new(args, goal)?;
    if plan.moves.iter().all(|step| step.from.is_none()) {
        errln!("kseg: warning: the consumer {:?} has no position in these partitions yet", plan.group);
    }

    if args.reset.write {
        let store = Store::builder()
            .backend(WRITE_BACKEND)
            .open_without_maintenance(plan.dir)
            .map_err(Error::Store)?;
        for warning in &store.recovery().warnings {
            errln!("kseg: warning: {warning}");
        }
        let applied = plan.apply(&store);
        data_dir::ended(applied, store.close().map_err(Error::Store))?;
    }
    plan.print(args.json, args.reset.write)
}

impl<'a> Plan<'a> {
    fn new(args: &'a GroupsArgs, goal: Goal) -> Result<Plan<'a>> {
        let ([dir], Some(group), Some(topic)) = (args.paths.as_slice(), &args.group, &args.topic) else {
            return Err(Error::Usage("a reset requires one store, --group and --topic".into()));
        };
        let reader = Store::open_read_only(dir).map_err(Error::Store)?;
        if ConfigResolver::read(&StdBackend::new(), dir, &ConfigSources::default())?.is_broker_dir() {
            return Err(Error::invalid(
                dir,
                "not a store; reset a broker's groups with kafka-consumer-groups.sh",
            ));
        }

        let found = reader.topic(topic).map_err(Error::Store)?;
        let partitions = match args.reset.partition {
            Some(index) => vec![found.partition(index).map_err(Error::Store)?],
            None => found.partitions(),
        };
        if matches!(goal, Goal::Offset(_)) && partitions.len() > 1 {
            return Err(Error::Usage("an offset applies to one partition; pass --partition".into()));
        }

        let saved = store::positions(dir)?;
        let mut moves = Vec::new();
        for partition in &partitions {
            let id = TopicPartition::new(topic.as_str(), partition.index().cast_signed());
            let log = store::offsets(dir, topic, partition)?;
            let to = match goal {
                Goal::Earliest => log.start,
                Goal::Time(_) if log.is_empty() => log.end,
                Goal::Latest => log.end,
                Goal::Time(time) => {
                    first_offset_since(partition, time).map_err(Error::Store)?.unwrap_or(log.end)
                }
                Goal::Offset(offset) if (log.start..=log.end).contains(&offset) => offset,
                Goal::Offset(offset) => {
                    let message =
                        format!("expected an offset from {} to {}, found {offset}", log.start, log.end);
                    return Err(Error::invalid(&dir.join(id.to_string()), message));
                }
            };

            let from = saved.get(&(group.clone(), id)).copied();
            moves.push(Move {
                partition: partition.index(),
                from,
                to,
                distance: to - from.unwrap_or(log.start),
            });
        }
        Ok(Plan { dir, group, topic, moves })
    }

    /// Saves the positions, unless the store has changed between planning and locking.
    fn apply(&self, store: &Store) -> Result<()> {
        let changed =
            || Error::invalid(self.dir, "the store changed while it was opened; run the command again");
        let topic = store.find_topic(self.topic).map_err(Error::Store)?.ok_or_else(changed)?;

        let mut saves = Vec::new();
        for step in &self.moves {
            let partition = topic.partition(step.partition).map_err(Error::Store)?;
            let position = partition.position(self.group).map_err(Error::Store)?;
            if position != step.from.map(i64::cast_unsigned) {
                return Err(changed());
            }
            saves.push((partition, step.to.cast_unsigned()));
        }

        for (partition, offset) in saves {
            partition.save_position(self.group, offset).map_err(Error::Store)?;
        }
        Ok(())
    }

    fn print(&self, json: bool, written: bool) -> Result<()> {
        let mut rows = Rows::new(json, &ProgressBar::hidden());
        for step in &self.moves {
            let cells = [
                ("group", Cell::Text(self.group)),
                ("topic", Cell::Text(self.topic)),
                ("partition", Cell::Count(step.partition.into())),
                ("from", Cell::Offset(step.from.map(Offset::new))),
                ("to", Cell::Offset(Some(Offset::new(step.to)))),
                ("skips", Cell::Count(step.distance.max(0).unsigned_abs())),
                ("repeats", Cell::Count(step.distance.min(0).unsigned_abs())),
            ];
            rows.push("reset", &cells)?;
        }
        if json {
            rows.push("summary", &[("written", Cell::Flag(written))])?;
            return rows.flush();
        }

        rows.flush()?;
        if written {
            ui::print(format!("Saved {}.\n", ui::count(self.moves.len() as u64, "position")))
        } else {
            ui::print("Nothing was changed. Close the store and add --write to save these positions.\n")
        }
    }
}

fn first_offset_since(partition: &ReadOnlyPartition, time: Timestamp) -> kseg_store::Result<Option<i64>> {
    let time = UNIX_EPOCH + Duration::from_millis(time.get().max(0).cast_unsigned());
    let first = partition.read_since(time)?.next().transpose()?;
    Ok(first.map(|record| record.offset().cast_signed()))
}
