//! `cargo xtask nightly`: long-running versions of the CI checks.
//!
//! All parts run even if one fails, and failures are reported at the end. `--only` selects parts, and `--percent`
//! shortens them.

use std::process::Command;
use std::time::Instant;

use crate::conformance::Selection;
use crate::test_program::TestProgram;
use crate::workspace::{LIBRARIES, Workspace};
use crate::{
    Outcome, backends, ci, conformance, crash, fuzz, loom, portable, power_cut, release, rivals, semver,
    shell, workspace,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// List the parts
    #[arg(long)]
    list: bool,
    /// Run only these parts, separated by commas
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    #[arg(value_parser = conformance::part_parser(PARTS.iter().map(|part| part.name)))]
    only: Vec<String>,
    /// Run this share of the random cases, feature sets, mutants, keys and fuzzing time. Below 100, benchmarks only verify
    /// their results
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100))]
    percent: u64,
    /// Random seed (default: differs per run, and is printed)
    #[arg(long)]
    seed: Option<u64>,
    /// tests: random cases per property
    #[arg(long, default_value_t = 4096)]
    cases: u64,
    /// loom: maximum thread preemptions per execution
    #[arg(long, default_value_t = 3)]
    preemptions: u64,
    /// kills: kill `kseg append` this often, and durable writers a tenth as often per backend
    #[arg(long, default_value_t = 2000)]
    kills: u64,
    /// power: random data-loss patterns per power failure
    #[arg(long, default_value_t = 50)]
    losses: u64,
    /// scale: number of partitions and of segments
    #[arg(long, default_value_t = 10_000)]
    scale: u64,
    /// scenarios: number of random scenarios
    #[arg(long, default_value_t = 1000)]
    random: u64,
    /// doctor: number of damaged nodes
    #[arg(long, default_value_t = 200)]
    nodes: u64,
    /// lines: lines per partition in the broker check
    #[arg(long, default_value_t = 1_000_000)]
    lines: u64,
    /// mutants: source file to mutate (default: a list of critical files)
    #[arg(long)]
    file: Option<String>,
    /// mutants: run shard K of N, counting from 0 (default: as --percent says, chosen by the seed)
    #[arg(long, value_name = "K/N")]
    shard: Option<String>,
}

struct Part {
    name: &'static str,
    about: &'static str,
    run: fn(&Options) -> Outcome,
}

struct Options {
    workspace: Workspace,
    seed: u64,
    args: Args,
}

impl Options {
    /// Returns `--percent` of `count`, rounded up.
    fn share(&self, count: u64) -> u64 {
        count.saturating_mul(self.args.percent).div_ceil(100)
    }

    /// Returns `--percent` of `count` seeds as `FIRST..END`.
    fn seeds(&self, count: u64) -> String {
        format!("{}..{}", self.seed, self.seed.saturating_add(self.share(count)))
    }

    /// Returns `(k, n)`: a shortened run takes shard `k` of `n`.
    fn shard(&self) -> (u64, u64) {
        let shards = 100 / self.args.percent;
        (fastrand::Rng::with_seed(self.seed).u64(..shards), shards)
    }
}

