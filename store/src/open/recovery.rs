//! Loading the topics of a store and reporting repairs.
//!
//! A store syncs recovered records before it makes them visible, and syncs records before it saves a position after them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kseg_format::Uuid;
use kseg_io_backends::Entry;
use kseg_log::TopicPartition;
use kseg_log::directory::{LoadOptions, Topic as TopicEntry};
use kseg_log::internal::store::{Contents, ErrorClass, ensure_all_durable, is_permission_denied};

use crate::handles::store::Shared;
use crate::open::{losses, positions};
use crate::space::removals;
use crate::topics::catalog::{EXTRA_FOLDER, LOAD_THREADS};
use crate::topics::config::are_lost;
use crate::topics::dormant::{Dormant, REPAIRED_AT_ONCE_MAX};
use crate::topics::positions::TOPIC;

use crate::{Backend, Error, RecoveryReport, Result};

/// Loads the topics. Those that are unwritable or lack space become unavailable. So do those with lost files, unless the caller
/// `repairs_losses` and needs the error. `entries` are those of the store's directory.
pub(crate) fn recover(
    store: &Arc<Shared>,
    backend: &dyn Backend,
    entries: &[Entry],
    repairs_losses: bool,
) -> Result<RecoveryReport> {
    let dir = &store.catalog.dir;
    if !dir.was_clean() {
        // A killed process may have created a partition without syncing its name.
        backend.names().sync_dir(dir.path()).map_err(Error::storage)?;
    }
    store.catalog.resume_deletions(entries)?;
    // An archive uploads all topics at once.
    let Contents { unparsed, survey, present, claimed, mut untouched } =
        dir.contents_at_open(store.catalog.archive.is_none(), Dormant::new)?;
    store.catalog.topics.lock().dormant = unparsed;
    let topics = survey.failed.into_iter().next().map_or(Ok(survey.topics), |(_, error)| Err(error));
    if repairs_losses && present.len() <= REPAIRED_AT_ONCE_MAX {
        untouched.clear();
    }

    let mut dormant = BTreeMap::new();
    for (name, entry) in topics.iter().flatten().filter(|(name, _)| *name != TOPIC) {
        let logs =
            (0..entry.partitions).map(|index| untouched.get(&TopicPartition::new(name, index)).copied());
        dormant.extend(logs.collect::<Option<_>>().map(|logs| (name.clone(), Dormant::new(entry, logs))));
    }
    dormant.retain(|name, topic| {
        topic.id != Uuid::ZERO && !dir.is_broker_topic(name) && !store.catalog.is_deleted(name)
    });
    // A topic that is opened now starts with its first partition, and with those that have changed.
    untouched.retain(|one, _| {
        let entry = || topics.as_ref().ok()?.get(&one.topic);
        let is_own = |entry: &TopicEntry| entry.id != Uuid::ZERO && one.partition < entry.partitions;
        one.partition > 0
            && !repairs_losses
            && !dormant.contains_key(&one.topic)
            && entry().is_some_and(is_own)
            && !dir.is_broker_topic(&one.topic)
    });
    let present: BTreeSet<_> = present.into_iter().collect();
    let mut needed = present.clone();
    needed.extend(claimed);
    needed.retain(|one| !dormant.contains_key(&one.topic) && !untouched.contains_key(one));
    let needed = Vec::from_iter(needed);
    let options = LoadOptions { threads: LOAD_THREADS, ..LoadOptions::default() };
    let mut loaded = dir.load_partitions(&needed, options)?;
    let mut warnings = Vec::new();
    let mut damaged = BTreeSet::new();
    for (partition, error) in std::mem::take(&mut loaded.failed) {
        if ErrorClass::of(&error) == ErrorClass::Corrupt {
            damaged.insert(partition.clone());
        }
        if let Err(error) = store.catalog.repair_and_open(&partition, error, &mut warnings) {
            loaded.failed.push((partition, error));
        }
    }

    let repairs_itself = store.catalog.limits.self_repair;
    let spares_others = |(partition, error): &(TopicPartition, kseg_log::Error)| match error {
        // The topic's first use continues the repair.
        _ if repairs_itself && damaged.contains(partition) => match ErrorClass::of(error) {
            ErrorClass::Corrupt | ErrorClass::DiskFull => true,
            _ => is_permission_denied(error),
        },
        kseg_log::Error::Lost { .. } => !repairs_losses,
        _ if partition.topic == TOPIC => false,
        _ => is_permission_denied(error) || ErrorClass::of(error) == ErrorClass::DiskFull,
    };
    if !loaded.failed.iter().all(spares_others) {
        Error::combine(
            std::mem::take(&mut loaded.failed).into_iter().map(|(_, error)| error.into()).collect(),
        )?;
    }
    let failed = loaded.failed.iter().map(|(partition, error)| (partition.topic.clone(), error.to_string()));
    losses::set_aside(&store.catalog, failed.collect())?;

    // The catalog repeats a flush that fails, and reports its error.
    drop(ensure_all_durable(&dir.loaded_logs()));

    warnings.extend(dir.damaged_checkpoints().iter().map(ToString::to_string));
    warnings.extend_from_slice(dir.journal_losses());
    warnings.extend(dir.file_warnings());
    warnings.extend(
        loaded
            .failed
            .iter()
            .map(|(partition, error)| format!("topic {} is unavailable: {error}", partition.topic)),
    );
    let topics = topics?;
    let without_settings =
        topics.iter().filter(|(name, entry)| are_lost(&entry.config) && !store.catalog.is_deleted(name));
    let lost_settings: Vec<_> = without_settings.map(|(name, _)| name.clone()).collect();
    warnings.extend(
        lost_settings.iter().map(|name| format!("topic {name} has lost its settings; set them again")),
    );

    for (name, entry) in topics.iter().filter(|(name, _)| !store.catalog.is_deleted(name)) {
        if store.catalog.is_unavailable(name) {
            continue;
        }
        if let Some(topic) = dormant.remove(name) {
            store.catalog.add_dormant(name.clone(), topic);
            continue;
        }
        let own = untouched.range(TopicPartition::new(name, 0)..=TopicPartition::new(name, i32::MAX));
        let untouched = own.map(|(partition, log)| (partition.partition, *log)).collect();
        let topic = match store.catalog.load(name, entry, &untouched) {
            // Only the other topics can free the space that its missing partitions need.
            Err(error) if error.is_disk_full() && name != TOPIC => {
                warnings.push(format!("topic {name} is unavailable: {error}"));
                losses::set_aside(&store.catalog, vec![(name.clone(), error.to_string())])?;
                continue;
            }
            loaded => loaded?,
        };
        for log in topic.logs() {
            let partition = log.partition();
            if !present.contains(partition) {
                warnings.push(format!("{partition}: the directory was missing; created an empty partition"));
            }
            warnings.extend(log.load_report().to_string().lines().map(|line| format!("{partition}: {line}")));
        }
    }
    let is_extra = |partition: &&TopicPartition| {
        let topic = topics.get(&partition.topic).filter(|_| !store.catalog.is_deleted(&partition.topic));
        topic.is_some_and(|topic| partition.partition >= topic.partitions)
    };
    warnings.extend(present.iter().filter(is_extra).map(|partition| format!("{partition}: {EXTRA_FOLDER}")));
    positions::discard_unfinished(&store.catalog)?;
    let position_losses = positions::reconcile(store, &mut warnings)?;
    removals::all(&store.catalog.dir);
    if !warnings.is_empty() {
        warnings.extend(store.catalog.limit_saved_files());
    }

    let report = RecoveryReport { clean_shutdown: dir.was_clean(), warnings, position_losses, lost_settings };
    if !report.warnings.is_empty() {
        tracing::warn!(dir = %dir.path().display(), %report, "opened the store with warnings");
    }
    Ok(report)
}
