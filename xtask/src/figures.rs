//! `cargo xtask figures`: runs every benchmark that the docs quote, and rewrites its tables.
//!
//! Everything is built before the first measurement. Each part replaces its own [sections](crate::page), and leaves
//! the prose between them alone.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::{Outcome, page, rivals, shell, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only these parts, separated by commas
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    #[arg(value_parser = clap::builder::PossibleValuesParser::new(parts().map(|(name, _)| *name)))]
    only: Vec<String>,
    /// Build the benchmarks, but do not run them
    #[arg(long, conflicts_with = "only")]
    no_run: bool,
}

const PAGE: &str = "docs/figures.md";

/// The memory that is left for the soak of a broker.
const SOAK_MEMORY_KIB: usize = 3 << 20;

type Part = (&'static str, fn(&Figures) -> Outcome);

/// The parts that `kseg-bench` measures.
const OWN_PARTS: &[Part] = &[
    ("backends", |f| {
        f.bench_tables("backends", "")?;
        let table = page::tables(&shell::text(&f.out.join("figures.md"))?).into_iter().next();
        f.publish("backends", table.as_slice(), "kseg-bench")?;
        f.copy_to_docs("throughput.svg")
    }),
    ("broker", |f| f.bench_section("broker", &format!("--scenarios broker-kafka {}", rivals::BROKER_FLAGS))),
    ("broker-soak", broker_soak),
    ("cold-scan", |f| {
        f.bench_section(
            "cold-scan",
            "--scenarios read-cold --backends std,std+direct,uring+direct --rounds 8",
        )
    }),
    ("design", |f| {
        f.bench("--design")?;
        f.copy_to_docs("design.svg")
    }),
    ("fio", |f| f.bench_section("fio", "--scenarios append-128k-direct --rounds 24 --seconds 0.03")),
    ("log", |f| {
        f.bench_section("log", "--scenarios lookup,clean,recover,recover-cold --backends std --rounds 6")
    }),
];

/// The parts that `kseg-bench-logs` measures.
const LOG_PARTS: &[Part] = &[
    ("logs", |f| f.logs("logs", "--kafka --rows durable-1,durable-64,append-16k,scan-1k,recover,reopen")),
    ("apps", |f| {
        f.logs(
            "apps",
            "--rows app-queue-1,app-queue-100,app-producers,app-tenants-500,app-script-1,app-script-60,app-script-500,app-script-wide",
        )
    }),
    ("partitions", |f| f.logs("partitions", "--seconds 3 --rows single-1,fan-out-500,threads-500,tasks-500")),
    ("life", |f| f.logs("life", "--rows life")),
    ("restart", |f| f.logs("restart", "--rows restart")),
];

/// The part that `kseg-bench-kafka` measures.
const OPERATIONS: &Part = &("operations", |f| {
    let chart = workspace::root().join("docs/operations.svg");
    let output =
        printed(rivals::operations("release").arg("--dir").arg(&f.target).arg("--chart").arg(chart))?;
    f.publish("operations", &page::tables(&output), "cargo xtask rivals --operations")
});

fn parts() -> impl Iterator<Item = &'static Part> {
    OWN_PARTS.iter().chain(LOG_PARTS).chain([OPERATIONS])
}

