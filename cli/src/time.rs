//! Parses and formats the times of all commands.

mod pasted;

use std::time::Duration;

use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use kseg_format::Timestamp;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const EXPECTED: &str = "expected milliseconds since 1970, or a time such as 2024-10-05T02:00:00Z";
/// A smaller number without a unit is more likely a year, a count of days or a counter than a time in milliseconds.
pub(crate) const PLAUSIBLE_MS: i64 = 100_000_000_000;

/// A time from the command line.
#[derive(Clone, Debug)]
pub(crate) struct TimeArg {
    pub(crate) time: Timestamp,
    /// A description of the likely mistake, if the argument is a number in another unit.
    pub(crate) doubt: Option<String>,
    /// Whether the argument is a number, with or without `ms` or `@`.
    is_number: bool,
    /// Whether the argument is a number without a unit.
    pub(crate) lacks_unit: bool,
    /// Whether the argument states no zone, and was read as UTC.
    lacks_zone: bool,
}

impl TimeArg {
    /// Returns why a command that deletes should not trust the time: a number that is in another unit or over a day ahead.
    pub(crate) fn doubt_for_deletion(&self, now_ms: i64) -> Option<String> {
        let is_distant = self.is_number && self.time.get().saturating_sub(now_ms) > 86_400_000;
        let distant = || format!("{} is more than a day in the future", format(self.time.get()));
        self.doubt.clone().or_else(|| is_distant.then(distant))
    }

    /// Returns a warning if the time is after `now_ms`, as a local time east of UTC is without its zone.
    pub(crate) fn future_warning(&self, now_ms: i64) -> Option<String> {
        let advice = match self.lacks_zone {
            true => {
                "it has no time zone and was read as UTC; for a local time, add its offset, such as +02:00"
            }
            false => "check its time zone",
        };
        let (time, now) = (format(self.time.get()), format(now_ms));
        (self.time.get() > now_ms)
            .then(|| format!("{time} is in the future (it is now {now} in UTC); {advice}"))
    }
}

/// Parses Unix milliseconds with an optional `ms`, `@` and Unix seconds, a [`pasted`] time, or ISO 8601 such as `2024-10-05T02:00:00.123Z`,
/// `2024-10-05 02:00+02:00` or `2024-10-05`.
///
/// The default zone of ISO 8601 is UTC. Fractions are truncated to milliseconds. Returns `None` for invalid input.
pub(crate) fn parse(text: &str) -> Option<i64> {
    parse_any(text.trim()).ok()
}

fn parse_any(text: &str) -> Result<i64, String> {
    let number = text.strip_suffix("ms").unwrap_or(text).parse().ok();
    let exact = number.or_else(|| parse_iso(text)).or_else(|| parse_seconds(text));
    exact.map_or_else(|| pasted::parse(text), Ok)
}

fn parse_iso(text: &str) -> Option<i64> {
    let pieces = Pieces::parse(text).ok()?;
    // An hour alone is more likely a truncated time.
    let after_hour = text.split_once(['T', 't', ' ']).map(|(_, clock)| clock.as_bytes().get(2).copied());
    if after_hour.is_some_and(|next| !matches!(next, Some(b':' | b'0'..=b'9'))) {
        return None;
    }
    let offset = match pieces.to_numeric_offset() {
        Some(offset) => offset.seconds(),
        // RFC 9557 requires an offset before a zone's name.
        None if pieces.time_zone_annotation().is_some() => return None,
        None => 0,
    };
    Some(millis(pieces.date().to_datetime(pieces.time().unwrap_or_default())) - i64::from(offset) * 1000)
}

fn parse_seconds(text: &str) -> Option<i64> {
    let seconds =
        text.strip_prefix('@').filter(|rest| rest.chars().all(|c| c.is_ascii_digit() || c == '.'))?;
    let duration: SignedDuration = format!("PT{seconds}S").parse().ok()?;
    EPOCH.checked_add(duration).ok().map(millis)
}

fn millis(utc: DateTime) -> i64 {
    utc.duration_since(EPOCH).as_nanos().div_euclid(1_000_000) as i64
}

/// Returns the unit that `number` is likely in, and its value in that unit as milliseconds, unless that is milliseconds.
pub(crate) fn likely_unit(number: i64) -> Option<(&'static str, i64)> {
    // From 1973 to 5138, a time has 9 to 11 digits in seconds, and 12 to 14 in milliseconds.
    match number.checked_ilog10()? + 1 {
        8 | 12 | 14 | 17 if compact_date(number).is_some() => Some(("a compact date", compact_date(number)?)),
        9..=11 => Some(("seconds", number * 1000)),
        15..=17 => Some(("microseconds", number / 1000)),
        18.. => Some(("nanoseconds", number / 1_000_000)),
        _ => None,
    }
}

/// Works like [`likely_unit`] for a number that is a year of this century.
fn likely_year(number: i64) -> Option<(&'static str, i64)> {
    if !(2001..2100).contains(&number) {
        return None;
    }
    Some(("a year", parse(&format!("{number}-01-01"))?))
}

