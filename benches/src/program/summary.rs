//! The tables and notes that the reports share.

use indicatif::HumanBytes;

use crate::environment::BUSY_USAGE;
use crate::program::capacity::Capacity;
use crate::program::comparison::columns;
use crate::program::model::{Run, Scenario};
use crate::program::preflight::ZEROED;
use crate::program::rule::MIN_ROUNDS;
use crate::program::table::Table;
use crate::program::units::{self, Unit};
use crate::program::verdict::Ranking;
use crate::program::{caveats, deviations};
use crate::scenario::Category;
use crate::stats::Verdict;

pub(crate) const GROUPS: [(Category, &str); 8] = [
    (Category::Mixed, "p99 latency of a durable writer next to a stream (lower is better)"),
    (Category::Sustained, "Throughput, with a writer's final sync"),
    (Category::Durable, "Durable appends per second"),
    (Category::Latency, "p99 latency at a fixed rate, with syncs (lower is better)"),
    (Category::Concurrent, "Syncs and reads per second, with many in flight"),
    (Category::Small, "Small appends and lookups per second, one at a time"),
    (Category::Broker, "A broker's load on kseg-log: records per second, sent to consumers"),
    (Category::Burst, "Without a timed sync: the rate, or the p99 latency at a fixed rate"),
];

/// Returns the notes on the table of all figures.
pub(crate) fn table_notes(run: &Run) -> Vec<String> {
    let backends = || run.measured().flat_map(Scenario::backends);
    let notes = [
        (
            run.measured()
                .any(|scenario| scenario.title().starts_with("new file") && !scenario.is_continuous()),
            "new file: a short write and one sync, without a roll.",
        ),
        (
            backends().any(|backend| !backend.details.delivery_percentiles_us.is_empty()),
            "delay: from the start of an append, or its planned time at a fixed rate, until a consumer has the batch. read from \
             disk: as a share of the bytes that the consumers received.",
        ),
        (
            backends().any(|backend| backend.label.contains(ZEROED)),
            "zeroed=1m: writes zeros 1 MiB ahead, so that a sync has no file metadata to update.",
        ),
        (
            backends().any(|backend| backend.details.ring_share.is_some()),
            "system calls: reads, writes (also to wake the ring), syncs, io_uring_enter, fallocate, ftruncate, fadvise, \
             sync_file_range, cachestat, mmap, mincore, munmap and fstat. Opening, closing and removing files, futex calls and \
             the benchmark's own monitor do not count. For a custom engine, only reads and writes count.",
        ),
        (
            backends().any(|backend| backend.details.device_bytes_per_byte.is_some()),
            "device: the counts include metadata and all other programs. Writeback after the end of a slice is missing, so \
             compare only workloads that sync.",
        ),
    ];
    let mut notes =
        Vec::from_iter(notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()));
    notes.extend(full_names(run));
    notes.extend(caveats::notes(run));

    let is_in_memory = |column: &String| backends().any(|one| one.is_in_memory && one.label == *column);
    let unranked = columns(run).into_iter().filter(is_in_memory);
    notes.extend(unranked.map(|name| format!("{name} stores nothing on disk and is not ranked.")));
    notes
}

/// Returns the notes that the terminal can show, the most important first.
pub(crate) fn main_notes(run: &Run) -> Vec<String> {
    let mut notes = Vec::from_iter(caveats::read_cache(run));
    notes.extend((run.shares_syncs && Capacity::of(run).is_none()).then(|| caveats::SHARED_SYNCS.to_owned()));
    notes.extend(result_warnings(run));
    notes.extend(full_names(run));
    notes.extend(machine_warnings(run));
    notes
}

/// Lists the backends whose column has a shortened name. `default` is a valid name itself.
fn full_names(run: &Run) -> Option<String> {
    let shortened =
        columns(run).into_iter().filter(|name| run.short(name) != name && !run.is_store_default(name));
    let names: Vec<_> = shortened.map(|name| format!("\"{name}\"")).collect();
    (!names.is_empty())
        .then(|| format!("To get a column's backend, paste it with its options: {}.", names.join(", ")))
}

pub(crate) fn percentile_names(scenario: &Scenario) -> Vec<String> {
    let percentiles = scenario.backends().take(1).flat_map(|one| &one.details.latency_percentiles_us);
    percentiles.map(|&(p, _)| if p >= 100.0 { "max".into() } else { format!("p{p}") }).collect()
}

/// Returns the development targets and whether each was met.
pub(crate) fn targets(run: &Run) -> Table {
    let mut table = Table::new(["scenario", "candidate", "speed / reference", "target", "result"]);
    for scenario in run.measured() {
        for candidate in scenario.backends() {
            let Some((goal, ratio)) = candidate.goal.zip(candidate.ratio) else { continue };
            let result = match ratio.against(goal) {
                Verdict::Met => "met",
                Verdict::Missed => "MISSED",
                Verdict::Open => "undecided",
            };
            table.row([
                scenario.name.clone(),
                candidate.label.clone(),
                units::interval(Some(ratio)),
                goal.to_string(),
                result.into(),
            ]);
        }
    }
    table
}

/// Returns the conditions that limit what the run shows.
pub(crate) fn warnings(run: &Run) -> Vec<String> {
    [result_warnings(run), machine_warnings(run)].concat()
}

