//! Comparing the consumer positions with the topics when a store opens.

use std::collections::BTreeSet;
use std::sync::Arc;

use kseg_format::{Offset, Uuid};

use crate::handles::consumers::{is_orphan, remove_unused, resolve, save};
use crate::handles::store::Shared;
use crate::topics::catalog::Catalog;
use crate::topics::positions::{Key, Slot, TOPIC};
use crate::write::save::Table;
use crate::{PositionLoss, Result};

/// Deletes the topic of the positions if a crash has left only an empty folder without an id. No transaction could use it.
pub(super) fn discard_unfinished(catalog: &Catalog) -> Result<()> {
    let Some(topic) = catalog.get(TOPIC) else { return Ok(()) };
    if topic.id != Uuid::ZERO || topic.queues().any(|queue| queue.log().appended_end() > Offset::ZERO) {
        return Ok(());
    }

    let (_removing, deleted) = catalog.delete(TOPIC);
    catalog.unless_disk_full(deleted)
}

/// Loads the positions. Removes those of deleted topics, and lowers those beyond the end of a truncated partition.
///
/// Returns the positions that may have moved back, and adds a warning for each unless an earlier open has found them.
pub(super) fn reconcile(store: &Arc<Shared>, warnings: &mut Vec<String>) -> Result<Vec<PositionLoss>> {
    let Shared { catalog, positions, .. } = &**store;
    warnings.extend(positions.load(catalog, &|partition| Some(catalog.start_offset(partition)))?);
    if catalog.failure(TOPIC).is_some() {
        return Ok(Vec::new());
    }

    let all = positions.all();
    // A consumer whose positions are lost or unreadable still needs its count.
    let is_readable = positions.saved.lock().is_ok();
    let has_all_names = is_readable && !positions.doubts.lock().lacks_names;
    let retired = if has_all_names { retired_counts(&all) } else { BTreeSet::new() };
    let is_retired = |key: &str| Key::parse(key).is_some_and(|key| retired.contains(&key));

    remove_unused(store, "", |key| is_orphan(store, key) || is_retired(key))?;

    let mut losses = Vec::new();
    for (key, position) in all {
        let Some((partition, end, name)) = resolve(store, &key) else { continue };
        let loss = |position| PositionLoss {
            topic: partition.topic.clone(),
            partition: partition.partition.unsigned_abs(),
            consumer: name.to_owned(),
            position,
        };

        if position > end && !catalog.is_unavailable(&partition.topic) {
            save(store, &key, end)?;
            warnings.push(format!(
                "{partition}: lowered position {name:?} from {position} to the end offset {end}"
            ));
            losses.push(loss(end));
        } else if positions.is_in_doubt(&key, position) {
            if positions.doubts.lock().are_new {
                warnings.push(loss(position).to_string());
            }
            losses.push(loss(position));
        }
    }
    Ok(losses)
}

/// Returns the keys of the counts whose consumers have no position.
fn retired_counts(table: &Table) -> BTreeSet<Key<'_>> {
    let keys = table.keys().filter_map(|key| Key::parse(key));
    let mut counts: BTreeSet<_> = keys.clone().filter(|key| key.slot == Slot::Count).collect();
    for key in keys.filter(|key| key.slot != Slot::Count) {
        counts.remove(&Key { slot: Slot::Count, ..key });
    }
    counts
}
