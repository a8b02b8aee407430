//! Binary search with Kafka's warm-section optimization.
//!
//! A plain binary search probes at 1/2, 1/4, … of the file. As the file grows, those probes move to cold
//! pages, and a lookup near the tail has to wait for the disk. To avoid this, a target within the last 8192
//! bytes of entries is searched for only there. This warm section spans at most three pages, which tail
//! readers keep cached. The result equals that of a plain search.
//!
//! Keys usually grow at a steady rate, so a long range is first narrowed by interpolation. A lookup then touches one or two
//! pages instead of about ten. If the keys are uneven, that wastes a constant number of probes.
//!
//! Keys are supplied by a function from slot to key, so only the compared keys are loaded. They must be
//! sorted. If they are not, as in a corrupt file, the result is unspecified but in bounds. Among equal keys,
//! the last is the lower bound.
//!
//! Source: Kafka `AbstractIndex.indexSlotRangeFor`, KAFKA-6432.

use std::hint::select_unpredictable;

/// The size of the warm section in bytes.
const WARM_LEN: usize = 8192;

/// For each round of interpolation, the distance of its two probes from the estimated slot.
const RADII: [usize; 2] = [2, 16];

/// The type of an entry's field.
pub(crate) trait Key: Ord + Copy + Into<i64> {}

impl<K: Ord + Copy + Into<i64>> Key for K {}

/// Returns the number of entries in the warm section, excluding its first entry.
pub(crate) const fn warm_entries(entry_len: usize) -> usize {
    WARM_LEN / entry_len
}

/// Returns the slot of the greatest key at or below `target`, if any.
#[inline]
pub(crate) fn lower_bound<K: Key>(
    entries: usize,
    warm: usize,
    target: K,
    key: impl Fn(usize) -> K,
) -> Option<usize> {
    let last = entries.checked_sub(1)?;
    let first_warm = last.saturating_sub(warm);
    if key(first_warm) <= target {
        return Some(if key(last) <= target { last } else { between(first_warm, last, target, key) });
    }
    if first_warm == 0 || key(0) > target {
        return None;
    }
    Some(between(0, first_warm, target, key))
}

/// Returns the slot of the smallest key at or above `target`, if any.
#[inline]
pub(crate) fn upper_bound<K: Key>(
    entries: usize,
    warm: usize,
    target: K,
    key: impl Fn(usize) -> K,
) -> Option<usize> {
    match lower_bound(entries, warm, target, &key) {
        None => (entries > 0).then_some(0),
        Some(slot) if key(slot) == target => Some(slot),
        Some(slot) => (slot + 1 < entries).then_some(slot + 1),
    }
}

/// Returns the last slot whose key is at or below `target`. Requires `key(low) <= target < key(high)`.
#[inline]
fn between<K: Key>(mut low: usize, mut high: usize, target: K, key: impl Fn(usize) -> K) -> usize {
    let real = |key: K| key.into() as f64;

    for radius in RADII {
        if high - low <= 8 * radius {
            break;
        }

        let first = real(key(low));
        let share = (real(target) - first) / (real(key(high)) - first);
        let estimate = low + ((share * (high - low) as f64) as usize).clamp(radius, high - low - radius);

        let (before, after) = (estimate - radius, estimate + radius);
        if key(before) > target {
            high = before;
        } else if key(after) <= target {
            low = after;
        } else {
            (low, high) = (before, after);
        }
    }
    last_at_or_below(low, high - low, target, key)
}

/// Returns the last slot in `first..first + count` whose key is at or below `target`. Requires `key(first) <=
/// target`.
///
/// The loop body is branchless and the iteration count depends only on `count`, which avoids mispredictions.
#[inline]
fn last_at_or_below<K: Key>(first: usize, count: usize, target: K, key: impl Fn(usize) -> K) -> usize {
    let mut slot = first;
    let mut left = count;
    while left > 1 {
        let half = left / 2;
        let middle = slot + half;
        slot = select_unpredictable(key(middle) <= target, middle, slot);
        left -= half;
    }
    slot
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Computes the expected bounds with a linear scan.
    fn plain(keys: &[i64], target: i64) -> (Option<usize>, Option<usize>) {
        (keys.iter().rposition(|&key| key <= target), keys.iter().position(|&key| key >= target))
    }

    fn both(keys: &[i64], warm: usize, target: i64) -> (Option<usize>, Option<usize>) {
        let key = |slot: usize| keys[slot];
        (lower_bound(keys.len(), warm, target, key), upper_bound(keys.len(), warm, target, key))
    }

    #[test]
    fn warm_section_has_kafkas_sizes() {
        assert_eq!((warm_entries(8), warm_entries(12)), (1024, 682));
    }

    #[test]
    fn search_matches_a_linear_scan() {
        for entries in 0..40_usize {
            let keys: Vec<i64> = (0..entries as i64).map(|slot| 10 + 3 * slot).collect();
            for warm in [0, 1, 2, 7, 39, 100] {
                for target in 8..(14 + 3 * entries as i64) {
                    assert_eq!(both(&keys, warm, target), plain(&keys, target), "{entries} {warm} {target}");
                }
            }
        }
    }

    #[test]
    fn target_in_the_warm_section_probes_nothing_before_it() {
        let probed = RefCell::new(Vec::new());
        let key = |slot: usize| {
            probed.borrow_mut().push(slot);
            slot as i64 * 2
        };
        let first_warm = 100_000 - 1 - 1024;
        for target in [first_warm as i64 * 2, 100_000 * 2, 199_000] {
            lower_bound(100_000, 1024, target, key);
        }
        assert!(probed.borrow().iter().all(|&slot| slot >= first_warm));
    }

    #[test]
    fn number_of_probes_is_logarithmic() {
        let probes = RefCell::new(0);
        let key = |slot: usize| {
            *probes.borrow_mut() += 1;
            slot as i64
        };
        assert_eq!(lower_bound(1 << 20, 1024, 77, key), Some(77));
        assert!(*probes.borrow() <= 22, "{probes:?}");
    }

    #[test]
    fn uneven_keys_cost_a_constant_number_of_extra_probes() {
        let curves: [fn(i64) -> i64; 3] =
            [|n| n * n * n, |n| n / 500, |n| if n < 4000 { n } else { n << 40 }];
        for curve in curves {
            let keys: Vec<i64> = (0..4096).map(curve).collect();
            for target in keys.iter().flat_map(|&key| [key - 1, key]) {
                let probes = RefCell::new(0);
                let key = |slot: usize| {
                    *probes.borrow_mut() += 1;
                    keys[slot]
                };
                let expected = keys.partition_point(|&key| key <= target).checked_sub(1);
                assert_eq!(lower_bound(keys.len(), 1024, target, key), expected);
                assert!(*probes.borrow() <= 2 + 12 + 4 * RADII.len(), "{probes:?}");
            }
        }
    }

    #[test]
    fn keys_out_of_order_still_give_a_slot_inside() {
        let keys = [5, 9, 0, 0, 0, 0, i64::MIN, i64::MAX, 0];
        for target in [i64::MIN, -1, 0, 5, 9, i64::MAX] {
            for warm in [0, 2, 20] {
                let (lower, upper) = both(&keys, warm, target);
                assert!(lower.is_none_or(|slot| slot < keys.len()));
                assert!(upper.is_none_or(|slot| slot < keys.len()));
            }
        }
    }
}
