//! The results of a comparison in progress.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::{Deadline, Entrant, Slice};
use crate::error::{BenchError, expect};
use crate::recorder::Recorder;
use crate::rounds;
use crate::stats::Summary;

const WARM_UP_MAX: Duration = Duration::from_millis(100);

/// A callback before each slice. Its error ends the rounds.
pub(crate) type GoOn<'a> = &'a mut dyn FnMut() -> Result<(), BenchError>;

/// The finished turns of one candidate.
#[derive(Default)]
pub(crate) struct Turns {
    pub(crate) name: String,
    /// The index of its reference among the candidates.
    pub(crate) reference: Option<usize>,
    pub(crate) goal: Option<f64>,
    /// The slices, round by round.
    pub(crate) slices: Vec<Slice>,
    pub(crate) samples: Recorder,
    /// Whether it takes no part in later rounds.
    pub(crate) is_retired: bool,
}

impl Turns {
    /// Summarises the ratios of a `figure` to that of `other` in the same round.
    pub(crate) fn ratio_to(&self, other: &Turns, figure: fn(&Slice) -> f64) -> Option<Summary> {
        Summary::of_ratios(self.slices.iter().map(figure), other.slices.iter().map(figure))
    }
}

#[derive(Default)]
pub(crate) struct Contest {
    slice: Duration,
    hash: Option<u64>,
    rounds: usize,
    /// The mean time of a turn in the latest round, including its set-up.
    turn_time: Cell<Duration>,
    turns: Vec<Turns>,
    /// The turns of the current round, with the index of each candidate.
    unfinished: Vec<(usize, Vec<Slice>)>,
}

impl Contest {
    /// Checks each candidate and runs its warm-up, which a single long turn does not need.
    pub(crate) fn start(
        entrants: &mut [Entrant],
        slice: Duration,
        warms_up: bool,
        go_on: GoOn<'_>,
    ) -> Result<Contest, BenchError> {
        let mut contest = Contest { slice, ..Contest::default() };
        for entrant in entrants.iter_mut() {
            go_on()?;
            let found = entrant.work.check()?;
            if entrant.work.is_comparable() {
                expect(&format!("the hash of {}", entrant.name), *contest.hash.get_or_insert(found), found)?;
            }
            if warms_up {
                entrant.work.slice(slice.min(WARM_UP_MAX))?;
            }
            // Discards the samples of the warm-up.
            entrant.work.take_samples();

            let Entrant { name, reference, goal, .. } = entrant;
            contest.turns.push(Turns {
                name: name.clone(),
                reference: *reference,
                goal: *goal,
                ..Turns::default()
            });
        }
        Ok(contest)
    }

    /// Runs the candidates until there are `total` rounds. The finished rounds remain after an error.
    ///
    /// After the first round, it starts only those that should end before `deadline`.
    pub(crate) fn run(
        &mut self,
        entrants: &mut [Entrant],
        total: usize,
        deadline: Deadline,
        go_on: GoOn<'_>,
    ) -> Result<(), BenchError> {
        let earlier = self.rounds;
        let active = Vec::from_iter((0..entrants.len()).filter(|&index| !self.turns[index].is_retired));
        let count = active.len();
        let fits = |round| round == 0 || deadline.allows(self.turn_time.get() * count as u32);
        let proceed = |done| earlier + done < total && fits(earlier + done);
        // The rotation of the order continues from the earlier rounds.
        let shift = if count > 2 { earlier / 2 } else { 0 };

        let unfinished = &mut self.unfinished;
        unfinished.clear();
        let mut round_start = Instant::now();
        let turn = |position: usize, _| {
            go_on()?;
            let index = active[(position + shift) % count];
            unfinished.push((index, entrants[index].work.windows(self.slice)?));

            if unfinished.len() == count {
                for (index, slices) in unfinished.drain(..) {
                    self.turns[index].slices.extend(slices);
                }
                self.rounds += 1;
                self.turn_time.set(round_start.elapsed() / count as u32);
                round_start = Instant::now();
            }
            Ok(())
        };
        rounds::paired(count, 0, proceed, turn).map(drop)
    }

    /// Leaves all candidates but those in `kept` out of later rounds, and releases their files.
    ///
    /// A candidate does not return, because its slices are paired with those of the others by their position.
    pub(crate) fn keep_only(&mut self, entrants: &mut [Entrant], kept: &[usize]) -> Result<(), BenchError> {
        for (index, (turns, entrant)) in self.turns.iter_mut().zip(entrants).enumerate() {
            if !turns.is_retired && !kept.contains(&index) {
                turns.is_retired = true;
                entrant.work.finish()?;
            }
        }
        Ok(())
    }

    /// Gives one candidate a turn outside the rounds.
    pub(crate) fn repeat(&mut self, entrants: &mut [Entrant], index: usize) -> Result<(), BenchError> {
        self.turns[index].slices.extend(entrants[index].work.windows(self.slice)?);
        Ok(())
    }

    pub(crate) fn turn_time(&self) -> Duration {
        self.turn_time.get()
    }

    /// Counts an interrupted first round, in which some candidates then have no slices.
    pub(crate) fn keep_first_turns(&mut self) {
        if self.rounds == 0 && !self.unfinished.is_empty() {
            for (index, slices) in self.unfinished.drain(..) {
                self.turns[index].slices = slices;
            }
            self.rounds = 1;
        }
    }

    /// Adds the samples that the candidates have recorded since the last call.
    pub(crate) fn collect_samples(&mut self, entrants: &mut [Entrant]) {
        for (turns, entrant) in self.turns.iter_mut().zip(entrants) {
            turns.samples.extend(entrant.work.take_samples());
        }
    }

    pub(crate) fn rounds(&self) -> usize {
        self.rounds
    }

    /// Returns the hash of the result on which all candidates have agreed.
    pub(crate) fn hash(&self) -> u64 {
        self.hash.unwrap_or_default()
    }

    pub(crate) fn turns(&self) -> &[Turns] {
        &self.turns
    }
}
