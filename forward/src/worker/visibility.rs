//! Checks that the transactions have ended in all of their partitions.
//!
//! On a distant link, the check travels together with the commit, so that it adds no round trip. If a round trip takes
//! 10 ms or more, the request is sent at most 40 ms after the commit, without waiting for the commit's reply.

use std::time::Duration;

use super::Worker;
use crate::client::{Isolation, Position, Query};
use crate::error::Stop;
use crate::lane::{HaltKind, Lane};
use crate::watch::{PROMPT, USUAL_LIFE, Watch};

/// The least time that the cluster gets to write a marker.
const GRACE: Duration = Duration::from_secs(3);
const SILENT: &str = "the partition does not report whether the last transaction has ended";

/// A partition that can have a [`Watch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Watched {
    Lane(usize),
    /// The topic with the progress.
    Home,
    /// The shared progress topic, if that is another one.
    Shared,
}

impl Worker {
    /// Makes the checks that are due, and applies the remedies. Returns whether a transaction may start.
    pub(super) fn check_visibility(&mut self) -> Result<bool, Stop> {
        if self.shared.settings.at_least_once {
            self.reveal_plain_records();
        }

        self.halt_unreachable_lanes();
        // Under a continuing load, the checks that accompany the commits keep postponing the next one.
        let grace = self.grace();
        let may_repair = !self.connection.book().is_waiting();
        let has_remedy =
            may_repair && (0..self.lanes.len()).any(|number| self.remedy(number, grace).is_some());
        let is_due = has_remedy || self.time_to_check() == Some(Duration::ZERO);
        if is_due {
            self.look()?;
        }
        self.look_up_log_starts()?;

        self.check_progress_watches()?;
        if self.connection.book().is_waiting() {
            return Ok(false);
        }

        if is_due {
            self.apply_remedies(grace)?;
        }
        Ok(true)
    }

    /// Counts the records that were sent without a transaction. Those of an earlier run with transactions need a check.
    pub(super) fn reveal_plain_records(&mut self) {
        for lane in self.lanes.iter_mut().filter(|lane| lane.committed.undo.is_none()) {
            lane.watch = None;
            self.sent += lane.reveal();
        }
    }

    /// Counts the records of earlier runs that are visible, for a forwarder that sends nothing.
    pub(super) fn check_earlier_runs(&mut self) -> Result<(), Stop> {
        let numbers = self.reachable_lanes(Lane::has_hidden_records);
        let offsets = self.look_up_with(Isolation::Committed, &numbers, |_| Position::End)?;

        for (number, stable) in numbers.into_iter().zip(offsets) {
            let lane = &mut self.lanes[number];
            if !lane.committed.is_unsure && stable.is_some_and(|stable| stable >= lane.committed.after()) {
                lane.reveal();
            }
        }
        Ok(())
    }

    /// Returns the time until the next check, if one is needed.
    pub(super) fn time_to_check(&mut self) -> Option<Duration> {
        let now = self.client.now();
        let watched = self.watched();
        watched.into_iter().filter_map(|one| Some(self.watch(one).as_ref()?.pause(now))).min()
    }

    /// Returns the partitions to check. One without records to send or to wait for gets a single check.
    fn watched(&mut self) -> Vec<Watched> {
        let is_unchecked = |watch: &Watch| !watch.is_silent && watch.stable.zip(watch.end).is_none();
        let is_new = |lane: &Lane| lane.watch.as_ref().is_some_and(is_unchecked);
        let numbers =
            self.reachable_lanes(|lane| lane.needs_check() || (is_new(lane) && !lane.is_in_doubt()));

        let progress = [Watched::Home, Watched::Shared].into_iter().filter(|&one| self.watch(one).is_some());
        let mut watched = Vec::from_iter(progress);
        watched.extend(numbers.into_iter().map(Watched::Lane));
        watched
    }

    fn watch(&mut self, watched: Watched) -> &mut Option<Watch> {
        match watched {
            Watched::Lane(number) => &mut self.lanes[number].watch,
            Watched::Home => &mut self.connection.book().watch,
            Watched::Shared => &mut self.connection.book().shared_watch,
        }
    }

    /// Returns the topic and the index of each partition.
    fn places(&mut self, watched: &[Watched]) -> Vec<(String, u32)> {
        let book = self.connection.book();
        let place = |one: &Watched| match *one {
            Watched::Lane(number) => (self.lanes[number].topic.clone(), self.lanes[number].index),
            Watched::Home => (book.topic.clone(), 0),
            Watched::Shared => (book.shared_topic.clone(), 0),
        };
        watched.iter().map(place).collect()
    }

    /// Commits the transaction. Returns the last stable offsets that the client has found meanwhile.
    pub(super) fn commit_and_look(&mut self) -> Result<Vec<(Watched, u64)>, Stop> {
        let mut watched = Vec::new();
        if !self.shared.settings.at_least_once {
            watched = self.watched();
            watched.retain(|&one| self.watch(one).as_ref().is_some_and(|watch| !watch.is_silent));

            let members = self.lanes.iter().enumerate().filter(|(_, lane)| lane.unconfirmed > 0);
            watched.extend(members.map(|(number, _)| Watched::Lane(number)));
        }

        let places = self.places(&watched);
        let offsets = self.client.commit(&ends_of(&places))?;
        Ok(watched.into_iter().zip(offsets).filter_map(|(one, stable)| Some((one, stable?))).collect())
    }

