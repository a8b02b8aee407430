//! Parses the counts, sizes, rates and durations in flags. A refusal names the unit or gives an example.

use std::time::Duration;

use kseg_io_backends::internal::units::{UnitError, has_ambiguous_separator, parse_duration_in, parse_size};

use crate::bench::check_rate;
use crate::program::stream_rate::{MIB, RANGE};
use crate::workload::parse_count;

const RATE_EXAMPLES: &str =
    "use 1 to 1000000 batches per second, such as 500 or 2k, or bytes per second, such as 10MB/s";

/// An amount per second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Rate {
    Batches(f64),
    Bytes(u64),
}

pub(crate) fn count(text: &str) -> Result<usize, &'static str> {
    parse_count(text).ok_or("use a whole number, such as 100, 1000 or 1k")
}

/// Parses a rate. Bytes need a unit with a `B`.
pub(crate) fn rate(text: &str) -> Result<Rate, &'static str> {
    let text = text.trim().trim_end_matches("/s");
    if text.ends_with('B') {
        return parse_size(text).map(Rate::Bytes).or(Err(RATE_EXAMPLES));
    }

    if has_ambiguous_separator(text) {
        return Err(RATE_EXAMPLES);
    }

    let batches = text.parse().ok().or(parse_count(text).map(|count| count as f64));
    batches.filter(|&count| check_rate(count).is_ok()).map(Rate::Batches).ok_or(RATE_EXAMPLES)
}

/// The value of one `--rates`.
#[derive(Clone, Debug)]
pub(crate) struct RateList(pub(crate) Vec<Rate>);

/// Parses comma-separated rates. Refuses a list that could also have separators of thousands, or one unit for all.
pub(crate) fn rate_list(text: &str) -> Result<RateList, String> {
    let items = Vec::from_iter(text.split(',').map(str::trim));
    let rates = items.iter().map(|item| whole_rate(item)).collect::<Result<Vec<_>, _>>()?;

    let is_bare = |item: &str| item.bytes().all(|byte| byte.is_ascii_digit());
    let digits = |item: &str| item.bytes().take_while(u8::is_ascii_digit).count();
    let number =
        |item: &str| item.trim_end_matches(|letter: char| !letter.is_ascii_digit()).parse::<f64>().ok();
    let is_series = items.len() > 2 && items.is_sorted_by_key(|item| (!is_bare(item), number(item)));

    for (before, after) in items.iter().zip(&items[1..]).filter(|(before, _)| is_bare(before)) {
        let is_grouped = before.len() == 1 || (before.len() == 2 && !is_series) || after.starts_with('0');
        if digits(after) == 3 && is_grouped {
            return Err(format!(
                "{before},{after} could be one rate or two; write {before}{after}, or {before}/s,{after}"
            ));
        }
    }

    let last = items[items.len() - 1];
    let counts_bytes = matches!(rates.last(), Some(Rate::Bytes(_)));
    let counts_thousands = last.trim_end_matches("/s").ends_with(['k', 'K']);
    let could_share_unit = |item: &str| counts_bytes || (counts_thousands && number(item) < number(last));
    if let Some(item) = items.iter().find(|item| is_bare(item) && could_share_unit(item)) {
        return Err(format!(
            "the unit of {last} does not apply to {item}; give each rate its unit, or write {item}/s for appends per second"
        ));
    }
    Ok(RateList(rates))
}

fn whole_rate(text: &str) -> Result<Rate, &'static str> {
    match rate(text)? {
        Rate::Batches(count) if count.fract() != 0.0 => {
            Err("use whole batches per second, such as 500 or 2k")
        }
        rate => Ok(rate),
    }
}

pub(crate) fn percent(text: &str) -> Result<usize, &'static str> {
    text.trim().trim_end_matches(['%', ' ']).parse().map_err(|_| "use a whole percentage such as 80 or 80%")
}

/// Parses bytes per second into MiB per second, which is also the unit of a number alone.
pub(crate) fn mib_per_second(text: &str) -> Result<f64, String> {
    let text = text.trim().trim_end_matches("/s");
    let unit = if text.ends_with(char::is_alphabetic) { "" } else { "MiB" };
    let bytes: u64 = parse_size(&[text, unit].concat()).map_err(|error| error.to_string())?;

    let rate = bytes as f64 / MIB;
    if !RANGE.contains(&rate) {
        return Err("use 1 to 100000 MiB per second, such as 50, 50MB/s or 1GiB/s".to_owned());
    }
    Ok(rate)
}

/// Parses a duration in which a number alone is seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration, UnitError> {
    parse_duration_in(text, "s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_rate_has_the_units_of_every_size() {
        for text in ["50", "50m", "50 MiB/s"] {
            assert_eq!(mib_per_second(text), Ok(50.0), "{text}");
        }
        assert_eq!(mib_per_second("50MB/s"), Ok(50e6 / MIB));
        for text in ["", "0", "1.000", "80Mb/s", "NaN"] {
            assert!(mib_per_second(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_list_of_rates_has_only_one_reading() {
        for text in
            ["500,1000,2000", "50,100,200", "100,500", "500,1k,2k", "1/s,500", "10MB/s,20MB/s", "10/s,1MB/s"]
        {
            assert_eq!(rate_list(text).unwrap().0.len(), text.split(',').count(), "{text}");
        }
        for text in ["1,500", "12,500", "1,500,2,500", "500,12,500", "100,050", "1,500kB/s"] {
            assert!(rate_list(text).unwrap_err().contains("could be one rate or two"), "{text}");
        }
        for text in ["10,20,50MB/s", "1,2,5k", "1,1.5k", "900,2MB/s"] {
            assert!(rate_list(text).unwrap_err().contains("give each rate its unit"), "{text}");
        }
    }

    #[test]
    fn rates_count_batches_unless_they_have_a_unit_of_bytes() {
        for text in ["1500", "1.5k", "1.5K/s", " 1500/s"] {
            assert_eq!(whole_rate(text), Ok(Rate::Batches(1500.0)), "{text}");
        }
        assert_eq!(
            ["10MB/s", " 10 MiB"].map(rate),
            [10_000_000, 10 << 20].map(|bytes| Ok(Rate::Bytes(bytes)))
        );
        for text in ["", "0", "-5", "1,000", "1.000", "50m", "80Mb/s", "1001k", "NaN", "1.5"] {
            assert!(whole_rate(text).unwrap_err().contains("batches per second"), "{text}");
        }
    }
}
