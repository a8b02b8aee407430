//! Sets each partition to its stored progress, and notices progress that the cluster has lost.
//!
//! A loss shows in the marker in the shared progress topic, in the forwarder's memory, or in the store's file `kseg-forwarded`.
//! The owner's record has the id of the cluster.

use std::collections::BTreeSet;

use super::Worker;
use super::connect::refuse_copy;
use super::stored::{Found, Stored};
use crate::client::{Described, Position};
use crate::error::Stop;
use crate::lane::{HaltKind, Lane, Stage};
use crate::plan;
use crate::progress::{Entry, Progress};
use crate::progress_log::{RECREATED, UNNAMED};
use crate::shared::Shared;

const REMEDY: &str = "run once with at-least-once delivery to continue and repeat some records, \
                      or set a new source id to send all of them again";

impl Worker {
    /// Returns the records that the claim must add to the shared topic.
    ///
    /// `is_final` means that no transaction of this source is open, so that the progress cannot be behind the ledger.
    pub(super) fn resume(&mut self, stored: &Stored, is_final: bool) -> Result<Vec<(String, Entry)>, Stop> {
        let home = stored.home().map_or(&stored.shared.name, |home| &home.topic);
        self.shared.state.lock().status.progress_topic.clone_from(home);

        let mut markers = Vec::new();
        let expired = self.find_expired(stored, &mut markers)?;
        let sent = self.ledger.sent(self.cluster_id(), &self.source_id, &self.shared.settings);
        let checks_copies = self.checks_copies();

        for lane in self.lanes.iter_mut().filter(|lane| !lane.is_in_doubt()) {
            let found = stored.find(&self.source_id, &lane.key, checks_copies);
            if let (Found::Moved, Some(own)) = (&found, &stored.own)
                && own.state == Described::Forbidden
            {
                return Err(Stop::Denied(format!(
                    "{}: the client needs permission to read and write this topic",
                    own.name
                )));
            }

            match (lane.stage, &found) {
                (Stage::Stored | Stage::Rewound, _) => reconcile(lane, &found, home, &self.shared),
                (_, Found::Copy(other)) => refuse_copy(lane, other),
                _ => {
                    let known = sent.get(&lane.key).copied().filter(|_| is_final);
                    start(lane, &found, known, expired.contains(&lane.key), &self.shared);
                }
            }

            if lane.is_in_doubt() {
                lane.roll_back();
                continue;
            }
            if stored.own_log().is_some() && !matches!(found, Found::Home(_)) {
                markers.push((format!("{}/{}", self.source_id, lane.key), Entry::Moved));
            }
            if let Found::Unnamed(_) = found {
                markers.push((format!("{UNNAMED}/{}", lane.key), Entry::Moved));
            }
        }
        Ok(markers)
    }

    /// Starts the lanes of topics that were created during this connection.
    pub(super) fn start_fresh_lanes(&mut self) {
        for lane in self.lanes.iter_mut().filter(|lane| lane.stage == Stage::Fresh) {
            lane.stage = Stage::Unstored;
            self.connection.book().mark_moved(format!("{}/{}", self.source_id, lane.key));
        }
    }

    /// Checks the partitions that have no progress although the cluster has records, if progress may have been deleted.
    ///
    /// Returns those for which retention is the likely cause, and warns about the others.
    fn find_expired(
        &mut self,
        stored: &Stored,
        markers: &mut Vec<(String, Entry)>,
    ) -> Result<BTreeSet<String>, Stop> {
        let name = &stored.shared.name;
        let is_trimmed = stored.shared.log.as_ref().is_some_and(|log| log.start > 0);
        let is_missing = stored.shared.state == Described::Missing;
        let recreated_ms = match stored.shared.log.as_ref().and_then(|log| log.entry("", RECREATED)) {
            Some(Entry::Progress(time)) => Some(time.next),
            _ => None,
        };
        if !is_trimmed && !is_missing && recreated_ms.is_none() {
            return Ok(BTreeSet::new());
        }

        let is_new = |lane: &Lane| {
            lane.stage == Stage::Unread
                && matches!(stored.find(&self.source_id, &lane.key, true), Found::Nothing)
        };
        let numbers = self.reachable_lanes(is_new);
        let ends = self.look_up(&numbers, |_| Position::End)?;

        let mut expired = BTreeSet::new();
        for (&number, _) in numbers.iter().zip(ends).filter(|(_, end)| end.is_some_and(|end| end > 0)) {
            let lane = &mut self.lanes[number];
            if is_trimmed && self.lessons.progress_topics.get(name) != Some(&true) {
                expired.insert(lane.key.clone());
                continue;
            }

            let state = match (is_missing, is_trimmed) {
                (true, _) => "does not exist",
                (_, true) => "has lost its oldest records",
                // A source that is newer than the topic has lost nothing.
                _ if lane.oldest_ms().is_none_or(|oldest| Some(oldest) > recreated_ms) => continue,
                _ => "was created later",
            };
            if is_missing && markers.is_empty() {
                markers.push((format!("/{RECREATED}"), Entry::Progress(Progress::at(plan::now_ms()))));
            }
            self.shared.warn(format!(
                "{}: the cluster's topic has records, but {name} {state}; \
                 if it had the progress of this source, all records are sent again",
                lane.topic
            ));
        }
        Ok(expired)
    }
}

