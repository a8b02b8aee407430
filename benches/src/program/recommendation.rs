//! The advice of a run: one backend for a program, and the workloads in which another one is better. Every report renders it.
//!
//! 1. A backend with [repeated stalls](super::stalls) is ruled out. If it is the incumbent, the advice warns of them.
//! 2. `mixed` decides. Without it, the rows that ran through a store do. If there are none, all rows do, and the advice is for `kseg-log`.
//! 3. The incumbent is the store's default, or the simplest backend if that did not run.
//! 4. A backend replaces it only if it is [faster](super::rule) in a deciding row, and slower neither in another one nor in `broker`.
//! 5. Among several such backends, the one that leads the most deciding rows is chosen, and then the one closest to plain `std`.
//! 6. Each other row gets the incumbent, unless the chosen backend or a leader is faster there.

mod evidence;

use std::cmp::Reverse;

use serde::Serialize;

use crate::program::field::Decision;
use crate::program::model::{Candidate, Run};
use crate::program::preflight::is_custom;
use crate::program::rule::Standing;
use crate::program::verdict::{RANKED, Ranking, complexity};
use crate::program::{deviations, stalls};
use crate::scenario::Category;

/// The backend to use for a kind of workload.
#[derive(Clone, Serialize)]
pub(crate) struct Advice<'a> {
    pub(crate) workload: &'a str,
    pub(crate) backend: &'a str,
    /// The reasons, the most important first.
    pub(crate) evidence: Vec<String>,
}

/// How much a run knows about its deciding rows.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Decided,
    /// Another backend could still be faster than the advised one, which is the incumbent.
    Undecided,
    /// No backend has kept up with the planned load.
    Overloaded,
}

#[derive(Serialize)]
pub(crate) struct Recommendation<'a> {
    #[serde(flatten)]
    pub(crate) advice: Advice<'a>,
    /// The advice in a few words, such as `keep the default`.
    pub(crate) answer: String,
    pub(crate) status: Status,
    /// The Rust expression that selects the backend, unless none has kept up.
    pub(crate) code: Option<String>,
    exceptions: Vec<String>,
    /// One sentence each for a queue, a stream and a cache of lookups, if several workloads were ranked.
    pub(crate) by_program: Vec<String>,
    /// The backend for each category, or for each of its rows if they differ.
    #[serde(skip)]
    pub(crate) by_workload: Vec<Advice<'a>>,
}

/// A ranked row, and the backend for a program that does only that.
struct Pick<'a> {
    row: Ranking<'a>,
    backend: &'a Candidate,
}

/// The backends that a run advises.
struct Choice<'a> {
    run: &'a Run,
    backend: &'a Candidate,
    deciding: Vec<Ranking<'a>>,
    /// The other rows in which a replacement of the incumbent must not lose.
    guards: Vec<Ranking<'a>>,
    picks: Vec<Pick<'a>>,
}

impl<'a> Recommendation<'a> {
    /// Returns `None` if no row is ranked.
    pub(crate) fn of(run: &'a Run) -> Option<Recommendation<'a>> {
        let choice = Choice::of(run)?;
        let (backend, first) = (choice.backend, choice.deciding[0].scenario);

        let workload = match first.category() {
            Category::Mixed => "a mixed load",
            _ if first.uses_store() => "the measured workloads",
            _ => "the measured workloads on kseg-log",
        };
        let status = choice.status();
        let answer = match status {
            Status::Overloaded => "none, because no backend kept up with the load".to_owned(),
            Status::Undecided => format!("not decided between {}", choice.still_open()),
            Status::Decided if run.is_store_default(&backend.name) => "keep the default".to_owned(),
            Status::Decided if choice.replaces_default() => {
                format!("change from the default to {}", backend.column)
            }
            Status::Decided => format!("use {}", backend.column),
        };

        let rows = Vec::from_iter(choice.picks.iter().map(|pick| &pick.row));
        let results = choice.results(&Vec::from_iter(&choice.deciding), backend);
        let evidence =
            [Vec::from_iter(choice.warning()), results, choice.objections(&rows), choice.remarks()].concat();
        let advice = Advice { workload, backend: &backend.name, evidence };

        Some(Recommendation {
            answer,
            status,
            code: (status != Status::Overloaded).then(|| code(&backend.name, first.uses_store())),
            exceptions: choice.exceptions(),
            by_program: choice.by_program(),
            by_workload: choice.by_workload(&advice),
            advice,
        })
    }
}

impl<'a> Choice<'a> {
    fn of(run: &'a Run) -> Option<Choice<'a>> {
        let priority =
            |row: &Ranking<'_>| (row.scenario.category() == Category::Mixed, row.scenario.uses_store());
        let highest = Ranking::all(run).iter().map(priority).max()?;
        let (deciding, mut guards): (Vec<_>, Vec<_>) =
            Ranking::all(run).into_iter().partition(|row| priority(row) == highest);
        guards.retain(|row| row.scenario.category() == Category::Broker);

        let incumbent = deciding[0].incumbent();
        let mut choice = Choice { run, backend: incumbent, deciding, guards, picks: Vec::new() };
        let mut eligible = challengers(&choice.deciding);
        eligible.retain(|backend| !stalls::recur(run, backend) && choice.lost_row(backend).is_none());
        let leads = |one: &Candidate| choice.deciding.iter().filter(|row| row.is_led_by(one)).count();
        choice.backend = eligible.into_iter().min_by_key(|one| Reverse(leads(one))).unwrap_or(incumbent);

        choice.picks = Ranking::all(run).into_iter().map(|row| choice.pick(row)).collect();
        Some(choice)
    }

    fn status(&self) -> Status {
        let is_overloaded = |row: &Ranking<'_>| {
            let lags = |one: &&Candidate| {
                one.falls_behind() || deviations::is_overloaded(self.run, row.scenario, one)
            };
            row.backends.iter().all(lags)
        };
        let keeps_incumbent = self.backend.label == self.deciding[0].incumbent().label;

        if self.deciding.iter().any(is_overloaded) {
            Status::Overloaded
        } else if keeps_incumbent
            && self.deciding.iter().any(|row| row.field.decision() == Decision::Undecided)
        {
            Status::Undecided
        } else {
            Status::Decided
        }
    }

