//! `cargo xtask rivals`: benchmarks kseg-format against other crates, baseline loops and Kafka's classes.
//!
//! The other crates are built in a separate workspace, `benches/rivals`. For Kafka, each benchmark starts one
//! JVM and one kseg-format process, which encode or decode the same batch. They run in turn, alternate in
//! going first, and give one ratio per round. The first rounds are discarded while the JVM warms up.

use std::path::Path;

use crate::Outcome;
use crate::cleaner_bench;
use crate::conformance::Oracle;
use crate::measure::{self, Summary, median};
use crate::shell;
use crate::workspace;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Compare with other logs. The following flags go to kseg-bench-logs, such as --rows LIST, --candidates LIST,
    /// --kafka, --check-sync and --update FILE
    #[arg(long, num_args = 0.., allow_hyphen_values = true, value_name = "FLAG", exclusive = true)]
    logs: Option<Vec<String>>,
    /// Comma-separated benchmark names, or prefixes ending in *
    #[arg(long, default_value = "*")]
    contests: String,
    /// List the benchmarks
    #[arg(long, conflicts_with_all = ["kafka", "kafka_clean"])]
    list: bool,
    /// Number of measured rounds (default: 15 against Kafka)
    #[arg(long)]
    rounds: Option<usize>,
    /// Duration of each measurement
    #[arg(long, conflicts_with = "kafka_clean")]
    seconds: Option<String>,
    /// End with Markdown tables of the results
    #[arg(long, conflicts_with_all = ["kafka", "kafka_clean"])]
    markdown: bool,
    /// Only verify the results, in a short run
    #[arg(long, conflicts_with = "kafka")]
    tiny: bool,
    /// Only compile, including the criterion benchmark
    #[arg(long, exclusive = true)]
    check: bool,
    /// Deprecated. Has no effect, because crc-fast is always used
    #[arg(long = "crc-fast", hide = true)]
    _crc_fast: bool,
    /// Compare encoding and decoding with Kafka's classes (needs Java)
    #[arg(long)]
    kafka: bool,
    /// Compare the cleaner with Kafka's on the same log (needs Java)
    #[arg(long, conflicts_with_all = ["kafka", "contests"])]
    kafka_clean: bool,
    #[command(flatten)]
    cleaner: cleaner_bench::Options,
}

const MANIFEST: &str = "benches/rivals/Cargo.toml";
const LOGS_MANIFEST: &str = "benches/rivals/logs/Cargo.toml";

pub(crate) fn run(args: Args) -> Outcome {
    if let Some(flags) = args.logs {
        return shell::run(logs().args(flags));
    }
    if args.check {
        return compile();
    }
    let rounds = args.rounds.unwrap_or(if args.tiny { 1 } else { 15 });
    if args.kafka_clean {
        return cleaner_bench::run(&args.cleaner, rounds, args.tiny);
    }
    if args.kafka {
        let seconds = args.seconds.unwrap_or_else(|| "0.3".to_owned());
        return KafkaBench { contests: args.contests, rounds, seconds }.run();
    }
    let mut cargo = cargo("run");
    cargo.args(["--", "--contests", &args.contests]);
    cargo.args(args.rounds.map(|rounds| ["--rounds".to_owned(), rounds.to_string()]).into_iter().flatten());
    cargo.args(args.seconds.iter().flat_map(|seconds| ["--seconds", seconds]));
    cargo.args(args.markdown.then_some("--markdown"));
    shell::run(cargo.args(args.tiny.then_some("--tiny")).args(args.list.then_some("--list")))
}

/// Compiles the programs and the criterion bench without running them. Skips the other logs.
pub(crate) fn compile() -> Outcome {
    shell::run(rivals_cargo("check", MANIFEST).arg("--all-targets"))?;
    shell::run(rivals_cargo("check", LOGS_MANIFEST).args(["--all-targets", "--no-default-features"]))
}

/// Builds the programs for measuring.
pub(crate) fn build() -> Outcome {
    [MANIFEST, LOGS_MANIFEST]
        .iter()
        .try_for_each(|manifest| shell::run(rivals_cargo("build", manifest).arg("--release")))
}

/// Runs the tests of the log benchmark, which include every row on every Rust log.
pub(crate) fn test() -> Outcome {
    shell::run(rivals_cargo("test", LOGS_MANIFEST).arg("--release"))
}

/// Verifies every row of the log benchmark, including Kafka, and checks that durable appends sync.
pub(crate) fn verify_logs() -> Outcome {
    ["--tiny", "--check-sync"].iter().try_for_each(|flag| shell::run(logs().args(["--kafka", flag])))
}

pub(crate) fn logs() -> std::process::Command {
    let mut cargo = rivals_cargo("run", LOGS_MANIFEST);
    cargo.args(["--release", "--"]);
    cargo
}

fn cargo(what: &str) -> std::process::Command {
    let mut cargo = rivals_cargo(what, MANIFEST);
    cargo.arg("--release");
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
    fn run(&self) -> Outcome {
        shell::run(&mut cargo("build"))?;
        let program = workspace::root().join("target/rivals/release/kseg-bench-rivals");
        let folder = tempfile::tempdir().map_err(|e| e.to_string())?;
        let mut batches = shell::command(&program);
        batches.arg("--batches").arg(folder.path()).args(["--contests", &self.contests]);
        let names = shell::output(&mut batches)?;
        println!(
            "kseg-format's throughput divided by Kafka's: median and 95 % interval of {} rounds\n",
            self.rounds
        );
        let mut rows: Vec<(&str, Vec<(&str, Summary)>)> = Vec::new();
        for name in names.lines() {
            let (operation, size) = name.rsplit_once('-').unwrap_or((name, ""));
            let cell = (size, self.cell(&program, folder.path(), name)?);
            match rows.last_mut().filter(|(last, _)| *last == operation) {
                Some((_, cells)) => cells.push(cell),
                None => rows.push((operation, vec![cell])),
            }
        }
        let mut header = Vec::new();
        for (operation, cells) in rows {
            let (sizes, ratios): (Vec<_>, Vec<_>) =
                cells.into_iter().map(|(size, ratio)| (size, ratio.to_string())).unzip();
            if sizes != header {
                println!("| Operation | {} |\n|---{}|", sizes.join(" | "), "|---".repeat(sizes.len()));
                header = sizes;
            }
            println!("| {operation} | {} |", ratios.join(" | "));
        }
        Ok(())
    }

    /// Runs one benchmark on the batch in the file `name`, and returns kseg-format's speed relative to Kafka's.
    fn cell(&self, program: &Path, folder: &Path, name: &str) -> Result<Summary, String> {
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
        let [kafka, kseg] = [0, 1].map(|side| median(&rates[side]) / 1e9);
        eprintln!("{name:24} kseg-format {kseg:.3} GB/s, Kafka {kafka:.3} GB/s of values");
        measure::ratio(&rates[1], &rates[0])
    }
}
