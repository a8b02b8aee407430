//! The start of a connection: reading the progress, deciding whether to take over the source, and claiming it.
//!
//! 1. Read the committed progress, and compare the source with it. Inspect the topics. A copy that has nothing to send
//!    ends here, so it fences no other forwarder.
//! 2. Create the progress topics.
//! 3. Start the producer. This fences earlier ones, and ends their transactions.
//! 4. Read the progress that was committed meanwhile, and commit this forwarder as the owner. If the cluster has left a
//!    transaction open in a progress topic, repair that instead, and start again.
//! 5. Check that the cluster still has the sent records, and create the missing topics. The check is repeated every 30
//!    s or 150 round trips, whichever is longer.
//!
//! Connecting opens about twelve TCP connections. A source's first run reads the list of all sources, and so does a run that
//! starts with a new partition.

use std::time::Duration;

use super::book::Book;
use super::stored::{Found, Stored};
use super::{Connection, Worker};
use crate::client::ProducerOptions;
use crate::error::{Error, ErrorKind, Result, Stop};
use crate::lane::{Context, HaltKind, Lane, Stage};
use crate::lineage::Lineage;
use crate::sync::rng;

use crate::progress::Owner;

/// The time between two checks for new records while a copy waits.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);

/// The result of comparing all partitions with their progress.
#[derive(Default)]
struct Comparison {
    /// Whether records of any partition have been sent.
    has_history: bool,
    /// Whether any partition may have records that were sent, and whether any has none of them.
    has_common: bool,
    has_disjoint: bool,
    /// Whether any partition differs from what was sent.
    is_copy: bool,
    /// Whether any other partition has records to send.
    has_work: bool,
}

impl Worker {
    pub(super) fn connect(&mut self) -> Result<(), Stop> {
        let (mut stored, mut comparison) = self.inspect(false)?;
        if comparison.is_copy && !comparison.has_work {
            return self.wait_as_copy(&stored);
        }

        self.create_progress_topics(&mut stored, false)?;
        let options = self.producer_options(self.owner_key());
        self.client.start_producer(&options)?;

        // All earlier transactions of this source have now ended.
        if stored.catch_up(&mut *self.client)? {
            comparison = self.judge(&stored, false)?;
            if comparison.is_copy && !comparison.has_work {
                return Err(Stop::Reconnect);
            }
        }
        if let Some(topic) = stored.find_hidden(&mut *self.client)? {
            let log = stored.log(&topic).expect("the topic has been read");
            return Err(self.repair_progress(&stored, log)?);
        }
        self.lessons.reads_shared_topic = false;

        self.claim(&stored, comparison.is_copy, options.batch_bytes)?;
        self.prepare(&self.all_topics())?;
        self.fail_if_refused(comparison.has_history)
    }

    /// Plans without changing a topic.
    pub(crate) fn dry_run(&mut self) -> Result<()> {
        let planned = self.plan();
        self.disconnect();
        match planned {
            Ok(()) | Err(Stop::Cancelled | Stop::Reconnect) => Ok(()),
            Err(Stop::Fatal(error)) => Err(error),
            Err(Stop::Denied(cause)) => Err(Error::new(ErrorKind::Refused, cause)),
            Err(Stop::Retry(cause)) => Err(Error::new(ErrorKind::Other, cause)),
        }
    }

    fn plan(&mut self) -> Result<(), Stop> {
        self.check_selection()?;
        let (mut stored, comparison) = self.inspect(true)?;
        stored.catch_up(&mut *self.client)?;
        let hidden = stored.find_hidden(&mut *self.client)?;
        if let Some(topic) = &hidden {
            self.shared
                .warn(format!("{topic}: an open transaction hides some progress, so a run can differ"));
        }

        self.create_progress_topics(&mut stored, true)?;
        if !self.shared.settings.at_least_once {
            // Another id shows whether transactions work, and fences nobody.
            let options = self.producer_options(format!("{}.dry-run", self.owner_key()));
            self.client.start_producer(&options)?;
        }

        self.resume(&stored, hidden.is_none())?;
        self.check_earlier_runs()?;

        let names = self.all_topics();
        self.check_targets(&names)?;
        self.create_topics(&names, true)?;
        self.fail_if_refused(comparison.has_history)?;

        let context = Context { shared: &self.shared, source: &*self.source };
        for lane in &mut self.lanes {
            lane.probe(self.topics[&lane.topic].target_config.as_ref(), context);
        }
        Ok(())
    }

