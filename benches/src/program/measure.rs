//! Runs the selected scenarios and records the results.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use crate::{Bench, Environment, Medium, Plan, Report, RowResult, Scale, Scenario};
use kseg_io_backends::Backend;
use serde_json::{Value, json};

use crate::bench::WorkDir;
use crate::contest::Deadline;
use crate::program::args::{Args, default_dir};
use crate::program::model::{METHOD, Run, Sweep};
use crate::program::progress::{Progress, label};
use crate::program::signals::Stop;
use crate::program::trial::Trial;
use crate::program::{Result, preflight, recommendation, selection, stream_rate, terminal};

/// The share of a time limit that is planned for measuring. The rest is for a late round, the clean-up and the reports.
const MEASURING_SHARE: f64 = 0.92;

/// Returns the results and the exit status. The data files are removed on return.
pub(crate) fn run(
    args: &Args,
    arguments: &[OsString],
    custom: Vec<Arc<dyn Backend>>,
    baseline: Option<&Run>,
) -> Result<(Run, ExitCode)> {
    let time_limit = args.time_limit(!custom.is_empty());
    let deadline = time_limit.map(|limit| Deadline::after(limit.mul_f64(MEASURING_SHARE)));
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
    bench.deadline = deadline.unwrap_or_default();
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

    let report = Report { environment, plan, tiny: args.tiny, scenarios: Vec::new() };
    let arguments: Vec<_> =
        arguments.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let mut json = serde_json::to_value(&report)?;
    json["method"] = json!(METHOD);
    json["arguments"] = json!(arguments);
    json["arrival_rate"] = json!(args.rate);
    json["stream_mib_per_second"] = json!(has_stream.then_some(bench.stream_rate));
    json["soak"] = json!(args.soak.is_some());
    json["evicts"] = json!(args.workload().is_some_and(|workload| workload.evicts));
    json["store_default"] = json!(preflight::store_default()?.to_string());
    json["unavailable"] = json!(backends.unavailable);
    json["in_memory"] = json!(in_memory);
    json["sync_is_noop"] = json!(report.environment.sync_is_noop());

    let mut trials = run_each(&mut bench, &scenarios, &plans, &stop)?;
    let is_complete = trials.len() == count;
    if is_complete && args.rounds.is_none() && args.soak.is_none() {
        let close = recommendation::close_rows(&to_run(json.clone(), &trials, &sweeps)?);
        bench.deadline = deadline.unwrap_or_else(|| Deadline::after(args.usual_time() / 4));
        for trial in trials.iter_mut().filter(|trial| close.contains(&trial.scenario.name)) {
            if stop.signal().is_none() {
                extend(&mut bench, trial);
            }
        }
    }

    json["interrupted"] = json!(stop.signal().is_some() || !is_complete);
    let has_failed = trials.iter().any(|trial| matches!(trial.row.result, RowResult::Failed(_)));
    let code = match stop.signal() {
        Some(signal) => ExitCode::from(128_u8.saturating_add(signal)),
        None if has_failed => ExitCode::FAILURE,
        None => ExitCode::SUCCESS,
    };
    Ok((to_run(json, &trials, &sweeps)?, code))
}

/// Runs the scenarios until a signal arrives or the output is closed.
fn run_each<'a>(
    bench: &mut Bench,
    scenarios: &'a [Scenario],
    plans: &[Plan],
    stop: &Stop,
) -> Result<Vec<Trial<'a>>> {
    let mut progress = Progress::new(scenarios, plans)?;
    let mut trials = Vec::new();
    for (scenario, &plan) in scenarios.iter().zip(plans) {
        let trial = Trial::run(bench, scenario, plan, &mut |done| progress.update(scenario.title(), done));
        let printed = progress.finish_scenario(scenario, &trial.row);
        trials.push(trial);

        if printed.is_err() || stop.signal().is_some() {
            break;
        }
    }
    Ok(trials)
}

/// Gives a close deciding row more rounds, if there is time.
fn extend(bench: &mut Bench, trial: &mut Trial<'_>) {
    let label = label(trial.scenario);
    // Printing the results reports a closed output.
    let print = |status: &str| drop(terminal::print(&format!("{label:40} {status}\n")));
    if !trial.can_extend(bench) {
        print("close, but more rounds need a higher --time-limit");
        return;
    }

    print("close, so it gets more rounds");
    trial.extend(bench);
    match &trial.row.result {
        RowResult::Failed(reason) => print(&format!("FAILED: {reason}")),
        _ => print(&format!("{} rounds in total", trial.plan.rounds)),
    }
}

/// Completes a report with its scenarios.
fn to_run(mut json: Value, trials: &[Trial<'_>], sweeps: &[Option<Sweep>]) -> Result<Run> {
    let rows = trials.iter().zip(sweeps).map(|(trial, &sweep)| trial.to_json(sweep));
    json["scenarios"] = rows.collect::<Result<_>>()?;
    Run::from_json(json)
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
