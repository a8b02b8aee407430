//! Writes messages to standard error. Unlike std's macros, these helpers do not panic on a closed pipe.

use std::fmt;
use std::io::Write as _;

/// Prints a line to standard error like [`eprintln!`], ignoring write errors.
macro_rules! tell {
    ($($words:tt)*) => { $crate::stderr::say(format_args!("{}\n", format_args!($($words)*))) };
}
pub(crate) use tell;

/// Writes a whole message to standard error.
pub(crate) fn say(words: impl fmt::Display) {
    let words = words.to_string();
    match std::io::stderr().lock().write_all(words.as_bytes()) {
        // There is nowhere to report the failure, so the command continues.
        Ok(()) | Err(_) => {}
    }
}