    /// Does the part of connecting that changes nothing in the cluster.
    fn inspect(&mut self, is_trial: bool) -> Result<(Stored, Comparison), Stop> {
        self.reach()?;
        if !is_trial {
            self.pace.restart(self.client.round_trip());
            self.client.expect_producer(&self.producer_options(self.owner_key()))?;
        }

        let (stored, comparison) = loop {
            let stored = self.read_stored()?;
            match self.judge(&stored, is_trial) {
                // The source has a new id.
                Err(Stop::Reconnect) => {}
                comparison => break (stored, comparison?),
            }
        };

        self.survey(&self.all_topics(), false)?;
        self.check_progress_topics(&stored)?;
        self.check_abandoned_topic(&stored)?;
        self.fail_if_refused(comparison.has_history)?;
        self.pace.restart(self.client.round_trip());
        Ok((stored, comparison))
    }

    /// Connects to the cluster, and checks that it is still the same one.
    fn reach(&mut self) -> Result<(), Stop> {
        if matches!(self.connection, Connection::Unreachable) {
            self.lanes.iter_mut().for_each(Lane::end_stall);
        }

        self.connection = Connection::Unreachable;
        let cluster = self.client.connect(self.is_strict())?;
        self.connection = Connection::Closed;

        match &self.cluster {
            Some(earlier) if earlier.id != cluster.id && self.owner.is_some() => {
                let message = format!(
                    "the address now leads to the cluster {} instead of {}; start again to send all records there",
                    cluster.id, earlier.id
                );
                return Err(Stop::fatal(ErrorKind::Refused, message));
            }
            None if self.shared.settings.source_id.is_none() => self.recall_id(&cluster.id),
            _ => {}
        }
        self.cluster = Some(cluster);
        Ok(())
    }

    /// Takes the id that this store has chosen for itself in an earlier run, if there is one.
    fn recall_id(&mut self, cluster: &str) {
        let is_derived =
            |id: &String| id.strip_prefix(&self.source_id).is_some_and(|rest| rest.starts_with('-'));
        if let Some(id) = self.ledger.implicit_id(cluster).filter(is_derived) {
            self.source_id = id;
        }
    }

    pub(super) fn cluster_id(&self) -> &str {
        &self.cluster.as_ref().expect("the cluster has been reached").id
    }

    /// Decides whether this forwarder may own the source. Returns `Stop::Reconnect` after it has taken a new id.
    fn judge(&mut self, stored: &Stored, is_trial: bool) -> Result<Comparison, Stop> {
        if let Some(other) = stored.owner().and_then(|owner| owner.cluster.as_ref())
            && other != self.cluster_id()
        {
            let message = format!(
                "the progress of the source {} was copied from the cluster {other}, so it proves nothing here; \
                 set a new source id to send all records",
                self.source_id
            );
            return Err(Stop::fatal(ErrorKind::Refused, message));
        }

        if let Some(own) = &self.owner {
            self.check_owner(stored.owner())?;
            return Ok(Comparison {
                has_history: true,
                is_copy: own.is_copy,
                has_work: true,
                ..Comparison::default()
            });
        }

        let comparison = self.compare(stored);
        if self.is_another_device(stored.owner(), &comparison) && self.take_new_id(is_trial) {
            return Err(Stop::Reconnect);
        }
        Ok(comparison)
    }

