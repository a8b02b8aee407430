//! Compaction invariants on random multi-producer logs, and checks that each invariant detects a violation.

use std::collections::{BTreeMap, HashMap};

use proptest::prelude::*;

use crate::fixture::*;
use crate::sample;

/// A data record.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Seen {
    offset: i64,
    key: String,
    value: Option<String>,
}

/// The log state that the invariants check.
#[derive(Debug, Clone, Default)]
struct View {
    /// All records and marker offsets, as stored.
    data: Vec<Seen>,
    /// Offsets of data whose transaction was aborted.
    aborted: Vec<i64>,
    /// Offsets of the data of each transaction, and of its marker.
    transactions: Vec<(Vec<i64>, i64)>,
    /// The last sequence of each producer.
    sequences: BTreeMap<i64, Option<i32>>,
    markers: Vec<i64>,
    /// Base and last offset of each batch, in order.
    batches: Vec<(i64, i64)>,
    end: i64,
}

/// Facts about the input that cannot be read back from the log.
#[derive(Debug, Clone, Default)]
struct Played {
    aborted: Vec<i64>,
    transactions: Vec<(Vec<i64>, i64)>,
}

fn view(fixture: &Fixture, played: &Played) -> View {
    let data: Vec<Seen> =
        fixture.data().into_iter().map(|(offset, key, value)| Seen { offset, key, value }).collect();
    let markers = fixture.all_offsets().into_iter().filter(|o| data.iter().all(|s| s.offset != *o)).collect();
    let aborted = data.iter().map(|s| s.offset).filter(|o| played.aborted.contains(o)).collect();
    let transactions = played.transactions.clone();
    let sequences = PRODUCERS.map(|id| (id, fixture.last_sequence(id))).collect();
    let end = fixture.log.log_end_offset().get();
    View { data, aborted, transactions, sequences, markers, batches: fixture.batches(), end }
}

/// Returns the first invariant that `after` violates. `clean_end` is the end of the cleaned range. If
/// `window` is set, tombstones must still be present.
fn first_violation(before: &View, after: &View, clean_end: i64, window: bool) -> Option<String> {
    if !after.data.is_sorted_by(|a, b| a.offset < b.offset) {
        return Some("order: offsets do not increase".to_owned());
    }
    let mut from = 0;
    for (base, last) in &after.batches {
        if *base < from || last < base {
            return Some(format!("order: the batch {base} to {last} overlaps"));
        }
        from = last + 1;
    }
    if after.end != before.end {
        return Some(format!("the log ends at {} and not at {}", after.end, before.end));
    }
    let source: BTreeMap<i64, &Seen> = before.data.iter().map(|s| (s.offset, s)).collect();
    for seen in &after.data {
        if source.get(&seen.offset) != Some(&seen) {
            return Some(format!("offsets: {seen:?} is not in the input"));
        }
    }
    if let Some(offset) = after.aborted.iter().find(|o| **o < clean_end) {
        return Some(format!("aborted data at {offset} is still there"));
    }
    let mut latest: HashMap<&str, &Seen> = HashMap::new();
    for seen in before.data.iter().filter(|s| !before.aborted.contains(&s.offset) && s.key != "-") {
        latest.insert(&seen.key, seen);
    }
    let kept: BTreeMap<i64, &Seen> = after.data.iter().map(|s| (s.offset, s)).collect();
    for (key, seen) in &latest {
        let needed = seen.value.is_some() || window;
        if needed && !kept.contains_key(&seen.offset) {
            return Some(format!("the last value of {key} at {} is gone", seen.offset));
        }
    }
    for seen in after.data.iter().filter(|s| s.offset < clean_end && !after.aborted.contains(&s.offset)) {
        if let Some(newest) = latest.get(&*seen.key)
            && newest.offset < clean_end
            && newest.offset != seen.offset
        {
            return Some(format!("{} at {} is superseded by {}", seen.key, seen.offset, newest.offset));
        }
    }
    for (offsets, marker) in &before.transactions {
        let left = offsets.iter().any(|offset| kept.contains_key(offset));
        if left && !after.markers.contains(marker) {
            return Some(format!("the marker at {marker} was removed before its data"));
        }
    }
    if before.sequences != after.sequences {
        return Some(format!("last sequences were {:?} and are {:?}", before.sequences, after.sequences));
    }
    if let Some(marker) = after.markers.iter().find(|m| !before.markers.contains(m)) {
        return Some(format!("the marker at {marker} is not in the input"));
    }
    None
}

/// Producers 1 to 5 use transactions, 6 to 8 are only idempotent, and 0 means no producer.
const TRANSACTIONAL: u8 = 5;
const PRODUCERS: std::ops::RangeInclusive<i64> = 1..=8;

/// An operation of a random log.
#[derive(Debug, Clone)]
enum Op {
    Put { producer: u8, keys: Vec<(u8, bool)> },
    End { producer: u8, commit: bool },
    Roll,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => (0_u8..9, prop::collection::vec((0_u8..6, prop::bool::weighted(0.2)), 1..4))
            .prop_map(|(producer, keys)| Op::Put { producer, keys }),
        3 => (1_u8..=TRANSACTIONAL, any::<bool>()).prop_map(|(producer, commit)| Op::End { producer, commit }),
        1 => Just(Op::Roll),
    ]
}