    /// Queries the last stable offsets, and the end offsets of the partitions in which an abort has no known end.
    fn look(&mut self) -> Result<(), Stop> {
        let started = self.client.now();
        let mut watched = self.watched();
        watched.retain(|&one| {
            self.watch(one).as_ref().is_some_and(|watch| !watch.is_silent || watch.pause(started).is_zero())
        });

        // During a long wait, the partition may have been truncated.
        let has_end = |watch: &Watch| watch.end.is_some() && watch.age(started) < PROMPT;
        let (mut answering, unbounded): (Vec<_>, Vec<_>) =
            watched.into_iter().partition(|&one| self.watch(one).as_ref().is_some_and(has_end));
        let mut silent = Vec::new();
        for (one, end) in self.query(&unbounded, Isolation::Uncommitted)? {
            let watch = self.watch(one).as_mut().expect("the partition is watched");
            watch.end = watch.end.into_iter().chain(end).min();
            if end.is_some() { answering.push(one) } else { silent.push(one) }
        }

        let mut found = Vec::new();
        for (one, stable) in self.query(&answering, Isolation::Committed)? {
            match stable {
                Some(stable) => found.push((one, stable)),
                None => silent.push(one),
            }
        }

        self.note_stable_offsets(found);
        let result = self.note_silence(silent, self.client.now() - started);
        self.update_ledger();
        self.publish_health();
        result
    }

    /// Completes the checks of the partitions in which deleted records could have moved the last stable offset.
    fn look_up_log_starts(&mut self) -> Result<(), Stop> {
        let numbers = self.reachable_lanes(Lane::needs_log_start);
        if numbers.is_empty() {
            return Ok(());
        }

        let started = self.client.now();
        let log_starts = self.look_up(&numbers, |_| Position::Start)?;
        let mut silent = Vec::new();
        for (number, log_start) in numbers.into_iter().zip(log_starts) {
            let lane = &mut self.lanes[number];
            lane.watch_mut().log_start = log_start;
            self.sent += lane.update_visibility();
            if log_start.is_none() {
                silent.push(Watched::Lane(number));
            }
        }

        let result = self.note_silence(silent, self.client.now() - started);
        self.update_ledger();
        self.publish_health();
        result
    }

    fn query(
        &mut self,
        watched: &[Watched],
        isolation: Isolation,
    ) -> Result<Vec<(Watched, Option<u64>)>, Stop> {
        if watched.is_empty() {
            return Ok(Vec::new());
        }

        let places = self.places(watched);
        let offsets = self.client.offsets(&ends_of(&places), isolation)?;
        Ok(watched.iter().copied().zip(offsets).collect())
    }

    pub(super) fn note_stable_offsets(&mut self, found: Vec<(Watched, u64)>) {
        let now = self.client.now();
        for (one, stable) in found {
            let Some(watch) = self.watch(one) else { continue };
            let was_silent = watch.is_silent;
            watch.observe(stable, now);

            let waited = (watch.has_ended() && !watch.is_fenced).then(|| watch.age(now));
            if let Some(waited) = waited {
                self.pace.waited(waited);
            }
            if one == Watched::Home && waited.is_some_and(|waited| waited < PROMPT) {
                self.lessons.fences = 0;
            }

            if let Watched::Lane(number) = one {
                self.sent += self.lanes[number].update_visibility();
                if was_silent {
                    self.lanes[number].end_stall();
                }
            }
        }
        self.connection.book().update_watches();
    }

    fn note_silence(&mut self, silent: Vec<Watched>, cost: Duration) -> Result<(), Stop> {
        let now = self.client.now();
        for &one in &silent {
            self.watch(one).as_mut().expect("the partition is watched").observe_silence(now);
            if let Watched::Lane(number) = one
                && self.lanes[number].needs_check()
                && self.lanes[number].is_active()
            {
                self.lanes[number].charge(cost);
                self.lanes[number].halt(HaltKind::Stalled, SILENT);
            }
        }

        if silent.contains(&Watched::Home) {
            return Err(Stop::Retry(format!("{}: {SILENT}", self.connection.book().topic)));
        }
        Ok(())
    }

    /// Halts the lanes that wait for a partition which the last survey has not found. Their retry repeats the survey.
    fn halt_unreachable_lanes(&mut self) {
        let now = self.client.now();
        for number in 0..self.lanes.len() {
            let lane = &self.lanes[number];
            if !lane.needs_check() || self.has_leader(lane) {
                continue;
            }

            let lane = &mut self.lanes[number];
            lane.watch_mut().observe_silence(now);
            if lane.is_active() {
                lane.halt(HaltKind::Stalled, SILENT);
                self.publish_health();
            }
        }
    }

    /// Returns the time for a marker. It grows while new producers find that markers were only late.
    fn grace(&self) -> Duration {
        ((GRACE + self.client.round_trip() * 4) * (1 << self.lessons.fences.min(5))).min(USUAL_LIFE)
    }

    fn fence(&mut self) -> Stop {
        self.lessons.fences += 1;
        Stop::Reconnect
    }

    /// Starts a new connection if a transaction stays open in a progress topic. That connection ends it.
    fn check_progress_watches(&mut self) -> Result<(), Stop> {
        let grace = self.grace();
        let book = self.connection.book();
        if book.hangs_in_shared_topic(grace) {
            self.lessons.reads_shared_topic = true;
            return Err(self.fence());
        }
        if book.hangs(grace) {
            return Err(self.fence());
        }
        Ok(())
    }
}

fn ends_of(places: &[(String, u32)]) -> Vec<Query<'_>> {
    places
        .iter()
        .map(|(topic, partition)| Query { topic, partition: *partition, position: Position::End })
        .collect()
}
