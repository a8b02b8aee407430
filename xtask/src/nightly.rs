//! `cargo xtask nightly`: long-running versions of the CI checks.
//!
//! All parts run even if one fails, and failures are reported at the end. `--only` and `--night` select parts, and
//! `--percent` shortens them. A part that this machine cannot run is listed at the end too.
//!
//! `--percent 2` samples these parts, with another seed in each run. The others run in full.
//!
//! - `tests`: 256 cases per property, 1 random pattern per power loss. In full: 4,096 and 50.
//! - `simulation`: 200 seeds of each kind of store, 40 of each progress phase, and 20 of each other driver. In full: 10,000, 2,000 and
//!   1,000.
//! - `kills`: 40 kills of the tool, and 4 on each backend. In full: 2,000 and 200.
//! - `scenarios`, `damage`, `doctor`: 20 random scenarios, 2 seeds and 1 broker, 4 nodes. In full: 1,000, 100 and 3, 200.
//! - `fleet`: 100 sources. In full: 1,000.
//! - `features`: each feature of the lowest crates, and one in 50 combinations. In full: every combination.
//! - `scale`: 512 MiB of unique keys. In full: 8 GiB.
//! - `fuzz`: 12 s per target. In full: 10 minutes.
//! - `bench`: verifies the results. In full: also prints the figures.
//! - `mutants`: with `--night`, about 8 changes. In full: about 2,400, each of which takes minutes.
//!
//! Tests are built with the `nightly` profile, which is optimized but keeps debug assertions and overflow checks.

mod mutants;
mod references;
mod requirements;

use std::ops::Range;
use std::process::Command;
use std::time::Instant;

use clap::builder::PossibleValuesParser;

use self::Schedule::{Always, Night};
use crate::conformance::Selection;
use crate::simulate::LIVENESS;
use crate::test_program::TestProgram;
use crate::workspace::{LIBRARIES, Workspace};
use crate::{
    Outcome, backends, ci, conformance, crash, fuzz, loom, portable, power_cut, release, rivals, shell,
    speed, upgrade, workspace,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// List the parts
    #[arg(long)]
    list: bool,
    /// Run only these parts, separated by commas
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(PARTS.iter().map(|part| part.name)))]
    only: Vec<String>,
    /// Run the parts of every night, and those of this night of the week. The number is taken modulo 7
    #[arg(long, value_name = "N", conflicts_with = "only")]
    night: Option<u64>,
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
    /// tests: random data-loss patterns per power failure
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

/// The release before the one in `kafka/pom.xml`.
const OLDER_KAFKA: &str = "4.3.1";

const STORE_SEEDS: u64 = 10_000;
/// The seed from which the simulated store repairs itself.
const FIRST_UNATTENDED_SEED: u64 = 1_000_000_000;

/// The number of nights after which the schedule repeats.
const NIGHTS: u64 = 7;

/// The runs with `--night` that include a part.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Schedule {
    Always,
    Night(u64),
}

