//! `cargo xtask rivals`: benchmarks kseg-format against other crates, baseline loops and Kafka's classes.
//!
//! The other crates are built in a separate workspace, `benches/rivals`. For Kafka, each benchmark starts one
//! JVM and one kseg-format process, which encode or decode the same batch. They run in turn, alternate in
//! going first, and give one ratio per round. The first rounds are discarded while the JVM warms up.

use std::path::Path;

use crate::Outcome;
use crate::cleaner_bench;
use crate::conformance::Oracle;
use crate::flags::Flags;
use crate::measure::{self, median};
use crate::shell;
use crate::workspace;

pub(crate) const ABOUT: &str = "Benchmark kseg against other record batch crates, other logs or Kafka
  --logs             Compare with other logs. Passes the other flags to kseg-bench-logs, such as
                     --rows LIST, --candidates LIST, --kafka, --check-sync and --update FILE
  --contests NAMES   Comma-separated benchmark names, or prefixes ending in * (default: all)
  --list             List the benchmarks
  --rounds N         Number of measured rounds (default 15 against Kafka)
  --seconds S        Duration of each measurement
  --tiny             Run a quick smoke test
  --check            Only compile, including the criterion benchmark
  --crc-fast         Enable kseg-format's crc-fast feature
  --kafka            Compare encoding and decoding with Kafka's classes (needs Java)
  --kafka-clean      Compare the cleaner with Kafka's on the same log (needs Java)
  --bytes N          With --kafka-clean, the log size in bytes (default 1 GiB)
  --keys N           With --kafka-clean, the number of distinct keys (default 100000)
  --one-thread       With --kafka-clean, disable the cleaner's helper threads";

const MANIFEST: &str = "benches/rivals/Cargo.toml";
const LOGS_MANIFEST: &str = "benches/rivals/logs/Cargo.toml";

pub(crate) fn run(mut flags: Flags) -> Outcome {
    if flags.switch("--logs") {
        return shell::run(logs().args(flags.into_rest()));
    }
    if flags.switch("--check") {
        flags.finish()?;
        return compile();
    }
    let crc_fast = flags.switch("--crc-fast");
    if flags.switch("--kafka-clean") {
        return cleaner_bench::run(flags);
    }
    if flags.switch("--kafka") {
        let bench = KafkaBench {
            contests: flags.value("--contests")?.unwrap_or_else(|| "*".to_owned()),
            rounds: flags.number("--rounds")?.unwrap_or(15) as usize,
            seconds: flags.value("--seconds")?.unwrap_or_else(|| "0.3".to_owned()),
        };
        flags.finish()?;
        return bench.run(crc_fast);
    }
    let mut rest = Vec::new();
    for name in ["--contests", "--rounds", "--seconds"] {
        if let Some(value) = flags.value(name)? {
            rest.extend([name.to_owned(), value]);
        }
    }
    rest.extend(["--tiny", "--list"].into_iter().filter(|name| flags.switch(name)).map(str::to_owned));
    flags.finish()?;
    shell::run(cargo("run", crc_fast).arg("--").args(rest))
}

/// Compiles the programs and the criterion bench without running them. Skips the other logs.
pub(crate) fn compile() -> Outcome {
    shell::run(rivals_cargo("check", MANIFEST).arg("--all-targets"))?;
    shell::run(rivals_cargo("check", LOGS_MANIFEST).args(["--all-targets", "--no-default-features"]))
}

/// Runs the tests of the log benchmark, which include every row on every Rust log.
pub(crate) fn test() -> Outcome {
    shell::run(rivals_cargo("test", LOGS_MANIFEST).arg("--release"))
}

/// Verifies every row of the log benchmark, including Kafka, and checks that durable appends sync.
pub(crate) fn verify_logs() -> Outcome {
    ["--tiny", "--check-sync"].iter().try_for_each(|flag| shell::run(logs().args(["--kafka", flag])))
}

fn logs() -> std::process::Command {
    let mut cargo = rivals_cargo("run", LOGS_MANIFEST);
    cargo.args(["--release", "--"]);
    cargo
}

fn cargo(what: &str, crc_fast: bool) -> std::process::Command {
    let mut cargo = rivals_cargo(what, MANIFEST);
    cargo.arg("--release");
    if crc_fast {
        cargo.args(["--features", "crc-fast"]);
    }
    cargo
}

/// Returns a cargo command for a workspace in `benches/rivals`. Ignores `rust-version`, which one crate
/// overstates.
fn rivals_cargo(what: &str, manifest: &str) -> std::process::Command {
    let mut cargo = shell::cargo([what, "--ignore-rust-version", "--manifest-path", manifest]);
    cargo.arg("--target-dir").arg(workspace::root().join("target/rivals"));
    cargo
}

/// The options of a benchmark against Kafka's classes.
struct KafkaBench {
    contests: String,
    rounds: usize,
    seconds: String,
}

/// The number of unmeasured warm-up rounds.
const WARMUP_ROUNDS: usize = 6;

impl KafkaBench {
    fn run(&self, crc_fast: bool) -> Outcome {
        shell::run(&mut cargo("build", crc_fast))?;
        let program = workspace::root().join("target/rivals/release/kseg-bench-rivals");
        let folder = tempfile::tempdir().map_err(|e| e.to_string())?;
        let mut batches = shell::command(&program);
        batches.arg("--batches").arg(folder.path()).args(["--contests", &self.contests]);
        let names = shell::output(&mut batches)?;
        println!(
            "Kafka's throughput divided by kseg-format's: median and 95 % interval of {} rounds",
            self.rounds
        );
        names.lines().try_for_each(|name| self.cell(&program, folder.path(), name))
    }

    /// Runs one benchmark on the batch in the file `name`.
    fn cell(&self, program: &Path, folder: &Path, name: &str) -> Outcome {
        let work = name.split('-').next().unwrap_or_default();
        let mut kafka = shell::command(workspace::root().join("xtask/kafka/kafka"));
        kafka.arg("bench").arg(folder.join("logs")).args([
            format!("works={work}"),
            format!("batch={}", folder.join(name).display()),
            format!("seconds={}", self.seconds),
            format!("rounds={}", WARMUP_ROUNDS + self.rounds),
            "given=true".to_owned(),
        ]);
        let mut kseg = shell::command(program);
        kseg.args(["--alone", "--contests", name, "--seconds", &self.seconds]);
        let (mut kafka, mut kseg) = (Oracle::of(kafka)?, Oracle::of(kseg)?);
        let slice = |side, _| {
            let answer = if side == 0 { kafka.ask("slice")?["rate"].clone() } else { kseg.ask("slice")? };
            answer.as_f64().ok_or_else(|| format!("{name}: expected a rate, found {answer}"))
        };
        let rates = measure::paired(2, WARMUP_ROUNDS, |done| done < self.rounds, slice)?;
        println!(
            "{name:24} {}   kseg-format {:.3} GB/s, Kafka {:.3} GB/s of values",
            measure::text(measure::ratio(&rates[0], &rates[1])?),
            median(&rates[1]) / 1e9,
            median(&rates[0]) / 1e9,
        );
        Ok(())
    }
}
