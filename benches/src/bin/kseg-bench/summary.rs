//! The tables and notes that the reports share.

use indicatif::HumanBytes;
use kseg_bench::Category;

use crate::model::{Candidate, Run, Scenario};
use crate::preflight::ZEROED;
use crate::table::Table;
use crate::units::{self, Unit};
use crate::verdict::{self, MIN_ROUNDS, Verdict};

/// The suffix of a cell whose backend no other one beats.
pub(crate) const UNBEATEN: &str = "*";

pub(crate) const GROUPS: [(Category, &str); 4] = [
    (Category::Sustained, "Sustained throughput, final sync included"),
    (Category::Durable, "Durable appends per second"),
    (Category::Latency, "p99 latency at a fixed arrival rate (lower is better)"),
    (Category::Burst, "Page-cache burst, no sync"),
];

/// Returns workloads by backends, split into tables of at most `max_backends` backends.
pub(crate) fn overview(run: &Run, max_backends: usize) -> Vec<Table> {
    let mut columns = Vec::new();
    for scenario in GROUPS.iter().flat_map(|(category, _)| run.in_category(*category)) {
        for backend in scenario.backends() {
            let column = backend.label.strip_suffix(&format!(",{ZEROED}")).unwrap_or(&backend.label);
            if !columns.contains(&column) {
                columns.push(column);
            }
        }
    }
    let mut tables: Vec<_> =
        columns.chunks(max_backends).map(|columns| overview_part(run, columns)).collect();
    if let Some(last) = tables.last_mut() {
        if run.measured().any(|scenario| !matches!(Verdict::of(run, scenario), Verdict::Unranked)) {
            last.notes.push(format!("{UNBEATEN} Not beaten round by round (paired 95 % interval). A winner beats all other backends."));
        }
        last.notes.push(
            "bare loop: the fastest reference without a log, over all I/O modes of the workload.".into(),
        );
        if run.measured().flat_map(Scenario::backends).any(|backend| backend.label.ends_with(ZEROED)) {
            last.notes.push(format!(
                "{ZEROED}: writes zeros 1 MiB ahead, so that a sync has no file metadata to update."
            ));
        }
        if columns.contains(&"memory") {
            last.notes.push("memory stores nothing on disk and is not ranked.".into());
        }
    }
    tables
}

fn overview_part(run: &Run, columns: &[&str]) -> Table {
    let mut table = Table::new([&["workload"], columns, &["bare loop", "winner"]].concat());
    let suffix = format!(",{ZEROED}");
    for (category, heading) in GROUPS {
        for (index, scenario) in run.in_category(category).enumerate() {
            if index == 0 {
                table.group(heading);
            }
            let cell = |label: &str| {
                let mark = if verdict::is_unbeaten(run, scenario, label) { UNBEATEN } else { "" };
                scenario.unit.median(scenario.candidate(label).and_then(Candidate::figure)) + mark
            };
            // One verdict covers both lines. A winner's option continues on the second.
            let verdict = Verdict::of(run, scenario).text();
            let (winner, option) =
                verdict.split_at(verdict.strip_suffix(&suffix).map_or(verdict.len(), |base| base.len() + 1));
            let bare = scenario.unit.median(scenario.bare_loop().and_then(Candidate::figure));
            let cells = columns.iter().map(|column| cell(column));
            table.row([scenario.title().into()].into_iter().chain(cells).chain([bare, winner.into()]));
            if scenario.backends().any(|backend| backend.label.ends_with(&suffix)) {
                let cells = columns.iter().map(|column| cell(&format!("{column}{suffix}")));
                table.row(
                    [format!("  with {ZEROED}")]
                        .into_iter()
                        .chain(cells)
                        .chain([String::new(), option.into()]),
                );
            }
        }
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
    columns.retain(|(_, cells)| cells.iter().any(|cell| cell != "-"));
    let mut table = Table::new(columns.iter().map(|(name, _)| name));
    for index in 0..scenario.candidates().len() {
        table.row(columns.iter().map(|(_, cells)| cells[index].clone()));
    }
    table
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
                kseg_bench::Verdict::Met => "met",
                kseg_bench::Verdict::Missed => "MISSED",
                kseg_bench::Verdict::Open => "undecided",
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
pub(crate) fn warnings(run: &Run) -> Vec<&'static str> {
    let machine = &run.environment;
    let failed = run.scenarios.iter().any(|scenario| scenario.failed.is_some());
    let mut warnings = vec![
        (run.interrupted, "The run was interrupted. Only finished scenarios have figures."),
        (failed && !run.interrupted, "Some scenarios FAILED and have no figures."),
        (run.tiny, "--tiny only verifies results. Nothing is compared."),
    ];
    if !run.tiny {
        warnings.extend([
            (run.plan.rounds < MIN_ROUNDS, "Nothing is ranked: an interval needs at least 6 rounds."),
            (
                run.sync_is_noop,
                "Nothing is ranked: sync does nothing on this file system. Point --dir at a real disk.",
            ),
            (
                machine.profile == "debug",
                "This is a debug build, so the figures are not representative. Build with --release.",
            ),
            (
                machine.cpu_usage.is_some_and(|usage| usage > 0.3),
                "The machine was busy when the run started, which can widen the intervals.",
            ),
        ]);
    }
    warnings.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
}

/// Describes the machine, build and method. Only `arguments` can introduce a path.
pub(crate) fn setup(run: &Run, arguments: Option<&[String]>) -> Vec<(&'static str, String)> {
    let machine = &run.environment;
    let known = |text: &Option<String>| text.clone().unwrap_or("unknown".into());
    let memory = known(&machine.memory.as_ref().map(|memory| HumanBytes(memory.total).to_string()));
    let command = arguments.and_then(|words| {
        shlex::try_join(["kseg-bench"].into_iter().chain(words.iter().map(String::as_str))).ok()
    });
    let method = format!(
        "{} rounds of about {} s per candidate, in alternating order. Figures are medians with 95 % intervals. \
         Ratios are paired by round.",
        run.plan.rounds, run.plan.slice
    );
    let mut lines = vec![
        ("Machine", format!("{}, {} cores, {memory} memory", known(&machine.cpu), machine.cores)),
        ("Kernel", machine.kernel.clone()),
        ("File system", format!("{}, device cache: {}", machine.mount.kind, known(&machine.mount.cache))),
        ("fdatasync", format!("{} after a 4 KiB append", Unit::Arrivals.median(machine.sync_us))),
        ("Build", format!("{}, {}", known(&machine.rustc), machine.profile)),
        ("Commit", known(&machine.commit)),
        ("Command", known(&command)),
        ("Method", method),
    ];
    lines.extend(run.unavailable.iter().map(|line| ("Unavailable", line.clone())));
    lines
}
