//! The verdict of a row, by the names of its backends.

use serde::Serialize;

use crate::mapped::maps_files;
use crate::program::field::{Decision, Field};
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::preflight::is_custom;
use crate::program::rule::{LARGE, MARGIN, MIN_ROUNDS, Standing};
use crate::program::table::Tone;
use crate::program::{stalls, units};
use crate::scenario::Category;
use crate::stats::Summary;

/// The categories whose candidates are equally durable, with their display names.
pub(crate) const RANKED: [(Category, &str); 7] = [
    (Category::Mixed, "Mixed load"),
    (Category::Sustained, "Sustained appends"),
    (Category::Durable, "Durable appends"),
    (Category::Latency, "Tail latency"),
    (Category::Concurrent, "Concurrent syncs and reads"),
    (Category::Small, "Small appends and lookups"),
    (Category::Broker, "Appends with consumers"),
];

/// The entry of a row under `verdicts` in `report.json`. Of several winners, it names the simplest.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase", tag = "result", content = "backend")]
pub(crate) enum RowResult<'a> {
    Winner(&'a str),
    Tie,
    Unranked,
}

impl<'a> RowResult<'a> {
    pub(crate) fn of(run: &Run, scenario: &'a Scenario) -> Self {
        let Some(ranking) = Ranking::of(run, scenario) else { return RowResult::Unranked };
        let sole = ranking.field.sole_winner().map(|index| ranking.backends[index]);
        let winner = sole.or_else(|| ranking.alternative_to(ranking.incumbent()));
        winner.map_or(RowResult::Tie, |winner| RowResult::Winner(&winner.label))
    }

    pub(crate) fn text(self) -> &'a str {
        match self {
            RowResult::Winner(label) => label,
            RowResult::Tie => "tie",
            RowResult::Unranked => "not ranked",
        }
    }
}

/// The file backends of a ranked row.
pub(crate) struct Ranking<'a> {
    pub(crate) scenario: &'a Scenario,
    pub(crate) backends: Vec<&'a Candidate>,
    pub(crate) field: Field<'a>,
}

impl<'a> Ranking<'a> {
    pub(crate) fn of(run: &Run, scenario: &'a Scenario) -> Option<Ranking<'a>> {
        is_ranked(run, scenario).then(|| Ranking::among(run, scenario, scenario.file_backends().collect()))
    }

    /// Ranks only `backends`, which must include the incumbent.
    pub(crate) fn among(run: &Run, scenario: &'a Scenario, backends: Vec<&'a Candidate>) -> Ranking<'a> {
        let incumbent = (0..backends.len()).min_by_key(|&index| preference(run, backends[index]));
        let incumbent = incumbent.expect("a ranking has a backend");

        let field = Field { backends: backends.iter().map(|backend| &backend.rounds).collect(), incumbent };
        Ranking { scenario, backends, field }
    }

    /// Returns the ranked rows in the order of the tables, without the points of sweeps.
    pub(crate) fn all(run: &'a Run) -> Vec<Ranking<'a>> {
        let rows = RANKED.iter().flat_map(|(category, _)| run.in_category(*category));
        rows.filter_map(|scenario| Ranking::of(run, scenario)).collect()
    }

    /// Returns the store's default, or the simplest backend if that did not run.
    pub(crate) fn incumbent(&self) -> &'a Candidate {
        self.backends[self.field.incumbent]
    }

    pub(crate) fn leaders(&self) -> Vec<&'a Candidate> {
        self.field.leaders().into_iter().map(|index| self.backends[index]).collect()
    }

    /// Returns the simplest leader that is faster than `chosen`, and within 10 % of the other such leaders.
    pub(crate) fn alternative_to(&self, chosen: &Candidate) -> Option<&'a Candidate> {
        let mut faster = self.leaders();
        faster.retain(|one| one.rounds.standing(&chosen.rounds) == Standing::Faster);

        // An estimate alone does not justify the risk of a map.
        let gain = |one: &Candidate| one.rounds.estimate(&chosen.rounds).ratio();
        let best =
            faster.iter().filter(|one| !maps_files(&one.name)).map(|one| gain(one)).fold(0.0, f64::max);
        faster.into_iter().filter(|one| gain(one) * MARGIN >= best).min_by_key(|one| complexity(&one.name))
    }

    /// Returns the backend that the verdict compares with the incumbent: a winner, or else the most promising one.
    pub(crate) fn rival(&self) -> &'a Candidate {
        let incumbent = self.incumbent();
        let mut others = self.field.contenders();
        if others.is_empty() {
            others.extend((0..self.backends.len()).filter(|&index| index != self.field.incumbent));
        }

        let gain = |one: &Candidate| one.rounds.estimate(&incumbent.rounds).ratio();
        let closest =
            others.into_iter().map(|index| self.backends[index]).max_by(|a, b| gain(a).total_cmp(&gain(b)));
        self.alternative_to(incumbent).or(closest).expect("a ranked row has two backends")
    }

    /// Describes the range of the rival's speed relative to the incumbent's, such as `4 % worse to 49 % better`.
    pub(crate) fn open_range(&self) -> String {
        let (rival, incumbent) = (&self.rival().rounds, &self.incumbent().rounds);
        let range = units::range_in_words(rival.estimate(incumbent).summary());
        if rival.stalls_more(incumbent) { format!("{range}, with stalls") } else { range }
    }

    pub(crate) fn is_led_by(&self, backend: &Candidate) -> bool {
        self.leaders().iter().any(|leader| leader.label == backend.label)
    }
}

