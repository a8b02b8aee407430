//! Compares the store's defaults with a reference, in workloads that the design of the write path affects.
//!
//! `cargo bench -p kseg-bench --bench write_path -- [WORKLOAD]...` measures in `TMPDIR`. The reference is plain `std`
//! without a journal, unless the workload needs one. For an earlier release, build `workloads.rs` as an example of its
//! store, and set `KSEG_BENCH_BASELINE` to that program. With `KSEG_BENCH_NO_RESUME`, the reference is the store
//! without resume points. `KSEG_BENCH_ROUNDS` sets the number of rounds.

#[path = "../support/comparison.rs"]
mod comparison;
mod workloads;

use std::env;
use std::process::{Command, Stdio};

use kseg_store::Store;

use self::comparison::Better;
use self::workloads::{Result, Run, WORKLOADS};

fn main() -> Result<()> {
    let (is_full, rounds) = (comparison::is_full(), comparison::round_count()?);
    let names: Vec<_> = env::args().skip(1).filter(|argument| is_full && argument != "--bench").collect();
    if let Some(name) = names.iter().find(|name| WORKLOADS.iter().all(|workload| workload.0 != *name)) {
        return Err(format!("unknown workload {name}").into());
    }
    let scale = if is_full { 1.0 } else { 0.002 };
    let (baseline, without_resume) =
        (env::var_os("KSEG_BENCH_BASELINE"), env::var_os("KSEG_BENCH_NO_RESUME").is_some());
    comparison::print_header(match baseline {
        _ if without_resume => "No resume points",
        Some(_) => "Baseline",
        None => "Plain `std`",
    });
    for (name, unit, measure) in WORKLOADS {
        if !names.is_empty() && !names.iter().any(|wanted| wanted == name) {
            continue;
        }
        let parent = tempfile::tempdir()?;
        let turn = |candidate: usize, _| -> Result<f64> {
            let dir = tempfile::tempdir_in(&parent)?;
            let builder = match (candidate, &baseline) {
                (0, _) => Store::builder(),
                _ if without_resume => Store::builder().recovery_size(0),
                (_, None) if name == "transaction" => Store::builder().backend("std"),
                (_, None) => Store::builder().backend("std").journal_size(0),
                (_, Some(program)) => {
                    let output =
                        Command::new(program).arg(name).arg(dir.path()).stderr(Stdio::inherit()).output()?;
                    return Ok(String::from_utf8(output.stdout)?.trim().parse()?);
                }
            };
            measure(&Run { builder, dir: dir.path(), scale })
        };
        let results = comparison::paired(2, 0, |done| done < rounds, turn)?;
        let better = if unit.ends_with("per second") { Better::Higher } else { Better::Lower };
        comparison::print_row(&format!("`{name}`, {unit}"), better, &results);
    }
    Ok(())
}
