//! The scenarios that must match Kafka, and the exceptions that `kafka/differences.md` allows.
//!
//! An unlisted scenario still runs, but its differences are only printed. A test therefore rejects it.

use super::compare::View;

/// Error classes that are JVM artifacts (row 16). kseg must fail too, with any class.
pub(crate) const JVM_ARTIFACTS: &[&str] = &[
    "OutOfMemoryError",
    "BufferUnderflowException",
    "NegativeArraySizeException",
    "IndexOutOfBoundsException",
    "ArrayIndexOutOfBoundsException",
    "UnsupportedOperationException",
    "SnappyError",
];

/// Scenarios whose responses and files must all match Kafka's.
pub(crate) const REQUIRED: &[&str] = &[
    "aborted-bound",
    "append-empty",
    "clean-full-map",
    "clean-last-batch",
    "clean-null-keys",
    "clean-plain",
    "clean-transactions",
    "codec-gzip",
    "codec-lz4",
    "codec-none",
    "codec-snappy",
    "codec-zstd",
    "epochs",
    "epochs-refused",
    "expired-truncate",
    "idempotence",
    "idempotence-wrap",
    "legacy-refused",
    "legacy-v0",
    "legacy-v1",
    "marks-in-gaps",
    "record-limit",
    "recover-clean-flipped-byte",
    "recover-clean-flipped-early",
    "recover-clean-garbage-index",
    "recover-clean-garbage-snapshot",
    "recover-clean-garbage-timeindex",
    "recover-clean-no-epochs",
    "recover-clean-no-index",
    "recover-clean-no-index-below-start",
    "recover-clean-no-snapshot",
    "recover-clean-no-snapshot-after-roll",
    "recover-clean-short-index",
    "recover-clean-zero-tail",
    "recover-crash-flipped-byte",
    "recover-crash-flipped-early",
    "recover-crash-garbage-index",
    "recover-crash-garbage-snapshot",
    "recover-crash-garbage-timeindex",
    "recover-crash-no-epochs",
    "recover-crash-no-index",
    "recover-crash-no-snapshot",
    "recover-crash-sealed-zeros",
    "recover-crash-short-index",
    "recover-crash-split",
    "recover-crash-torn-tail",
    "recover-crash-zero-tail",
    "recover-leftovers",
    "recover-preallocated",
    "retention-size",
    "retention-time",
    "roll-bytes",
    "roll-offsets",
    "roll-refused",
    "roll-size",
    "roll-time",
    "sparse",
    "start-offset",
    "timestamps",
    "timestamps-none",
    "timestamps-refused",
    "transactions",
    "transactions-v2",
    "truncate",
    "verification",
];

/// Scenarios that must match except for producer state. After a crash, Kafka replays the last segment from its
/// snapshot, which stores one batch per producer. After a clean shutdown, kseg replays it from the previous
/// snapshot.
pub(crate) const REQUIRED_WITHOUT_PRODUCERS: &[&str] = &["recover-clean-torn-tail"];

/// Scenarios that need an unsupported operation. They do not run, but their recorded directories are opened.
pub(crate) const NOT_RUN: &[&str] = &[];

/// Returns how much of a scenario must match, or `None` if it is unlisted.
pub(crate) fn required(scenario: &str) -> Option<View> {
    if REQUIRED.contains(&scenario) {
        Some(View::Whole)
    } else if REQUIRED_WITHOUT_PRODUCERS.contains(&scenario) {
        Some(View::WithoutProducers)
    } else {
        None
    }
}

/// A scenario that must produce another scenario's responses after its last `damage` operation.
#[derive(Debug)]
pub(crate) struct Substitution {
    /// The row of `kafka/differences.md`.
    pub(crate) row: u32,
    pub(crate) scenario: &'static str,
    /// The scenario that provides the expected responses.
    pub(crate) answers_of: &'static str,
    /// The expected recovery point in `open` and `state`, which differs after a clean shutdown.
    pub(crate) recovery_point: i64,
}

