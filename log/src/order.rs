//! Sorting for code outside the paths of appends and reads.
//!
//! The standard library compiles another 8 KB of code for each closure that is passed to a sort, and for each iterator
//! that is collected into a `BTreeMap`. These functions are a little slower, but share one copy.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Sorts `items` in ascending order. The sort is stable.
pub(crate) fn sort<T: Ord>(items: &mut [T]) {
    sort_by(items, T::cmp);
}

/// Works like [`slice::sort_by_key`].
pub(crate) fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    sort_by(items, |a, b| key(a).cmp(&key(b)));
}

/// Works like [`slice::sort_by`].
pub(crate) fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let sources = sorted_indexes(items.len(), &|a, b| compare(&items[a], &items[b]));
    permute(sources, &mut |a, b| items.swap(a, b));
}

fn sorted_indexes(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indexes = Vec::from_iter(0..len);
    indexes.sort_by(|&a, &b| compare(a, b));
    indexes
}

/// Moves the item at `sources[i]` to the position `i`, one cycle of the permutation at a time.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut position = start;
        loop {
            // A position that is its own source is finished.
            let source = std::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

/// Works like `collect`: if a key is repeated, the map has its last value.
pub fn collect_map<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    let mut map = BTreeMap::new();
    map.extend(entries);
    map
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    proptest! {
        #![proptest_config(sample::property_config!(256))]

        #[test]
        fn the_results_equal_those_of_the_standard_library(entries: Vec<(u8, u32)>) {
            let mut sorted = entries.clone();
            let mut expected = entries.clone();
            sort_by_key(&mut sorted, |(key, _)| key % 8);
            expected.sort_by_key(|(key, _)| key % 8);

            prop_assert_eq!(sorted, expected);
            prop_assert_eq!(collect_map(entries.clone()), BTreeMap::from_iter(entries));
        }
    }
}
