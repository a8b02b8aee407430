//! `cargo xtask forward-bench`: measures the forwarder against a local broker, and prints a table.

use std::path::{Path, PathBuf};
use std::thread::scope;

use serde_json::json;

use super::broker::{Broker, request, with_broker};
use super::broker_forward;
use super::link::Link;
use crate::measure::{median, paired, ratio};
use crate::{Outcome, page, shell, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    part: Part,
    /// The number of paired rounds for each link
    #[arg(long, default_value_t = 6)]
    rounds: usize,
    /// The time for which the backlog of a round would occupy its link
    #[arg(long, default_value_t = 45)]
    seconds: u32,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Part {
    /// The throughput, memory and latency without a link
    Loopback,
    /// The throughput and CPU time behind slow links
    Links,
    /// The time and bytes to connect next to 10 and 1,000 other sources
    Fleet,
}

/// The rate in kbit/s and the round trip in milliseconds of each link.
const LINKS: [(u32, u64); 6] = [(64, 50), (64, 600), (500, 300), (2000, 100), (10_000, 20), (10_000, 600)];
/// With its files in memory, the broker does not compete for the disk.
const MEMORY: &str = "/dev/shm";

pub(crate) fn run(args: &Args) -> Outcome {
    let folder = tempfile::tempdir_in(MEMORY).map_err(|error| format!("{MEMORY}: {error}"))?;
    match args.part {
        Part::Loopback => loopback(&build("benchmark")?),
        Part::Links => links(&build("link_benchmark")?, folder.path(), args),
        Part::Fleet => {
            // A program cannot always run from memory.
            let programs = super::golden::temp_dir()?;
            broker_forward::connection_costs(&broker_forward::build(programs.path())?, folder.path())
                .map(drop)
        }
    }
}

fn build(example: &str) -> Result<PathBuf, String> {
    shell::run(&mut shell::cargo([
        "build",
        "--release",
        "-p",
        "kseg-forward",
        "--features",
        "client",
        "--example",
        example,
    ]))?;
    Ok(workspace::load()?.target.join("release/examples").join(example))
}

fn loopback(program: &Path) -> Outcome {
    let output = with_broker(Path::new(MEMORY), |address| {
        let run = |sizes: [&str; 2]| shell::output(shell::command(program).arg(address).args(sizes));
        Ok([run(["1", "512"])?, run(["500", "1024"])?].join("\n"))
    })?;

    // The second run adds its row to the first one's table.
    let table = page::joined(&page::tables(&output)).ok_or(format!("expected a table, found {output}"))?;
    print!("{table}");
    Ok(())
}

/// Measures all links at once. Each has its own listener, and none needs much of the machine.
fn links(program: &Path, folder: &Path, args: &Args) -> Outcome {
    let links = LINKS.iter().map(|_| Link::open()).collect::<Result<Vec<_>, _>>()?;
    let mut broker = Broker::behind_links(folder, &[&links])?.remove(0);
    broker.start()?;

    let mut java = broker.client()?;
    for index in 0..LINKS.len() {
        request(
            &mut java,
            json!({"op": "createTopic", "topic": format!("link-{index}"), "config": {"retention.ms": -1}}),
        )?;
    }
    let progress = json!({"op": "createTopic", "topic": "kseg-forward-progress", "config": {"cleanup.policy": "compact"}});
    request(&mut java, progress)?;
    // The first transactional producer waits for the broker to create its coordinator.
    request(&mut java, json!({"op": "producer", "name": "first", "config": {"transactional.id": "first"}}))?;
    drop(java);

    let rows = scope(|scope| {
        let rows = links
            .iter()
            .enumerate()
            .map(|(index, link)| scope.spawn(move || link_row(program, link, index, args)));
        Vec::from_iter(rows)
            .into_iter()
            .map(|row| row.join().expect("a round does not panic"))
            .collect::<Result<Vec<_>, _>>()
    })?;
    println!(
        "| Link | Forwarder / link | Forwarder / bare loop | Cores: forwarder, bare loop | Connecting: forwarder, bare loop |"
    );
    println!("|---|--:|---|--:|--:|\n{}", rows.join("\n"));
    Ok(())
}

fn link_row(program: &Path, link: &Link, index: usize, args: &Args) -> Result<String, String> {
    let (kilobits, round_trip_ms) = LINKS[index];
    link.shape(kilobits, round_trip_ms);
    let records = kilobits * 125 * args.seconds / 1024;

    let turn = |candidate: usize, _| {
        let mut command = shell::command(program);
        command.args([
            ["forwarder", "bare"][candidate],
            &link.address.to_string(),
            &format!("link-{index}"),
            &records.to_string(),
        ]);
        let printed = shell::output(&mut command)?;
        let numbers =
            Vec::from_iter(printed.split_whitespace().filter_map(|number| number.parse::<f64>().ok()));
        <[f64; 3]>::try_from(numbers).map_err(|_| format!("expected three numbers, found {printed}"))
    };
    let results = paired(2, 0, |rounds| rounds < args.rounds, turn)?;

    let column = |value: fn(&[f64; 3]) -> f64| {
        [0, 1].map(|candidate| Vec::from_iter(results[candidate].iter().map(value)))
    };
    let [sending, bare_sending] = column(|[_, sending, _]| *sending);
    let [cores, bare_cores] =
        column(|[connecting, sending, cpu]| cpu / (connecting + sending)).map(|all| median(&all));
    let [connecting, bare_connecting] = column(|[connecting, ..]| *connecting).map(|all| median(&all));
    Ok(format!(
        "| {kilobits} kbit/s, {round_trip_ms} ms | {:.2} | {} | {cores:.3}, {bare_cores:.3} | {connecting:.1} s, {bare_connecting:.1} s |",
        f64::from(args.seconds) / median(&sending),
        ratio(&bare_sending, &sending)?,
    ))
}
