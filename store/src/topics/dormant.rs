//! Topics that have not changed since a clean shutdown. The catalog opens them when they are first used.
//!
//! A store with several partitions that was closed cleanly trusts its manifest, and checks a topic's files on first use. A visit to each
//! folder would make every open pay for all topics. Above eight partitions, their rows in the manifest are parsed only then too.
//! Only the first partition is opened with its topic; see [`slot`](super::slot).
//!
//! `Topic::partitions`, `topic_async`, a change of settings, a backup, retention and compaction open all partitions of a topic.
//!
//! The call that opens a partition returns any error in its files. If that is the first partition, or one that the store's open has
//! checked, the whole topic is unavailable. Otherwise the other partitions keep working. A repair on first use is a background error.

use std::collections::BTreeMap;

use kseg_format::Uuid;
use kseg_log::TopicPartition;
use kseg_log::diagnostics::LoadReport;
use kseg_log::directory::Topic as TopicEntry;
use kseg_log::internal::store::{ClosedLog, StoreLog};

use crate::topics::catalog::Catalog;
use crate::{Error, ErrorKind, Result};

/// The size of a store, in partitions, up to which an open that accepts losses opens all topics.
pub(crate) const REPAIRED_AT_ONCE_MAX: usize = 64;

/// The indexes of a topic's partitions that need not be opened yet, with their state at the last clean shutdown.
pub(crate) type Untouched = BTreeMap<i32, ClosedLog>;

/// A topic whose logs are not open.
#[derive(Clone, Debug)]
pub(crate) struct Dormant {
    pub(crate) id: Uuid,
    /// The partitions in index order.
    pub(crate) logs: Vec<ClosedLog>,
    pub(crate) is_compacted: bool,
    /// Whether recovery has reported a lost or unwritable file or a full disk, so that only the caller tries to open the topic again.
    pub(crate) failed_in_recovery: bool,
}

impl Dormant {
    /// Returns an intact topic with this `entry`.
    pub(crate) fn new(entry: &TopicEntry, logs: Vec<ClosedLog>) -> Dormant {
        let is_compacted =
            entry.config.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"));
        Dormant { id: entry.id, logs, is_compacted, failed_in_recovery: false }
    }
}

/// Returns whether a failed open makes its partition unavailable. A lack of descriptors says nothing about the files.
pub(super) fn is_lasting(error: &Error) -> bool {
    error.kind() != ErrorKind::ProcessLimit
}

/// Returns the warnings of `report` that concern no record, or only a write that `may_be_torn`. Opening the log has logged them.
fn harmless_warnings(report: &LoadReport, may_be_torn: bool) -> String {
    let mut harmless = LoadReport::default();
    harmless.unknown.clone_from(&report.unknown);
    harmless.aborted_rebuilt.clone_from(&report.aborted_rebuilt);
    harmless.split.clone_from(&report.split);
    if !may_be_torn {
        return harmless.to_string();
    }

    harmless.set_aside.clone_from(&report.set_aside);
    let cuts = String::from_iter(report.cuts.iter().map(|cut| format!("{cut}\n")));
    format!("{harmless}{cuts}")
}

impl Catalog {
    /// Returns the names of all topics in ascending order.
    pub(crate) fn names(&self) -> Vec<String> {
        let topics = self.topics.lock();
        let mut names: Vec<_> = topics.open.keys().chain(topics.dormant.keys()).cloned().collect();
        names.sort_unstable();
        names
    }

    /// Returns the end offset of a partition, or `None` if it does not exist or its topic has another id.
    pub(crate) fn end_offset(&self, name: &str, id: &str, index: u32) -> Option<u64> {
        let topics = self.topics.lock();
        let (found, end) = match (topics.open.get(name), topics.dormant.get(name)) {
            (Some(topic), _) => (topic.id, topic.slots.get(&index)?.end_offset()),
            (None, dormant) => (dormant?.id, dormant?.logs.get(index as usize)?.end),
        };
        (found.to_string() == id).then_some(end.get().unsigned_abs())
    }

    /// Returns whether a partition exists, even if it is not open.
    pub(crate) fn has_partition(&self, partition: &TopicPartition) -> bool {
        let index = partition.partition.unsigned_abs();
        let topics = self.topics.lock();

        let is_open = topics.open.get(&partition.topic).is_some_and(|topic| topic.slots.contains_key(&index));
        is_open
            || topics.dormant.get(&partition.topic).is_some_and(|topic| (index as usize) < topic.logs.len())
    }

    /// Returns the start offset of a partition, or 0 if it does not exist.
    pub(crate) fn start_offset(&self, partition: &TopicPartition) -> u64 {
        let index = partition.partition.unsigned_abs();
        let topics = self.topics.lock();

        let open = || Some(topics.open.get(&partition.topic)?.slots.get(&index)?.start_offset());
        let dormant = || Some(topics.dormant.get(&partition.topic)?.logs.get(index as usize)?.start);
        open().or_else(dormant).map_or(0, |start| start.get().unsigned_abs())
    }

    /// Returns the reason why a dormant topic could not be opened.
    pub(crate) fn failure(&self, name: &str) -> Option<String> {
        self.topics.lock().failed.get(name).cloned()
    }

