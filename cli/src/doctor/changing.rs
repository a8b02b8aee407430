//! Withdraws the findings about topics that a broker was deleting or creating again.
//!
//! Checkpoints name a partition without its topic id, and a broker replaces the folders one by one. Until it has
//! finished, the files of the two topics contradict each other.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use kseg_log::directory::{DirKind, parse_dir_name};
use kseg_log::internal::cluster::NodeAssignment;
use kseg_repair::Problem;

use super::identity::Ensemble;
use super::quorum;
use super::report::{Example, Finding, Kind, Report, some_of};

/// The problems that a comparison with another partition or a checkpoint reveals.
const COMPARISONS: [Problem; 4] =
    [Problem::TopicId, Problem::MissingLog, Problem::OffsetGap, Problem::CheckpointOffset];

/// `log` is the metadata log as it was before the other checks.
pub(super) fn withdraw(ensemble: &Ensemble<'_>, log: &NodeAssignment, report: &mut Report) {
    if ensemble.is_settled() {
        return;
    }
    let (latest, is_running) = (LazyCell::new(|| quorum::reread(ensemble)), ensemble.is_running());
    let is_comparison = |line: &Example| line.problem.is_some_and(|problem| COMPARISONS.contains(&problem));
    let mut skipped = BTreeSet::new();
    report.retain(|finding| {
        // The files of a killed broker no longer change, so any other damage is real.
        let may_pass = is_running
            || matches!(finding.kind, Kind::CheckpointMismatch | Kind::LostRecords)
            || !finding.examples.is_empty() && finding.examples.iter().all(is_comparison);
        let has_changed = |topic: &String| latest.as_ref().unwrap_or(log).has_changed_since(log, topic);
        let topics = topics(ensemble, finding).filter(|topics| may_pass && topics.iter().all(has_changed));
        topics.map(|topics| skipped.extend(topics)).is_none()
    });
    if !skipped.is_empty() {
        let names = some_of(skipped.iter().map(String::as_str));
        report.unchecked(
            "changing-topics",
            format!("{names}, which the broker was deleting or creating; run doctor again later"),
        );
    }
}

/// Returns the topics of a finding, or `None` if it is also about something else.
fn topics(ensemble: &Ensemble<'_>, finding: &Finding) -> Option<Vec<String>> {
    let topic = |name: &str| match parse_dir_name(name) {
        Ok((partition, DirKind::Current | DirKind::Future)) => Some(partition.topic),
        _ => None,
    };
    if !ensemble.dirs.iter().any(|dir| crate::node::is_same(&dir.path, &finding.path)) {
        return Some(vec![topic(finding.path.file_name()?.to_str()?)?]);
    }
    // The verifier names the partition of a missing folder or of a checkpoint's entry.
    let named = |line: &Example| line.entry_topic.clone().or_else(|| topic(line.whole_file.as_ref()?));
    finding.examples.iter().map(named).collect::<Option<Vec<_>>>().filter(|topics| !topics.is_empty())
}
