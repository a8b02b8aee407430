//! The published tables, with one line per row.

use crate::measure::{Measured, Sample};
use crate::report::{cell, ratio, summary};
use crate::rows::{LOG, PREAD, STORE, Target};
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
        .filter(|name| ![row.subject, STORE, LOG, PREAD].contains(name));
    others.max_by(|a, b| median(*a).total_cmp(&median(*b))).unwrap_or("-")
}

/// Returns the cells for the ratio to the best other candidate, and for the target with its result.
fn comparison(measured: &Measured) -> [String; 2] {
    let (subject, best) = (measured.of(measured.row.subject), measured.of(best(measured)));
    let speed = |other| ratio(subject, other, |sample| sample.records_per_second);
    let (target, goals, detail) = match measured.row.target {
        Target::None => ("-".into(), vec![], String::new()),
        Target::Best(goal) => (format!("{goal:.1}"), vec![(speed(best), goal)], String::new()),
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

fn table(intro: &str, head: &[&str], lines: impl Iterator<Item = Vec<String>>) -> String {
    let body: String = lines.map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    if body.is_empty() {
        return body;
    }
    format!("\n{intro}\n\n| {} |\n|{}\n{body}", head.join(" | "), "---|".repeat(head.len()))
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
         It is a median of paired rounds, so it can differ from the quotient of the rates. A target is the ratio that kseg aims for. \
         The [method](benchmark-method.md#other-logs) explains the settings and the empty cells.",
        &[&["Workload"], &logs[..], &["Ratio", "Target"]].concat(),
        peers,
    ) + &table(
        "The store compared with the fastest of its references, in thousands of records per second:",
        &["Workload", "Store", "Reference", "Ratio", "Target"],
        own,
    )
}
