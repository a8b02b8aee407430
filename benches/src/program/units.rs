//! Number formatting.

pub(crate) use crate::contest::Unit;
use crate::stats::Summary;

impl Unit {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Unit::Bytes => "bytes/s",
            Unit::Appends => "appends/s",
            Unit::Records => "records/s",
            Unit::Lookups => "lookups/s",
            Unit::Arrivals => "p99 latency",
        }
    }

    /// Returns the divisor and suffix that suit `value`.
    fn scale(self, value: f64) -> (f64, &'static str) {
        let suffixes: &[&str] = match self {
            Unit::Bytes => &[" B/s", " kB/s", " MB/s", " GB/s"],
            Unit::Arrivals => &[" us", " ms", " s"],
            _ => &["/s", " k/s", " M/s", " G/s"],
        };
        let step =
            [999.5, 999.5e3, 999.5e6].iter().filter(|&&limit| value >= limit).count().min(suffixes.len() - 1);
        (1000_f64.powi(step as i32), suffixes[step])
    }

    pub(crate) fn format(self, value: f64) -> String {
        let (divisor, suffix) = self.scale(value);
        format!("{}{suffix}", digits(value / divisor))
    }

    pub(crate) fn median(self, summary: Option<Summary>) -> String {
        summary.map_or("-".into(), |summary| self.format(summary.median))
    }

    pub(crate) fn interval(self, summary: Option<Summary>) -> String {
        summary.map_or("-".into(), |s| self.format(s.median) + &bounds(s, self.scale(s.median).0))
    }
}

/// Formats a plain number with its interval.
pub(crate) fn interval(summary: Option<Summary>) -> String {
    summary.map_or("-".into(), |summary| {
        let Some(range) = summary.interval else { return digits(summary.median) };
        // A bound close to 1 decides a verdict, so it must not be rounded to 1. The median must stay between the bounds.
        let is_close = [range.low, range.high].iter().any(|&bound| bound != 1.0 && digits(bound) == "1.00");
        let text = |value: f64| if is_close { format!("{value:.3}") } else { digits(value) };
        format!("{} [{}, {}]", text(summary.median), text(range.low), text(range.high))
    })
}

/// Describes a ratio of speeds, such as `12 % worse` or `2.1x better`.
pub(crate) fn ratio_in_words(ratio: f64) -> String {
    let factor = |value: f64| if value < 9.95 { format!("{value:.1}x") } else { format!("{value:.0}x") };
    match ratio {
        ..0.5 => format!("{} worse", factor(ratio.recip())),
        0.5..0.995 => format!("{:.0} % worse", 100.0 * (1.0 - ratio)),
        0.995..1.005 => "equal".to_owned(),
        1.005..1.995 => format!("{:.0} % better", 100.0 * (ratio - 1.0)),
        _ => format!("{} better", factor(ratio)),
    }
}

/// Describes the interval of a ratio of speeds, or the ratio itself if it has none.
pub(crate) fn range_in_words(ratio: Summary) -> String {
    match ratio.interval {
        Some(range) => format!("{} to {}", ratio_in_words(range.low), ratio_in_words(range.high)),
        None => format!("about {}", ratio_in_words(ratio.median)),
    }
}

/// Formats one of several pairs of a percentile and its microseconds.
pub(crate) fn latency(percentiles: &[(f64, f64)], percentile: f64) -> Option<String> {
    let found = percentiles.iter().find(|(p, _)| *p == percentile);
    found.map(|&(_, us)| Unit::Arrivals.format(us))
}

fn bounds(summary: Summary, divisor: f64) -> String {
    summary
        .interval
        .map_or(String::new(), |i| format!(" [{}, {}]", digits(i.low / divisor), digits(i.high / divisor)))
}

pub(crate) fn digits(value: f64) -> String {
    let decimals = match value {
        0.0005..0.1 => 3,
        ..9.995 => 2,
        9.995..99.95 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}")
}