/// Continues a lane whose progress this forwarder has not committed yet. The ledger has seen it reach `known`.
fn start(lane: &mut Lane, found: &Found<'_>, known: Option<u64>, has_expired: bool, shared: &Shared) {
    let mut progress = found.progress().cloned().unwrap_or(Progress::at(lane.first));
    let reached = found.progress().map_or(0, |progress| progress.next);
    if known.is_some_and(|known| known >= reached) {
        progress.undo = None;
    }
    if progress.is_unsure && shared.settings.at_least_once {
        let name = lane.name();
        shared.warn(format!("{name}: the cluster may have aborted the last records, so those that the progress lists are sent again"));
        progress = Progress { is_unsure: false, ..progress.undone().unwrap_or(progress) };
    }

    let loss = match (found, known) {
        (_, Some(known)) if known > reached => {
            Some(format!("the cluster has lost the progress from offset {reached} to {known}"))
        }
        (Found::Moved, _) => {
            Some("the source's own progress topic was deleted or has lost records".to_owned())
        }
        _ => has_expired.then(|| "retention has deleted records of the progress topic".to_owned()),
    };

    match loss {
        Some(loss) if !shared.settings.at_least_once => {
            lane.resume(progress);
            return lane.halt(HaltKind::InDoubt { can_skip: false }, &format!("{loss}; {REMEDY}"));
        }
        Some(loss) => {
            shared.warn(format!("{}: {loss}, so some records may be repeated", lane.name()));
            // Records that were sent and then deleted are not missing.
            progress.next = progress.next.max(lane.first.min(known.unwrap_or(0)));
        }
        None if found.progress().is_none() && lane.first > 0 => {
            let (name, first) = (lane.name(), lane.first);
            shared
                .warn(format!("{name}: starts at offset {first}, because earlier records have been deleted"));
        }
        None => {}
    }

    let is_same = |stored: &Progress| (stored.next, stored.is_unsure) == (progress.next, progress.is_unsure);
    let is_stored = matches!(found, Found::Home(stored) if is_same(stored));
    lane.stage = if is_stored { Stage::Stored } else { Stage::Unstored };
    lane.resume(progress);
}

/// Continues a lane after a lost connection. Its last commit may have succeeded unnoticed.
fn reconcile(lane: &mut Lane, found: &Found<'_>, home: &str, shared: &Shared) {
    let is_home = matches!(found, Found::Home(_));
    match found.progress() {
        Some(stored)
            if is_home && *stored == Progress { is_unsure: stored.is_unsure, ..lane.pending.clone() } =>
        {
            lane.pending.is_unsure = stored.is_unsure;
            lane.confirm();
        }
        Some(stored) if stored.next >= lane.committed.next => {
            lane.stage = if is_home { Stage::Stored } else { Stage::Unstored };
            lane.resume(stored.clone());
        }
        // The outcome of the last commit is lost with the rest.
        _ if lane.unconfirmed > 0 && !shared.settings.at_least_once => {
            lane.roll_back();
            let cause = format!("{home} has lost progress during a commit; {REMEDY}");
            lane.halt(HaltKind::InDoubt { can_skip: false }, &cause);
        }
        _ => {
            shared.warn(format!("{home} has lost committed progress, which the forwarder has stored again"));
            lane.stage = Stage::Rewound;
            lane.roll_back();
        }
    }
}