/// Returns whether the backends of a row do the same work.
fn is_comparable(run: &Run, scenario: &Scenario) -> bool {
    !run.tiny && !run.sync_is_noop && RANKED.iter().any(|(category, _)| *category == scenario.category())
}

fn is_ranked(run: &Run, scenario: &Scenario) -> bool {
    is_comparable(run, scenario)
        && scenario.file_backends().count() > 1
        && scenario.file_backends().all(|backend| backend.speeds().len() >= MIN_ROUNDS)
}

/// Returns the median speed of `a` relative to `b`, paired by round.
pub(crate) fn paired(a: &Candidate, b: &Candidate) -> Option<Summary> {
    Summary::of_ratios(a.speeds(), b.speeds())
}

/// Returns the leaders of a row that has no single winner.
pub(crate) fn tied<'s>(run: &Run, scenario: &'s Scenario) -> Vec<&'s str> {
    let ranking = Ranking::of(run, scenario).filter(|ranking| ranking.field.sole_winner().is_none());
    ranking.iter().flat_map(Ranking::leaders).map(|leader| &*leader.label).collect()
}

pub(crate) fn decision(run: &Run, scenario: &Scenario) -> Option<Decision> {
    Some(Ranking::of(run, scenario)?.field.decision())
}

/// Returns the verdict with the names of the backends.
pub(crate) fn best(run: &Run, scenario: &Scenario) -> String {
    let Some(ranking) = Ranking::of(run, scenario) else { return "not ranked".to_owned() };
    match ranking.field.decision() {
        Decision::Faster => {
            let name = |leader: &Candidate| {
                let is_ruled_out = leader.label != ranking.incumbent().label && stalls::recur(run, leader);
                format!("{}{}", leader.column, if is_ruled_out { " (ruled out by its stalls)" } else { "" })
            };
            let names = Vec::from_iter(ranking.leaders().into_iter().map(name));
            format!("faster: {}", names.join(", "))
        }
        Decision::Same => format!("same: {} is within 10 % of the best", ranking.incumbent().column),
        Decision::Undecided => format!("not decided: {} is {}", ranking.rival().column, ranking.open_range()),
    }
}

/// Returns the sign of a backend's figure: whether it is clearly faster or slower than the incumbent, or far from it but undecided.
pub(crate) fn tone(run: &Run, scenario: &Scenario, candidate: &Candidate) -> Option<Tone> {
    let backend = scenario.file_backends().find(|backend| backend.label == candidate.label)?;
    let incumbent = scenario.file_backends().min_by_key(|one| preference(run, one))?;

    let mark = if is_ranked(run, scenario) {
        Tone::of(backend.rounds.standing(&incumbent.rounds))
    } else {
        stalls::in_row(run, scenario, backend).filter(|stall| stall.is_repeated).and(Some(Tone::Loss))
    };
    let is_large = is_comparable(run, scenario) && backend.rounds.differs_by(&incumbent.rounds, LARGE);
    mark.or(is_large.then_some(Tone::Open))
}

/// Orders backends so that the incumbent is first.
pub(crate) fn preference(run: &Run, backend: &Candidate) -> impl Ord + use<> {
    (!run.is_store_default(&backend.name), complexity(&backend.name))
}

/// Orders backends by their number of departures from `std`, then by what they require of the system. Custom ones follow,
/// and `mmap` is last.
pub(crate) fn complexity(name: &str) -> (bool, bool, usize, bool, bool) {
    let uring = name.starts_with("uring");
    (
        maps_files(name),
        is_custom(name),
        usize::from(uring) + name.matches(['+', ',']).count(),
        uring,
        name.contains('+'),
    )
}
