//! Known faults of the store. A seed that meets one ends there, and does not fail the test.

use crate::coverage::RarePath;
use crate::damage::Target;
use crate::plan::{Config, Operator};
use crate::run::{Outcome, Rule, Violation};

/// Returns the name of the known fault that explains a violation.
pub(crate) fn known_fault(config: &Config, outcome: &Outcome) -> Option<&'static str> {
    let Violation { rule, message } = outcome.violation.as_ref()?;
    let says = |text| message.contains(text);
    let has_damaged = |target| outcome.damage.iter().any(|damage| damage.target == target);
    let is_damaged = !outcome.damage.is_empty();
    let is_unattended = is_damaged && config.operator == Operator::Absent;
    let has_failed_open = outcome.paths.contains(&RarePath::FailedOpenAfterDamage);
    let has_cancelled = outcome.paths.contains(&RarePath::CancelledCall);
    let compactions = [RarePath::Compaction, RarePath::PositionsCompaction, RarePath::SwapRecovery];
    let has_compacted = compactions.iter().any(|path| outcome.paths.contains(path));
    let history_has = |text| outcome.history.iter().any(|line| line.contains(text));

    Some(match rule {
        Rule::Errors if says("message.timestamp.after.max.ms") => "clock-reset-stops-processor",
        Rule::Errors if says("is read-only") && says("Too many open files") => {
            "descriptor-burst-fences-positions"
        }
        Rule::DiskUse if config.has_short_runs => "short-runs-never-expire",
        Rule::Positions if has_cancelled && says("None") => "cancelled-delete-removes-later-save",
        Rule::Topics | Rule::Errors if has_cancelled && says("topic ") => "cancelled-topic-change-comes-late",

        Rule::Errors if is_damaged && says("ReopenRequired") => "removed-old-segment-stops-store",
        // An append that is running when the store stops does not become visible.
        Rule::Records if is_damaged && says("expected an end") && history_has("entity not found") => {
            "removed-old-segment-stops-store"
        }

        Rule::NoFalseAlarm if says("Warning OffsetGap") && says("after compaction") && has_compacted => {
            "verify-warns-after-interrupted-compaction"
        }
        Rule::NoFalseAlarm
            if says("Warning OffsetGap") && says("after retention") && history_has("FullDisk") =>
        {
            "verify-warns-after-retention-on-full-disk"
        }
        Rule::NoFalseAlarm if says("TimeLength") && history_has("PowerLoss") => "torn-time-index-stays",
        Rule::Opens if says("outside Copy") && says("ends before its durable records") => {
            "copy-during-retention-needs-repair"
        }

        Rule::Opens | Rule::Records if outcome.has_harmless_damage => "deleted-record-blocks-open",
        Rule::Opens | Rule::Progress if is_unattended && says("repair was interrupted") => {
            "kill-while-accepting-loss"
        }

        Rule::Opens if is_damaged => "consumer-at-damage-blocks-open",
        Rule::Records | Rule::Positions if is_damaged && has_failed_open => "failed-open-drops-its-report",

        Rule::Progress if has_damaged(Target::Metadata) => "small-file-blocks-unattended-start",
        Rule::Progress if !is_unattended => return None,
        Rule::Progress if config.is_wide && says("cannot open a topic") => "large-store-never-accepts-loss",
        Rule::Progress if has_damaged(Target::Positions) => "old-position-blocks-all-consumers",
        Rule::Progress if says("/table-") => "corrupt-batch-stops-compaction",
        Rule::Progress => "corrupt-batch-stops-queue",
        _ => return None,
    })
}