struct Part {
    name: &'static str,
    schedule: Schedule,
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
        schedule: Always,
        about: "all tests, optimized, with every point of each sweep and many random cases",
        run: tests,
    },
    Part {
        name: "simulation",
        schedule: Always,
        about: "10,000 seeds of each kind of store, 2,000 of each progress phase, and 1,000 of the other drivers",
        run: simulation,
    },
    Part {
        name: "rare-paths",
        schedule: Night(1),
        about: "10,000 seeds of the store reach every rare path",
        run: rare_paths,
    },
    Part {
        name: "simulation-mutants",
        schedule: Night(2),
        about: "the simulation catches deliberate faults",
        run: |o| crate::simulate::mutation::check(&o.workspace.target),
    },
    Part {
        name: "kills",
        schedule: Always,
        about: "writers killed at random times, on every backend",
        run: kills,
    },
    Part {
        name: "backend",
        schedule: Always,
        about: "the store's tests with real files on one other backend, chosen by the seed",
        run: |o| backends::test_one(o.seed),
    },
    Part {
        name: "backends",
        schedule: Night(0),
        about: "the tests with real files on every backend, on ext4, XFS and overlayfs (needs root)",
        run: |o| backends::test_all(o.seed),
    },
    Part {
        name: "queued",
        schedule: Night(1),
        about: "every point of each sweep, on simulated io_uring and direct I/O",
        run: |_| backends::sweep_all(),
    },
    Part { name: "loom", schedule: Night(2), about: "concurrency models with more preemptions", run: models },
    Part {
        name: "loom-mutants",
        schedule: Night(2),
        about: "the models catch deliberate faults",
        run: |o| loom::mutants(&o.workspace),
    },
    Part {
        name: "loom-example",
        schedule: Always,
        about: "the example of docs/loom.md",
        run: |o| loom::example(&o.workspace),
    },
    Part {
        name: "raft",
        schedule: Night(2),
        about: "openraft's suite and a cluster on examples/raft",
        run: |o| ci::example(&o.workspace, "raft"),
    },
    Part {
        name: "broker",
        schedule: Night(2),
        about: "kcat and Kafka's Java client on examples/broker, across a kill",
        run: |o| ci::example(&o.workspace, "broker"),
    },
    Part {
        name: "upgrade",
        schedule: Night(2),
        about: "the latest release's examples for loom, Raft, a broker and forwarding, after the upgrade steps",
        run: |o| upgrade::check_large_examples(&o.workspace),
    },
    Part {
        name: "scenarios",
        schedule: Night(3),
        about: "recorded scenarios on every backend; random scenarios against Kafka",
        run: scenarios,
    },
    Part {
        name: "lines",
        schedule: Night(3),
        about: "a broker serves large partitions written by kseg",
        run: lines,
    },
    Part {
        name: "damage",
        schedule: Night(3),
        about: "verify and repair with 100 seeds; every case on a broker",
        run: damage,
    },
    Part {
        name: "clients",
        schedule: Always,
        about: "KafkaJS and librdkafka read repaired partitions from a broker (needs npm and kcat)",
        run: |_| live_part("clients"),
    },
    Part {
        name: "doctor",
        schedule: Night(3),
        about: "doctor predicts what a broker does with a damaged node",
        run: doctor,
    },
    Part {
        name: "tiered",
        schedule: Night(3),
        about: "a broker with tiered storage keeps its remote segments",
        run: |_| live_part("tiered"),
    },
    Part {
        name: "forward",
        schedule: Night(3),
        about: "100 kills of `kseg forward`, and 1 GiB through a small store, with broker outages",
        run: |_| conformance::broker_forward::run(conformance::broker_forward::LONG),
    },
    Part {
        name: "neighbours",
        schedule: Night(3),
        about: "50 seeds of `kseg forward` next to other transactions, retention, compaction, deletions, kills and skipped markers",
        run: |o| {
            conformance::broker_forward::run_neighbours(o.seed..o.seed.saturating_add(o.share(50).max(10)))
        },
    },
    Part {
        name: "fleet",
        schedule: Night(3),
        about: "8 forwarders behind slow links during a rolling restart of 3 brokers; connecting next to 1,000 sources",
        run: |o| conformance::broker_forward::run_fleet(o.share(1000).max(100) as usize),
    },
    Part {
        name: "older-kafka",
        schedule: Night(4),
        about: "the round trip, a store's migration, repair and the forwarder with brokers of the previous Kafka",
        run: older_kafka,
    },
    Part {
        name: "features",
        schedule: Night(4),
        about: "every set of features of every library crate; a disabled codec is not treated as corruption",
        run: features,
    },
    Part {
        name: "msrv",
        schedule: Always,
        about: "the published crates compile with the minimum Rust version",
        run: |_| ci::msrv(),
    },
    Part {
        name: "portable",
        schedule: Night(4),
        about: "other targets compile; the portable code passes its tests",
        run: |o| portable::check(&o.workspace),
    },
    Part {
        name: "arm64",
        schedule: Night(5),
        about: "the storage crates' tests under qemu-user",
        run: |o| portable::test_arm64(o.seed),
    },
    Part {
        name: "power-cut",
        schedule: Night(5),
        about: "power loss under ext4 on every backend (needs root)",
        run: |_| power_cut::all(),
    },
    Part {
        name: "sanitizer",
        schedule: Night(5),
        about: "io_uring, direct I/O and full-disk tests under AddressSanitizer",
        run: sanitizer,
    },
    Part {
        name: "scale",
        schedule: Night(5),
        about: "resource use of idle partitions and sealed segments; recovery of 4 GiB; 2 GiB on a small disk; compaction of 8 GiB of unique keys",
        run: scale,
    },
    Part {
        name: "fuzz",
        schedule: Night(5),
        about: "each fuzz target for ten minutes",
        run: |o| fuzz::all(o.share(600)),
    },
    Part {
        name: "logs",
        schedule: Night(6),
        about: "the comparison with other logs (needs Java and strace)",
        run: |_| rivals::verify(),
    },
    Part {
        name: "speed",
        schedule: Always,
        about: "no hot path is clearly over 10 % slower than in the latest release",
        run: |_| speed::check(),
    },
    Part {
        name: "advisories",
        schedule: Night(6),
        about: "no dependency has a security advisory (needs GitHub)",
        run: |_| {
            shell::run(&mut shell::cargo(["deny", "--locked", "check", "--disable-fetch", "advisories"]))
        },
    },
    Part { name: "bench", schedule: Night(6), about: "every benchmark gives the right results", run: bench },
    Part {
        name: "references",
        schedule: Night(6),
        about: "the benchmark's bare loops reach 0.9 of fio's best engine (needs fio)",
        run: |o| references::check(&o.workspace),
    },
    Part {
        name: "package",
        schedule: Night(6),
        about: "the release dry run",
        run: |o| release::dry_run(&o.workspace),
    },
    Part { name: "mutants", schedule: Night(0), about: "mutation testing", run: mutants::run },
];

