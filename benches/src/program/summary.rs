//! The tables and notes that the reports share.

use crate::{Category, Series};
use indicatif::HumanBytes;

use crate::environment::BUSY_USAGE;
use crate::program::capacity::Capacity;
use crate::program::field::KEPT_UP;
use crate::program::model::{Candidate, Plan, Run, Scenario};
use crate::program::preflight::ZEROED;
use crate::program::rule::MIN_ROUNDS;
use crate::program::table::Table;
use crate::program::units::{self, Unit, latency};
use crate::program::verdict::{self, Ranking};
use crate::program::{caveats, consumers, deviations};

const FALLS_BEHIND: &str =
    "stream written: the share of the planned rate. A backend that falls behind loses.";

const SOAK: &str = "In a soak, a rate in the table of workloads is the median of its windows. The column `throughput` covers the whole run.";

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

/// Returns the column of a backend. Its variant with [`ZEROED`] shares it.
fn column_of(label: &str) -> String {
    label.replace(&format!(",{ZEROED}"), "")
}

/// Returns the backends that have a column in the tables of all workloads.
pub(crate) fn columns(run: &Run) -> Vec<String> {
    let mut columns = Vec::new();
    for scenario in GROUPS.iter().flat_map(|(category, _)| run.in_category(*category)) {
        for column in scenario.backends().map(|backend| column_of(&backend.label)) {
            if !columns.contains(&column) {
                columns.push(column);
            }
        }
    }
    columns
}

/// Returns workloads by backends, split into tables of at most `max_backends` backends.
pub(crate) fn overview(run: &Run, max_backends: usize) -> Vec<Table> {
    let columns = columns(run);
    let per_table = columns.len().div_ceil(columns.len().div_ceil(max_backends).max(1)).max(1);
    let mut tables: Vec<_> = columns.chunks(per_table).map(|columns| overview_part(run, columns)).collect();
    let backends = || run.measured().flat_map(Scenario::backends);
    let notes = [
        (run.soak, SOAK),
        (
            run.measured()
                .any(|scenario| scenario.title().starts_with("new file") && !scenario.is_continuous()),
            "new file: a short write and one sync, without a roll.",
        ),
        (backends().any(falls_behind), FALLS_BEHIND),
        (
            backends().any(|backend| !backend.delivery_percentiles().is_empty()),
            "delay: from the start of an append, or its planned time at a fixed rate, until a consumer has the batch. read from \
             disk: as a share of the bytes that the consumers received.",
        ),
        (
            backends().any(|backend| backend.label.contains(ZEROED)),
            "zeroed=1m: writes zeros 1 MiB ahead, so that a sync has no file metadata to update.",
        ),
    ];
    if let Some(last) = tables.last_mut() {
        last.notes.extend(legend(run));
        last.notes.extend(full_names(run));
        last.notes.extend(notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()));
        last.notes.extend(caveats::notes(run));

        let is_in_memory = |column: &&String| backends().any(|one| one.is_in_memory && one.label == **column);
        let unranked = columns.iter().filter(is_in_memory);
        last.notes.extend(unranked.map(|name| format!("{name} stores nothing on disk and is not ranked.")));
    }
    tables
}

/// Returns the notes that the terminal can show, the most important first.
pub(crate) fn main_notes(run: &Run) -> Vec<String> {
    let mut notes = Vec::from_iter(caveats::read_cache(run));
    if run.measured().flat_map(Scenario::backends).any(falls_behind) {
        notes.push(FALLS_BEHIND.to_owned());
    }

    notes.extend(result_warnings(run));
    notes.extend(run.soak.then(|| SOAK.to_owned()));
    notes.extend(legend(run));
    notes.extend(full_names(run));
    notes.extend(machine_warnings(run));
    notes
}