const PARTS: &[Part] = &[
    Part {
        name: "tests",
        about: "all tests, optimized, with every point of each sweep and many random cases",
        run: tests,
    },
    Part {
        name: "backends",
        about: "the tests with real files on every backend, on ext4, XFS and overlayfs (needs root)",
        run: |o| backends::test_all(o.seed),
    },
    Part {
        name: "queued",
        about: "every point of each sweep, on simulated io_uring and direct I/O",
        run: |_| backends::sweep_all(),
    },
    Part {
        name: "features",
        about: "no features; each feature of the lowest crates alone",
        run: |o| ci::features(&o.workspace),
    },
    Part {
        name: "msrv",
        about: "the published crates compile with the minimum Rust version",
        run: |_| ci::msrv(),
    },
    Part { name: "powerset", about: "every set of features of every library crate", run: powerset },
    Part {
        name: "portable",
        about: "other targets compile; the portable code passes its tests",
        run: |o| portable::check(&o.workspace),
    },
    Part {
        name: "arm64",
        about: "the storage crates' tests under qemu-user",
        run: |_| portable::test_arm64(),
    },
    Part {
        name: "semver",
        about: "the library APIs are compatible with every release",
        run: |o| semver::check(&o.workspace, semver::BASELINES),
    },
    Part {
        name: "raft",
        about: "openraft's suite and a cluster on examples/raft",
        run: |o| ci::example(&o.workspace, "raft"),
    },
    Part { name: "loom-example", about: "the example of docs/loom.md", run: |o| loom::example(&o.workspace) },
    Part { name: "rivals", about: "the comparison benchmarks compile", run: |_| rivals::compile() },
    Part { name: "loom", about: "concurrency models with more preemptions", run: models },
    Part {
        name: "loom-mutants",
        about: "the models catch deliberate faults",
        run: |o| loom::mutants(&o.workspace),
    },
    Part {
        name: "missing-codec",
        about: "a disabled codec is not treated as corruption",
        run: missing_codec,
    },
    Part {
        name: "power-cut",
        about: "power loss under ext4 on every backend (needs root)",
        run: |_| power_cut::all(),
    },
    Part { name: "kills", about: "writers killed at random times, on every backend", run: kills },
    Part { name: "power", about: "power loss and injected faults at every I/O call", run: power },
    Part {
        name: "simulation",
        about: "10,000 seeds of the store, which must reach every rare path, and 1,000 of the archive and the forwarder",
        run: simulation,
    },
    Part {
        name: "sanitizer",
        about: "io_uring, direct I/O and full-disk tests under AddressSanitizer",
        run: sanitizer,
    },
    Part { name: "tiered", about: "a broker with tiered storage keeps its remote segments", run: tiered },
    Part {
        name: "forward",
        about: "100 kills of `kseg forward`, and 1 GiB through a small store, with broker outages",
        run: |_| conformance::broker_forward::run(conformance::broker_forward::LONG),
    },
    Part {
        name: "fleet",
        about: "8 forwarders behind slow links during a rolling restart of 3 brokers; connecting next to 1,000 sources",
        run: |_| conformance::broker_forward::run_fleet(),
    },
    Part { name: "keys", about: "compact 8 GiB of unique keys with a 128 MiB map", run: keys },
    Part {
        name: "scale",
        about: "resource use of idle partitions and sealed segments; recovery of 4 GiB; 2 GiB on a small disk",
        run: scale,
    },
    Part {
        name: "scenarios",
        about: "recorded scenarios on every backend; random scenarios against Kafka",
        run: scenarios,
    },
    Part { name: "lines", about: "a broker serves large partitions written by kseg", run: lines },
    Part { name: "damage", about: "verify and repair with 100 seeds; every case on a broker", run: damage },
    Part { name: "doctor", about: "doctor predicts what a broker does with a damaged node", run: doctor },
    Part { name: "fuzz", about: "each fuzz target for ten minutes", run: |o| fuzz::all(o.share(600)) },
    Part { name: "mutants", about: "mutation testing", run: mutants },
    Part {
        name: "logs",
        about: "the comparison with other logs (needs Java and strace)",
        run: |_| rivals::verify_logs(),
    },
    Part { name: "bench", about: "the full benchmarks", run: bench },
    Part { name: "kafka-clean", about: "cleaner throughput compared with Kafka's", run: kafka_clean },
    Part { name: "package", about: "the release dry run", run: |o| release::dry_run(&o.workspace) },
];

