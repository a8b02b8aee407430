//! The sentences that explain the advice.

use std::collections::BTreeSet;

use super::{Choice, Pick, Status, challengers, standing};
use crate::program::comparison::Program;
use crate::program::field::Decision;
use crate::program::layer::LayerAdvice;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::rule::{MIN_ROUNDS, Standing};
use crate::program::stalls::Stall;
use crate::program::units::{self, Unit};
use crate::program::verdict::Ranking;
use crate::program::{stalls, trade_offs};
use crate::scenario::Category;

impl<'a> Choice<'a> {
    /// Returns the result of each of `rows`, and what `backend` gives up.
    pub(super) fn results(&self, rows: &[&Ranking<'a>], backend: &Candidate) -> Vec<String> {
        let mut results = Vec::new();
        for row in rows {
            let Some(chosen) = row.scenario.candidate(&backend.label) else { continue };
            results.extend(
                result(self.run, row, chosen).map(|text| format!("{}: {text}", row.scenario.title())),
            );

            let has_lower_latency = |other: &Candidate| other.rounds.estimate(&chosen.rounds).ratio() > 1.0;
            let behind = row.backends.iter().filter(|one| one.rounds.falls_behind(&chosen.rounds));
            for other in behind.filter(|other| has_lower_latency(other)) {
                results.push(format!(
                    "The latency was lower with {}, but the stream fell behind.",
                    other.column
                ));
            }
        }

        results.extend(self.costs(backend).map(|costs| format!("With {}, {costs}.", backend.column)));
        results
    }

    /// Returns the reasons against the backends that are faster in one of `rows`.
    pub(super) fn objections(&self, rows: &[&Ranking<'a>]) -> Vec<String> {
        let in_deciding = challengers(&self.deciding);
        let objection = |backend: &Candidate| {
            if let Some(stall) = stalls::of(self.run, backend).filter(|stall| stall.is_repeated) {
                let (row, name, length) = (stall.row, &backend.column, stall.length);
                return Some(format!(
                    "{row}: {name} is ruled out, because it has recurring stalls of {length}."
                ));
            }

            in_deciding.iter().find(|one| one.label == backend.label)?;
            let row = self.lost_row(backend)?;
            Some(format!(
                "{} is not the choice, because it is slower in {}.",
                backend.column,
                row.scenario.title()
            ))
        };
        challengers(rows.iter().copied()).into_iter().filter_map(objection).collect()
    }

    /// Returns what else to consider or to measure.
    pub(super) fn remarks(&self) -> Vec<String> {
        if self.status() == Status::Overloaded {
            return vec!["Lower the rate, or find the highest one with --rates.".to_owned()];
        }

        let first = self.deciding[0].scenario;
        let is_open = self.deciding.iter().any(|row| row.field.decision() == Decision::Undecided);
        let flags = if self.run.soak { "add --rounds 6" } else { "raise --time-limit or --rounds" };
        let narrow = format!("For a clearer result, {flags}.");

        let lacks_broker = self.picks.iter().all(|pick| pick.row.scenario.category() != Category::Broker);
        let can_use_store =
            |row: &Ranking<'_>| row.scenario.can_soak != Some(false) && row.scenario.name != "broker";
        let gaps = [
            (is_open, &*narrow),
            (
                self.replaces_default() && lacks_broker,
                "Many partitions with a consumer were not measured. Check them in a separate run with --scenarios broker",
            ),
            (
                !first.uses_store()
                    && self.deciding.iter().all(can_use_store)
                    && LayerAdvice::of(self.run).is_none(),
                "Add --store to get advice for a store, whose journal changes the result.",
            ),
        ];
        gaps.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
    }

    /// Warns if the advice replaces the default without the row that usually decides.
    pub(super) fn warning(&self) -> Option<String> {
        let first = self.deciding[0].scenario;
        let text = "The mixed load, which usually decides, has no verdict. Check it in a separate run with --scenarios mixed";
        (self.replaces_default() && first.category() != Category::Mixed && !first.is_custom())
            .then(|| text.into())
    }

    /// Returns what `backend` gives up, including its stalls.
    fn costs(&self, backend: &Candidate) -> Option<String> {
        let describe = |Stall { row, length, is_repeated }| match is_repeated {
            true => format!("it has recurring stalls of {length} in {row}"),
            false => format!("it stalled for {length} in one run"),
        };

        let mut costs = trade_offs::of(backend);
        costs.extend(stalls::of(self.run, backend).map(describe));
        let last = costs.pop()?;
        Some(if costs.is_empty() { last } else { format!("{} and {last}", costs.join(", ")) })
    }

    fn but(&self, backend: &Candidate) -> String {
        self.costs(backend).map_or_else(String::new, |costs| format!(", but {costs}"))
    }

    pub(super) fn exceptions(&self) -> Vec<String> {
        let describe = |pick: &Pick<'a>| {
            let chosen = pick.row.scenario.candidate(&self.backend.label)?;
            let (gain, costs) = (ratio(pick.row.scenario, pick.backend, chosen), self.but(pick.backend));
            let text = format!("{}: \"{}\" has {gain}{costs}.", pick.row.scenario.title(), pick.backend.name);
            (pick.backend.rounds.standing(&chosen.rounds) == Standing::Faster).then_some(text)
        };
        self.picks.iter().filter_map(describe).collect()
    }

    pub(super) fn by_program(&self) -> Vec<String> {
        let programs = if self.picks.len() > 1 { &Program::ALL[..] } else { &[] };
        let mut described = BTreeSet::new();
        programs.iter().filter_map(|&program| self.advise(program, &mut described)).collect()
    }

    /// Returns the backends for the rows of `program`, with their gains over the incumbent. Costs are `described` once.
    fn advise(&self, program: Program, described: &mut BTreeSet<&'a str>) -> Option<String> {
        let picks =
            Vec::from_iter(self.picks.iter().filter(|pick| Program::of(pick.row.scenario) == program));
        let mut others: Vec<(&Candidate, Vec<String>)> = Vec::new();
        let is_kept = |pick: &&Pick<'a>| pick.backend.label == pick.row.incumbent().label;
        for pick in picks.iter().filter(|pick| !is_kept(pick)) {
            let gain = pick.backend.rounds.estimate(&pick.row.incumbent().rounds).ratio();
            let row = format!("{} ({}x)", pick.row.scenario.title(), units::digits(gain));
            match others.iter_mut().find(|(known, _)| known.label == pick.backend.label) {
                Some((_, rows)) => rows.push(row),
                None => others.push((pick.backend, vec![row])),
            }
        }

        let describe = |(backend, rows): &(&'a Candidate, Vec<String>)| {
            let is_new = described.insert(&backend.label);
            let is_repeated = !is_new && self.costs(backend).is_some();
            let costs = if is_repeated { ", with its costs above".into() } else { self.but(backend) };
            format!("\"{}\" for {}{costs}", backend.name, rows.join(" and "))
        };
        let exceptions = Vec::from_iter(others.iter().map(describe)).join(". Use ");
        let is_beaten = |pick: &&Pick<'a>| pick.row.alternative_to(pick.backend).is_some();

        let incumbent = picks.first()?.row.incumbent();
        let stalls = if program == Program::Queue { self.but(incumbent) } else { String::new() };
        let choice = format!("{}{stalls}", incumbent.column);
        let backends = match picks.iter().any(is_kept) {
            false => exceptions,
            true if !others.is_empty() => format!("{exceptions}. Otherwise, use {choice}"),
            true if picks.iter().any(is_beaten) => {
                format!("{choice}. The faster backends stall or lose elsewhere")
            }
            true => format!("{choice}. No other backend is clearly faster"),
        };
        Some(format!("For {}, use {backends}.", program.name()))
    }
}

/// Describes the result of a row, or returns `None` if another backend than `chosen` has won it.
fn result(run: &Run, row: &Ranking<'_>, chosen: &Candidate) -> Option<String> {
    let incumbent = row.incumbent();
    if standing(row, chosen) == Some(Standing::Faster) {
        return Some(format!("{} has {}.", chosen.column, ratio(row.scenario, chosen, incumbent)));
    }

    let rival = row.rival();
    let rounds = incumbent.rounds.speeds.len();
    match row.field.decision() {
        Decision::Faster if row.is_led_by(chosen) => Some(format!(
            "{} is the fastest. The best other backend, {}, has {}.",
            chosen.column,
            rival.column,
            ratio(row.scenario, rival, incumbent)
        )),
        Decision::Faster => None,
        Decision::Same => Some(format!("no backend is 10 % faster than {}.", incumbent.column)),
        Decision::Undecided if run.soak && rounds < MIN_ROUNDS => Some(format!(
            "not decided, because the machine can change between two soaks. {} was {}.",
            rival.column,
            row.open_range()
        )),
        Decision::Undecided => {
            Some(format!("not decided in {rounds} rounds: {} is {}.", rival.column, row.open_range()))
        }
    }
}

/// Describes the figure of `a` relative to that of `b`.
fn ratio(scenario: &Scenario, a: &Candidate, b: &Candidate) -> String {
    let estimate = a.rounds.estimate(&b.rounds);
    let (estimate, quantity) = match scenario.unit {
        Unit::Arrivals => (estimate.inverse(), "p99 latency"),
        _ => (estimate, "throughput"),
    };
    let stream = if b.rounds.falls_behind(&a.rounds) { ", whose stream fell behind" } else { "" };
    format!("{} times the {quantity} of {}{stream}", units::interval(Some(estimate.summary())), b.column)
}