    pub(super) fn check_owner(&self, found: Option<&Owner>) -> Result<(), Stop> {
        if self.owner.as_ref().zip(found).is_some_and(|(own, found)| own.yields_to(found)) {
            let message = format!("another forwarder of the source {} has taken over", self.source_id);
            return Err(Stop::fatal(ErrorKind::Fenced, message));
        }
        Ok(())
    }

    fn compare(&mut self, stored: &Stored) -> Comparison {
        let checks_copies = self.checks_copies();
        let context = Context { shared: &self.shared, source: &*self.source };
        let mut comparison = Comparison::default();

        for lane in &mut self.lanes {
            let found = stored.find(&self.source_id, &lane.key, checks_copies);
            let Some(progress) = found.progress() else {
                match found {
                    Found::Copy(other) => refuse_copy(lane, other),
                    Found::Moved => (comparison.has_history, comparison.has_common) = (true, true),
                    _ => comparison.has_work |= lane.has_records(),
                }
                continue;
            };

            // An unreadable partition halts when it has its turn.
            let lineage = lane.compare(progress, context).unwrap_or(Lineage::Same);
            lane.release();
            let is_accepted = lineage == Lineage::Unverified && context.shared.settings.skip_unsendable;
            if lineage == Lineage::Same || is_accepted {
                comparison.has_work |= lane.end.is_none_or(|end| end > progress.next);
            } else {
                comparison.is_copy |= lineage != Lineage::Behind;
            }

            comparison.has_history |= progress.next > 0;
            comparison.has_common |= progress.next > 0 && lineage != Lineage::Disjoint;
            comparison.has_disjoint |= lineage == Lineage::Disjoint;
        }
        comparison
    }

    /// Returns whether this store and the owner were made from one image, and have no record in common.
    fn is_another_device(&self, owner: Option<&Owner>, comparison: &Comparison) -> bool {
        if self.source.store().is_none() || !self.checks_copies() || comparison.has_common {
            return false;
        }

        let sent = self.ledger.sent(self.cluster_id(), &self.source_id, &self.shared.settings);
        let instance = owner.and_then(|owner| owner.instance.as_ref());
        let is_other = instance.is_some_and(|instance| Some(instance) != self.ledger.instance().as_ref());
        (comparison.has_disjoint || is_other) && sent.values().all(|&next| next == 0)
    }

    /// Derives a new source id, and returns whether the store will remember it.
    fn take_new_id(&mut self, is_trial: bool) -> bool {
        let id = format!("{}-{:012x}", self.source_id, rng().u64(..1 << 48));
        if !is_trial {
            self.ledger.attach(self.cluster_id(), &id, &self.shared.settings);
            if !self.save_ledger() {
                return false;
            }
        }

        tracing::info!(id, "another device has the store's id, so the store takes a new one");
        self.source_id = id;
        true
    }

    /// Fails if a source's first run cannot send all of its topics. Later, or while it follows, it retries them.
    fn fail_if_refused(&self, has_history: bool) -> Result<(), Stop> {
        let is_refused = |lane: &&Lane| matches!(lane.halt_kind(), Some(HaltKind::Refused | HaltKind::Copy));
        let is_copy = |lane: &Lane| lane.halt_kind() == Some(HaltKind::Copy);
        let Some(problem) = self.lanes.iter().find(is_refused).and_then(Lane::stopped) else { return Ok(()) };

        // A `finish` that directly follows `start` can arrive after the last listing.
        let is_finishing = self.shared.is_finishing()?;
        if !has_history && (is_finishing || self.lanes.iter().all(is_copy)) {
            return Err(Stop::fatal(ErrorKind::Refused, format!("{}: {}", problem.topic, problem.cause)));
        }
        Ok(())
    }

    pub(super) fn producer_options(&self, id: String) -> ProducerOptions {
        ProducerOptions {
            id,
            has_transactions: !self.shared.settings.at_least_once,
            batch_bytes: self.batch_bytes(),
            linger: self.pace.linger(),
            timeout: self.pace.timeout(),
            compresses: self.lessons.needs_compression,
        }
    }

