//! `cargo xtask figures`: runs every benchmark that the docs quote, and rewrites its tables.
//!
//! Everything is built before the first measurement. Each part replaces its own [sections](crate::page), and leaves
//! the prose between them alone.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use cargo_metadata::Message;

use crate::conformance::part_parser;
use crate::{Outcome, page, rivals, s3, shell, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only these parts, separated by commas
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    #[arg(value_parser = part_parser(PARTS.iter().map(|(name, _)| *name)))]
    only: Vec<String>,
    /// Build the benchmarks, but do not run them
    #[arg(long, conflicts_with = "only")]
    no_run: bool,
}

const OWN: &str = "docs/figures.md";
const LOGS: &str = "docs/other-logs-figures.md";
const CODECS: &str = "docs/codec-figures.md";

type Part = (&'static str, fn(&Figures) -> Outcome);

const PARTS: &[Part] = &[
    ("backends", |f| {
        // The rendered page keeps the other sections.
        copy(&workspace::root().join(OWN), &f.out.join("figures.md"))?;
        f.bench("")?;
        f.copy_to_docs("figures.md").and(f.copy_to_docs("throughput.svg"))
    }),
    ("cold-scan", |f| {
        f.bench_section(
            "cold-scan",
            "--scenarios read-cold --backends std,std+direct,uring+direct --rounds 8",
        )
    }),
    ("soak", soak),
    ("neighbours", |f| {
        let scenarios = "store-buffered,store-interval,store-maintenance,store-partitions,store-stream";
        f.bench_section("neighbours", &format!("--scenarios {scenarios} --soak 5s --rounds 6"))
    }),
    ("fio", |f| f.bench_section("fio", "--scenarios append-128k-direct --rounds 24 --seconds 0.03")),
    ("log", |f| {
        f.bench_section("log", "--scenarios lookup,clean,recover,recover-cold --backends std --rounds 6")
    }),
    ("kafka-clean", |f| f.xtask_section(OWN, "kafka-clean", "rivals --kafka-clean --rounds 6 --no-target")),
    ("write-path", |f| {
        let workloads = "zstd-size p99-at-2000 open-topics stream scan get transaction delete-before";
        f.store_section("write-path", &[], "write_path", workloads)
    }),
    ("resume", |f| {
        f.store_section(
            "resume",
            &[("KSEG_BENCH_NO_RESUME", "1")],
            "write_path",
            "fan-out-50 fan-out-500 stream",
        )
    }),
    ("topics", |f| {
        let once = [("KSEG_BENCH_ROUNDS", "1")];
        f.store_section("topics", &once, "topics", "")?;
        f.store_section("ten-thousand", &once, "write_path", "many-partitions many-partitions-single")
    }),
    ("backup", |f| f.store_section("backup", &[], "backup", "")),
    ("archive", archive),
    ("forwarding", |f| {
        f.xtask_section(OWN, "forwarding", "forward-bench loopback")?;
        f.xtask_section(OWN, "forwarding-links", "forward-bench links")?;
        f.xtask_section(OWN, "forwarding-fleet", "forward-bench fleet")
    }),
    ("tool", |f| {
        let mut xtask = f.program("xtask")?;
        let output = printed(xtask.args(["tool-bench", "--kseg"]).arg(f.program("kseg")?.get_program()))?;
        f.publish(OWN, "tool", &page::tables(&output), "cargo run --release -p xtask -- tool-bench")
    }),
    ("codecs", |f| {
        let flags = "rivals --markdown --rounds 9 --seconds 0.03";
        let tables = page::tables(&printed(f.program("xtask")?.args(flags.split(' ')))?);
        for (name, table) in ["uncompressed", "compressed", "checksums"].into_iter().zip(tables) {
            f.publish(CODECS, name, &[table], &format!("cargo xtask {flags}"))?;
        }
        f.xtask_section(CODECS, "kafka", "rivals --kafka --rounds 6 --seconds 0.1")
    }),
    ("logs", |f| f.logs("--kafka --rows short,power-loss,restart")),
    ("small", |f| f.logs("--rows small")),
    ("life", |f| f.logs("--rows life")),
    ("apps", |f| f.logs("--rows app-*")),
    ("partitions", |f| f.logs("--seconds 3 --rows single-1,fan-out-*,threads-*,tasks-500")),
    ("tmpfs", |f| {
        let flags = "--dir /dev/shm --seconds 2 --rows fan-out-500";
        let table = page::tables(&printed(rivals::logs().args(flags.split(' ')))?).pop();
        f.publish(LOGS, "tmpfs", table.as_slice(), &format!("cargo xtask rivals --logs {flags}"))
    }),
];

pub(crate) fn run(Args { only, no_run }: Args) -> Outcome {
    let git = |arguments: &[&str]| shell::output(shell::command("git").args(arguments));
    let changed = git(&["status", "--porcelain", "--", ".", ":!*.md", ":!*.svg"])?;
    if !changed.trim().is_empty() {
        return Err(format!("the figures name their commit, so commit these changes first:\n{changed}"));
    }
    let is_selected = |name: &str| only.is_empty() || only.iter().any(|one| one == name);
    for (part, program, argument) in [("fio", "fio", "--version"), ("archive", "weed", "version")] {
        if is_selected(part) && !no_run && !shell::succeeds(program, argument) {
            return Err(format!("the part {part} needs {program} on the PATH"));
        }
    }
    let target = workspace::load()?.target;
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?.trim().to_owned();
    let figures = Figures { programs: build()?, out: target.join("figures"), target, commit };
    fs::create_dir_all(&figures.out).map_err(|error| format!("{}: {error}", figures.out.display()))?;
    let mut failed = Vec::new();
    for (name, measure) in PARTS.iter().filter(|(name, _)| is_selected(name) && !no_run) {
        // Writeback of the previous part would stall this one.
        shell::output(&mut shell::command("sync"))?;
        let (start, outcome) = (Instant::now(), measure(&figures));
        let word = if outcome.is_ok() { "ok" } else { "FAILED" };
        println!("== {name}: {word} in {:.0} s", start.elapsed().as_secs_f64());
        failed.extend(outcome.err().map(|error| format!("{name}: {error}")));
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

/// Builds all programs. Returns those of this workspace by the names of their targets.
fn build() -> Result<HashMap<String, PathBuf>, String> {
    let flags = "build --release --message-format json-render-diagnostics -p kseg-bench -p kseg -p xtask \
        --bin kseg-bench --bin kseg --bin xtask \
        --bench archive --bench backup --bench topics --bench write_path";
    let messages = printed(&mut shell::cargo(flags.split(' ')))?;
    rivals::build()?;
    let programs = Message::parse_stream(messages.as_bytes()).filter_map(|message| match message {
        Ok(Message::CompilerArtifact(artifact)) => Some((artifact.target.name, artifact.executable?.into())),
        _ => None,
    });
    Ok(programs.collect())
}

struct Figures {
    programs: HashMap<String, PathBuf>,
    target: PathBuf,
    /// The directory for the reports of `kseg-bench`.
    out: PathBuf,
    commit: String,
}

impl Figures {
    /// Returns a command whose temporary files are on the disk of the build directory.
    fn program(&self, name: &str) -> Result<Command, String> {
        let mut command = shell::command(self.programs.get(name).ok_or(format!("{name} was not built"))?);
        command.env("TMPDIR", &self.target);
        Ok(command)
    }

    fn publish(&self, path: &str, name: &str, tables: &[String], command: &str) -> Outcome {
        if tables.is_empty() {
            return Err(format!("{command} printed no table"));
        }
        let section = format!("{}\nFrom `{}` at {}.\n", tables.join("\n"), command.trim(), self.commit);
        print!("{section}");
        page::update(&workspace::root().join(path), name, &section)
    }

    fn copy_to_docs(&self, name: &str) -> Outcome {
        copy(&self.out.join(name), &workspace::root().join("docs").join(name))
    }

    /// Runs `kseg-bench`, and renders its report.
    fn bench(&self, flags: &str) -> Outcome {
        shell::run(self.program("kseg-bench")?.arg("--out").arg(&self.out).args(flags.split_whitespace()))?;
        let mut render = self.program("kseg-bench")?;
        shell::output(render.arg("--out").arg(&self.out).arg("--render").arg(self.out.join("report.json")))
            .map(drop)
    }

    /// Returns the table of results, which is the last one of a rendered report before the backends' activity.
    fn bench_table(&self, name: &str, flags: &str) -> Result<Option<String>, String> {
        let rendered = self.out.join("figures.md");
        drop(fs::remove_file(&rendered));
        self.bench(flags)?;
        copy(&self.out.join("report.json"), &self.out.join(name).with_extension("json"))?;
        let report = shell::text(&rendered)?;
        Ok(page::tables(report.split("\n### ").next().unwrap_or(&report)).pop())
    }

    fn bench_section(&self, name: &str, flags: &str) -> Outcome {
        let table = self.bench_table(name, flags)?;
        self.publish(OWN, name, table.as_slice(), &format!("kseg-bench {flags}"))
    }

    /// Runs one of the programs in `benches/benches`.
    fn store_section(&self, name: &str, variables: &[(&str, &str)], bench: &str, workloads: &str) -> Outcome {
        let mut program = self.program(bench)?;
        program.envs(variables.iter().copied()).arg("--bench").args(workloads.split_whitespace());
        let variables: String = variables.iter().map(|(name, value)| format!("{name}={value} ")).collect();
        let command = format!("{variables}cargo bench -p kseg-bench --bench {bench} -- {workloads}");
        self.publish(OWN, name, &page::tables(&printed(&mut program)?), command.trim_end_matches(" -- "))
    }

    fn xtask_section(&self, path: &str, name: &str, flags: &str) -> Outcome {
        let output = printed(self.program("xtask")?.args(flags.split(' ')))?;
        self.publish(path, name, &page::tables(&output), &format!("cargo run --release -p xtask -- {flags}"))
    }

    /// Runs `kseg-bench-logs`, which writes its own sections.
    fn logs(&self, flags: &str) -> Outcome {
        shell::run(
            rivals::logs().arg("--dir").arg(&self.target).args(flags.split(' ')).args(["--update", LOGS]),
        )
    }
}

fn soak(figures: &Figures) -> Outcome {
    let flags = "--soak 60s";
    // The candidates run one after another, so their ratios are not paired.
    let table = figures.bench_table("soak", flags)?;
    let table = table.map(|table| page::without_column(&table, "speed / reference"));
    figures.publish(OWN, "soak", table.as_slice(), &format!("kseg-bench {flags}"))?;
    figures.copy_to_docs("latency.svg")
}

fn archive(figures: &Figures) -> Outcome {
    let mut tables = Vec::new();
    // In memory, the server does not compete for the disk. It frees deleted objects late, so each size gets a new one.
    for mib in ["128", "384"] {
        let output = s3::with_server(Path::new("/dev/shm"), |endpoint| {
            printed(figures.program("archive")?.args(["--bench", mib]).envs([
                ("KSEG_BENCH_BUCKET", s3::BUCKET),
                ("AWS_ENDPOINT_URL", endpoint),
                ("AWS_ACCESS_KEY_ID", s3::KEY_ID),
                ("AWS_SECRET_ACCESS_KEY", s3::SECRET),
            ]))
        })?;
        tables.extend(page::tables(&output));
    }
    let command = "cargo bench -p kseg-bench --bench archive -- 128 384";
    figures.publish(OWN, "archive", page::joined(&tables).as_slice(), command)
}

/// Runs a command and returns its standard output. Its progress and errors go to the terminal.
fn printed(command: &mut Command) -> Result<String, String> {
    println!("$ {}", shell::shown(command));
    shell::output(command.stderr(Stdio::inherit()))
}

fn copy(from: &Path, to: &Path) -> Outcome {
    fs::copy(from, to).map(drop).map_err(|error| format!("cannot copy {}: {error}", from.display()))
}