/// Explains the reference and the marks that the table has.
fn legend(run: &Run) -> Option<String> {
    let mut sentences = Vec::new();
    if let Some(row) = Ranking::all(run).first() {
        let incumbent = &row.incumbent().column;
        sentences.push(format!("* faster: beats {incumbent} or all others by at least 10 %, and loses to none. same: {incumbent} is within 10 % of the best."));
    }
    if has_bare_loop(run) {
        sentences.push("bare loop: the same I/O without a log, on the fastest interface tried. Above 100 % of it is better than the loop.".to_owned());
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Lists the backends whose column has a shortened name. `default` is a valid name itself.
fn full_names(run: &Run) -> Option<String> {
    let shortened =
        columns(run).into_iter().filter(|name| run.short(name) != name && !run.is_store_default(name));
    let names: Vec<_> = shortened.map(|name| format!("\"{name}\"")).collect();
    (!names.is_empty())
        .then(|| format!("To get a column's backend, paste it with its options: {}.", names.join(", ")))
}

fn falls_behind(candidate: &Candidate) -> bool {
    candidate.neighbour_share().is_some_and(|share| share < KEPT_UP)
}

fn has_bare_loop(run: &Run) -> bool {
    GROUPS.iter().flat_map(|(category, _)| run.in_category(*category)).any(|s| s.bare_loop().is_some())
}

fn overview_part(run: &Run, columns: &[String]) -> Table {
    let with_bare = has_bare_loop(run).then_some("bare loop");
    let names = columns.iter().map(|column| run.short(column));
    let mut table = Table::new(["workload"].into_iter().chain(names).chain(with_bare).chain(["verdict"]));
    for (category, heading) in GROUPS {
        for (index, scenario) in run.in_category(category).enumerate() {
            if index == 0 {
                table.group(heading);
            }
            let mut rows = Vec::new();
            let mut add = |title: &str, is_zeroed: bool, cell: &dyn Fn(&Candidate) -> String| {
                let backends = || scenario.backends().filter(|one| one.label.contains(ZEROED) == is_zeroed);
                let own =
                    columns.iter().map(|column| backends().find(|one| column_of(&one.label) == *column));
                let all = own.chain(with_bare.map(|_| scenario.bare_loop().filter(|_| !is_zeroed)));
                let cells: Vec<_> = all.map(|candidate| candidate.map_or("-".into(), cell)).collect();
                if rows.is_empty() || cells.iter().any(|cell| cell != "-") {
                    rows.push([vec![title.to_owned()], cells].concat());
                }
            };
            let tied = verdict::tied(run, scenario);
            let figure = |candidate: &Candidate| {
                scenario.unit.median(candidate.figure()) + verdict::mark(run, scenario, candidate)
            };
            for (title, is_zeroed) in [(scenario.title(), false), (&format!("  with {ZEROED}"), true)] {
                add(title, is_zeroed, &figure);
                add("  of bare loop", is_zeroed, &|one| share(scenario, one));
                if category == Category::Durable && scenario.is_custom() {
                    for percentile in [50.0, 99.0, 99.9] {
                        add(&format!("  sync p{percentile}"), is_zeroed, &|one| {
                            latency(one.percentiles(), percentile)
                        });
                    }
                }
            }
            if scenario.candidates().windows(2).any(|pair| pair[0].speeds().len() != pair[1].speeds().len()) {
                add("  rounds", false, &|one| one.rounds.speeds.len().to_string());
            }
            add("  delay p50", false, &|one| consumers::delay(one, 50.0));
            add("  delay p99", false, &|one| consumers::delay(one, 99.0));
            add("  read from disk", false, &consumers::read_from_disk);
            add("  reads", false, &read_rate);
            add("  disk per read", false, &disk_per_read);
            add("  read p50", false, &|one| read_latency(one, 50.0));
            add("  read p99", false, &|one| read_latency(one, 99.0));
            if category == Category::Mixed {
                add("  longest stall", false, &longest_stall);
            }
            if scenario.backends().any(falls_behind) {
                add("  stream written", false, &neighbours);
            }
            // A lone writer at a fixed rate spends its time waiting for the next arrival, so only a tie shows it.
            if category != Category::Latency || tied.len() > 1 {
                let (title, cpu): (_, Cell) = if scenario.counts_operations() {
                    ("  CPU each", |one| Unit::Arrivals.median(one.cpu_per_operation()))
                } else {
                    ("  CPU s/GiB", |one| one.cpu().map_or("-".into(), |cpu| units::digits(cpu.median)))
                };
                add(title, false, &cpu);
                add("  CPU, zeroed", true, &cpu);
            }

            // The verdict is about the first line alone.
            let mut best = verdict::word(run, scenario).to_owned();
            for row in rows {
                let is_first = !best.is_empty();
                table.row(row.into_iter().chain([std::mem::take(&mut best)]));

                if is_first {
                    for (index, column) in (1..).zip(columns) {
                        let tone =
                            scenario.candidate(column).and_then(|one| verdict::tone(run, scenario, one));
                        table.colour(index, tone);
                    }
                }
            }
        }
    }
    table
}

type Cell = fn(&Candidate) -> String;

fn longest_stall(candidate: &Candidate) -> String {
    candidate.longest_stall().map_or("-".into(), |us| Unit::Arrivals.format(us))
}

fn delivery(candidate: &Candidate) -> String {
    consumers::delay(candidate, 99.0)
}

pub(crate) fn read_latency(candidate: &Candidate, percentile: f64) -> String {
    latency(candidate.read_percentiles(), percentile)
}

pub(crate) fn read_rate(candidate: &Candidate) -> String {
    Unit::Lookups.median(candidate.reads_per_second())
}

pub(crate) fn disk_per_read(candidate: &Candidate) -> String {
    match candidate.device_bytes_per_read().map(|bytes| bytes.median as u64) {
        None => "-".into(),
        Some(0) => "cached".into(),
        Some(bytes) => HumanBytes(bytes).to_string(),
    }
}

/// Returns the speed of a file backend as a share of the fastest bare loop's, from the figures next to it.
fn share(scenario: &Scenario, candidate: &Candidate) -> String {
    let bare = scenario.bare_loop().filter(|_| candidate.reference.is_some() && !candidate.is_in_memory);
    let ratio = bare.and_then(|bare| Some(candidate.rounds.shown_speed? / bare.rounds.shown_speed?));
    ratio.map_or("-".into(), |ratio| format!("{:.0} %", 100.0 * ratio))
}

fn neighbours(candidate: &Candidate) -> String {
    candidate.neighbour_share().map_or("-".into(), |share| format!("{:.0} %", 100.0 * share))
}

/// Returns the figures of whole runs, or `None` if the scenario is not continuous.
pub(crate) fn continuous(run: &Run, scenario: &Scenario) -> Option<Table> {
    fn total(candidate: &Candidate, of: fn(&Series) -> u64) -> String {
        let total = candidate.series().iter().map(of).fold(0, u64::saturating_add);
        if total == 0 { "-".into() } else { total.to_string() }
    }
    let steady: Cell = |c| match c.series().iter().map(Series::drifting).collect::<Option<Vec<_>>>() {
        None => "too short".into(),
        Some(rounds) if rounds.is_empty() => "-".into(),
        Some(rounds) => match rounds.iter().find(|drifting| !drifting.is_empty()) {
            Some(drifting) => format!("no: {}", drifting.join(", ")),
            None => "yes".into(),
        },
    };
    let columns: [(&str, Cell); 10] = [
        ("candidate", |c| c.column.clone()),
        ("throughput", |c| {
            c.median(|s| Some(s.bytes_per_second)).map_or("-".into(), |n| Unit::Bytes.format(n))
        }),
        ("p99", |c| latency(c.percentiles(), 99.0)),
        ("longest", longest_stall),
        ("consumer p99", delivery),
        ("stream", neighbours),
        ("rolls", |c| total(c, |series| series.rolls.len() as u64)),
        ("deletions", |c| total(c, |series| series.deletions.len() as u64)),
        ("compacted", |c| total(c, |series| series.compacted_records)),
        ("steady", if run.soak { steady } else { |_| "-".into() }),
    ];
    let column =
        |(name, cell): (&str, Cell)| (name.to_owned(), scenario.candidates().iter().map(cell).collect());
    let mut columns = Vec::from(columns.map(column));
    if scenario.unit == Unit::Records {
        // The table of the consumers has these figures.
        columns.retain(|(name, _)| !matches!(name.as_str(), "throughput" | "consumer p99"));
    }
    scenario.is_continuous().then(|| without_empty_columns(columns))
}

fn without_empty_columns(mut columns: Vec<(String, Vec<String>)>) -> Table {
    columns.retain(|(_, cells)| cells.iter().any(|cell| cell != "-"));
    let mut table = Table::new(columns.iter().map(|(name, _)| name));
    for index in 0..columns.first().map_or(0, |(_, cells)| cells.len()) {
        table.row(columns.iter().map(|(_, cells)| cells[index].clone()));
    }
    table
}

/// Returns every figure of a scenario, with intervals. Empty columns are left out.
pub(crate) fn details(scenario: &Scenario) -> Table {
    let column = |name: &str, cell: &dyn Fn(&Candidate) -> String| {
        (name.to_owned(), scenario.candidates().iter().map(cell).collect::<Vec<_>>())
    };
    let mut columns = vec![
        column("candidate", &|c| c.label.clone()),
        column(scenario.unit.name(), &|c| scenario.unit.interval(c.figure())),
        column("rounds", &|c| c.rounds.speeds.len().to_string()),
        column("speed / reference", &|c| units::interval(c.ratio)),
        column("reference", &|c| c.reference.clone().unwrap_or("-".into())),
        column("CPU s/GiB", &|c| units::interval(c.cpu())),
        column("cached / written", &|c| units::interval(c.page_cache())),
    ];
    for (index, name) in percentile_names(scenario).iter().enumerate() {
        let cell =
            |c: &Candidate| c.percentiles().get(index).map_or("-".into(), |p| Unit::Arrivals.format(p.1));
        columns.push(column(&format!("pooled {name}"), &cell));
    }
    if !scenario.is_continuous() {
        columns.push(column("longest", &longest_stall));
    }
    without_empty_columns(columns)
}

pub(crate) fn percentile_names(scenario: &Scenario) -> Vec<String> {
    let percentiles = scenario.backends().take(1).flat_map(Candidate::percentiles);
    percentiles.map(|&(p, _)| if p >= 100.0 { "max".into() } else { format!("p{p}") }).collect()
}

/// Returns the development targets and whether each was met.
pub(crate) fn targets(run: &Run) -> Table {
    let mut table = Table::new(["scenario", "candidate", "speed / reference", "target", "result"]);
    for scenario in run.measured() {
        for candidate in scenario.backends() {
            let Some((goal, ratio)) = candidate.goal.zip(candidate.ratio) else { continue };
            let result = match ratio.against(goal) {
                crate::Verdict::Met => "met",
                crate::Verdict::Missed => "MISSED",
                crate::Verdict::Open => "undecided",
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
    let mut series = run.measured().flat_map(Scenario::candidates).flat_map(Candidate::series);
    let all_steady = series.all(|series| series.drifting().is_some_and(|drifting| drifting.is_empty()));
    let lacks_default = run.store_default.is_some()
        && crate::program::recommendation::overall(run).is_some()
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
    let Plan { rounds, slice } = run.plan;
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
