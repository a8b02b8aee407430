//! Mutation testing of the most critical files.

use super::Options;
use crate::{Outcome, shell};

/// The default files for mutation testing: searches, offset arithmetic, the first stage of parsing, and the commit path.
const CRITICAL: &[&str] = &[
    "format/src/varint.rs",
    "format/src/framing.rs",
    "format/src/number.rs",
    "index/src/*.rs",
    "segment/src/lookup.rs",
    "segment/src/indexes.rs",
    "segment/src/indexes/rebuild.rs",
    "segment/src/indexes/validate.rs",
    "segment/src/recovery.rs",
    "segment/src/truncate_to_offset.rs",
    "segment/src/roll_decision.rs",
    "segment/src/scan.rs",
    "log/src/kafka/partition/marks.rs",
    "log/src/kafka/partition/open/verdict.rs",
    "log/src/kafka/partition/retention/policy.rs",
    "log/src/kafka/partition/segment_list.rs",
    "journal/src/file.rs",
    "journal/src/journal.rs",
    "journal/src/journal/*.rs",
    "log/src/store/commit.rs",
    "log/src/store/commit/*.rs",
    "log/src/store/commit/through_journal/*.rs",
    "log/src/store/dir/journal.rs",
    "log/src/store/journal.rs",
    "log/src/store/journal/*.rs",
    "log/src/store/partition/membership.rs",
    "log/src/store/partition/tail.rs",
    "log/src/store/partition/tail/merge.rs",
    "store/src/handles/flush.rs",
    "store/src/write/ack.rs",
    "store/src/write/queue.rs",
    "store/src/write/queue/*.rs",
];

/// Runs `cargo mutants`, which tests the package after each small change to its code.
pub(super) fn run(options: &Options) -> Outcome {
    super::install("mutants")?;

    let files: Vec<&str> = options.args.file.as_deref().map_or(CRITICAL.to_vec(), |file| vec![file]);
    let (shard, shards) = options.shard();
    let mut cargo = shell::cargo(["mutants", "--workspace", "--no-shuffle", "--sharding", "round-robin"]);
    cargo.arg("--shard").arg(options.args.shard.clone().unwrap_or(format!("{shard}/{shards}")));
    cargo.args(files.iter().flat_map(|file| ["--file", file]));
    cargo.env("KSEG_SWEEP", options.seed.to_string());

    let status = shell::status(cargo.arg("--output").arg(&options.workspace.target))?;
    // The codes 2 and 3 report missed mutants and timeouts. A mutant that makes the tests hang is caught.
    if !matches!(status.code(), Some(0 | 2 | 3)) {
        return Err(format!("{}: {status}", shell::shown(&cargo)));
    }
    match shell::text(&options.workspace.target.join("mutants.out/missed.txt"))?.as_str() {
        "" => Ok(()),
        missed => Err(format!("add tests for these mutants, or list them in .cargo/mutants.toml:\n{missed}")),
    }
}

#[cfg(test)]
mod tests {
    use super::CRITICAL;
    use crate::workspace;

    #[test]
    fn the_files_to_mutate_exist() {
        for file in CRITICAL {
            assert!(workspace::root().join(file.trim_end_matches("*.rs")).exists(), "{file}");
        }
    }
}