    pub(crate) fn is_unavailable(&self, name: &str) -> bool {
        self.failure(name).is_some()
    }

    fn has_failed_partition(&self, name: &str) -> bool {
        self.get(name).is_some_and(|topic| topic.unopened().any(|(_, slot)| slot.failure().is_some()))
    }

    /// Registers a topic without opening its logs.
    pub(crate) fn add_dormant(&self, name: String, topic: Dormant) {
        self.topics.lock().dormant.insert(name, topic);
    }

    /// Returns the names of the topics with unopened partitions that `select` accepts.
    ///
    /// `select` also gets the topic's name, and whether recovery has failed to open the topic.
    pub(crate) fn with_unopened(&self, select: impl Fn(&str, &[ClosedLog], bool) -> bool) -> Vec<String> {
        let dormant = self.topics.lock().dormant.clone();
        let dormant =
            dormant.iter().filter(|(name, topic)| select(name, &topic.logs, topic.failed_in_recovery));

        let mut names = Vec::from_iter(dormant.map(|(name, _)| name.clone()));
        names.extend(self.partly_open(|name, logs| select(name, logs, false)));
        names
    }

    /// Works like [`with_unopened`](Self::with_unopened) for the open topics.
    pub(crate) fn partly_open(&self, select: impl Fn(&str, &[ClosedLog]) -> bool) -> Vec<String> {
        let mut names = Vec::new();
        for topic in self.topics() {
            let logs = Vec::from_iter(topic.unopened().map(|(_, slot)| slot.closed));
            if !logs.is_empty() && select(&topic.name, &logs) {
                names.push(topic.name.clone());
            }
        }
        names
    }

    /// Opens a log of a dormant topic. The store's recovery report is complete, so damage is a background error.
    pub(super) fn get_dormant(&self, partition: &TopicPartition) -> Result<StoreLog> {
        self.open_dormant(partition).inspect_err(|error| {
            if is_lasting(error) {
                self.topics.lock().failed.insert(partition.topic.clone(), error.to_string());
            }
        })
    }

    pub(super) fn open_dormant(&self, partition: &TopicPartition) -> Result<StoreLog> {
        let folder = self.dir.path().join(partition.to_string());
        let mut warnings = Vec::new();
        let failed_in_recovery =
            self.topics.lock().dormant.get(&partition.topic).is_some_and(|topic| topic.failed_in_recovery);
        let opened = match self.dir.get(partition) {
            Err(error) => self.repair_and_open(partition, error, &mut warnings).map(Some),
            // The manifest knows of no records in it. Recovery would have created the folder too.
            Ok(None) if failed_in_recovery || self.limits.self_repair => {
                self.dir.get_or_create(partition).map(Some)
            }
            opened => opened,
        };
        self.report_repairs(warnings);

        let Some(log) = opened? else {
            let what = format!("{}: the folder was removed while the store was open", folder.display());
            return Err(Error::with_kind(ErrorKind::Corrupt, what));
        };
        // This is the recovery that the open has postponed. By default, it truncates only what the crash explains.
        let may_be_torn = failed_in_recovery && !self.dir.was_clean() && !self.limits.self_repair;
        let harmless = harmless_warnings(log.load_report(), may_be_torn);
        let report = log.load_report().to_string();
        let lines = report.lines().filter(|line| !harmless.contains(line));
        self.report_repairs(lines.map(|line| format!("{partition}: {line}")).collect());
        Ok(log)
    }

    /// In a store that repairs itself, a repair is no error. `Store::losses` has its cost.
    fn report_repairs(&self, warnings: Vec<String>) {
        if !self.limits.self_repair {
            warnings
                .iter()
                .for_each(|warning| self.errors.push(Error::with_kind(ErrorKind::Corrupt, warning)));
        } else if !warnings.is_empty() {
            tracing::warn!(?warnings, "repaired a partition");
            self.limit_saved_files();
        }
    }

    /// Opens all partitions. None is closed again while its topic exists.
    pub(crate) fn wake_all(&self) -> Result<()> {
        self.with_unopened(|_, _, _| true).iter().try_for_each(|name| self.wake(name))
    }

    /// Opens the partitions that can be opened. Returns the cause for a topic that cannot be opened whole.
    pub(crate) fn wake_available(&self) -> Result<Option<String>> {
        let mut cause = None;
        for name in self.with_unopened(|_, _, _| true) {
            match self.wake(&name) {
                Err(error) if self.is_unavailable(&name) || self.has_failed_partition(&name) => {
                    cause = Some(format!("topic {name} is unavailable: {error}"))
                }
                woken => woken?,
            }
        }
        Ok(cause)
    }

    /// Opens all partitions of a topic, if it exists.
    pub(crate) fn wake(&self, name: &str) -> Result<()> {
        let _closed = self.lock_open()?;
        let is_dormant = self.topics.lock().dormant.get(name).is_some();
        if is_dormant && let Some(entry) = self.dir.topic(name)? {
            self.load_dormant(name, &entry)?;
        }
        self.get(name).map_or(Ok(()), |topic| self.open_partitions(&topic))
    }
}