/// Returns the properties of the machine that affect valid figures.
fn machine_warnings(run: &Run) -> Vec<String> {
    let machine = &run.environment;
    let warnings = [
        (
            machine.mount.has_journal == Some(false),
            "This ext4 has no journal, unlike most. Syncs and new files cost more on ordinary ext4 and on XFS.",
        ),
        (
            machine.sees_kernel_threads == Some(false),
            "The kernel's threads are hidden here, so the CPU time leaves out their writeback.",
        ),
    ];
    warnings
        .into_iter()
        .filter(|&(applies, _)| applies && !run.tiny)
        .map(|(_, text)| text.to_owned())
        .collect()
}

/// Returns the conditions that make figures incomplete or misleading.
pub(crate) fn result_warnings(run: &Run) -> Vec<String> {
    let machine = &run.environment;
    let failed = run.scenarios.iter().any(|scenario| scenario.failed.is_some());
    let mut series = run.measured().flat_map(Scenario::candidates).flat_map(|one| &one.details.series);
    let all_steady = series.all(|series| series.drifting().is_some_and(|drifting| drifting.is_empty()));
    let lacks_default = run.store_default.is_some()
        && !Ranking::all(run).is_empty()
        && !run.measured().flat_map(Scenario::backends).any(|backend| run.is_store_default(&backend.name));
    let is_cut_short = run.measured().any(|scenario| {
        let planned = scenario.planned_rounds.unwrap_or(run.plan.rounds);
        planned >= MIN_ROUNDS && scenario.plan.as_ref().is_some_and(|plan| plan.rounds < MIN_ROUNDS)
    });
    let mut warnings = vec![
        (
            run.interrupted,
            "The run was interrupted. Only finished rounds have figures, and a verdict needs six.",
        ),
        (failed && !run.interrupted, "Some scenarios FAILED and have no figures."),
        (
            is_cut_short && !run.interrupted,
            "The time ran out, so a row has too few rounds to be ranked. Raise --time-limit.",
        ),
        (run.tiny, "--tiny only verifies results. Nothing is compared."),
    ];
    if !run.tiny {
        warnings.extend([
            (
                run.plan.rounds < MIN_ROUNDS && !run.soak && Capacity::of(run).is_none(),
                "Nothing is ranked: an interval needs at least 6 rounds.",
            ),
            (
                lacks_default,
                "The store's default backend was not measured. Before you replace it, add `default` to --backends.",
            ),
            (run.soak && !all_steady, "Not every candidate reached a steady state. Run a longer soak."),
            (
                run.sync_is_noop,
                "Nothing is ranked: sync does nothing on this file system. Point --dir at a real disk.",
            ),
            (
                machine.mount.skips_flushes(),
                "This file system is mounted with nobarrier or volatile, so a sync does not flush the device.",
            ),
            (
                machine.profile == "debug",
                "This is a debug build, so the figures are not representative. Build with --release.",
            ),
        (
            machine.cpu_usage.is_some_and(|usage| usage > BUSY_USAGE),
            "The machine was busy when the run started, which can widen the intervals.",
        ),
        ]);
    }
    let warnings = warnings.into_iter().filter(|&(applies, _)| applies).map(|(_, text)| text.to_owned());
    warnings.chain(deviations::of(run)).collect()
}

/// Describes the machine, build and method. Only `arguments` can introduce a path.
pub(crate) fn setup(run: &Run, arguments: Option<&[String]>) -> Vec<(&'static str, String)> {
    let machine = &run.environment;
    let known = |text: &Option<String>| text.clone().unwrap_or("unknown".into());
    let memory = known(&machine.memory.as_ref().map(|memory| HumanBytes(memory.total).to_string()));
    let command = arguments.and_then(|words| {
        shlex::try_join(["kseg-bench"].into_iter().chain(words.iter().map(String::as_str))).ok()
    });
    let rounds = run.plan.rounds;
    let slice = run.plan.slice.as_secs_f64();
    let method = if run.soak {
        format!(
            "{rounds} x {slice} s per candidate, one candidate after another. After a ramp, each run is divided into \
             windows. Rates are medians of the windows with 95 % intervals, and a percentile is that of all appends. A verdict counts each run once."
        )
    } else {
        format!(
            "{rounds} rounds of about {slice} s per candidate unless stated otherwise, in alternating order. Rates are \
             medians with 95 % intervals, and a percentile is that of all appends. Verdicts are paired by round."
        )
    };
    let mut lines = vec![
        ("Machine", format!("{}, {} cores, {memory} memory", known(&machine.cpu), machine.cores)),
        ("Kernel", machine.kernel.clone()),
        ("File system", format!("{}, device cache: {}", machine.mount.name(), known(&machine.mount.cache))),
        ("fdatasync", format!("{} after a 4 KiB append", Unit::Arrivals.median(machine.sync_us))),
        ("Build", format!("{}, {}", known(&machine.rustc), machine.profile)),
        ("Commit", known(&machine.commit)),
        ("Command", known(&command)),
        ("Method", method),
    ];
    lines.extend(run.stream_mib_per_second.map(|rate| ("Stream", format!("{rate} MiB/s"))));
    lines.extend(machine.mount.options().map(|options| ("Mount options", options)));
    lines.extend(machine.memory_limit().map(|limit| ("Memory limit", HumanBytes(limit).to_string())));
    lines.extend(run.unavailable.iter().map(|line| ("Unavailable", line.clone())));
    lines
}
