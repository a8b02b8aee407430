//! Writes the progress and commits the transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Worker;
use super::stored::Stored;
use crate::client::{Client, Delivery};
use crate::error::Stop;
use crate::lane::Lane;
use crate::pace::Pace;
use crate::progress::{Entry, Owner};
use crate::progress_log::{Keys, UNNAMED};
use crate::sync::Instant;
use crate::watch::{USUAL_LIFE, Watch};

/// All entries are written again after this many offsets plus four for each, so that a reader needs only the topic's end.
const REFRESH_OFFSETS: usize = 24;
const REFRESH_FACTOR: usize = 4;
pub(super) const START_OTHERS: &str = "if another source of this topic has stopped, start its forwarder";

/// The entries of a claimed source, as its progress topic has them.
pub(super) struct Book {
    pub(super) topic: String,
    /// The shared topic, which may be the same one.
    pub(super) shared_topic: String,
    source_id: String,
    owner_key: String,
    owner: Owner,
    is_owner_stored: bool,
    /// Whether the stored owner is outdated in a way that can wait for the next commit.
    has_owner_changed: bool,
    /// By `TOPIC/TOPIC_ID/PARTITION`. They include partitions that this forwarder does not send.
    entries: BTreeMap<String, Entry>,
    /// The records that the next commit adds to the shared topic.
    markers: Vec<(String, String)>,
    /// The number of offsets that this source has used since it last wrote all entries.
    written: usize,
    /// The offset after the last record of the topic.
    end: u64,
    /// Whether another producer has written to the topic since the last check of the owner, and the time of the next.
    pub(super) is_disturbed: bool,
    pub(super) next_owner_check: Option<Instant>,
    /// The largest batch of this connection's producer.
    pub(super) batch_bytes: usize,

    /// Present until the last commit has ended in the topic, where it starts at `first`. No other transaction starts.
    pub(super) watch: Option<Watch>,
    first: u64,
    /// The same for the markers in the shared topic. Nothing waits for them, because they are true in any case.
    pub(super) shared_watch: Option<Watch>,
}