pub(crate) fn run(args: Args) -> Outcome {
    if args.list {
        PARTS.iter().for_each(|part| println!("{:<14} {}", part.name, part.about));
        return Ok(());
    }
    let is_selected = |part: &&Part| args.only.is_empty() || args.only.iter().any(|name| name == part.name);
    let parts: Vec<&Part> = PARTS.iter().filter(is_selected).collect();
    let seed = args.seed.unwrap_or_else(|| fastrand::u32(..).into());
    let options = Options { workspace: workspace::load()?, seed, args };
    println!("seed {}", options.seed);
    let mut failed = Vec::new();
    for part in parts {
        println!("== {}: {}", part.name, part.about);
        let start = Instant::now();
        let outcome = (part.run)(&options);
        let word = if outcome.is_ok() { "ok" } else { "FAILED" };
        println!("== {}: {word} in {:.1} s", part.name, start.elapsed().as_secs_f64());
        failed.extend(outcome.err().map(|e| format!("{}: {e}", part.name)));
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

/// Returns `cargo test` for the whole workspace in the `nightly` profile. Selecting a package would change the features
/// of its dependencies and build them again.
fn optimized(arguments: &[&str]) -> Command {
    let mut cargo = shell::cargo(["test", "--workspace", "--profile", "nightly", "--no-fail-fast"]);
    cargo.args(arguments).env("KSEG_SWEEP", "all");
    cargo
}

/// Runs the tests that match `filters` in the test program `target` of `package`.
fn selected(package: &str, target: &str, filters: &[&str], variables: &[(&str, String)]) -> Outcome {
    let mut tests = TestProgram::build("nightly", package, target)?.command(filters)?;
    shell::run(tests.env("KSEG_SWEEP", "all").envs(variables.iter().cloned()))
}

fn tests(options: &Options) -> Outcome {
    // Proptest's default is 256.
    let cases = options.share(options.args.cases).max(options.args.cases.min(256));
    shell::run(optimized(&[]).env("PROPTEST_CASES", cases.to_string()))
        .and(rivals::test())
        .and(shell::run(&mut shell::cargo(["test", "-p", "kseg-forward", "--features", "client", "--doc"])))
}

/// Runs clippy on each combination of features.
fn powerset(options: &Options) -> Outcome {
    let (shard, shards) = options.shard();
    for package in options.workspace.packages.iter().filter(|p| LIBRARIES.contains(&p.name.as_str())) {
        let features: Vec<String> = package.features.keys().cloned().collect();
        for set in sets(&features).into_iter().skip(shard as usize).step_by(shards as usize) {
            let mut cargo = shell::cargo(["clippy", "-p", &package.name, "--no-default-features"]);
            shell::run(cargo.args(["--features", &set.join(","), "--", "-D", "warnings"]))?;
        }
    }
    Ok(())
}

/// Returns every non-empty set of features, excluding `default`.
fn sets(features: &[String]) -> Vec<Vec<&str>> {
    let named: Vec<&str> = features.iter().map(String::as_str).filter(|f| *f != "default").collect();
    let set = |bits: usize| (0..named.len()).filter(move |n| bits >> n & 1 == 1).map(|n| named[n]).collect();
    (1..1_usize << named.len()).map(set).collect()
}

fn models(options: &Options) -> Outcome {
    loom::models(&options.workspace, None, options.args.preemptions, None)
}

fn kills(options: &Options) -> Outcome {
    let kills = options.share(options.args.kills);
    crash::kill_lines(kills, options.seed)?;
    let each = |backend: &&str| crash::kill_acknowledged(backend, kills.div_ceil(10), options.seed);
    crash::BACKENDS.iter().try_for_each(each)
}

fn power(options: &Options) -> Outcome {
    let losses = options.share(options.args.losses).to_string();
    let log =
        ["crash_points::", "io_errors_lose_no_acknowledged_data", "concurrent_operations_do_not_deadlock"];
    let store = ["power_loss::", "journal::"];
    selected("log", "it", &log, &[("KSEG_LIVES", losses.clone())]).and(selected(
        "store",
        "it",
        &store,
        &[("KSEG_LOSSES", losses)],
    ))
}

fn simulation(options: &Options) -> Outcome {
    let mut store = vec![("KSEG_SEEDS", options.seeds(10_000))];
    // A shortened run has too few seeds for the rarest paths.
    store.extend((options.args.percent == 100).then(|| ("KSEG_REQUIRE_PATHS", "1".to_owned())));
    // These seeds repeat the damage in a store that repairs itself.
    let unattended = 1_000_000_000..1_000_000_000 + options.share(10_000);
    let mut others = optimized(&["--lib", "--tests", "simulation::"]);

    selected("store", "simulation", &[], &store)
        .and(selected("store", "simulation", &[], &[("KSEG_SEEDS", format!("{unattended:?}"))]))
        .and(shell::run(others.env("KSEG_SEEDS", options.seeds(1000))))
}

/// Runs the I/O tests under AddressSanitizer, with a nightly toolchain and a separate target directory. They
/// check that buffers outlive their writes, including writes that no caller waits for.
fn sanitizer(options: &Options) -> Outcome {
    let mut target = options.workspace.target.clone().into_os_string();
    target.push("-asan");
    let mut tests = shell::command("rustup");
    tests.args(["run", "nightly", "cargo", "test", "-p", "kseg-io-backends", "--features", "testing"]);
    tests.args(["--target", "x86_64-unknown-linux-gnu", "--lib", "--test", "it", "--"]);
    tests.args([
        "uring::",
        "slot_table::",
        "direct::",
        "direct_io::",
        "durability::",
        "model::",
        "disk_full::",
    ]);
    shell::run(tests.env("RUSTFLAGS", "-Zsanitizer=address").env("CARGO_TARGET_DIR", target))
}

/// Every round copies the part that is already clean, so the time grows with the square of the size.
fn keys(options: &Options) -> Outcome {
    let sizes = format!("{}/128", options.share(8192).max(512));
    selected("cleaner", "memory", &["more_keys_than_the_map_holds"], &[("KSEG_UNIQUE", sizes)])
}

/// Runs the cleaner benchmark, which needs a release build of xtask.
fn kafka_clean(options: &Options) -> Outcome {
    let mut cargo = shell::cargo(["run", "--release", "-p", "xtask", "--", "rivals", "--kafka-clean"]);
    shell::run(cargo.args((options.args.percent < 100).then_some("--tiny")))
}

fn scale(options: &Options) -> Outcome {
    let sizes = [("KSEG_SCALE", options.args.scale.to_string()), ("KSEG_RECOVER", "4096".into())];
    selected("log", "scale", &[], &sizes)
        .and(selected("store", "it", &["outnumber"], &[("KSEG_MANY_TOPICS", "1".into())]))
        .and(selected("archive", "it", &["small_disk::"], &[("KSEG_ARCHIVE_MIB", "2048".into())]))
}

fn scenarios(options: &Options) -> Outcome {
    conformance::golden_over_backends(true)?;
    let random = options.share(options.args.random);
    conformance::compare(&Selection { random, seed: options.seed, ..Selection::default() })
}

fn lines(options: &Options) -> Outcome {
    conformance::compare(&Selection {
        golden: false,
        part: Some("broker".to_owned()),
        lines: Some(options.args.lines),
        ..Selection::default()
    })
}

fn tiered(_: &Options) -> Outcome {
    conformance::compare(&Selection {
        golden: false,
        part: Some("tiered".to_owned()),
        ..Selection::default()
    })
}

fn damage(options: &Options) -> Outcome {
    let mut brokers =
        (0..options.share(conformance::broker_repair::STRIDE)).map(|n| options.seed.wrapping_add(n));
    selected("cli", "it", &["damage::"], &[("KSEG_DAMAGE_SEEDS", options.seeds(100))])
        .and(brokers.try_for_each(conformance::broker_repair::run))
}

fn doctor(options: &Options) -> Outcome {
    conformance::compare(&Selection {
        golden: false,
        part: Some("doctor".to_owned()),
        seed: options.seed,
        cases: options.share(options.args.nodes),
        ..Selection::default()
    })
}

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
    "log/src/kafka/partition/retention/policy.rs",
    "log/src/kafka/partition/segment_list.rs",
    "journal/src/file.rs",
    "journal/src/journal.rs",
    "journal/src/journal/*.rs",
    "log/src/store/commit.rs",
    "log/src/store/commit/*.rs",
    "log/src/store/commit/through_journal/*.rs",
    "log/src/kafka/dir/journal.rs",
    "log/src/store/journal.rs",
    "log/src/store/journal/*.rs",
    "log/src/kafka/partition/membership.rs",
    "log/src/kafka/partition/tail.rs",
    "log/src/kafka/partition/tail/merge.rs",
    "store/src/handles/flush.rs",
    "store/src/write/ack.rs",
    "store/src/write/queue.rs",
    "store/src/write/queue/*.rs",
];

/// Runs `cargo mutants`, which tests the package after each small change to its code.
fn mutants(options: &Options) -> Outcome {
    if shell::output(&mut shell::cargo(["mutants", "--version"])).is_err() {
        shell::run(&mut shell::cargo(["install", "--locked", "cargo-mutants"]))?;
    }
    let files: Vec<&str> = options.args.file.as_deref().map_or(CRITICAL.to_vec(), |file| vec![file]);
    let (shard, shards) = options.shard();
    let mut cargo = shell::cargo(["mutants", "--workspace", "--no-shuffle", "--sharding", "round-robin"]);
    cargo.arg("--shard").arg(options.args.shard.clone().unwrap_or(format!("{shard}/{shards}")));
    cargo.args(files.iter().flat_map(|file| ["--file", file]));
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

fn bench(options: &Options) -> Outcome {
    if options.args.percent < 100 {
        return shell::run(&mut shell::cargo([
            "run",
            "--release",
            "-p",
            "kseg-bench",
            "--",
            "--full",
            "--tiny",
        ]))
        .and(shell::run(&mut optimized(&["--bench", "*"])));
    }
    shell::run(&mut shell::cargo(["run", "--release", "-p", "kseg-bench", "--", "--full", "--check"]))?;
    shell::run(&mut shell::cargo(["bench", "--workspace", "--benches"]))
}

fn missing_codec(_: &Options) -> Outcome {
    shell::run(&mut shell::cargo([
        "test",
        "-p",
        "kseg-cleaner",
        "--no-default-features",
        "--test",
        "missing_codec",
    ]))
}

#[cfg(test)]
mod tests {
    use super::{CRITICAL, sets, workspace};

    #[test]
    fn the_files_to_mutate_exist() {
        for file in CRITICAL {
            assert!(workspace::root().join(file.trim_end_matches("*.rs")).exists(), "{file}");
        }
    }

    #[test]
    fn every_feature_combination_is_listed_once() {
        let features = ["default", "a", "b"].map(str::to_owned);
        assert_eq!(sets(&features), [vec!["a"], vec!["b"], vec!["a", "b"]]);
        assert!(sets(&["default".to_owned()]).is_empty());
    }
}
