//! The deliberate faults that the simulation must catch.

use crate::planted::Fault;

const MODEL: &str = "random_calls_and_faults_agree_with_the_model";
pub(super) const REPLICAS: &str = "simulation::replicas::replicas_agree_and_no_aborted_record_is_read";

pub(super) const FAULTS: &[Fault] = &[
    Fault {
        name: "replay-drops-later-frames",
        file: "journal/src/replay.rs",
        find: "if let Some((header, frame)) = invalid.and_then(",
        replace: "if $ON { return Ok(()); } $OLD",
        model: MODEL,
    },
    Fault {
        name: "replay-hides-its-loss",
        file: "log/src/embedded/partition/restore.rs",
        find: "&& manifest.is_store()",
        replace: "$OLD && !$ON",
        model: MODEL,
    },
    Fault {
        name: "replay-skips-deletions",
        file: "log/src/embedded/dir/replay.rs",
        find: "target.deletion = target.deletion.max(chunk.deleted_before());",
        replace: "if !$ON { $OLD }",
        model: MODEL,
    },
    Fault {
        name: "repair-drops-later-batches",
        file: "repair/src/repair/survey.rs",
        find: "(Item::Batch { position, header }, _) => {",
        replace: "(Item::Batch { .. }, Some(first)) if $ON => first.intact = false, $OLD",
        model: MODEL,
    },
    Fault {
        name: "repair-hides-its-loss",
        file: "repair/src/repair/manifest.rs",
        find: "Update::Lost { partition, offsets } => {",
        replace: "Update::Lost { .. } if $ON => {} $OLD",
        model: MODEL,
    },
    Fault {
        name: "repair-keeps-a-damaged-index",
        file: "repair/src/repair/partition.rs",
        find: "if !kinds.is_empty()",
        replace: "$OLD && !$ON",
        model: MODEL,
    },
    Fault {
        name: "report-names-intact-records",
        file: "store/src/handles/losses.rs",
        find: "offsets: from_offsets(offsets),",
        replace: "offsets: if $ON { 0..from_offsets(offsets).end } else { from_offsets(offsets) },",
        model: MODEL,
    },
    Fault {
        name: "cap-deletes-a-batch-too-many",
        file: "store/src/upkeep/oversized.rs",
        find: "is_needed && !blocks_append",
        replace: "$OLD && !$ON",
        model: MODEL,
    },
    Fault {
        name: "consumer-saves-one-partition",
        file: "store/src/read/consumer/commit.rs",
        find: "in self.unsaved(records)",
        replace: "$OLD.into_iter().take(if $ON { 1 } else { usize::MAX })",
        model: MODEL,
    },
    Fault {
        name: "consumer-ignores-its-start",
        file: "store/src/read/consumer/builder.rs",
        find: "self.start = Start::Time(time);",
        replace: "self.start = if $ON { Start::End } else { Start::Time(time) };",
        model: MODEL,
    },
    Fault {
        name: "read-trusts-a-lost-transaction-index",
        file: "log/src/kafka/partition/aborts.rs",
        find: "for &(offset, marker) in aborts {",
        replace: "$OLD if $ON { break; }",
        model: REPLICAS,
    },
    Fault {
        name: "recovery-keeps-a-hole",
        file: "log/src/kafka/partition/open/recovery.rs",
        find: "if short.is_empty() {",
        replace: "if $ON { return Ok(()); } $OLD",
        model: REPLICAS,
    },
    Fault {
        name: "failed-append-keeps-its-epoch",
        file: "log/src/kafka/partition/append.rs",
        find: "if appended.is_err() &&",
        replace: "$OLD !$ON &&",
        model: REPLICAS,
    },
    Fault {
        name: "restart-forgets-unreplicated-markers",
        file: "log/src/kafka/producer/snapshots.rs",
        find: "let has_markers =",
        replace: "$OLD !$ON &&",
        model: REPLICAS,
    },
    Fault {
        name: "cleaner-removes-kept-markers",
        file: "log/src/kafka/partition/segment_swap.rs",
        find: "pub fn markers_kept_from(&self) -> Option<Offset> {",
        replace: "$OLD if $ON { return None; }",
        model: REPLICAS,
    },
];
