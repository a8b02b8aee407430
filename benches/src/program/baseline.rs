//! Compares a run with an earlier one.

use serde::Serialize;

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::rule::{Estimate, MARGIN, Standing};
use crate::program::table::Table;
use crate::program::units::{self, Unit};
use crate::stats::Summary;

/// The changes since a baseline. This is the field `baseline` of `report.json`.
#[derive(Default, Serialize)]
pub(crate) struct Changes {
    pub(crate) changes: Vec<Change>,
    notes: Vec<String>,
}

/// The change of one candidate in one row.
#[derive(Serialize)]
pub(crate) struct Change {
    pub(crate) scenario: String,
    pub(crate) candidate: String,
    before: Option<Summary>,
    now: Option<Summary>,
    /// The ratio and the result are `None` if the baseline lacks the candidate.
    pub(crate) speed_ratio: Option<Summary>,
    result: Option<Standing>,
    /// Whether the bare loop has changed in the same direction and can explain the difference.
    follows_bare_loop: bool,
}

impl Change {
    fn of(old: &Scenario, new: &Scenario, now: &Candidate) -> Change {
        let before = old.candidate(&now.label);
        let estimate = before.map(|before| estimate(before, now));
        let result = estimate.map(Estimate::standing);

        let relative = relative_speeds(new, &now.label).zip(relative_speeds(old, &now.label));
        let relative = relative.map(|(new, old)| Estimate::unpaired(&new, &old).standing());
        let bare = bare_loop(old, &now.label).zip(bare_loop(new, &now.label));
        let bare_ratio = bare.map_or(1.0, |(old, new)| self::estimate(old, new).ratio());
        let has_bare_loop_changed = match result {
            Some(Standing::Faster) => bare_ratio >= MARGIN,
            Some(Standing::Slower) => bare_ratio * MARGIN <= 1.0,
            _ => false,
        };

        Change {
            scenario: new.name.clone(),
            candidate: now.label.clone(),
            before: before.and_then(Candidate::figure),
            now: now.figure(),
            speed_ratio: estimate.map(Estimate::summary),
            result,
            follows_bare_loop: has_bare_loop_changed && relative != result,
        }
    }

    pub(crate) fn text(&self) -> &'static str {
        match self.result.zip(self.speed_ratio) {
            None => "new",
            Some((_, ratio)) if ratio.interval.is_none() => "too few rounds",
            Some(_) if self.follows_bare_loop => "changed with its bare loop",
            Some((standing, _)) => standing.text(),
        }
    }
}

impl Changes {
    pub(crate) fn table(&self, run: &Run) -> Table {
        let mut table = Table::new(["candidate", "before", "now", "speed ratio", "change"]);
        for scenario in run.measured() {
            let changes = self.changes.iter().filter(|change| change.scenario == scenario.name);
            for (index, change) in changes.enumerate() {
                if index == 0 {
                    table.group(scenario.title());
                }
                table.row([
                    run.short(&change.candidate).to_owned(),
                    scenario.unit.median(change.before),
                    scenario.unit.median(change.now),
                    units::interval(change.speed_ratio),
                    change.text().into(),
                ]);
            }
        }

        table.notes.clone_from(&self.notes);
        table
            .notes
            .push("The two runs are not paired. If the bare loops changed too, suspect the machine.".into());
        table
    }
}

pub(crate) fn compare(old: &Run, new: &Run) -> Changes {
    let mut found = Changes::default();
    let (a, b) = (&old.environment, &new.environment);
    let differences = [
        (old.method != new.method, "measuring method"),
        (old.plan.slice != new.plan.slice, "slice length"),
        (a.profile != b.profile, "build profile"),
        (
            (&a.cpu, a.cores, &a.kernel) != (&b.cpu, b.cores, &b.kernel) || !a.mount.is_same_disk(&b.mount),
            "machine, kernel or disk",
        ),
        (a.mount.has_other_options(&b.mount), "set of mount options"),
        (a.memory_limit() != b.memory_limit(), "memory limit"),
    ];
    for (_, what) in differences.iter().filter(|(differs, _)| *differs) {
        found
            .notes
            .push(format!("Warning: the baseline used a different {what}, which can explain a change."));
    }
    for scenario in new.measured() {
        let Some(before) = old.measured().find(|before| before.name == scenario.name) else {
            found.notes.push(format!("{}: no figures in the baseline.", scenario.name));
            continue;
        };
        let unit = scenario.unit;
        if before.unit != unit
            || (old.method == new.method && before.about != scenario.about)
            || (unit == Unit::Arrivals && old.arrival_rate != new.arrival_rate)
        {
            found.notes.push(format!("{}: not compared, because the workload differs.", scenario.name));
            continue;
        }
        for gone in before.candidates().iter().filter(|c| scenario.candidate(&c.label).is_none()) {
            found.notes.push(format!("{}: {:?} is only in the baseline.", scenario.name, gone.label));
        }
        found.changes.extend(scenario.candidates().iter().map(|now| Change::of(before, scenario, now)));
    }
    found
}

fn estimate(before: &Candidate, now: &Candidate) -> Estimate {
    let estimate = Estimate::unpaired(&now.rounds.speeds, &before.rounds.speeds);
    estimate.showing(now.rounds.shown_speed, before.rounds.shown_speed)
}

fn bare_loop<'a>(scenario: &'a Scenario, label: &str) -> Option<&'a Candidate> {
    let name = scenario.candidate(label)?.reference.as_ref()?;
    scenario.candidate(name).filter(|bare| bare.reference.is_none())
}

/// Returns a candidate's speeds relative to its reference, which removes changes of the machine.
fn relative_speeds(scenario: &Scenario, label: &str) -> Option<Vec<f64>> {
    let candidate = scenario.candidate(label)?;
    let reference = bare_loop(scenario, label)?;
    Some(candidate.rounds.speeds.iter().zip(&reference.rounds.speeds).map(|(own, bare)| own / bare).collect())
}
