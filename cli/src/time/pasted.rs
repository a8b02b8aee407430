//! Parses times as other programs print them, such as `date`, `git log`, `systemctl status` and mail headers.
//!
//! The words can have any order. One must be a clock time and one a zone, and the rest must form a date.
//!
//! The zone is an offset, a name such as `Europe/Paris`, or a common abbreviation with one meaning. `CST`, `CDT`, `PST`, `IST` and `BST`
//! have several, so they are refused. So is a weekday that does not match the date.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{Offset, TimeZone};

use super::{EXPECTED, millis};

/// The forms of a date without its weekday. One such as `01/02/2024` is ambiguous.
const DATES: [&str; 8] =
    ["%Y-%m-%d", "%Y/%m/%d", "%b %d %Y", "%B %d %Y", "%d %b %Y", "%d %B %Y", "%d/%b/%Y", "%d-%b-%Y"];
const CLOCKS: [&str; 2] = ["%H:%M:%S%.f", "%H:%M"];
const CLOCKS_12: [&str; 2] = ["%I:%M:%S%.f %p", "%I:%M %p"];

/// The abbreviations that have one meaning, by their hours east of UTC.
const ZONES: [(i8, &[&str]); 17] = [
    (-10, &["HST"]),
    (-9, &["AKST"]),
    (-8, &["AKDT"]),
    (-7, &["PDT", "MST"]),
    (-6, &["MDT"]),
    (-5, &["EST"]),
    (-4, &["EDT"]),
    (0, &["UTC", "GMT", "UT", "Z", "WET"]),
    (1, &["CET", "WEST", "WAT"]),
    (2, &["CEST", "EET", "SAST", "CAT"]),
    (3, &["EEST", "MSK", "EAT"]),
    (8, &["HKT", "SGT", "AWST"]),
    (9, &["JST", "KST"]),
    (10, &["AEST"]),
    (11, &["AEDT"]),
    (12, &["NZST"]),
    (13, &["NZDT"]),
];

const ADVICE: &str = "write an offset such as +02:00, or UTC";

/// The words of a time, by their role.
#[derive(Default)]
struct Words<'t> {
    date: Vec<&'t str>,
    clock: Option<&'t str>,
    meridiem: Option<&'t str>,
    offset: Option<Offset>,
    zone: Option<&'t str>,
}

/// Returns Unix milliseconds, or a message for the user.
pub(super) fn parse(text: &str) -> Result<i64, String> {
    // `systemctl status` adds the age after a semicolon.
    let text = text.split(';').next().unwrap_or(text);
    let words = Words::split(text).ok_or(EXPECTED)?;
    let local = words.datetime().ok_or(EXPECTED)?;

    let offset = match (words.offset, words.zone) {
        (Some(offset), _) => offset,
        (None, Some(name)) => zone_offset(name, local)?,
        (None, None) => return Err(format!("the time has no zone; {ADVICE}")),
    };
    Ok(millis(local) - i64::from(offset.seconds()) * 1000)
}

