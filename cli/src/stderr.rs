//! Writes messages to standard error. Unlike std's macros, these helpers do not panic on a closed pipe.

use std::fmt;
use std::io::Write as _;

/// Prints a line to standard error like [`eprintln!`], ignoring write errors.
macro_rules! errln {
    ($($message:tt)*) => { $crate::stderr::write_stderr(format_args!("{}\n", format_args!($($message)*))) };
}
pub(crate) use errln;

/// Writes a whole message to standard error.
pub(crate) fn write_stderr(message: impl fmt::Display) {
    let message = message.to_string();
    match std::io::stderr().lock().write_all(message.as_bytes()) {
        // There is nowhere to report the failure, so the command continues.
        Ok(()) | Err(_) => {}
    }
}
