//! Runs the selected scenarios and records the results.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use crate::{Bench, Environment, Medium, Plan, Report, RowResult, Scale, Scenario};
use kseg_io_backends::Backend;
use serde_json::json;

use crate::bench::WorkDir;
use crate::program::args::{Args, default_dir};
use crate::program::model::{METHOD, Run};
use crate::program::progress::{Progress, label};
use crate::program::signals::Stop;
use crate::program::{Result, preflight, selection, stream_rate, terminal};

/// Returns the results and the exit status. The data files are removed on return.
pub(crate) fn run(
    args: &Args,
    arguments: &[OsString],
    custom: Vec<Arc<dyn Backend>>,
    baseline: Option<&Run>,
) -> Result<(Run, ExitCode)> {
    let stop = Stop::listen()?;
    preflight::raise_open_files();
    let plan = args.plan()?;
    let (scenarios, sweeps): (Vec<_>, Vec<_>) = selection::scenarios(args)?.into_iter().unzip();
    let has_stream = scenarios.iter().any(|scenario| scenario.has_scaled_stream);
    if args.stream_rate.is_some() && !has_stream {
        return Err("--stream-rate applies only to the scenarios mixed and catch-up".into());
    }

    let dir = args.dir.clone().unwrap_or_else(default_dir);
    WorkDir::remove_abandoned(&dir);
    let environment = Environment::of(&dir)?;
    let mut backends = preflight::backends(args.backends.as_deref(), &dir)?;
    custom.into_iter().try_for_each(|backend| backends.add_custom(backend))?;
    let scale = if args.tiny { Scale::TINY } else { Scale::FULL };
    let mut bench = Bench::new(backends.plain, &dir, scale, environment.memory_available())?
        .with_durable_backends(backends.durable)
        .stopping(Arc::clone(&stop.requested));
    if let Some(rate) = args.rate {
        bench = bench.arriving(rate)?;
    }
    if let Some(duration) = args.soak {
        bench = bench.soaking(duration)?;
    }
    if args.store {
        bench = bench.through_store();
    }

    let stream = has_stream.then(|| set_stream_rate(&mut bench, args, baseline, environment.mount.free));
    let own_plan = |scenario: &Scenario| {
        let own = scenario.plan(&bench, plan);
        Plan { rounds: args.rounds.unwrap_or(own.rounds), ..own }
    };
    let plans: Vec<_> = scenarios.iter().map(own_plan).collect();
    preflight::check_space(&dir, bench.planned_disk_bytes(&scenarios, &plans), environment.mount.free)?;

    terminal::print(&format!("{environment}\n"))?;
    for line in &backends.unavailable {
        terminal::print(&format!("unavailable {line}\n"))?;
    }
    let in_memory = in_memory(&bench);
    for name in in_memory.iter().filter(|name| preflight::is_custom(name)) {
        terminal::print(&format!("no files    {name}: it is not ranked, and runs in no durable scenario\n"))?;
    }
    if let [only] = &scenarios[..] {
        terminal::print(&format!("workload    {}\n", only.describe(&bench)))?;
    }
    if let Some(reason) = stream {
        terminal::print(&format!("stream      {} MiB/s, {reason}\n", bench.stream_rate))?;
    }
    let count = scenarios.len();
    let rounds = |plan: &Plan| {
        format!("{} round{} of {:?}", plan.rounds, if plan.rounds == 1 { "" } else { "s" }, plan.slice)
    };
    let common =
        if plans.contains(&plan) { format!(", with {} per candidate", rounds(&plan)) } else { String::new() };
    terminal::print(&format!("scenarios   {count}{common}\n"))?;
    for (scenario, own) in scenarios.iter().zip(&plans).filter(|(_, own)| **own != plan) {
        terminal::print(&format!("            {}: {}\n", label(scenario), rounds(own)))?;
    }
    terminal::print("\n")?;

    let mut progress = Progress::new(&scenarios, &plans)?;
    let mut report = Report { environment, plan, tiny: args.tiny, scenarios: Vec::new() };
    let mut rows = Vec::new();
    for ((scenario, sweep), plan) in scenarios.iter().zip(sweeps).zip(plans) {
        let (row, details) =
            bench.run_exactly(scenario, plan, &mut |done| progress.update(scenario.title(), done));
        let mut json = serde_json::to_value(&row)?;
        json["title"] = json!(scenario.title());
        json["category"] = json!(scenario.category());
        json["plan"] = json!(plan);
        json["sweep"] = json!(sweep);
        if matches!(row.result, RowResult::Measured(_)) {
            for (index, details) in details.iter().enumerate() {
                json["measured"]["entrants"][index]["details"] = json!(details);
            }
        }
        rows.push(json);
        let printed = progress.finish_scenario(scenario, &row);
        report.scenarios.push(row);
        if printed.is_err() || stop.signal().is_some() {
            break;
        }
    }

    let arguments: Vec<_> =
        arguments.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let mut json = serde_json::to_value(&report)?;
    json["interrupted"] = json!(stop.signal().is_some() || rows.len() < count);
    json["scenarios"] = rows.into();
    json["method"] = json!(METHOD);
    json["arguments"] = json!(arguments);
    json["arrival_rate"] = json!(args.rate);
    json["stream_mib_per_second"] = json!(has_stream.then_some(bench.stream_rate));
    json["soak"] = json!(args.soak.is_some());
    json["store_default"] = json!(preflight::store_default()?.to_string());
    json["unavailable"] = json!(backends.unavailable);
    json["in_memory"] = json!(in_memory);
    json["sync_is_noop"] = json!(report.environment.sync_is_noop());
    let code = match stop.signal() {
        Some(signal) => ExitCode::from(128_u8.saturating_add(signal)),
        None if report.succeeded() => ExitCode::SUCCESS,
        None => ExitCode::FAILURE,
    };
    Ok((Run::from_json(json)?, code))
}

/// Sets the rate of the scaled streams, and returns the reason for it.
fn set_stream_rate(bench: &mut Bench, args: &Args, baseline: Option<&Run>, free: u64) -> String {
    let (rate, reason) = match (args.stream_rate, baseline.and_then(stream_rate::of_baseline)) {
        (Some(rate), _) => (rate, "from --stream-rate".into()),
        (None, Some(rate)) => (rate, "as in the baseline".into()),
        (None, None) if args.tiny => (bench.stream_rate, "because --tiny does not measure the disk".into()),
        (None, None) => stream_rate::for_disk(bench, free),
    };

    bench.stream_rate = rate;
    reason
}

/// Returns the names of the backends that store nothing in files.
fn in_memory(bench: &Bench) -> Vec<String> {
    let mut names = Vec::new();
    for backend in bench.backends() {
        // The scenarios report a backend that fails.
        if Medium::of(backend, bench.dir()).is_ok_and(|medium| medium == Medium::Memory) {
            names.push(backend.name().to_owned());
        }
    }
    names
}
