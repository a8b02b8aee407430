//! `cargo xtask nightly`: long-running versions of the CI checks.
//!
//! All parts run even if one fails, and failures are reported at the end. `--only` selects one part.

use std::path::Path;
use std::time::Instant;

use crate::conformance::Selection;
use crate::flags::Flags;
use crate::workspace::{LIBRARIES, Workspace};
use crate::{Outcome, conformance, crash, fuzz, loom, power_cut, release, rivals, shell, workspace};

pub(crate) const ABOUT: &str = "Run the long checks and report all failures at the end
  --list             List the parts
  --only PART        Run one part
  --cases N          tests: random cases per property (default 4096)
  --preemptions N    loom: maximum thread preemptions per execution (default 3)
  --kills N          kills: kill `kseg append` N times, and N/10 durable writers per backend (default 2000)
  --losses N         power: random data-loss patterns per power failure (default 50)
  --scale N          scale: number of partitions and of segments (default 10000)
  --random N         stories: number of random stories (default 1000)
  --nodes N          doctor: number of damaged nodes (default 200)
  --seed N           kills, power, stories, damage, doctor: random seed (default: differs per run, is printed)
  --lines N          lines: lines per partition in the broker check (default 1000000)
  --file PATH        mutants: source file to mutate (default: a list of critical files)
  --shard K/N        mutants: run shard K of N, counting from 0";

struct Part {
    name: &'static str,
    about: &'static str,
    run: fn(&Options) -> Outcome,
}

struct Options {
    workspace: Workspace,
    cases: u64,
    preemptions: u64,
    kills: u64,
    losses: u64,
    scale: u64,
    random: u64,
    nodes: u64,
    seed: u64,
    lines: u64,
    file: Option<String>,
    shard: Option<String>,
}

const PARTS: &[Part] = &[
    Part { name: "tests", about: "all tests, optimized, with many random cases", run: tests },
    Part { name: "powerset", about: "every set of features of every library crate", run: powerset },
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
        name: "sanitizer",
        about: "io_uring, direct I/O and full-disk tests under AddressSanitizer",
        run: sanitizer,
    },
    Part { name: "tiered", about: "a broker with tiered storage keeps its remote segments", run: tiered },
    Part { name: "keys", about: "compact 8 GiB of unique keys with a 128 MiB map", run: keys },
    Part {
        name: "scale",
        about: "resource use of idle partitions and sealed segments; recovery of 4 GiB; 2 GiB on a small disk",
        run: scale,
    },
    Part {
        name: "stories",
        about: "recorded stories on every backend; random stories against Kafka",
        run: stories,
    },
    Part { name: "lines", about: "a broker serves large partitions written by kseg", run: lines },
    Part { name: "damage", about: "verify and repair with 100 seeds; every case on a broker", run: damage },
    Part { name: "doctor", about: "doctor predicts what a broker does with a damaged node", run: doctor },
    Part {
        name: "fuzz",
        about: "each fuzz target for ten minutes",
        run: |_| fuzz::run(Flags::new(vec!["--seconds".into(), "600".into()])),
    },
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