/// Reads digits such as `20240101120000` as a date and time from 1970 to 2099.
fn compact_date(number: i64) -> Option<i64> {
    let digits = format!("{number:0<17}");
    let ms = parse(&format!("{}T{}.{}", &digits[..8], &digits[8..14], &digits[14..]))?;
    ("1970".."2100").contains(&&digits[..4]).then_some(ms)
}

/// Parses an argument of a command that judges a doubtful time itself.
pub(crate) fn parse_checked(text: &str) -> Result<TimeArg, String> {
    let text = text.trim();
    let ms = parse_any(text)?;
    let other_unit = text.parse().ok().and_then(|number| likely_unit(number).or_else(|| likely_year(number)));
    let doubt = other_unit.map(|(unit, likely)| {
        let (read, likely) = (format(ms), format(likely));
        format!("{text} is read as milliseconds ({read}), but looks like {unit}; if so, write {likely}")
    });
    let is_number = text.trim_start_matches('@').trim_end_matches("ms").parse::<f64>().is_ok();
    let lacks_unit = text.parse::<i64>().is_ok();
    let lacks_zone = !is_number && Pieces::parse(text).is_ok_and(|pieces| pieces.offset().is_none());
    Ok(TimeArg { time: Timestamp::new(ms), doubt, is_number, lacks_unit, lacks_zone })
}

/// Parses an argument, and refuses a number that seems to be in another unit.
pub(crate) fn parse_arg(text: &str) -> Result<Timestamp, String> {
    let TimeArg { time, doubt, .. } = parse_checked(text)?;
    doubt.map_or(Ok(time), |doubt| Err(format!("{doubt}, or else {}ms", time.get())))
}

/// The units of an age, with their milliseconds.
const UNITS: [(&str, i64); 5] = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Returns the whole milliseconds of `duration`, or `i64::MAX` if it has more.
pub(crate) fn to_millis(duration: Duration) -> i64 {
    duration.as_millis().try_into().unwrap_or(i64::MAX)
}

/// Formats milliseconds in the largest unit that divides them.
pub(crate) fn format_age(age: i64) -> String {
    let (unit, ms) = UNITS.into_iter().rfind(|(_, ms)| age % ms == 0).unwrap_or(UNITS[0]);
    format!("{}{unit}", age / ms)
}

/// Formats a time as `2024-10-05T02:00:00.123Z`, or as a number with `ms` outside the years 0 to 9999.
pub(crate) fn format(ms: i64) -> String {
    match EPOCH.checked_add(SignedDuration::from_millis(ms)) {
        Ok(utc) if utc.year() >= 0 => format!("{utc:.3}Z"),
        _ => format!("{ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_round_trip() {
        for ms in [
            0,
            -1,
            1_728_093_600_123,
            951_782_400_000,
            951_868_799_999,
            4_107_542_400_000,
            -62_135_596_800_000,
            i64::MAX,
        ] {
            assert_eq!(parse(&format(ms)), Some(ms), "{}", format(ms));
        }
        assert_eq!(format(1_728_093_600_123), "2024-10-05T02:00:00.123Z");
        assert_eq!(format(i64::MAX), "9223372036854775807ms");
    }

    #[test]
    fn zones_spaces_and_short_forms_are_read() {
        assert_eq!(parse("2024-10-05 04:00+02:00"), parse("2024-10-05T02:00:00Z"));
        assert_eq!(parse("2024-10-05"), parse("2024-10-05T00:00:00.000Z"));
        assert_eq!(parse("2024-10-05T02:00:00.5"), Some(1_728_093_600_500));
        assert_eq!(parse("2024-10-05t04:00:00.0009+0200"), parse("2024-10-05T02:00:00z"));
        assert_eq!(parse("-5"), Some(-5));
    }

    #[test]
    fn numbers_in_other_units_are_recognized() {
        let noon = 1_704_110_400_000;
        for (number, unit) in [
            (noon / 1000, "seconds"),
            (noon * 1000, "microseconds"),
            (noon * 1_000_000, "nanoseconds"),
            (2024_0101_1200, "a compact date"),
            (20_240_101_120_000, "a compact date"),
            (20_240_101_120_000_000, "a compact date"),
        ] {
            assert_eq!(likely_unit(number), Some((unit, noon)), "{number}");
        }
        assert_eq!(likely_unit(2024_0101), Some(("a compact date", noon - 12 * 3_600_000)));
        assert_eq!([-1, 0, 5000, 20_241_301, noon].map(likely_unit), [None; 5]);
    }

    #[test]
    fn invalid_times_are_refused() {
        for text in [
            "",
            "yesterday",
            "2024-13-01",
            "2023-02-29",
            "2024-10-05T25:00Z",
            "2024-10-05T02",
            "2024-10-05T02:00[Europe/Paris]",
            "2024-10-05T02:00:00.Z",
            "2024-10-05X",
            "2024-1-05",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
