//! Compares a run with an earlier one.

use crate::{CONFIDENCE, Interval, Summary};

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::table::Table;
use crate::program::units::{self, Unit};
use crate::program::verdict::MIN_ROUNDS;

/// Longer runs are thinned to this many rounds, because the estimate needs every pair.
const MAX_SAMPLES: usize = 1000;

pub(crate) fn compare(old: &Run, new: &Run) -> Table {
    let mut table = Table::new(["candidate", "before", "now", "speed ratio [95 %]", "change"]);
    let (a, b) = (&old.environment, &new.environment);
    let differences = [
        (old.method != new.method, "measuring method"),
        (old.plan.slice != new.plan.slice, "slice length"),
        (a.profile != b.profile, "build profile"),
        (
            (&a.cpu, a.cores, &a.kernel) != (&b.cpu, b.cores, &b.kernel) || !a.mount.is_same_disk(&b.mount),
            "machine, kernel or disk",
        ),
        (a.mount.options().zip(b.mount.options()).is_some_and(|(a, b)| a != b), "set of mount options"),
        (a.memory_limit() != b.memory_limit(), "memory limit"),
    ];
    for (_, what) in differences.iter().filter(|(differs, _)| *differs) {
        table
            .notes
            .push(format!("Warning: the baseline used a different {what}, which can explain a change."));
    }
    for scenario in new.measured() {
        let Some(before) = old.measured().find(|before| before.name == scenario.name) else {
            table.notes.push(format!("{}: no figures in the baseline.", scenario.name));
            continue;
        };
        let unit = scenario.unit;
        if before.unit != unit
            || (old.method == new.method && before.about != scenario.about)
            || (unit == Unit::Arrivals && old.arrival_rate != new.arrival_rate)
        {
            table.notes.push(format!("{}: not compared, because the workload differs.", scenario.name));
            continue;
        }
        for gone in before.candidates().iter().filter(|c| scenario.candidate(&c.label).is_none()) {
            table.notes.push(format!("{}: {:?} is only in the baseline.", scenario.name, gone.label));
        }
        table.group(scenario.title());
        for now in scenario.candidates() {
            let relative = relative_samples(before, &now.label).zip(relative_samples(scenario, &now.label));
            let relative = relative.and_then(|(old, new)| unpaired(&old, &new)?.interval);
            let follows_reference =
                relative.is_some_and(|interval| (interval.low..=interval.high).contains(&1.0));
            let before = before.candidate(&now.label);
            let ratio = before.and_then(|before| unpaired(&samples(before), &samples(now)));
            let change = match ratio.map(|ratio| ratio.interval) {
                None => "new",
                Some(None) => "too few rounds",
                Some(Some(interval)) if (interval.low > 1.0 || interval.high < 1.0) && follows_reference => {
                    "changed with its bare loop"
                }
                Some(Some(interval)) if interval.low > 1.0 => "faster",
                Some(Some(interval)) if interval.high < 1.0 => "slower",
                Some(Some(_)) => "no clear change",
            };
            let before = unit.median(before.and_then(Candidate::figure));
            table.row([
                now.label.clone(),
                before,
                unit.median(now.figure()),
                units::interval(ratio),
                change.into(),
            ]);
        }
    }
    table.notes.push(
        "A ratio is the median over all pairs of old and new rounds. If the bare loops changed too, suspect the machine.".into(),
    );
    table
}

fn samples(candidate: &Candidate) -> Vec<f64> {
    candidate.speeds().step_by(candidate.speeds().len().div_ceil(MAX_SAMPLES).max(1)).collect()
}

/// Returns a candidate's speeds relative to its reference, which removes changes of the machine.
fn relative_samples(scenario: &Scenario, label: &str) -> Option<Vec<f64>> {
    let candidate = scenario.candidate(label)?;
    let reference =
        scenario.candidate(candidate.reference.as_ref()?).filter(|bare| bare.reference.is_none())?;
    Some(samples(candidate).iter().zip(samples(reference)).map(|(own, bare)| own / bare).collect())
}

/// Estimates `new / old` from independent samples: the Hodges-Lehmann estimate with the Mann-Whitney interval.
fn unpaired(old: &[f64], new: &[f64]) -> Option<Summary> {
    let mut ratios: Vec<f64> = new.iter().flat_map(|new| old.iter().map(move |old| new / old)).collect();
    ratios.sort_by(f64::total_cmp);
    let count = old.len().min(new.len());
    let interval = (count >= MIN_ROUNDS).then(|| {
        let (n, m) = (old.len() as f64, new.len() as f64);
        // The normal approximation of the U statistic. Rounding down widens the interval.
        let rank = (n * m / 2.0 - 1.96 * (n * m * (n + m + 1.0) / 12.0).sqrt()) as usize;
        Interval { low: ratios[rank - 1], high: ratios[ratios.len() - rank], confidence: CONFIDENCE }
    });
    Some(Summary { count, median: Summary::of(&ratios)?.median, interval })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_samples_differ_in_at_most_five_percent_of_orderings() {
        let (mut total, mut misses) = (0, 0);
        for mask in (0_u32..1 << 14).filter(|mask| mask.count_ones() == 6) {
            let side =
                |bit| (0..14).filter(|i| mask >> i & 1 == bit).map(|i| f64::from(i + 1)).collect::<Vec<_>>();
            let interval = unpaired(&side(0), &side(1)).unwrap().interval.unwrap();
            total += 1;
            misses += i32::from(interval.low > 1.0 || interval.high < 1.0);
        }
        assert!((total / 50..=total / 20).contains(&misses), "{misses} of {total}");
    }
}