fn select(args: &Args) -> impl Iterator<Item = &'static Part> {
    PARTS.iter().filter(|part| match args.night {
        Some(night) => part.schedule == Always || part.schedule == Night(night % NIGHTS),
        None => args.only.is_empty() || args.only.iter().any(|name| name == part.name),
    })
}

pub(crate) fn run(args: Args) -> Outcome {
    let parts = Vec::from_iter(select(&args));
    if args.list {
        for part in parts {
            let schedule = match part.schedule {
                Always => "every night".to_owned(),
                Night(night) => format!("night {night}"),
            };
            println!("{:<13} {schedule:<12} {}", part.name, part.about);
        }
        return Ok(());
    }

    let seed = args.seed.unwrap_or_else(|| fastrand::u32(..).into());
    let options = Options { workspace: workspace::load()?, seed, args };
    println!("seed {}", options.seed);
    let (mut failed, mut not_run) = (Vec::new(), Vec::new());
    for part in parts {
        println!("== {}: {}", part.name, part.about);
        if let Some(missing) = requirements::missing(part.name) {
            println!("== {}: CANNOT RUN HERE", part.name);
            not_run.push(format!("{}: cannot run here, because {missing}", part.name));
            continue;
        }

        let start = Instant::now();
        let outcome = (part.run)(&options);
        let word = if outcome.is_ok() { "ok" } else { "FAILED" };
        println!("== {}: {word} in {:.1} s", part.name, start.elapsed().as_secs_f64());
        failed.extend(outcome.err().map(|e| format!("{}: {e}", part.name)));
    }

    // The scheduled workflow has all requirements, so it must not pass without a part.
    if std::env::var_os("GITHUB_ACTIONS").is_some() {
        failed.append(&mut not_run);
    }
    not_run.iter().for_each(|line| println!("{line}"));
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

/// Installs a subcommand of Cargo if it is missing.
fn install(subcommand: &str) -> Outcome {
    if shell::output(&mut shell::cargo([subcommand, "--version"])).is_ok() {
        return Ok(());
    }
    shell::run(&mut shell::cargo(["install", "--locked", &format!("cargo-{subcommand}")]))
}

fn tests(options: &Options) -> Outcome {
    // Proptest's default is 256.
    let cases = options.share(options.args.cases).max(options.args.cases.min(256));
    let losses = options.share(options.args.losses).to_string();

    // The simulations of the archive and the forwarder are in the next part.
    let mut tests = optimized(&["--", "--skip", "simulation::"]);
    tests.env("KSEG_SWEEP", format!("all:{}", options.seed));
    tests.env("PROPTEST_CASES", cases.to_string()).env("KSEG_LIVES", &losses).env("KSEG_LOSSES", &losses);
    shell::run(&mut tests)
}

fn features(options: &Options) -> Outcome {
    let test = |flags: &str| shell::run(shell::cargo(["test"]).args(flags.split(' ')));

    ci::features(&options.workspace)
        .and(powerset(options))
        .and(test("-p kseg-cleaner --no-default-features --test missing_codec"))
        .and(test("-p kseg-forward --features client --doc"))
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

fn simulation(options: &Options) -> Outcome {
    let mut others = optimized(&["--lib", "--tests", "simulation::"]);
    let campaigns = store_seeds(options.seed, options.share(STORE_SEEDS));
    let outcomes = campaigns.map(|seeds| {
        let mut tests = TestProgram::build("nightly", "store", "simulation")?.command(&[])?;
        // The output has the counts of excuses and known failures.
        tests.args(["--skip", LIVENESS, "--nocapture"]).env("KSEG_SWEEP", "all");
        shell::run(tests.env("KSEG_SEEDS", format!("{seeds:?}")))
    });
    let variables = [("KSEG_SEEDS", options.seeds(2000)), ("RUST_TEST_NOCAPTURE", "1".to_owned())];
    let progress = selected("store", "simulation", &[LIVENESS], &variables);

    Outcome::from_iter(outcomes).and(progress).and(shell::run(others.env("KSEG_SEEDS", options.seeds(1000))))
}

/// Runs all ordinary seeds whatever `--percent` says, because a sample is too small for the rarest paths.
fn rare_paths(options: &Options) -> Outcome {
    let [seeds, _] = store_seeds(options.seed.wrapping_add(STORE_SEEDS), STORE_SEEDS);
    let variables = [("KSEG_SEEDS", format!("{seeds:?}")), ("KSEG_REQUIRE_PATHS", "1".to_owned())];
    selected("store", "simulation", &["random_calls_and_faults"], &variables)
}

/// Returns `count` seeds of an ordinary store, and as many of one that repairs itself.
fn store_seeds(seed: u64, count: u64) -> [Range<u64>; 2] {
    let first = seed % (FIRST_UNATTENDED_SEED - count);
    [first, FIRST_UNATTENDED_SEED + first].map(|first| first..first + count)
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
    tests.env("KSEG_SWEEP", options.seed.to_string());
    shell::run(tests.env("RUSTFLAGS", "-Zsanitizer=address").env("CARGO_TARGET_DIR", target))
}

fn scale(options: &Options) -> Outcome {
    let sizes = [("KSEG_SCALE", options.args.scale.to_string()), ("KSEG_RECOVER", "4096".into())];
    // Every round of compaction copies the part that is already clean, so the time grows with the square of the size.
    let keys = format!("{}/128", options.share(8192).max(512));

    selected("log", "scale", &[], &sizes)
        .and(selected("cleaner", "memory", &["more_keys_than_the_map_holds"], &[("KSEG_UNIQUE", keys)]))
        .and(selected("store", "it", &["outnumber"], &[("KSEG_MANY_TOPICS", "1".into())]))
        .and(selected("archive", "it", &["small_disk::"], &[("KSEG_ARCHIVE_MIB", "2048".into())]))
}

fn scenarios(options: &Options) -> Outcome {
    conformance::golden_over_backends(true)?;
    conformance::compare(&Selection { live: false, ..Selection::default() })?;

    // The checks with a broker run in CI, or have a part of their own.
    let random = options.share(options.args.random);
    let outcomes = ["scenarios", "random", "same-folder"].map(|part| {
        let part = Some(part.to_owned());
        conformance::compare(&Selection {
            golden: false,
            part,
            random,
            seed: options.seed,
            ..Selection::default()
        })
    });
    outcomes.into_iter().collect()
}

fn lines(options: &Options) -> Outcome {
    conformance::compare(&Selection {
        golden: false,
        part: Some("broker".to_owned()),
        lines: Some(options.args.lines),
        ..Selection::default()
    })
}

fn live_part(name: &str) -> Outcome {
    conformance::compare(&Selection { golden: false, part: Some(name.to_owned()), ..Selection::default() })
}

fn older_kafka(options: &Options) -> Outcome {
    let this = std::env::current_exe().map_err(|e| format!("cannot locate the xtask executable: {e}"))?;
    let seed = options.seed.to_string();

    let outcomes = ["broker", "store", "repair", "forward"].map(|part| {
        let mut check = shell::command(&this);
        check.args(["conformance", "--only-live", "--part", part, "--seed", &seed]);
        shell::run(check.env("KSEG_KAFKA_BROKER", OLDER_KAFKA))
    });
    outcomes.into_iter().collect()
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

fn bench(options: &Options) -> Outcome {
    if options.args.percent < 100 {
        // Only the results are verified, so the build of the tests is fast enough.
        shell::run(&mut optimized(&["--no-run"]))?;
        shell::run(&mut optimized(&["--bench", "*"]))?;
        return shell::run(
            shell::command(options.workspace.target.join("nightly/kseg-bench")).args(["--full", "--tiny"]),
        );
    }

    shell::run(&mut shell::cargo(["run", "--release", "-p", "kseg-bench", "--", "--full", "--check"]))?;
    shell::run(&mut shell::cargo(["bench", "--workspace", "--benches"]))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::{Args, NIGHTS, PARTS, Schedule, select, sets, store_seeds};

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn selected(flags: &str) -> Vec<&'static str> {
        let line = Line::parse_from(["nightly"].into_iter().chain(flags.split_whitespace()));
        select(&line.args).map(|part| part.name).collect()
    }

    #[test]
    fn a_week_of_nights_runs_every_part() {
        let week =
            Vec::from_iter((100..100 + NIGHTS).flat_map(|night| selected(&format!("--night {night}"))));

        for part in PARTS {
            let expected = if part.schedule == Schedule::Always { 7 } else { 1 };
            assert_eq!(week.iter().filter(|name| **name == part.name).count(), expected, "{}", part.name);
        }
        assert_eq!(selected("").len(), PARTS.len());
    }

    #[test]
    fn each_requirement_belongs_to_a_part() {
        for (name, _) in super::requirements::OF_PARTS {
            assert!(PARTS.iter().any(|part| part.name == *name), "{name}");
        }
    }

    #[test]
    fn both_kinds_of_store_get_other_seeds_in_each_run() {
        assert_eq!(store_seeds(5, 200), [5..205, 1_000_000_005..1_000_000_205]);
        assert_eq!(store_seeds(4_000_000_000, 200), [800..1000, 1_000_000_800..1_000_001_000]);
    }

    #[test]
    fn every_feature_combination_is_listed_once() {
        let features = ["default", "a", "b"].map(str::to_owned);
        assert_eq!(sets(&features), [vec!["a"], vec!["b"], vec!["a", "b"]]);
        assert!(sets(&["default".to_owned()]).is_empty());
    }
}