/// Rows 1, 2 and 4: kseg repairs damage after a clean shutdown that Kafka repairs only after a crash.
pub(crate) const SUBSTITUTIONS: &[Substitution] = &[
    Substitution {
        row: 1,
        scenario: "recover-clean-zero-tail",
        answers_of: "recover-crash-zero-tail",
        recovery_point: 18,
    },
    Substitution {
        row: 2,
        scenario: "recover-clean-torn-tail",
        answers_of: "recover-crash-torn-tail",
        recovery_point: 16,
    },
    Substitution {
        row: 4,
        scenario: "recover-clean-garbage-index",
        answers_of: "recover-crash-garbage-index",
        recovery_point: 18,
    },
    Substitution {
        row: 4,
        scenario: "recover-clean-garbage-timeindex",
        answers_of: "recover-crash-garbage-timeindex",
        recovery_point: 18,
    },
    Substitution {
        row: 4,
        scenario: "recover-clean-short-index",
        answers_of: "recover-crash-short-index",
        recovery_point: 18,
    },
];

/// Scenarios that show a flaw of Kafka, with its rows. `kafka/differences/` lists each of their differences, with both values.
pub(crate) const CORRECTED: &[(&str, &[u32])] = &[
    ("epochs-refused", &[61]),
    ("expired-truncate", &[65, 66]),
    ("marks-in-gaps", &[64, 65]),
    ("recover-clean-no-epochs", &[62]),
    ("recover-clean-no-snapshot-after-roll", &[63]),
    ("recover-crash-no-epochs", &[62]),
    ("recover-leftovers", &[74]),
];

/// Row 3: scenarios in which Kafka deletes the segments after the damage, and kseg saves them as `.cut` files.
pub(crate) const CUT_FILES: &[&str] = &["recover-crash-flipped-byte", "recover-crash-flipped-early"];

/// Row 15: scenarios in which Kafka leaves stale entries in the index of an open or abandoned log. The same
/// exception applies to all random scenarios.
pub(crate) const STALE_INDEX_BYTES: &[&str] = &["truncate"];

/// Scenarios in which Kafka's lookups have side effects: a watermark is in an offset gap (row 6), or a
/// committed read ends at an index entry (row 32). The same exception applies to all random scenarios.
pub(crate) const LOOKUPS: &[&str] = &["aborted-bound", "marks-in-gaps"];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance::scenario;

    #[test]
    fn every_scenario_that_is_named_exists() {
        let lists = [REQUIRED, REQUIRED_WITHOUT_PRODUCERS, CUT_FILES, LOOKUPS, NOT_RUN, STALE_INDEX_BYTES];
        let named = lists.into_iter().flatten().copied();
        let substitution = SUBSTITUTIONS.iter().flat_map(|i| [i.scenario, i.answers_of]);
        let there = scenario::names().unwrap();
        for name in named.chain(substitution).chain(CORRECTED.iter().map(|(name, _)| *name)) {
            assert!(there.iter().any(|n| n == name), "unknown scenario {name}");
        }
    }

    #[test]
    fn every_scenario_is_required_or_listed_as_not_run() {
        for name in scenario::names().unwrap() {
            assert!(required(&name).is_some() || NOT_RUN.contains(&name.as_str()), "add {name} to REQUIRED");
        }
    }

    #[test]
    fn every_referenced_row_exists() {
        let table = std::fs::read_to_string(scenario::harness().join("differences.md")).unwrap();
        let corrected = CORRECTED.iter().flat_map(|(_, rows)| rows.iter().copied());
        for row in SUBSTITUTIONS.iter().map(|i| i.row).chain(corrected).chain([3, 6, 15, 16, 29, 30, 32]) {
            assert!(table.contains(&format!("\n| {row} | ")), "no row {row}");
        }
    }
}