impl<'t> Words<'t> {
    fn split(text: &'t str) -> Option<Words<'t>> {
        let mut words = Words::default();
        let (text, comment) = text.split_once('(').unwrap_or((text, ""));
        for word in text.split_whitespace() {
            words.add(word.trim_matches([',', '[', ']']))?;
        }

        // A comment after an offset only names the zone.
        if words.offset.is_none() && !comment.is_empty() {
            words.add(comment.trim_end().strip_suffix(')')?)?;
        }
        Some(words)
    }

    /// Returns `None` if the word is invalid or its role is taken.
    fn add(&mut self, word: &'t str) -> Option<()> {
        let is_any = |names: &[&str]| names.iter().any(|name| word.eq_ignore_ascii_case(name));
        let signed = word.strip_prefix("GMT").or(word.strip_prefix("UTC")).unwrap_or(word);
        let is_date_name =
            || ["%a", "%A", "%b", "%B"].iter().any(|form| jiff::fmt::strtime::parse(form, word).is_ok());

        if is_any(&["", "at"]) {
            Some(())
        } else if is_any(&["AM", "PM"]) {
            set_once(&mut self.meridiem, word)
        } else if signed.starts_with(['+', '-']) {
            set_once(&mut self.offset, numeric_offset(signed)?)
        } else if word.starts_with(char::is_alphabetic) && !is_date_name() {
            set_once(&mut self.zone, word)
        } else if word.contains(':') {
            self.add_clock(word)
        } else {
            self.date.push(word);
            Some(())
        }
    }

    /// Adds a clock time, which may be joined to a date before it and to a zone after it.
    fn add_clock(&mut self, mut word: &'t str) -> Option<()> {
        if let Some((date, rest)) = word.split_once([':', 'T']).filter(|(date, _)| date.len() > 2) {
            self.date.push(date);
            word = rest;
        }

        let len = word.find(|c| !matches!(c, '0'..='9' | ':' | '.' | ',')).unwrap_or(word.len());
        let (clock, rest) = word.split_at(len);
        set_once(&mut self.clock, clock)?;
        self.add(rest)
    }

    fn datetime(&self) -> Option<DateTime> {
        let text = self.date.join(" ");
        let forms = ["", "%a ", "%A "].into_iter().flat_map(|day| DATES.map(|date| format!("{day}{date}")));
        // A year of two digits could also be the day.
        let date =
            forms.filter_map(|form| Date::strptime(form, &text).ok()).find(|date| date.year() >= 1000)?;

        let clock = self.clock?.replace(',', ".");
        let (forms, clock) = match self.meridiem {
            Some(meridiem) => (CLOCKS_12, format!("{clock} {meridiem}")),
            None => (CLOCKS, clock),
        };
        let time = forms.into_iter().find_map(|form| Time::strptime(form, &clock).ok())?;
        Some(date.to_datetime(time))
    }
}

fn set_once<T>(slot: &mut Option<T>, value: T) -> Option<()> {
    slot.replace(value).is_none().then_some(())
}

/// Parses `+2`, `+02`, `+0200`, `+5:30` or `+05:30`. The text starts with a sign.
fn numeric_offset(text: &str) -> Option<Offset> {
    let (sign, digits) = text.split_at(1);
    let (hours, minutes) = digits.split_once(':').or(digits.split_at_checked(2)).unwrap_or((digits, ""));
    let minutes = if minutes.is_empty() { "00" } else { minutes };
    jiff::fmt::strtime::parse("%z", format!("{sign}{hours:0>2}{minutes}")).ok()?.offset()
}

/// Returns the offset of an abbreviation, or that of a zone in the system's database at the time `local`.
fn zone_offset(name: &str, local: DateTime) -> Result<Offset, String> {
    let known = ZONES.iter().find(|(_, names)| names.iter().any(|known| name.eq_ignore_ascii_case(known)));
    if let Some(&(hours, _)) = known {
        return Ok(Offset::constant(hours));
    }
    if !name.contains('/') {
        return Err(format!("the zone abbreviation {name:?} is ambiguous or unknown; {ADVICE}"));
    }

    let zone =
        TimeZone::get(name).map_err(|_| format!("this system does not know the zone {name:?}; {ADVICE}"))?;
    let zoned = zone.to_ambiguous_zoned(local).unambiguous();
    zoned
        .map(|zoned| zoned.offset())
        .map_err(|_| format!("{local} is skipped or repeated in {name}; {ADVICE}"))
}

#[cfg(test)]
mod tests {
    use crate::time::{parse, parse_checked};

    #[test]
    fn times_that_state_their_zone_are_read() {
        for text in [
            "2024-10-05 14:00:00 UTC",
            " 2024-10-05T14:00:00Z\n",
            "2024-10-05T14:00 utc",
            "2024-10-05 16:00:00 +0200",
            "2024-10-05 16:00:00.000000001 +0200 CEST",
            "2024-10-05 14:00:00,000 GMT",
            "2024/10/05 19:30 UTC+5:30",
            "Sat 2024-10-05 16:00:00 CEST; 2h 3min ago",
            "Sat Oct  5 14:00:00 UTC 2024",
            "Sat Oct  5 11:00:00 -03 2024",
            "Sat 05 Oct 2024 02:00:00 PM UTC",
            "Sat  5 Oct 10:00:00 EDT 2024",
            "Sat Oct 5 07:00:00 2024 -0700",
            "Sat, 05 Oct 2024 22:00:00 +0800 (CST)",
            "Sat Oct 05 2024 16:00:00 GMT+0200 (Central European Summer Time)",
            "Saturday, October 5, 2024 at 4:00\u{202f}PM GMT+2",
            "October 5, 2024, 16:00:00 (UTC+02:00)",
            "[05/Oct/2024:14:00:00 +0000]",
            "@1728136800",
            "@1728136800.0004",
        ] {
            assert_eq!(parse(text), Some(1_728_136_800_000), "{text}");
        }
        assert_eq!(parse("@1.25"), Some(1250));
    }

    #[test]
    fn doubtful_times_are_refused_with_the_cause() {
        for (text, cause) in [
            ("Sat Oct  5 14:00:00 CST 2024", "\"CST\" is ambiguous"),
            ("Sat, 05 Oct 2024 14:00:00 IST", "\"IST\" is ambiguous"),
            ("Sat Oct  5 14:00:00 2024", "has no zone"),
            ("2024-10-05 14:00 Mars/Olympus", "does not know the zone"),
            ("Mon Oct  5 14:00:00 UTC 2024", "expected"),
            ("05/10/2024 14:00 UTC", "expected"),
            ("05 Oct 24 14:00 UTC", "expected"),
            ("Oct 2024 14:00 UTC", "expected"),
            ("2024-10-05 14:00 +0200 +0300", "expected"),
            ("@1728136800000", "expected"),
        ] {
            let error = parse_checked(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn named_zones_follow_daylight_saving_time() {
        let is_known = jiff::tz::TimeZone::get("Europe/Paris").is_ok();
        assert_eq!(parse("2024-10-05 16:00 Europe/Paris"), is_known.then_some(1_728_136_800_000));
        assert_eq!(parse("2024-10-27 02:30 Europe/Paris"), None);
    }
}
