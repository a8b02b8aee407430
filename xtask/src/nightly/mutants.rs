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
    "log/src/kafka/partition/open/decision.rs",
    "log/src/kafka/partition/retention/policy.rs",
    "log/src/kafka/partition/segment_list.rs",
    "journal/src/file.rs",
    "journal/src/journal.rs",
    "journal/src/journal/*.rs",
    "log/src/embedded/commit.rs",
    "log/src/embedded/commit/*.rs",
    "log/src/embedded/commit/through_journal/*.rs",
    "log/src/embedded/dir/journal.rs",
    "log/src/embedded/journal.rs",
    "log/src/embedded/journal/*.rs",
    "log/src/embedded/partition/membership.rs",
    "log/src/embedded/partition/tail.rs",
    "log/src/embedded/partition/tail/merge.rs",
    "store/src/handles/flush.rs",
    "store/src/write/ack.rs",
    "store/src/write/queue.rs",
    "store/src/write/queue/*.rs",
];

/// A scheduled run tests about eight mutants, because each takes minutes.
const NIGHTLY_SHARDS: u64 = 300;

/// Runs `cargo mutants`, which tests the package after each small change to its code.
pub(super) fn run(options: &Options) -> Outcome {
    super::install("mutants")?;

    let files: Vec<&str> = options.args.file.as_deref().map_or(CRITICAL.to_vec(), |file| vec![file]);
    let (shard, shards) = match options.args.night {
        Some(_) => (options.seed % NIGHTLY_SHARDS, NIGHTLY_SHARDS),
        None => options.shard(),
    };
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
    use crate::{shell, workspace};

    #[test]
    fn each_excluded_method_exists() {
        let list = format!("ls {}", CRITICAL.join(" "));
        let paths = shell::output(shell::command("sh").args(["-c", &list])).unwrap();
        let sources =
            Vec::from_iter(paths.lines().map(|path| shell::text(&workspace::root().join(path)).unwrap()));
        let settings = shell::text(&workspace::root().join(".cargo/mutants.toml")).unwrap();

        let patterns = settings.replace("<.*>", "").replace(">::", "::");
        let words = patterns.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
        let methods = words.filter_map(|word| word.split_once("::"));
        let exists = |&(owner, name): &(&str, &str)| {
            let implements = |line: &str| line.starts_with("impl") && line.contains(&format!(" {owner}"));
            sources.iter().any(|text| text.contains(&format!("fn {name}")) && text.lines().any(implements))
        };

        // An upper-case name is a variant in a match guard.
        let stale = methods.filter(|method| method.1.starts_with(char::is_lowercase) && !exists(method));
        assert_eq!(Vec::from_iter(stale), []);
    }

    #[test]
    fn the_files_to_mutate_exist() {
        for file in CRITICAL {
            assert!(workspace::root().join(file.trim_end_matches("*.rs")).exists(), "{file}");
        }
    }
}
