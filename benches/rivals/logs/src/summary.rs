//! The published tables, with one line per row.

use crate::measure::{Measured, Sample};
use crate::report::{cell, ratio, summary};
use crate::rows::{LOG, NO_JOURNAL, ONE_PARTITION, PREAD, STORE, Target};
use crate::stats::{Summary, Verdict};

fn rate(samples: &[Sample]) -> Option<Summary> {
    let rate = summary(samples.iter().map(|sample| sample.records_per_second / 1e3))?;
    Some(Summary { interval: None, ..rate })
}

/// Returns the peer or reference with the highest median rate.
fn best(measured: &Measured) -> &'static str {
    let Measured { row, entries, .. } = measured;
    let median = |name| rate(measured.of(name)).map_or(0.0, |rate| rate.median);
    let others = entries
        .iter()
        .map(|entry| entry.name)
        .filter(|name| ![row.subject, STORE, NO_JOURNAL, LOG, PREAD].contains(name));
    others.max_by(|a, b| median(*a).total_cmp(&median(*b))).unwrap_or("-")
}

/// Returns the cells for the ratio to the best other candidate, and for the target with its result.
fn comparison(measured: &Measured) -> [String; 2] {
    let (subject, best) = (measured.of(measured.row.subject), measured.of(best(measured)));
    let speed = |other| ratio(subject, other, |sample| sample.records_per_second);
    let (target, goals, detail) = match measured.row.target {
        Target::None | Target::Latency(_) => ("-".into(), vec![], String::new()),
        Target::Best(goal) => (format!("{goal:?}"), vec![(speed(best), goal)], String::new()),
        Target::Named(goal, name) => {
            let speed = speed(measured.of(name));
            (format!("{goal:.1} of {name}"), vec![(speed, goal)], format!(", {}", cell(speed)))
        }
        Target::BestOrHalfCpu(goal) => {
            let cpu = |a, b| ratio(a, b, |sample| sample.cpu_ns_per_record);
            let goals = vec![(speed(best), goal), (cpu(best, subject), 2.0)];
            (format!("{goal:.1} or half the CPU"), goals, format!(", CPU {}", cell(cpu(subject, best))))
        }
    };
    let verdicts: Vec<_> = goals.into_iter().filter_map(|(ratio, goal)| Some(ratio?.against(goal))).collect();
    let words = [(Verdict::Met, "met"), (Verdict::Open, "inconclusive"), (Verdict::Missed, "missed")];
    let word = words.iter().find(|(verdict, _)| verdicts.contains(verdict));
    [
        format!("{} / {}: {}", measured.row.subject, self::best(measured), cell(speed(best))),
        word.map_or("-".into(), |(_, word)| format!("{target}: {word}{detail}")),
    ]
}

pub(crate) fn table(intro: &str, head: &[&str], lines: impl Iterator<Item = Vec<String>>) -> String {
    let body: String = lines.map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    if body.is_empty() {
        return body;
    }
    format!("\n{intro}\n\n| {} |\n|{}\n{body}", head.join(" | "), "---|".repeat(head.len()))
}

/// Removes the column `Target` from the tables in `text`, and the lines about targets.
pub(crate) fn without_targets(text: &str) -> String {
    let mut column = None;
    let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("Target: ")).map(|line| {
        let mut cells: Vec<_> = line.split('|').collect();
        column = cells
            .iter()
            .position(|cell| cell.trim() == "Target")
            .or(column)
            .filter(|_| line.starts_with('|'));
        column.map(|column| cells.remove(column));
        cells.join("|")
    });
    lines.collect()
}

