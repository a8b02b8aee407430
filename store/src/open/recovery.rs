//! Loading the topics of a store and reporting repairs.
//!
//! A store syncs recovered records before it makes them visible, and syncs records before it saves a position after them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use kseg_format::Uuid;
use kseg_io_backends::Entry;
use kseg_log::store_api::ErrorClass;
use kseg_log::store_api::collect_map;
use kseg_log::store_api::{StoreDir, ensure_all_durable, is_permission_denied};
use kseg_log::{LoadOptions, TopicPartition};

use crate::convert::from_offsets;
use crate::handles::consumers::{remove_orphans, resolve, save};
use crate::handles::store::Shared;
use crate::open::losses;
use crate::topics::catalog::{EXTRA_FOLDER, LOAD_THREADS};
use crate::topics::dormant::Dormant;
use crate::topics::positions::TOPIC;
use crate::write::queue::OnDamage;
use crate::write::save::Table;
use crate::{Backend, Error, Reader, RecoveryReport, Result, Topic};

/// Loads the topics. Unwritable ones become unavailable. So do those with lost files, unless the caller `repairs_losses`
/// and needs the error. `entries` are those of the store's directory.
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
    let (present, survey) = dir.contents_at_open()?;
    let topics = survey.failed.into_iter().next().map_or(Ok(survey.topics), |(_, error)| Err(error));
    // An archive uploads all topics at once.
    let untouched = if store.catalog.archive.is_some() { BTreeMap::new() } else { dir.find_untouched()? };
    let mut dormant = BTreeMap::new();
    for (name, entry) in topics.iter().flatten().filter(|(name, _)| *name != TOPIC) {
        let logs =
            (0..entry.partitions).map(|index| untouched.get(&TopicPartition::new(name, index)).copied());
        dormant.extend(
            logs.collect::<Option<_>>()
                .map(|logs| (name.clone(), Dormant { id: entry.id, logs, failed_in_recovery: false })),
        );
    }
    dormant.retain(|name, topic| {
        topic.id != Uuid::ZERO && !dir.is_broker_topic(name) && !store.catalog.is_deleted(name)
    });
    let present: BTreeSet<_> = present.into_iter().collect();
    let mut needed = present.clone();
    needed.extend(dir.claimed_logs().into_iter().map(|(partition, _)| partition));
    let needed: Vec<_> = needed.into_iter().filter(|one| !dormant.contains_key(&one.topic)).collect();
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

    let repairs_itself = store.catalog.limits.on_damage == OnDamage::Repair;
    let spares_others = |(partition, error): &(TopicPartition, kseg_log::Error)| match error {
        // The topic's first use continues the repair.
        _ if repairs_itself && damaged.contains(partition) => match ErrorClass::of(error) {
            ErrorClass::Corrupt | ErrorClass::DiskFull => true,
            _ => is_permission_denied(error),
        },
        kseg_log::Error::Lost { .. } => !repairs_losses,
        _ => is_permission_denied(error) && partition.topic != TOPIC,
    };
    if !loaded.failed.iter().all(spares_others) {
        Error::combine(
            std::mem::take(&mut loaded.failed).into_iter().map(|(_, error)| error.into()).collect(),
        )?;
    }
    losses::set_aside(&store.catalog, &loaded.failed)?;

    // The catalog repeats a flush that fails, and reports its error.
    drop(ensure_all_durable(&dir.loaded_logs()));

    warnings.extend(dir.damaged_checkpoints().iter().map(ToString::to_string));
    warnings.extend_from_slice(dir.journal_losses());
    warnings.extend(dir.manifest_warning());
    warnings.extend(
        loaded
            .failed
            .iter()
            .map(|(partition, error)| format!("topic {} is unavailable: {error}", partition.topic)),
    );
    let topics = topics?;
    for (name, entry) in topics.iter().filter(|(name, _)| !store.catalog.is_deleted(name)) {
        if store.catalog.is_unavailable(name) {
            continue;
        }
        if let Some(topic) = dormant.remove(name) {
            store.catalog.add_dormant(name.clone(), topic);
            continue;
        }
        for log in store.catalog.load(name, entry)?.logs() {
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
    warnings.extend(reconcile_positions(store)?);
    store.catalog.removals.run();
    if !warnings.is_empty() {
        warnings.extend(store.catalog.limit_saved_files());
    }

    let report = RecoveryReport { clean_shutdown: dir.was_clean(), warnings };
    if !report.warnings.is_empty() {
        tracing::warn!(dir = %dir.path().display(), %report, "opened the store with warnings");
    }
    Ok(report)
}

/// Reads the positions when the store opens. Removes those of deleted topics, and lowers those beyond the end of a
/// truncated partition. Returns a warning for each position that is lowered or may be outdated.
fn reconcile_positions(store: &Arc<Shared>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let mut doubtful = BTreeSet::new();
    if let Some(topic) = store.catalog.get(TOPIC) {
        let internal = Topic { state: topic, store: store.clone() }.partition(0)?;
        let read = internal.read_all().and_then(|reader| read_saves(reader, internal.log().dir()));
        if let Ok(entries) = &read {
            let lost = store.catalog.dir.accepted_losses().remove(internal.log().partition());
            let lost_until =
                lost.iter().flatten().map(|offsets| from_offsets(offsets).end).max().unwrap_or(0);
            let older = entries
                .iter()
                .filter(|(key, entry)| entry.saved_at < lost_until && store.overflow.get(key).is_none());
            doubtful.extend(older.map(|(key, _)| key.clone()));
        }
        let saved = read.map(to_table).map_err(Error::without_resume_offset);
        let keys = saved.iter().flat_map(Table::keys).cloned().collect();
        // The topics stay usable, and `position` returns the error.
        let failure = saved.as_ref().err();
        warnings.extend(
            failure.map(|error| format!("cannot read the consumer positions; run `kseg repair`: {error}")),
        );
        *store.positions.saved.lock() = saved;
        remove_orphans(store, keys)?;
    } else if let Some(cause) = store.catalog.failure(TOPIC) {
        *store.positions.saved.lock() = Err(Error::with_kind(crate::ErrorKind::Corrupt, cause));
        return Ok(warnings);
    } else {
        remove_orphans(store, Vec::new())?;
    }
    for (key, position) in store.positions.all() {
        let Some((partition, end, name)) = resolve(store, &key) else { continue };
        let is_doubtful = doubtful.contains(&key);
        let is_beyond_end = position > end && !store.catalog.is_unavailable(&partition.topic);

        let (saved, warning) = if is_doubtful && store.catalog.limits.on_damage == OnDamage::Repair {
            // A lost save may have been lower.
            let start = store.catalog.start_offset(&partition).min(position);
            (
                start,
                format!(
                    "lowered position {name:?} from {position} to {start}, because later saves may be lost"
                ),
            )
        } else if is_beyond_end {
            (end, format!("lowered position {name:?} from {position} to the end offset {end}"))
        } else if is_doubtful {
            (
                position,
                format!(
                    "position {name:?} is {position}, but later saves may be lost; if one had moved it back, move it back again"
                ),
            )
        } else {
            continue;
        };

        // Saving an unchanged position ends the doubt too.
        warnings.push(format!("{partition}: {warning}"));
        save(store, &key, saved)?;
    }
    Ok(warnings)
}

/// A position, and the offset of its record in the internal topic.
struct SavedPosition {
    position: u64,
    saved_at: u64,
}

/// Reads the internal topic, whose partition is in `dir`.
pub(super) fn read_table(reader: Reader, dir: &Path) -> Result<Table> {
    read_saves(reader, dir).map(to_table)
}

fn to_table(saves: BTreeMap<String, SavedPosition>) -> Table {
    collect_map(saves.into_iter().map(|(key, save)| (key, save.position)))
}

fn read_saves(mut reader: Reader, dir: &Path) -> Result<BTreeMap<String, SavedPosition>> {
    let mut saved = BTreeMap::new();
    while let Some(record) = reader.next_ref()? {
        let invalid = || {
            let (dir, offset) = (dir.display(), record.offset());
            Error::with_kind(
                crate::ErrorKind::Corrupt,
                format!("{dir}: the record at offset {offset} is not a consumer position"),
            )
        };
        let key = record.key().and_then(|key| str::from_utf8(key).ok()).ok_or_else(invalid)?;
        match record.value().map(|value| str::from_utf8(value).ok()?.parse().ok()) {
            Some(position) => saved.insert(
                key.to_owned(),
                SavedPosition { position: position.ok_or_else(invalid)?, saved_at: record.offset() },
            ),
            None => saved.remove(key),
        };
    }
    Ok(saved)
}