pub(crate) fn run(mut flags: Flags) -> Outcome {
    let only = flags.value("--only")?;
    let list = flags.switch("--list");
    let options = Options {
        workspace: workspace::load()?,
        cases: flags.number("--cases")?.unwrap_or(4096),
        preemptions: flags.number("--preemptions")?.unwrap_or(3),
        kills: flags.number("--kills")?.unwrap_or(2000),
        losses: flags.number("--losses")?.unwrap_or(50),
        scale: flags.number("--scale")?.unwrap_or(10_000),
        random: flags.number("--random")?.unwrap_or(1000),
        nodes: flags.number("--nodes")?.unwrap_or(200),
        seed: flags.number("--seed")?.unwrap_or(u64::from(std::process::id()) << 16),
        lines: flags.number("--lines")?.unwrap_or(1_000_000),
        file: flags.value("--file")?,
        shard: flags.value("--shard")?,
    };
    flags.finish()?;
    if list {
        PARTS.iter().for_each(|part| println!("{:<12} {}", part.name, part.about));
        return Ok(());
    }
    let parts: Vec<&Part> = PARTS.iter().filter(|p| only.as_deref().is_none_or(|o| o == p.name)).collect();
    if parts.is_empty() {
        return Err(format!("unknown part {}; see --list", only.unwrap_or_default()));
    }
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

fn tests(options: &Options) -> Outcome {
    let mut tests = shell::cargo(["test", "--workspace", "--release"]);
    shell::run(tests.env("PROPTEST_CASES", options.cases.to_string()))?;
    rivals::test()
}

/// Runs clippy on the feature combinations that CI does not cover.
fn powerset(options: &Options) -> Outcome {
    for package in options.workspace.packages.iter().filter(|p| LIBRARIES.contains(&p.name.as_str())) {
        for set in sets(&package.features) {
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
    loom::models(&options.workspace, None, options.preemptions, None)
}

fn kills(options: &Options) -> Outcome {
    crash::kill_lines(options.kills, options.seed)?;
    let each = |backend: &&str| crash::kill_acknowledged(backend, options.kills.div_ceil(10), options.seed);
    crash::BACKENDS.iter().try_for_each(each)
}

/// Runs the power-loss and fault-injection tests in release mode, because they reopen the log many times.
fn power(options: &Options) -> Outcome {
    let mut tests = shell::cargo(["test", "--release", "-p", "kseg-log", "--test", "it", "--"]);
    tests.args([
        "crash_points::",
        "io_errors_lose_no_acknowledged_data",
        "concurrent_operations_do_not_deadlock",
    ]);
    shell::run(tests.env("KSEG_LIVES", options.losses.to_string()))?;
    let mut tests = shell::cargo(["test", "--release", "-p", "kseg-store", "--test", "it", "--"]);
    tests.args(["power_loss::", "journal::"]);
    shell::run(tests.env("KSEG_LOSSES", options.losses.to_string()))?;
    let mut tests = shell::cargo(["test", "--release", "-p", "kseg-store", "--test", "it", "--", "model::"]);
    shell::run(tests.env("KSEG_MODEL_SEEDS", format!("{}..{}", options.seed, options.seed + 5000)))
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

fn keys(_: &Options) -> Outcome {
    let mut tests =
        shell::cargo(["test", "--release", "-p", "kseg-cleaner", "--test", "memory", "--", "--nocapture"]);
    shell::run(tests.env("KSEG_UNIQUE", "8192/128"))
}

/// Runs the cleaner benchmark, which needs a release build of xtask.
fn kafka_clean(_: &Options) -> Outcome {
    shell::run(&mut shell::cargo(["run", "--release", "-p", "xtask", "--", "rivals", "--kafka-clean"]))
}

fn scale(options: &Options) -> Outcome {
    let mut tests =
        shell::cargo(["test", "--release", "-p", "kseg-log", "--test", "scale", "--", "--nocapture"]);
    shell::run(tests.env("KSEG_SCALE", options.scale.to_string()).env("KSEG_RECOVER", "4096"))?;
    let mut tests = shell::cargo(["test", "--release", "-p", "kseg-store", "--test", "it", "outnumber"]);
    shell::run(tests.env("KSEG_MANY_TOPICS", "1"))?;
    let mut tests = shell::cargo(["test", "--release", "-p", "kseg-archive", "--test", "it", "small_disk::"]);
    shell::run(tests.env("KSEG_ARCHIVE_MIB", "2048"))
}

fn stories(options: &Options) -> Outcome {
    conformance::golden_over_backends(true)?;
    conformance::compare(&Selection { random: options.random, seed: options.seed, ..Selection::default() })
}

fn lines(options: &Options) -> Outcome {
    conformance::compare(&Selection {
        golden: false,
        part: Some("broker".to_owned()),
        lines: Some(options.lines),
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

fn damage(&Options { seed, .. }: &Options) -> Outcome {
    let mut tests = shell::cargo(["test", "--release", "-p", "kseg", "--test", "it", "damage::"]);
    shell::run(tests.env("KSEG_DAMAGE_SEEDS", format!("{seed}..{}", seed + 100)))?;
    (seed..seed + conformance::broker_repair::STRIDE).try_for_each(conformance::broker_repair::run)
}

fn doctor(options: &Options) -> Outcome {
    conformance::compare(&Selection {
        golden: false,
        part: Some("doctor".to_owned()),
        seed: options.seed,
        cases: options.nodes,
        ..Selection::default()
    })
}

/// The default files for mutation testing: searches, offset arithmetic and the first stage of parsing.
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
    "log/src/partition/marks.rs",
    "log/src/partition/retention/policy.rs",
    "log/src/partition/segment_list.rs",
];

/// Runs `cargo mutants`, which tests the package after each small change to its code.
fn mutants(options: &Options) -> Outcome {
    if shell::output(&mut shell::cargo(["mutants", "--version"])).is_err() {
        shell::run(&mut shell::cargo(["install", "--locked", "cargo-mutants"]))?;
    }
    let files: Vec<&str> = options.file.as_deref().map_or(CRITICAL.to_vec(), |file| vec![file]);
    let mut failed = Vec::new();
    for package in &options.workspace.packages {
        let folder = package.folder.strip_prefix(workspace::root()).unwrap_or(Path::new(""));
        let own: Vec<&str> = files.iter().copied().filter(|f| Path::new(f).starts_with(folder)).collect();
        if own.is_empty() {
            continue;
        }
        let mut cargo =
            shell::cargo(["mutants", "--package", &package.name, "--no-shuffle", "--timeout", "120"]);
        cargo.arg("--output").arg(options.workspace.target.join("mutants").join(&package.name));
        for file in own {
            cargo.args(["--file", file]);
        }
        if let Some(shard) = &options.shard {
            cargo.args(["--shard", shard]);
        }
        std::fs::create_dir_all(options.workspace.target.join("mutants").join(&package.name))
            .map_err(|e| format!("cannot create the mutants output directory: {e}"))?;
        failed.extend(shell::run(&mut cargo).err());
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

fn bench(_: &Options) -> Outcome {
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
