//! Follows the application's request, and the topics and partitions of the source.

use std::collections::BTreeMap;
use std::time::Duration;

use kseg_format::Uuid;

use super::topics::Topic;
use super::{Connection, Worker};
use crate::error::{Error, ErrorKind, Result, Stop};
use crate::lane::{Lane, Stage};
use crate::progress_log::UNNAMED;
use crate::status::Problem;
use crate::sync::Instant;

/// The least time between two listings.
const INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Listing {
    next: Instant,
    is_first: bool,
    /// Whether the last listing was the final one.
    pub(super) is_finishing: bool,
    /// The topics that the source has and cannot open.
    pub(super) unreadable: BTreeMap<String, Problem>,
    /// The id of the first topic that has one, selected or not. It identifies a source without an id.
    pub(super) first_topic_id: Option<String>,
}

impl Listing {
    pub(super) fn new(now: Instant) -> Listing {
        Listing {
            next: now,
            is_first: true,
            is_finishing: false,
            unreadable: BTreeMap::new(),
            first_topic_id: None,
        }
    }
}

impl Worker {
    pub(super) fn list(&mut self) -> Result<(), Stop> {
        let is_finishing = self.shared.is_finishing()?;
        let started = self.client.now();
        if self.listing.is_finishing || (!is_finishing && started < self.listing.next) {
            return Ok(());
        }

        let owner_key = self.owner_key();
        let listed = self.list_selected()?;
        let mut unreadable = self.source.unreadable();
        unreadable.retain(|name, _| self.shared.settings.wants(name));
        self.topics
            .retain(|name, topic| listed.get(name) == Some(&topic.id) || unreadable.contains_key(name));
        self.remove_deleted_lanes();

        for (name, id) in listed {
            self.check_identity(&name, &id)?;
            if let Err(cause) = self.open_topic(&name, id) {
                unreadable.insert(name, cause);
            }
        }
        let problems = unreadable.into_iter().map(|(topic, cause)| {
            let problem =
                Problem { topic, partition: 0, offsets: 0..1, has_stopped: true, can_skip: false, cause };
            (problem.topic.clone(), problem)
        });
        self.listing.unreadable = problems.collect();

        if is_finishing {
            // An application may never create a topic that it has named, so its other topics are sent first.
            if self.source.store().is_none() {
                self.check_selection()?;
            }
            self.lanes.iter_mut().for_each(Lane::set_goal);
        } else {
            for lane in &mut self.lanes {
                if lane.feed.poll_change() || lane.end.is_none() {
                    lane.refresh_end();
                }
            }
        }

        let now = self.client.now();
        self.listing.next = now + INTERVAL.max(3 * (now - started));
        self.listing.is_first = false;
        self.listing.is_finishing = is_finishing;
        self.publish();

        // A later forwarder would not fence a claim under the old key.
        if self.owner_key() != owner_key && matches!(self.connection, Connection::Claimed(_)) {
            return Err(Stop::Reconnect);
        }
        Ok(())
    }

    /// Returns the id of each selected topic, and updates the identity of a source without an id.
    fn list_selected(&mut self) -> Result<BTreeMap<String, String>, Stop> {
        let settings = &self.shared.settings;
        let is_unnamed = self.source_id == UNNAMED;
        let listed = self.source.topics(&|name| is_unnamed || settings.wants(name));
        let mut listed = listed.map_err(|cause| Stop::fatal(ErrorKind::Source, cause))?;

        if is_unnamed {
            let no_id = Uuid::ZERO.to_string();
            self.listing.first_topic_id = listed.values().find(|id| **id != no_id).cloned();
            listed.retain(|name, _| settings.wants(name));
        }
        Ok(listed)
    }

    /// Fails if the user has named a topic that the source does not have.
    pub(super) fn check_selection(&self) -> Result<()> {
        let is_known =
            |name: &&String| self.topics.contains_key(*name) || self.listing.unreadable.contains_key(*name);
        let Some(name) = self.shared.settings.topics.iter().find(|name| !is_known(name)) else {
            return Ok(());
        };
        Err(Error::new(
            ErrorKind::InvalidInput,
            format!("the source has no topic {name:?}, or it is an internal one"),
        ))
    }

    fn check_identity(&self, name: &str, id: &str) -> Result<(), Stop> {
        if self.source_id == UNNAMED && id == Uuid::ZERO.to_string() {
            let message = format!(
                "neither the source nor its topic {name} has an id; \
                 set a source id (--source-id) that no other source uses, and keep it for later runs"
            );
            return Err(Stop::fatal(ErrorKind::InvalidInput, message));
        }
        Ok(())
    }

    fn remove_deleted_lanes(&mut self) {
        for mut lane in self.lanes.extract_if(.., |lane| !self.topics.contains_key(&lane.topic)) {
            lane.abandon();

            self.past.append(&mut lane.missed);
            self.ledger.update([(lane.key.as_str(), None)].into_iter());
        }
    }

    /// Adds the lanes of a topic that is new or has new partitions.
    fn open_topic(&mut self, name: &str, id: String) -> Result<(), String> {
        let count = self.source.partition_count(name);
        let known = self.topics.get(name);
        if known.is_some_and(|topic| topic.listed_partitions >= count) {
            return Ok(());
        }
        let Some(opened) = self.source.open(name, &id)? else { return Ok(()) };

        let is_created = !self.listing.is_first && !self.listing.unreadable.contains_key(name);
        let stage = if is_created && self.source.store().is_some() { Stage::Fresh } else { Stage::Unread };
        let mut feeds = opened.feeds;
        if known.is_some() {
            for lane in self.lanes.iter().filter(|lane| lane.topic == name) {
                feeds.remove(&lane.index);
            }
        }

        opened.warnings.into_iter().for_each(|warning| self.shared.warn(warning));
        self.lanes.extend(feeds.into_iter().map(|(index, feed)| Lane::new(name, &id, index, feed, stage)));
        let topic = Topic::new(id, opened.partitions, count, opened.config, opened.default_retention_ms);
        self.topics.insert(name.to_owned(), topic);
        Ok(())
    }
}