    /// Continues at the stored progress, and commits this forwarder as the owner.
    fn claim(&mut self, stored: &Stored, is_copy: bool, batch_bytes: usize) -> Result<(), Stop> {
        let earlier = stored.owner().and_then(|owner| owner.generation).unwrap_or(0);
        let own = self.owner.as_ref().and_then(|owner| owner.generation).unwrap_or(0);
        let owner = Owner {
            run: self.run_id.clone(),
            generation: Some(earlier.max(own).saturating_add(1)),
            entries: None,
            cluster: Some(self.cluster_id().to_owned()),
            instance: self.ledger.instance(),
            is_copy,
            shares: stored.shares,
            shared_offset: self.unchecked_shared_offset(stored),
        };

        let had_ledger = stored.owner().is_some_and(|owner| owner.instance.is_some());
        if had_ledger && self.ledger.was_missing && self.owner.is_none() && self.shared.settings.delete_sent {
            self.shared.warn(
                "kseg-forwarded is missing; records are not kept for the store's other clusters".to_owned(),
            );
        }

        let markers = self.resume(stored, true)?;
        let has_other_runs = stored.owner().is_some_and(|owner| owner.run != self.run_id);
        // The claim is a source's first transaction.
        let is_first = stored.owner().is_none() && self.owner.is_none();
        for lane in &mut self.lanes {
            if is_first && lane.committed.last.is_none() {
                lane.watch = None;
            }
            lane.fence(has_other_runs);
        }

        for cluster in self.ledger.attach(self.cluster_id(), &self.source_id, &self.shared.settings) {
            self.shared.warn(format!(
                "the address earlier led to the cluster {cluster}; no records are kept for that one"
            ));
        }
        self.save_ledger();

        let book = Book::new(stored, &self.keys(), owner.clone(), markers, batch_bytes);
        self.connection = Connection::Claimed(Box::new(book));
        match self.commit() {
            Err(Stop::Denied(_)) if stored.own_log().is_some_and(|log| log.owner().is_none()) => {
                self.lessons.shuns_own_topic = true;
                Err(Stop::Reconnect)
            }
            committed => committed.map(|_| self.owner = Some(owner)),
        }
    }

    /// Returns the start of the source's last transaction in the shared topic, unless that is known to have ended.
    fn unchecked_shared_offset(&self, stored: &Stored) -> Option<u64> {
        if stored.shared.log.is_some() || self.shared.settings.at_least_once {
            return None;
        }
        stored.owner()?.shared_offset.filter(|&offset| offset < u64::MAX)
    }

    /// Reports the partitions that differ from what was sent, and disturbs no running forwarder.
    fn wait_as_copy(&mut self, stored: &Stored) -> Result<(), Stop> {
        self.resume(stored, false)?;
        self.check_earlier_runs()?;
        let context = Context { shared: &self.shared, source: &*self.source };
        for lane in &mut self.lanes {
            lane.verify(context);
            lane.release();
        }

        self.client.disconnect();
        self.connection = Connection::Waiting;
        self.publish_health();
        Ok(())
    }

    /// Returns whether a copy that has not claimed the source has finished.
    pub(super) fn wait_for_records(&mut self) -> Result<bool, Stop> {
        let has_work = self.lanes.iter().any(|lane| lane.is_active() && lane.has_records());
        if self.listing.is_finishing && !has_work {
            return self.translate().map(|()| true);
        }

        self.client.pause(WAITING_INTERVAL);
        if !has_work {
            return Ok(false);
        }

        // The owner may have moved on since the progress was read.
        for lane in self.lanes.iter_mut().filter(|lane| lane.stage != Stage::Fresh) {
            lane.stage = Stage::Unread;
        }
        Err(Stop::Reconnect)
    }
}

pub(super) fn refuse_copy(lane: &mut Lane, other: &str) {
    let cause = format!(
        "a copy of this topic was forwarded with the source id {other}; \
         set that id to continue after its records, or a new one to send all records again"
    );
    lane.halt(HaltKind::Copy, &cause);
}
