//! Distinguishing a new consumer from a known one whose topic has grown.
//!
//! A consumer's first start saves a position in each partition, so higher partitions were added later. The original partition
//! count is saved too if the positions will not imply it: when workers share the partitions, or the topic has grown.

use crate::handles::consumers::save_async;
use crate::topics::positions::{Key, Slot};
use crate::{Result, Topic};

/// Returns the number of partitions that `topic` had at the first start of the consumer `name`, which may be this one.
///
/// Returns 0 if a loss hides that start. `selected` is the number of partitions that the caller reads.
pub(super) async fn original_partitions(topic: &Topic, name: &str, selected: usize) -> Result<u64> {
    let Topic { state, store } = topic;
    let key_of = |slot| Key::encode(&state.name, state.id, slot, name);
    let count_key = key_of(Slot::Count);
    if store.positions.doubts.lock().lacks_names {
        return Ok(0);
    }

    store.positions.after_retirement(&store.catalog).await;

    let mut known = None;
    for &index in state.slots.keys().rev() {
        if store.positions.get(&key_of(Slot::Partition(index)))?.is_some() {
            known = Some(u64::from(index) + 1);
            break;
        }
    }

    // The count is saved before the positions, so it is read after them.
    let saved = store.positions.get(&count_key)?;
    let current = state.slots.keys().next_back().map_or(0, |&last| u64::from(last) + 1);
    let original = known.map_or(current, |known| saved.unwrap_or(known));

    let is_implied = original == current && (known.is_some() || selected == state.slots.len());
    if saved.map_or(!is_implied, |saved| saved != original) {
        save_async(store, count_key, original).await?;
    }
    Ok(original)
}
