//! Comparing the consumer positions with the topics when a store opens.

use std::sync::Arc;

use crate::handles::consumers::{remove_orphans, resolve, save};
use crate::handles::store::Shared;
use crate::topics::positions::TOPIC;
use crate::{PositionLoss, Result};

/// Loads the positions. Removes those of deleted topics, and lowers those beyond the end of a truncated partition.
///
/// Returns the positions that may have moved back, and adds a warning for each unless an earlier open has found them.
pub(super) fn reconcile(store: &Arc<Shared>, warnings: &mut Vec<String>) -> Result<Vec<PositionLoss>> {
    let Shared { catalog, positions, .. } = &**store;
    warnings.extend(positions.load(catalog, &|partition| Some(catalog.start_offset(partition)))?);
    if catalog.failure(TOPIC).is_some() {
        return Ok(Vec::new());
    }

    let keys = positions.saved.lock().iter().flat_map(|table| table.keys().cloned()).collect();
    remove_orphans(store, keys)?;

    let mut losses = Vec::new();
    for (key, position) in positions.all() {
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