impl Book {
    pub(super) fn new(
        stored: &Stored,
        keys: &Keys,
        owner: Owner,
        markers: Vec<(String, Entry)>,
        batch_bytes: usize,
    ) -> Book {
        let home = stored.home().expect("the progress topic exists");
        let mut markers = Vec::from_iter(markers.into_iter().map(|(key, entry)| (key, entry.to_string())));
        if home.owner().is_none() && stored.owner().is_some() {
            // The previous owner kept its progress in the shared topic, so it looks for its successor there.
            markers.push((keys.owner_key.clone(), owner.to_string()));
        }

        Book {
            topic: home.topic.clone(),
            shared_topic: stored.shared.name.clone(),
            source_id: keys.source_id.clone(),
            owner_key: keys.owner_key.clone(),
            shared_watch: owner.shared_offset.map(|first| Watch::until(first + 1)),
            owner,
            is_owner_stored: false,
            has_owner_changed: false,
            entries: home.own_entries().map(|(key, entry)| (key.clone(), entry.clone())).collect(),
            markers,
            // Readers go back to the topic's start until the notes of a repair have been replaced.
            written: if home.has_notes() { usize::MAX / 2 } else { home.own_records },
            end: home.end,
            is_disturbed: false,
            next_owner_check: None,
            batch_bytes,
            watch: None,
            first: 0,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.watch.is_some()
    }

    /// Returns whether all transactions of this source have ended, as far as those of other sources let it see.
    pub(super) fn is_settled(&self) -> bool {
        let is_behind_others =
            |watch: &Watch| watch.stable.is_some() && watch.stable < self.owner.shared_offset;
        !self.is_waiting() && self.shared_watch.as_ref().is_none_or(is_behind_others)
    }

    /// Removes the watches whose transactions have ended.
    pub(super) fn update_watches(&mut self) {
        self.watch.take_if(|watch| watch.has_ended());
        if self.shared_watch.take_if(|watch| watch.has_ended()).is_some() {
            self.owner.shared_offset = None;
            self.has_owner_changed = true;
        }
    }

    /// Returns whether the last commit has not ended in the topic within `grace`, or waits long for another source.
    pub(super) fn hangs(&self, grace: Duration) -> bool {
        let Some(watch) = &self.watch else { return false };
        let is_suspect = watch.stable == Some(self.first) || self.topic != self.shared_topic;
        watch.blocked_for(if is_suspect { grace } else { USUAL_LIFE }).is_some()
    }

    pub(super) fn hangs_in_shared_topic(&self, grace: Duration) -> bool {
        let stable = self.shared_watch.as_ref().and_then(|watch| watch.blocked_for(grace));
        stable.is_some() && stable == self.owner.shared_offset
    }

    /// Describes a long wait for the topic.
    pub(super) fn stall(&self) -> Option<String> {
        if self.shared_watch.as_ref().is_some_and(|watch| watch.is_silent) {
            return Some(format!("{}: the topic does not answer", self.shared_topic));
        }
        let wait = self.watch.as_ref()?.describe(&self.topic)?;
        let is_shared = self.topic == self.shared_topic;
        Some(if is_shared { format!("{wait}; {START_OTHERS}") } else { wait })
    }

    /// Records in the shared topic that the progress under `key` is in the source's own topic, if it has one.
    pub(super) fn mark_moved(&mut self, key: String) {
        if self.topic != self.shared_topic {
            self.markers.push((key, Entry::Moved.to_string()));
        }
    }

    /// Stores `changed` and returns the records for the progress topic.
    fn update(&mut self, changed: Vec<(String, Entry)>) -> Vec<(String, String)> {
        let count = self.entries.len();
        let mut keys = Vec::from_iter(changed.iter().map(|(key, _)| key.clone()));
        self.entries.extend(changed);

        // Unrelated sources without an id have the same prefix, so they must not write each other's entries.
        let has_own_keys = self.source_id != UNNAMED;
        let is_refresh = has_own_keys && self.written > REFRESH_OFFSETS + REFRESH_FACTOR * self.entries.len();
        if is_refresh {
            keys = self.entries.keys().cloned().collect();
            self.written = 0;
        }

        // The owner comes first. If later records are lost, its count makes a reader go further back.
        let mut records = Vec::new();
        if is_refresh || !self.is_owner_stored || self.has_owner_changed || self.entries.len() > count {
            self.owner.entries = has_own_keys.then_some(self.entries.len());
            self.is_owner_stored = true;
            self.has_owner_changed = false;
            records.push((self.owner_key.clone(), self.owner.to_string()));
        }
        records.extend(
            keys.iter().map(|key| (format!("{}/{key}", self.source_id), self.entries[key].to_string())),
        );

        // The commit marker takes an offset too.
        self.written += records.len() + 1;
        records
    }

    /// Queues the owner again if the topic is the source's own. Returns whether it did.
    ///
    /// The topic then joins the transaction together with the first records, which saves a round trip before the commit.
    pub(super) fn enlist(&mut self, client: &mut dyn Client) -> Result<bool, Stop> {
        if self.topic == self.shared_topic {
            return Ok(false);
        }

        client.send_entry(&self.topic, &self.owner_key, &self.owner.to_string())?;
        self.written += 1;
        Ok(true)
    }

    /// Checks the offsets at which records have arrived in the topic.
    pub(super) fn note_offsets(&mut self, offsets: &[u64], has_transactions: bool) -> Result<(), Stop> {
        let (Some(&first), Some(&last)) = (offsets.first(), offsets.last()) else { return Ok(()) };
        if first < self.end {
            return Err(Stop::Retry(format!("{}: the topic has lost records", self.topic)));
        }

        // The marker of the last commit has taken an offset too.
        self.is_disturbed |= last + 1 - self.end > offsets.len() as u64 + u64::from(has_transactions);
        self.end = last + 1;
        Ok(())
    }

    /// Sends the changed entries and the markers.
    fn write(
        &mut self,
        changed: Vec<(String, Entry)>,
        client: &mut dyn Client,
        pace: &Pace,
        has_transactions: bool,
    ) -> Result<(), Stop> {
        // The owner's record says where the markers are. Without a transaction, they must follow the new progress.
        let markers = std::mem::take(&mut self.markers);
        let (early, late) = if has_transactions { (markers, Vec::new()) } else { (Vec::new(), markers) };
        let marked = send(client, &self.shared_topic, &early, pace)?;
        let is_shared = self.topic == self.shared_topic;
        if let (Some(&offset), false) = (marked.first(), is_shared) {
            self.shared_watch = Some(Watch::until(offset + 1));
            self.owner.shared_offset = Some(offset);
            self.has_owner_changed = true;
        }

        let records = self.update(changed);
        let offsets = send(client, &self.topic, &records, pace)?;
        self.note_offsets(&offsets, has_transactions)?;
        if has_transactions {
            let first = if is_shared { marked.first().or(offsets.first()) } else { offsets.first() };
            self.first = first.copied().unwrap_or(self.end);
            self.watch = Some(Watch::until(self.end));
        }

        send(client, &self.shared_topic, &late, pace).map(drop)
    }
}

/// Sends records to a progress topic, and returns the offsets that the cluster has reported.
pub(super) fn send(
    client: &mut dyn Client,
    topic: &str,
    records: &[(String, String)],
    pace: &Pace,
) -> Result<Vec<u64>, Stop> {
    if records.is_empty() {
        return Ok(Vec::new());
    }
    for (key, value) in records {
        client.send_entry(topic, key, value)?;
    }

    let bytes = records.iter().map(|(key, value)| key.len() + value.len()).sum();
    let mut offsets = Vec::new();
    let mut failure = None;
    for delivery in client.flush(pace.patience(bytes))? {
        match delivery {
            Delivery::Arrived(offset) => offsets.extend(offset),
            Delivery::Forbidden => {
                return Err(Stop::Denied(format!(
                    "{topic}: the client needs permission to write this topic"
                )));
            }
            Delivery::Rejected { cause, .. } | Delivery::Stalled(cause) => failure = Some(cause),
            Delivery::Dropped => _ = failure.get_or_insert_with(|| "the transaction has failed".to_owned()),
        }
    }
    failure.map_or(Ok(offsets), |cause| Err(Stop::Retry(format!("cannot write to {topic}: {cause}"))))
}

impl Worker {
    /// Commits the pending progress with the open transaction. Returns whether there was any.
    pub(super) fn commit(&mut self) -> Result<bool, Stop> {
        let book = self.connection.book();
        let dirty = self.lanes.iter().filter(|lane| lane.is_dirty());
        let changed =
            Vec::from_iter(dirty.map(|lane| (lane.key.clone(), Entry::Progress(lane.pending.clone()))));
        if changed.is_empty() && book.is_owner_stored {
            return Ok(false);
        }
        assert!(!book.is_waiting(), "an abort could end the last commit in the progress topic");

        if let Err(stop) =
            book.write(changed, &mut *self.client, &self.pace, !self.shared.settings.at_least_once)
        {
            if !self.shared.settings.at_least_once {
                self.roll_back_lanes();
            }
            return Err(stop);
        }
        // After a failure here, the pending progress stays until the next connection finds the outcome.
        let stable_offsets = self.commit_and_look()?;

        if self.lanes.iter().any(|lane| lane.unconfirmed > 0) {
            self.pause = super::PAUSE_MIN;
        }
        self.lanes.iter_mut().filter(|lane| lane.is_dirty()).for_each(Lane::confirm);
        if self.shared.settings.at_least_once {
            self.reveal_plain_records();
        }

        self.note_stable_offsets(stable_offsets);
        self.update_ledger();
        self.publish_health();
        Ok(true)
    }

    pub(super) fn roll_back_lanes(&mut self) {
        for lane in self.lanes.iter_mut().filter(|lane| lane.pending != lane.committed) {
            lane.roll_back();
        }
    }
}