    /// Lists the incumbent and the backends that could still beat it in a deciding row.
    fn still_open(&self) -> String {
        let mut names = vec![&*self.backend.column];
        for row in self.deciding.iter().filter(|row| row.field.decision() == Decision::Undecided) {
            for contender in row.field.contenders().into_iter().map(|index| row.backends[index]) {
                if !names.contains(&&*contender.column) {
                    names.push(&contender.column);
                }
            }
        }

        let last = names.pop().expect("the list has the incumbent");
        format!("{} and {last}", names.join(", "))
    }

    fn pick(&self, row: Ranking<'a>) -> Pick<'a> {
        let chosen = row.scenario.candidate(&self.backend.label).unwrap_or(row.incumbent());
        if row.scenario.category() == Category::Mixed {
            return Pick { row, backend: chosen };
        }

        let chosen = if standing(&row, chosen) == Some(Standing::Faster) { chosen } else { row.incumbent() };
        let mut eligible = row.backends.clone();
        eligible.retain(|one| one.label == row.incumbent().label || !stalls::recur(self.run, one));
        let better = Ranking::among(self.run, row.scenario, eligible).alternative_to(chosen);
        Pick { row, backend: better.unwrap_or(chosen) }
    }

    /// Returns a deciding row or a guard in which `backend` is slower than the incumbent.
    fn lost_row(&self, backend: &Candidate) -> Option<&Ranking<'a>> {
        self.deciding.iter().chain(&self.guards).find(|row| standing(row, backend) == Some(Standing::Slower))
    }

    fn replaces_default(&self) -> bool {
        let is_default = |backend: &Candidate| self.run.is_store_default(&backend.name);
        !is_default(self.backend) && is_default(self.deciding[0].incumbent())
    }

    fn by_workload(&self, overall: &Advice<'a>) -> Vec<Advice<'a>> {
        let advise = |workload, picks: &[&Pick<'a>]| {
            let backend = picks[0].backend;
            let rows = Vec::from_iter(picks.iter().map(|pick| &pick.row));
            let evidence = [self.results(&rows, backend), self.objections(&rows)].concat();
            Advice { workload, backend: &backend.name, evidence }
        };

        let mut all = Vec::new();
        for (category, name) in RANKED {
            let picks =
                Vec::from_iter(self.picks.iter().filter(|pick| pick.row.scenario.category() == category));
            let Some(first) = picks.first() else { continue };

            if category == Category::Mixed {
                all.push(Advice { workload: name, ..overall.clone() });
            } else if picks.iter().all(|pick| pick.backend.label == first.backend.label) {
                all.push(advise(name, &picks));
            } else {
                all.extend(picks.chunks(1).map(|pick| advise(pick[0].row.scenario.title(), pick)));
            }
        }
        all
    }
}

/// Returns the result of `backend` against the incumbent of `row`, if it ran there.
fn standing(row: &Ranking<'_>, backend: &Candidate) -> Option<Standing> {
    Some(row.scenario.candidate(&backend.label)?.rounds.standing(&row.incumbent().rounds))
}

/// Returns the backends that are faster than the incumbent in one of `rows`.
pub(crate) fn challengers<'r, 'a: 'r>(rows: impl IntoIterator<Item = &'r Ranking<'a>>) -> Vec<&'a Candidate> {
    let mut found = Vec::new();
    for row in rows {
        found.extend(row.backends.iter().filter(|backend| standing(row, backend) == Some(Standing::Faster)));
    }
    found.sort_by_key(|backend: &&Candidate| (complexity(&backend.name), &backend.label));
    found.dedup_by_key(|backend| &backend.label);
    found
}

/// Returns the expression that selects a backend in the layer that was measured.
fn code(name: &str, uses_store: bool) -> String {
    match (uses_store, is_custom(name)) {
        (true, true) => format!("Store::builder().custom_backend(/* {name} */)"),
        (true, false) => format!("Store::builder().backend({name:?})"),
        (false, true) => format!("kseg_log::OpenOptions::new(/* {name} */)"),
        (false, false) => format!("kseg_log::OpenOptions::new(kseg_io_backends::open({name:?})?)"),
    }
}