pub(crate) fn tables(results: &[Measured]) -> String {
    let (peers, own): (Vec<_>, Vec<_>) =
        results.iter().partition(|measured| measured.row.workload.has_peers());
    let mut logs: Vec<_> =
        peers.iter().flat_map(|measured| &measured.entries).map(|entry| entry.name).collect();
    logs.retain(|name| *name != PREAD);
    logs.sort_by_key(|name| (*name != STORE, *name != LOG, *name));
    logs.dedup();
    let peers = peers.into_iter().map(|measured| {
        let rates = logs.iter().map(|name| cell(rate(measured.of(name))));
        [measured.row.about.into()].into_iter().chain(rates).chain(comparison(measured)).collect()
    });
    let own = own.into_iter().map(|measured| {
        let rates = [measured.row.subject, best(measured)].map(|name| cell(rate(measured.of(name))));
        [measured.row.about.into()].into_iter().chain(rates).chain(comparison(measured)).collect()
    });
    table(
        "Rates are in thousands of records per second. A ratio above 1 means that the named kseg API beat the fastest other log. \
         It is a median of paired rounds, so it can differ from the quotient of the rates. \
         The [method](benchmark-method.md#other-logs) explains the settings and the empty cells.",
        &[&["Workload"], &logs[..], &["Ratio", "Target"]].concat(),
        peers,
    ) + &table(
        "The store compared with the fastest of its references, in thousands of records per second:",
        &["Workload", "Store", "Reference", "Ratio", "Target"],
        own,
    )
}

/// Returns the lowest and highest of `values`.
fn range(values: impl Iterator<Item = f64> + Clone) -> String {
    let bounds = values.clone().reduce(f64::min).zip(values.reduce(f64::max));
    bounds.map_or("-".into(), |(low, high)| format!("{low:.2} to {high:.2}"))
}

fn median(samples: &[Sample], figure: fn(&Sample) -> Option<f64>) -> String {
    cell(summary(samples.iter().filter_map(figure)).map(|summary| Summary { interval: None, ..summary }))
}

pub(crate) fn partitions(results: &[Measured]) -> String {
    let lines = results.iter().map(|measured| {
        let (store, peer) = (measured.of(STORE), measured.of(best(measured)));
        let ratios = store.iter().zip(peer).map(|(a, b)| a.records_per_second / b.records_per_second);
        let [ratio, target] = comparison(measured);
        let [own, other] = [store, peer].map(|samples| median(samples, |sample| sample.amplification));
        vec![
            measured.row.about.into(),
            cell(rate(store)),
            cell(rate(peer)),
            ratio,
            range(ratios),
            target,
            own,
            other,
        ]
    });
    table(
        "Rates are in thousands of durable records per second. They include the store's checkpoints. The last two columns \
         are bytes written to the device per byte of values. See the [method](benchmark-method.md#many-partitions).",
        &[
            "Workload",
            "Store",
            "raft-engine",
            "Ratio",
            "All rounds",
            "Target",
            "Store bytes",
            "raft-engine bytes",
        ],
        lines,
    )
}

pub(crate) fn steady(measured: &Measured) -> String {
    let lines = measured.entries.iter().zip(&measured.samples).map(|(entry, samples)| {
        let seconds = || samples.iter().flat_map(|sample| sample.p99_ms_by_second.iter().copied());
        let highest = |values: &mut dyn Iterator<Item = f64>| format!("{:.2}", values.fold(0.0, f64::max));
        vec![
            format!("{}: {}", entry.name, entry.about),
            median(samples, |sample| sample.p99_ms),
            cell(summary(seconds()).map(|summary| Summary { interval: None, ..summary })),
            highest(&mut seconds()),
            highest(&mut samples.iter().filter_map(|sample| sample.max_ms)),
            median(samples, |sample| sample.amplification),
        ]
    });
    let mut text = table(
        &format!("{}. Latencies are in milliseconds from the due time.", measured.row.about),
        &[
            "Candidate",
            "p99",
            "p99 of the median second",
            "p99 of the worst second",
            "Maximum",
            "Device bytes per byte",
        ],
        lines,
    );
    let pairs = measured.of(STORE).iter().zip(measured.of(ONE_PARTITION));
    let ratios = pairs.filter_map(|(many, one)| Some(many.p99_ms? / one.p99_ms?));
    if let (Some(worst), Target::Latency(goal)) = (ratios.clone().reduce(f64::max), measured.row.target) {
        text += &format!(
            "\nThe p99 is {} times that of one partition.\nTarget: at most {goal} in every round, {}.\n",
            cell(summary(ratios)),
            if worst <= goal { "met" } else { "missed" },
        );
    }
    text
}
