//! Compares the store's defaults with a reference, in workloads that the design of the write path affects.
//!
//! `cargo bench -p kseg-bench --bench write_path -- [WORKLOAD]...` measures in `TMPDIR`. The reference is plain `std`
//! without a journal, unless the workload needs one. For an earlier release, build `workloads.rs` as an example of its
//! store, and set `KSEG_BENCH_BASELINE` to that program. With `KSEG_BENCH_NO_RESUME`, the reference is the store
//! without resume points. Without `--bench`, as under `cargo test`, it runs one short round.

#[path = "../../src/rounds.rs"]
#[allow(dead_code, unused_imports, reason = "the file's tests are not built without the harness")]
mod rounds;
mod workloads;

use std::env;
use std::process::{Command, Stdio};

use kseg_bench::Summary;
use kseg_store::Store;

use self::workloads::{Result, Run, WORKLOADS};

fn main() -> Result<()> {
    let is_full = env::args().any(|argument| argument == "--bench");
    let names: Vec<_> = env::args().skip(1).filter(|argument| is_full && argument != "--bench").collect();
    let rounds =
        if is_full { env::var("KSEG_BENCH_ROUNDS").map_or(Ok(6), |rounds| rounds.parse())? } else { 1 };
    let scale = if is_full { 1.0 } else { 0.002 };
    for (name, unit, measure) in WORKLOADS {
        if !names.is_empty() && !names.iter().any(|wanted| wanted == name) {
            continue;
        }
        let parent = tempfile::tempdir()?;
        let turn = |candidate: usize, _| -> Result<f64> {
            let dir = tempfile::tempdir_in(&parent)?;
            let builder = match (candidate, env::var_os("KSEG_BENCH_BASELINE")) {
                (0, _) => Store::builder(),
                _ if env::var_os("KSEG_BENCH_NO_RESUME").is_some() => Store::builder().recovery_size(0),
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
        let results = rounds::paired(2, 0, |done| done < rounds, turn)?;
        let ratio = Summary::of_ratios(results[0].clone(), results[1].clone());
        let (Some(own), Some(reference), Some(ratio)) =
            (Summary::of(&results[0]), Summary::of(&results[1]), ratio)
        else {
            return Err("no rounds".into());
        };
        let interval =
            ratio.interval.map_or(String::new(), |range| format!(" ({:.2} to {:.2})", range.low, range.high));
        println!(
            "{name}: {:.0} against {:.0} {unit}, ratio {:.2}{interval}",
            own.median, reference.median, ratio.median
        );
    }
    Ok(())
}