pub(crate) fn run(Args { only, no_run }: Args) -> Outcome {
    let git = |arguments: &[&str]| shell::output(shell::command("git").args(arguments));
    let changed = git(&["status", "--porcelain", "--", ".", ":!*.md", ":!*.svg"])?;
    if !changed.trim().is_empty() {
        return Err(format!("the figures name their commit, so commit these changes first:\n{changed}"));
    }
    let is_selected = |name: &str| only.is_empty() || only.iter().any(|one| one == name);
    if is_selected("fio") && !no_run && !shell::succeeds("fio", "--version") {
        return Err("the part fio needs fio on the PATH".to_owned());
    }

    if OWN_PARTS.iter().any(|(name, _)| is_selected(name)) {
        // This is the build of the README's first command.
        shell::run(&mut shell::cargo(["build", "--release", "-p", "kseg-bench"]))?;
    }
    if is_selected(OPERATIONS.0) {
        rivals::build_operations()?;
    }
    if LOG_PARTS.iter().any(|(name, _)| is_selected(name)) {
        rivals::build()?;
    }

    let target = workspace::load()?.target;
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?.trim().to_owned();
    let figures = Figures { out: target.join("figures"), target, commit };
    fs::create_dir_all(&figures.out).map_err(|error| format!("{}: {error}", figures.out.display()))?;
    let mut failed = Vec::new();
    for (name, measure) in parts().filter(|(name, _)| is_selected(name) && !no_run) {
        // Writeback of the previous part would stall this one.
        shell::output(&mut shell::command("sync"))?;
        let (start, outcome) = (Instant::now(), measure(&figures));
        let word = if outcome.is_ok() { "ok" } else { "FAILED" };
        println!("== {name}: {word} in {:.0} s", start.elapsed().as_secs_f64());
        failed.extend(outcome.err().map(|error| format!("{name}: {error}")));
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

struct Figures {
    target: PathBuf,
    /// The directory for the reports of `kseg-bench`.
    out: PathBuf,
    commit: String,
}

impl Figures {
    /// Returns a command that runs `kseg-bench`, with its temporary files on the disk of the build directory.
    fn program(&self) -> Command {
        let mut command = shell::command(self.target.join("release/kseg-bench"));
        command.env("TMPDIR", &self.target);
        rivals::enable_kafka(&mut command);
        command
    }

    fn publish(&self, name: &str, tables: &[String], command: &str) -> Outcome {
        if tables.is_empty() {
            return Err(format!("{command} printed no table"));
        }
        let section = format!("{}\nFrom `{}` at {}.\n", tables.join("\n"), command.trim(), self.commit);
        print!("{section}");
        page::update(&workspace::root().join(PAGE), name, &section)
    }

    fn copy_to_docs(&self, name: &str) -> Outcome {
        copy(&self.out.join(name), &workspace::root().join("docs").join(name))
    }

    /// Runs `kseg-bench`, and renders its report.
    fn bench(&self, flags: &str) -> Outcome {
        shell::run(self.program().arg("--out").arg(&self.out).args(flags.split_whitespace()))?;
        let mut render = self.program();
        shell::output(render.arg("--out").arg(&self.out).arg("--render").arg(self.out.join("report.json")))
            .map(drop)
    }

    /// Returns the table of each scenario, from a rendered report.
    fn bench_tables(&self, name: &str, flags: &str) -> Result<Vec<String>, String> {
        let rendered = self.out.join("figures.md");
        drop(fs::remove_file(&rendered));
        self.bench(flags)?;
        copy(&self.out.join("report.json"), &self.out.join(name).with_extension("json"))?;

        let report = shell::text(&rendered)?;
        let mut tables = page::tables(report.split("\n### ").next().unwrap_or(&report));
        tables.retain(|table| !table.starts_with("| workload |"));
        Ok(tables)
    }

    fn bench_section(&self, name: &str, flags: &str) -> Outcome {
        self.publish(name, &self.bench_tables(name, flags)?, &format!("kseg-bench {flags}"))
    }

    /// Runs `kseg-bench-logs`, and publishes the first table of its summary.
    fn logs(&self, name: &str, flags: &str) -> Outcome {
        let output = printed(rivals::logs().arg("--dir").arg(&self.target).args(flags.split(' ')))?;
        let summary = output.split_once("\n### Summary\n").map_or("", |(_, summary)| summary);

        let table = page::tables(summary).into_iter().next();
        self.publish(name, table.as_slice(), &format!("cargo xtask rivals --logs {flags}"))
    }
}

/// Soaks a broker's load with less memory than data.
fn broker_soak(figures: &Figures) -> Outcome {
    let flags = "--scenarios broker --soak 60s --backends std,default";
    let ballast = occupy_memory()?;

    let tables = figures.bench_tables("broker-soak", flags)?;
    drop(std::hint::black_box(ballast));

    // The candidates run one after another, so their ratios are not paired.
    let tables = Vec::from_iter(tables.iter().map(|table| page::without_column(table, "speed / reference")));
    figures.publish("broker-soak", &tables, &format!("kseg-bench {flags}"))
}

/// Fills all but [`SOAK_MEMORY_KIB`] of the available memory. Unlike a control group, that needs no privileges.
fn occupy_memory() -> Result<Vec<u8>, String> {
    let text = shell::text(Path::new("/proc/meminfo"))?;
    let kib = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
        value.and_then(|value| value.parse::<usize>().ok()).ok_or(format!("/proc/meminfo has no {name}"))
    };
    if kib("SwapTotal:")? > 0 {
        return Err("the part broker-soak needs a machine without swap".to_owned());
    }
    Ok(vec![1; kib("MemAvailable:")?.saturating_sub(SOAK_MEMORY_KIB) << 10])
}

/// Runs a command and returns its standard output. Its progress and errors go to the terminal.
fn printed(command: &mut Command) -> Result<String, String> {
    println!("$ {}", shell::shown(command));
    shell::output(command.stderr(Stdio::inherit()))
}

fn copy(from: &Path, to: &Path) -> Outcome {
    fs::copy(from, to).map(drop).map_err(|error| format!("cannot copy {}: {error}", from.display()))
}
