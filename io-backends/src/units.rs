//! The parsers of sizes and durations that backend options, `kseg` and `kseg-bench` share.

use std::error::Error;
use std::fmt;
#[cfg(feature = "durations")]
use std::time::Duration;

const SIZES: &str = "write a size such as 4096, 4KiB, 500MB or 1.5GiB";
#[cfg(feature = "durations")]
const DURATIONS: &str = "write a duration such as 500ms, 10s, 90m, 12h or 7d";

/// The reason why a size or a duration is refused, with valid examples.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct UnitError {
    cause: &'static str,
    examples: &'static str,
}

/// Prints the message, because `main` shows a returned error in this form.
impl fmt::Debug for UnitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for UnitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.examples)
    }
}

impl Error for UnitError {}

/// Parses a number of bytes. `kB`, `MB` and `GB` are powers of 1,000. `KiB`, `MiB`, `GiB`, `k`, `m` and `g` are powers of 1,024.
///
/// # Errors
/// Fails if the text is not a size, does not fit in `T`, or has two likely meanings, as `5.000` and `80Mb` do.
pub fn parse_size<T: TryFrom<u64>>(text: &str) -> Result<T, UnitError> {
    let refuse = |cause| Err(UnitError { cause, examples: SIZES });
    let text = text.trim();
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = &text[number.len()..];

    if has_ambiguous_separator(number) {
        return refuse(AMBIGUOUS_SEPARATOR);
    }
    if number.contains(['.', '-']) && matches!(unit, "" | "b" | "B") {
        return refuse("a number of bytes must be whole and not negative");
    }
    if unit.starts_with(char::is_uppercase) && unit.ends_with('b') {
        return refuse("a unit that ends in a small b can mean bits or bytes");
    }

    let config = parse_size::Config::new();
    let config = if unit.ends_with(['b', 'B']) { config.with_decimal() } else { config.with_binary() };
    match config.parse_size(text).map(T::try_from) {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(_)) | Err(parse_size::Error::PosOverflow) => refuse("the size is too large"),
        Err(_) => refuse("not a size"),
    }
}

/// Parses a duration such as `500ms`, `1.5h` or `1h 30m`. Only `0` needs no unit.
///
/// # Errors
/// Fails if the text is not a duration, or has two likely meanings, as `6M` and `1.500s` do.
#[cfg(feature = "durations")]
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let refuse = |cause| Err(UnitError { cause, examples: DURATIONS });
    let text = text.trim();

    if text.split(char::is_alphabetic).any(has_ambiguous_separator) {
        return refuse(AMBIGUOUS_SEPARATOR);
    }
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return refuse("M can mean minutes or months");
    }

    match humantime::parse_duration(&text.to_ascii_lowercase()) {
        // Kafka stores times as 64-bit milliseconds, and a deadline within that range does not overflow.
        Ok(duration) if i64::try_from(duration.as_millis()).is_ok() => Ok(duration),
        Err(humantime::DurationError::UnknownUnit { .. }) => refuse("the unit is missing or unknown"),
        Ok(_) | Err(humantime::DurationError::NumberOverflow) => {
            refuse("the duration is too long or too precise")
        }
        Err(_) => refuse("not a duration"),
    }
}

/// Works like [`parse_duration`] for an option whose number has a default `unit`, such as `"s"`.
///
/// # Errors
/// Those of [`parse_duration`].
#[cfg(feature = "durations")]
pub fn parse_duration_in(text: &str, unit: &str) -> Result<Duration, UnitError> {
    let has_unit = text.contains(char::is_alphabetic);
    parse_duration(&[text.trim(), if has_unit { "" } else { unit }].concat())
}

const AMBIGUOUS_SEPARATOR: &str = "the comma, point or space can separate thousands or start a fraction";

/// Returns whether `number` has a comma, an inner space, or a point that some countries write between thousands, as in `1.500`.
pub fn has_ambiguous_separator(number: &str) -> bool {
    let is_thousands = |(whole, fraction): (&str, &str)| {
        (1..=3).contains(&whole.len()) && !whole.starts_with('0') && fraction.len() == 3
    };
    let number = number.trim();
    number.contains(|c: char| c == ',' || c.is_whitespace())
        || number.split_once('.').is_some_and(is_thousands)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn each_spelling_of_a_size_has_one_value() {
        for (texts, bytes) in [
            (&["4096", "4096B", "4k", "4K", "4KiB", "4kib", " 4 Ki "][..], 4096_u64),
            (&["4kB", "4KB", "4 kb", "4e3", "4_000"], 4000),
            (&["1.5g", "1.50 GiB", "1536m"], 3 << 29),
            (&["0.125MB"], 125_000),
        ] {
            for text in texts {
                assert_eq!(parse_size(text), Ok(bytes), "{text}");
            }
        }
    }

    #[test]
    fn a_doubtful_size_is_refused_with_the_cause() {
        for (texts, cause) in [
            (&["5.000", "5,000", "1,5k", "1.500 MB", "1 5GB"][..], "thousands"),
            (&["1.5", "5.0", "0.5B", "1.000.000", "1e-3", "-1"], "must be whole"),
            (&["80Mb", "1Gib"], "bits"),
            (&["", "k", "4x", "-1k", "10%", "inf"], "not a size"),
            (&["4g", "99999999999999999999"], "too large"),
        ] {
            for text in texts {
                let error = parse_size::<u32>(text).unwrap_err().to_string();
                assert!(error.contains(cause) && error.ends_with(SIZES), "{text}: {error}");
            }
        }
    }

    #[test]
    #[cfg(feature = "durations")]
    fn each_spelling_of_a_duration_has_one_value() {
        for text in ["90s", "90 S", "1.5m", "1.5min", "90000ms", "0.025h", "1m 30s", " 90 seconds "] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(90)), "{text}");
            assert_eq!(parse_duration_in(text, "ms"), Ok(Duration::from_secs(90)), "{text}");
        }
        assert_eq!(parse_duration("7D"), Ok(Duration::from_secs(7 * 86_400)));
        assert_eq!(parse_duration("0"), Ok(Duration::ZERO));
        assert_eq!(parse_duration_in("0.001", "s"), Ok(Duration::from_millis(1)));
    }

    #[test]
    #[cfg(feature = "durations")]
    fn a_doubtful_duration_is_refused_with_the_cause() {
        for (texts, cause) in [
            (&["5.000ms", "1,5h", "1h 1.500s", "1 5d"][..], "thousands"),
            (&["6M", "1h 6 M"], "months"),
            (&["7", "7x", "1h30"], "unit is missing"),
            (&["", "s", "-1s", "inf"], "not a duration"),
            (&["99999999999999999999s", "18000000000000000000s"], "too long"),
        ] {
            for text in texts {
                let error = parse_duration(text).unwrap_err().to_string();
                assert!(error.contains(cause) && error.ends_with(DURATIONS), "{text}: {error}");
            }
        }
    }
}