/// Applies the operations and completes all transactions.
fn play(fixture: &Fixture, ops: &[Op]) -> Played {
    let mut open: BTreeMap<u8, Vec<i64>> = BTreeMap::new();
    let mut played = Played::default();
    let end = |producer: u8, commit: bool, open: &mut BTreeMap<u8, Vec<i64>>, played: &mut Played| {
        if let Some(offsets) = open.remove(&producer) {
            let marker = fixture.marker(i64::from(producer), commit);
            if !commit {
                played.aborted.extend(&offsets);
            }
            played.transactions.push((offsets, marker));
        }
    };
    for op in ops {
        match op {
            Op::Put { producer: id, keys } => {
                let first = fixture.log.log_end_offset().get();
                let texts: Vec<(String, Option<String>)> = keys
                    .iter()
                    .enumerate()
                    .map(|(n, (key, dead))| {
                        (format!("k{key}"), (!dead).then(|| format!("v{}", first + n as i64)))
                    })
                    .collect();
                let entries: Vec<Entry<'_>> = texts.iter().map(|(k, v)| (Some(&**k), v.as_deref())).collect();
                if *id == 0 {
                    fixture.put(&entries);
                } else {
                    let (epoch, sequence) = fixture.producer(i64::from(*id));
                    let transactional = *id <= TRANSACTIONAL;
                    fixture.append(producer(i64::from(*id), epoch, sequence, transactional), &entries);
                    fixture.set_producer(i64::from(*id), epoch, sequence + entries.len() as i32);
                    if transactional {
                        open.entry(*id).or_default().extend(first..first + entries.len() as i64);
                    }
                }
            }
            Op::End { producer, commit } => end(*producer, *commit, &mut open, &mut played),
            Op::Roll => fixture.roll(),
        }
    }
    for producer in 1..=TRANSACTIONAL {
        end(producer, producer % 2 == 0, &mut open, &mut played);
    }
    played
}

proptest! {
    #![proptest_config(sample::property_config!(48))]

    #[test]
    fn compaction_preserves_the_invariants_of_random_logs(
        ops in prop::collection::vec(op(), 1..90),
        slots in 4_usize..40,
        crash in any::<bool>(),
        parallel in any::<bool>(),
    ) {
        let mut fixture = Fixture::new(&[("delete.retention.ms", "1000")]);
        let played = play(&fixture, &ops);
        fixture.options = options(slots);
        fixture.options.parallel = parallel;
        fixture.roll();
        let before = view(&fixture, &played);
        let mut first = 0;
        // Rounds with a small map, up to the active segment.
        while first < fixture.active() {
            let round = fixture.round(first, NOW).unwrap();
            prop_assert!(round.end.unwrap().get() > first);
            first = round.end.unwrap().get();
            let after = view(&fixture, &played);
            prop_assert_eq!(first_violation(&before, &after, 0, true), None);
        }
        fixture.options = options(1000);
        fixture.options.parallel = !parallel;
        fixture.round(0, NOW + 999).unwrap();
        let whole = view(&fixture, &played);
        prop_assert_eq!(first_violation(&before, &whole, first, true), None);
        // A second round at the same time changes only markers and headers.
        fixture.round(0, NOW + 999).unwrap();
        let again = view(&fixture, &played);
        prop_assert_eq!(&again.data, &whole.data);
        fixture.round(0, NOW + 5000).unwrap();
        fixture.round(0, NOW + 50_000).unwrap();
        let after = view(&fixture, &played);
        prop_assert_eq!(first_violation(&before, &after, first, false), None);
        prop_assert!(after.data.iter().all(|s| s.value.is_some()), "tombstones are gone");
        let fixture = fixture.reopened(crash, !crash);
        prop_assert_eq!(view(&fixture, &played).data, after.data);
        prop_assert_eq!(fixture.log.state(false).unwrap().first_unstable, None);
    }
}

#[test]
fn each_invariant_detects_a_violation() {
    let fixture = Fixture::new(&[]);
    fixture.put(&[kv("a", "0")]);
    fixture.put(&[kv("a", "1"), tombstone("b")]);
    fixture.txn(1, &[7]);
    fixture.abort(1);
    fixture.txn(2, &[8]);
    fixture.commit(2);
    let played = Played { aborted: vec![3], transactions: vec![(vec![3], 4), (vec![5], 6)] };
    let before = view(&fixture, &played);
    fixture.clean();
    let after = view(&fixture, &played);
    let end = fixture.active();
    assert_eq!(first_violation(&before, &after, end, true), None);
    let breaking = |change: &dyn Fn(&mut View), rule: &str| {
        let mut changed = after.clone();
        change(&mut changed);
        let found = first_violation(&before, &changed, end, true);
        assert!(found.as_ref().is_some_and(|found| found.contains(rule)), "{rule}: {found:?}");
    };
    breaking(&|v| v.data.swap(0, 1), "do not increase");
    breaking(&|v| v.batches.swap(0, 1), "overlaps");
    breaking(&|v| v.end -= 1, "ends at");
    breaking(&|v| v.data[0].value = Some("other".into()), "not in the input");
    breaking(&|v| v.data[0].offset = 0, "not in the input");
    breaking(&|v| v.aborted.push(3), "aborted data");
    breaking(&|v| drop(v.data.remove(0)), "the last value of a");
    breaking(&|v| drop(v.data.remove(1)), "the last value of b");
    let old = Seen { offset: 0, key: "a".into(), value: Some("0".into()) };
    breaking(&|v| v.data.insert(0, old.clone()), "superseded");
    breaking(&|v| v.markers.push(2), "marker");
    breaking(&|v| v.markers.retain(|marker| *marker != 6), "removed before its data");
    breaking(&|v| v.sequences.retain(|id, _| *id != 2), "last sequences");
}
