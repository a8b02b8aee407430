//! The list of built-in scenarios.
//!
//! # A user's workload
//!
//! The flags of a workload replace these scenarios. The workload is continuous on a store, and with `--soak`, where each partition is a
//! `Log`.
//!
//! | Flag | Method |
//! |---|---|
//! | `--consumers` | Each consumer receives all partitions, and the rate counts each record once. On logs, it runs like `broker`. |
//! | `--catch-up` | A reader keeps replaying up to 48 MiB of another topic from the disk |
//! | `--sync always` | Without `--rate`, the `sync` percentiles run from the start of an append until it is durable |
//! | `--codec` | Batches are compressed before timing |
//! | `--replay` | Takes up to 64 MiB of batches from the starts of the segments, and clears their producer fields |
//!
//! Consumers of logs do not wait for a sync, and the producers of one partition then append one at a time. Consumers of a store run in the
//! process. Without `--rate`, their delay includes their backlog, and a stall counts only once for each producer.
//!
//! `--replay` skips control and legacy batches. A store gets the keys and values of the batches, and their most frequent codec.
//!
//! # Sustained load
//!
//! `--rates` runs three rounds at each rate, in ascending order. A slice plans appends for 1 s, or up to 3 s to have time for 200 syncs,
//! and 2.5 times as long on `kseg-log`. No append starts more than a second after the planned end. Appends that queue during a sync share
//! the next one, so the rate can exceed that of the disk's syncs.
//!
//! A backend sustains a rate if its median round has no backlog, at that rate and every lower one. The latency itself has no limit.
//!
//! | Completed share of the rate | Backlog |
//! |---|---|
//! | At least 98 % | No. An overload below 2 % goes unnoticed. |
//! | From 75 % | Only if the delay's least-squares line grows by over 20 ms per second, because slow syncs alone also end a slice late |
//! | Below 75 % | Yes. Such a slice has too few syncs to show a trend. |
//!
//! If appends do not wait for their sync, the page cache can hide a backlog. A slice below 98 % must then also end within the time of two
//! syncs. Its final sync counts, so a slow one understates the rate.

mod append;
mod broker;
mod clean;
mod codec;
mod concurrent;
mod continuous;
mod design;
mod lookup;
mod passes;
mod read;
mod recover;
mod scale;
mod small;
mod writer;

pub(crate) use self::concurrent::cold_reads;
pub(crate) use self::continuous::rolling_stream;
use crate::bench::{Bench, Scale};
use crate::error::BenchError;
use crate::scenario::Scenario;

/// Returns all built-in scenarios in the order in which they run.
pub(crate) fn all() -> Vec<Scenario> {
    // `disk` estimates the peak use from the scale and the number of backends.
    let group = |scenarios: Vec<Scenario>, uses_filled_logs, disk: fn(Scale, u64) -> u64| {
        let estimate = move |bench: &Bench, _| disk(bench.scale(), bench.backends().len() as u64);
        let mut scenarios: Vec<_> = scenarios.into_iter().map(|one| one.with_disk_bytes(estimate)).collect();
        scenarios.iter_mut().for_each(|scenario| scenario.uses_filled_logs = uses_filled_logs);
        scenarios
    };
    let others = [
        append::on_a_log(),
        append::others(),
        continuous::store_targets(),
        group(writer::scenarios(), false, |scale, _| scale.file_cap + (16 << 20)),
        group(read::scenarios(), true, |scale, backends| backends * scale.log_bytes.min(256 << 20)),
        group(recover::scenarios(), false, |scale, _| 4 * scale.log_bytes),
        group(lookup::scenarios(), true, |_, _| 0),
        group(scale::scenarios(), false, |scale, backends| {
            backends * (4 * scale.file_cap + (32 << 10) * scale.many as u64)
        }),
        group(clean::scenarios(), false, |scale, _| scale.log_bytes / 5 * 3),
        codec::scenarios(),
        design::scenarios(),
    ];
    let defaults =
        [continuous::on_each_backend(), concurrent::scenarios(), small::scenarios(), broker::scenarios()];
    defaults.into_iter().flatten().chain(others.into_iter().flatten().map(Scenario::on_request)).collect()
}

/// Returns the scenarios in a comma-separated list of names, `default`, `all` or prefixes such as `append*`.
///
/// # Errors
/// Returns [`BenchError::Asked`] if an item matches no scenario.
pub(crate) fn named(list: &str) -> Result<Vec<Scenario>, BenchError> {
    let mut chosen = Vec::new();
    let mut all = all();
    for part in list.split(',').map(str::trim) {
        let is_asked = |scenario: &Scenario| match (part, part.strip_suffix('*')) {
            ("all", _) => true,
            ("default", _) => scenario.by_default,
            (_, Some(beginning)) => scenario.name.starts_with(beginning),
            (name, None) => scenario.name == name,
        };
        let before = chosen.len();
        chosen.extend(all.extract_if(.., |scenario| is_asked(scenario)));
        let twice = chosen.iter().take(before).any(is_asked);
        if chosen.len() == before && !twice {
            return Err(BenchError::Asked(format!("there is no scenario {part:?}; --list shows them")));
        }
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &str) -> Vec<String> {
        named(list).unwrap().into_iter().map(|scenario| scenario.name).collect()
    }

    #[test]
    fn names_are_unique() {
        let mut all = names("all");
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);
    }

    #[test]
    fn a_list_keeps_its_order_and_drops_duplicates() {
        assert_eq!(names("lookup, append-16k,lookup"), ["lookup", "append-16k"]);
        assert!(names("append*").len() > 2 && names("append*").iter().all(|name| name.starts_with("append")));
        assert!(names("default").len() < names("all").len());
    }

    #[test]
    fn an_unknown_name_is_refused() {
        for list in ["no-such", "", "append-16k,nope*"] {
            assert!(matches!(named(list), Err(BenchError::Asked(_))), "{list}");
        }
    }
}
