//! The Markdown tables of `--markdown`. A ratio above 1 means that kseg-format, or its checksum crate, is faster.

use kseg_bench::{Measured, Outcome, Slice, Summary, Unit};

/// The name, the unit and the outcome of a benchmark.
pub(crate) type Finished = (String, Unit, Outcome);

/// Returns the tables for uncompressed batches, compressed batches and checksums.
pub(crate) fn tables(finished: &[Finished]) -> String {
    let mut plain = "| Operation | kseg | Bare loop | krabka-protocol | kafka-protocol | rskafka |\n|---|--:|---|---|---|---|\n".to_owned();
    let mut compressed =
        "| Operation | 100x100b | 100x1k | 1000x100b | 1000x1k |\n|---|---|---|---|---|".to_owned();
    let mut checksums = "| Checksum | crc-fast | Against crc32c |\n|---|--:|---|\n".to_owned();
    let mut operation = "";
    for (name, unit, outcome) in finished {
        let [bare, own, others @ ..] = &outcome.entrants[..] else { continue };
        let (divisor, suffix) = if *unit == Unit::Bytes { (1e9, "GB/s") } else { (1e6, "M/s") };
        let rate = format!("{:.1} {suffix}", median_rate(own) / divisor);
        let (prefix, _) = name.rsplit_once('-').unwrap_or(("none", name));
        if prefix == "crc" {
            checksums += &format!("| {name} | {rate} | {} |\n", ratio(own, Some(bare)));
        } else if prefix.ends_with("none") {
            let references = [Some(bare), others.first(), others.get(1), others.get(2)];
            plain +=
                &format!("| {name} | {rate} | {} |\n", references.map(|other| ratio(own, other)).join(" | "));
        } else {
            if std::mem::replace(&mut operation, prefix) != prefix {
                compressed += &format!("\n| {prefix} |");
            }
            let fastest = others.iter().max_by(|a, b| median_rate(a).total_cmp(&median_rate(b)));
            compressed += &format!(" {} |", ratio(own, fastest));
        }
    }
    format!("{plain}\n{compressed}\n\n{checksums}")
}

fn rates(measured: &Measured) -> impl Iterator<Item = f64> {
    measured.slices.iter().map(Slice::rate)
}

fn median_rate(measured: &Measured) -> f64 {
    measured.rate.map_or(0.0, |rate| rate.median)
}

fn ratio(own: &Measured, other: Option<&Measured>) -> String {
    let ratio = other.and_then(|other| Summary::of_ratios(rates(own), rates(other)));
    ratio.map_or("-".into(), |ratio| ratio.to_string())
}
