//! Loading the topics of a store and reporting repairs.

use std::collections::BTreeSet;
use std::sync::Arc;

use kseg_log::directory::LoadProgress;
use kseg_log::{LoadOptions, TopicPartition};

use crate::handles::consumers::{remove_orphans, resolve, save};
use crate::handles::store::Shared;
use crate::sync::Mutex;
use crate::topics::catalog::EXTRA_FOLDER;
use crate::topics::positions::TOPIC;
use crate::write::save::Table;
use crate::{Backend, Error, Partition, RecoveryReport, Result, Topic};

pub(crate) fn recover(store: &Arc<Shared>, backend: &dyn Backend, threads: usize) -> Result<RecoveryReport> {
    let dir = &store.catalog.dir;
    if !dir.was_clean() {
        // A killed process may have created a partition without syncing its name.
        backend.names().sync_dir(dir.path()).map_err(Error::storage)?;
    }
    store.catalog.resume_deletions()?;
    let present = Mutex::new(BTreeSet::new());
    let progress = |loaded: LoadProgress<'_>| _ = present.lock().insert(loaded.partition.clone());
    let loaded = dir.load_all(LoadOptions { threads, progress: &progress, ..LoadOptions::default() })?;
    Error::combine(loaded.failed.into_iter().map(|(_, error)| error.into()).collect())?;
    let mut warnings: Vec<_> = dir.damaged_checkpoints().iter().map(ToString::to_string).collect();
    for (name, entry) in dir.topics()?.into_iter().filter(|(name, _)| !store.catalog.is_deleted(name)) {
        for log in store.catalog.load(&name, &entry)?.logs() {
            let partition = log.partition();
            if !present.lock().contains(partition) {
                warnings.push(format!("{partition}: the directory was missing; created an empty partition"));
            }
            warnings.extend(log.load_report().to_string().lines().map(|line| format!("{partition}: {line}")));
        }
    }
    let is_extra = |partition: &&TopicPartition| {
        let topic = store.catalog.get(&partition.topic);
        topic.is_some_and(|topic| !topic.queues.contains_key(&partition.partition.unsigned_abs()))
    };
    warnings.extend(
        present.lock().iter().filter(is_extra).map(|partition| format!("{partition}: {EXTRA_FOLDER}")),
    );
    warnings.extend(reconcile_positions(store)?);
    store.catalog.removals.run();
    let report = RecoveryReport { clean_shutdown: dir.was_clean(), warnings };
    if !report.warnings.is_empty() {
        tracing::warn!(dir = %dir.path().display(), %report, "opened the store with warnings");
    }
    Ok(report)
}

/// Reads the positions when the store opens. Removes those of deleted topics, and lowers those beyond the end of a
/// truncated partition. Returns a warning for each lowered position.
fn reconcile_positions(store: &Arc<Shared>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    if let Some(topic) = store.catalog.get(TOPIC) {
        let saved = read_table(&Topic { state: topic, store: store.clone() }.partition(0)?);
        let keys = saved.iter().flat_map(Table::keys).cloned().collect();
        // The topics stay usable, and `position` returns the error.
        let failure = saved.as_ref().err();
        warnings.extend(
            failure.map(|error| format!("cannot read the consumer positions; run `kseg repair`: {error}")),
        );
        *store.positions.saved.lock() = saved;
        remove_orphans(store, keys)?;
    } else {
        remove_orphans(store, Vec::new())?;
    }
    for (key, position) in store.positions.all() {
        if let Some((partition, name)) = resolve(store, &key)
            && position > partition.end_offset()
        {
            let (end, partition) = (partition.end_offset(), partition.log().partition());
            warnings.push(format!(
                "{partition}: lowered position {name:?} from {position} to the end offset {end}"
            ));
            save(store, &key, end)?;
        }
    }
    Ok(warnings)
}

fn read_table(internal: &Partition) -> Result<Table> {
    let (mut reader, mut saved) = (internal.read_all()?, Table::new());
    while let Some(record) = reader.next_ref()? {
        let invalid = || {
            let (dir, offset) = (internal.log().dir().display(), record.offset());
            Error::with_kind(
                crate::ErrorKind::Corrupt,
                format!("{dir}: the record at offset {offset} is not a consumer position"),
            )
        };
        let key = record.key().and_then(|key| str::from_utf8(key).ok()).ok_or_else(invalid)?;
        match record.value().map(|value| str::from_utf8(value).ok()?.parse().ok()) {
            Some(position) => saved.insert(key.to_owned(), position.ok_or_else(invalid)?),
            None => saved.remove(key),
        };
    }
    Ok(saved)
}
