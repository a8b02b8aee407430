//! Runs the selected scenarios and records the results.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::Backend;

use crate::bench::{Bench, Scale, WorkDir};
use crate::contest::{Deadline, Plan, Unit};
use crate::environment::Environment;
use crate::medium::Medium;
use crate::program::args::{Args, default_dir};
use crate::program::model::{METHOD, Run};
use crate::program::progress::{Progress, label};
use crate::program::race::{Entry, Race, to_run};
use crate::program::signals::Stop;
use crate::program::trade_offs::Properties;
use crate::program::{Result, preflight, selection, stream_rate, terminal};
use crate::scenario::Scenario;
use crate::workload::{ON_A_STORE, SyncPolicy};

/// The share of a time limit that is planned for measuring. The rest is for a late round, the clean-up and the reports.
const MEASURING_SHARE: f64 = 0.97;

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
    let rate = args.rate()?;
    let (scenarios, sweeps): (Vec<_>, Vec<_>) = selection::scenarios(args, rate)?.into_iter().unzip();
    let has_stream = scenarios.iter().any(|scenario| scenario.has_scaled_stream);
    if args.stream_rate.is_some() && !has_stream {
        return Err("--stream-rate applies only to the scenarios mixed and catch-up".into());
    }

    let dir = args.dir.clone().unwrap_or_else(default_dir);
    WorkDir::remove_abandoned(&dir);
    if time_limit.is_some() {
        preflight::finish_writeback(&dir);
    }
    let environment = Environment::of(&dir)?;
    let mut backends = preflight::backends(args.backends.as_deref(), &dir)?;
    custom.into_iter().try_for_each(|backend| backends.add_custom(backend))?;
    let scale = if args.tiny { Scale::TINY } else { Scale::FULL };
    let mut bench = Bench::new(backends.plain, &dir, scale, environment.memory_available())?;
    bench.durable_backends = backends.durable;
    bench.stop = Arc::clone(&stop.requested);
    bench.rate = rate;
    bench.soak = args.soak;
    bench.uses_store = args.uses_store();
    bench.deadline = deadline.unwrap_or_default();
    if let Some(sync_us) = environment.sync_us
        && !args.tiny
    {
        bench.sync_time = Duration::from_secs_f64(sync_us.median / 1e6);
    }

    let stream = has_stream.then(|| set_stream_rate(&mut bench, args, baseline, environment.mount.free));
    let own_plan = |scenario: &Scenario| {
        let own = scenario.plan(&bench, plan);
        let shortest = if args.fixes_slice() { Duration::ZERO } else { scenario.shortest_slice(&bench) };
        Plan { rounds: args.rounds.unwrap_or(own.rounds), slice: own.slice.max(shortest) }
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
    if let [only, others @ ..] = &scenarios[..]
        && others.iter().all(|other| other.name == ON_A_STORE)
    {
        terminal::print(&format!("workload    {}\n", only.describe(&bench)))?;
    }
    if let Some(lowest) = scenarios.first().filter(|_| args.rates().len() > 1) {
        terminal::print(&format!("lowest rate {}\n", lowest.describe(&bench)))?;
    }
    if let Some(reason) = stream {
        terminal::print(&format!("stream      {} MiB/s, {reason}\n", bench.stream_rate))?;
    }
    let count = scenarios.len();
    let rounds = |plan: &Plan| {
        format!("{} round{} of {:?}", plan.rounds, if plan.rounds == 1 { "" } else { "s" }, plan.slice)
    };
    let common = if plans.contains(&plan) {
        format!(", with {} per candidate or longer slices", rounds(&plan))
    } else {
        String::new()
    };
    terminal::print(&format!("scenarios   {count}{common}\n"))?;
    let lists_plans = args.verbose || args.scenarios.is_some() || count == 1;
    for (scenario, own) in scenarios.iter().zip(&plans).filter(|(_, own)| lists_plans && **own != plan) {
        terminal::print(&format!("            {}: {}\n", label(scenario), rounds(own)))?;
    }
    if rate.is_some() && scenarios.iter().all(|scenario| scenario.unit != Unit::Arrivals) {
        terminal::print("ignored     --rate, because none of these scenarios has a fixed rate\n")?;
    }
    terminal::print("\n")?;

    let is_durable = args.workload().is_some_and(|workload| workload.sync == SyncPolicy::EveryAppend);
    let mut header = Run {
        sync_is_noop: environment.sync_is_noop(),
        environment,
        plan,
        tiny: args.tiny,
        scenarios: Vec::new(),
        method: Some(METHOD),
        arguments: Some(arguments.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).collect()),
        arrival_rate: rate,
        stream_mib_per_second: has_stream.then_some(bench.stream_rate),
        unavailable: backends.unavailable,
        in_memory,
        properties: properties(&bench),
        interrupted: false,
        soak: args.soak.is_some(),
        evicts: args.workload().is_some_and(|workload| workload.evicts),
        shares_syncs: is_durable && (rate.is_some() || !args.rates().is_empty()),
        store_default: Some(preflight::store_default()?.to_string()),
        baseline: None,
        shows_targets: false,
        is_verbose: false,
    };

    let entries = scenarios.into_iter().zip(plans).zip(sweeps);
    let entries = Vec::from_iter(entries.map(|((scenario, plan), sweep)| Entry { scenario, plan, sweep }));
    let is_adaptive = args.rounds.is_none() && args.soak.is_none();
    let extra_time = is_adaptive.then(|| args.usual_time() / 4);
    let progress = Progress::new(&entries, bench.deadline)?;
    let trials = Race { bench: &mut bench, header: &header, extra_time, progress }.run(&entries)?;
    let is_complete = trials.len() == count;

    header.interrupted = stop.signal().is_some() || !is_complete;
    let run = to_run(&header, &trials)?;
    let has_failed = run.scenarios.iter().any(|row| row.failed.is_some());
    let is_all_skipped = is_complete && run.scenarios.iter().all(|row| row.skipped.is_some());
    if is_all_skipped {
        terminal::log("kseg-bench: nothing was measured, because every scenario was skipped");
    }
    let code = match stop.signal() {
        Some(signal) => ExitCode::from(128_u8.saturating_add(signal)),
        None if has_failed || is_all_skipped => ExitCode::FAILURE,
        None => ExitCode::SUCCESS,
    };
    Ok((run, code))
}

/// Returns the properties of each backend by its name. The scenarios report a backend that fails.
fn properties(bench: &Bench) -> BTreeMap<String, Properties> {
    let probed =
        bench.backends().iter().map(|backend| (backend.name(), Properties::probe(backend, bench.dir())));
    probed.filter_map(|(name, properties)| Some((name.to_owned(), properties.ok()?))).collect()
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
