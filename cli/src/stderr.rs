//! Writes messages to standard error, with control characters escaped. Unlike std's macros, it does not panic on a closed pipe.

use std::io::Write as _;

use clap::error::{ContextKind, ContextValue};

use crate::ui;

/// Prints one line to standard error like [`eprintln!`]. Escapes control characters and ignores write errors.
macro_rules! errln {
    ($($message:tt)*) => { $crate::stderr::write_line(&format!($($message)*)) };
}
pub(crate) use errln;

/// Implements [`errln!`].
pub(crate) fn write_line(message: &str) {
    write_unescaped(&(ui::escape(message) + "\n"));
}

/// Writes text that is already escaped, or that must equal the output of Kafka's tools.
pub(crate) fn write_unescaped(text: &str) {
    // There is nowhere to report a failure, so the command continues.
    let _ = std::io::stderr().lock().write_all(text.as_bytes());
}

/// Prints a usage error, the help or the version, and exits.
pub(crate) fn exit_with(mut error: clap::Error) -> ! {
    if !error.use_stderr() {
        error.exit();
    }

    // Rendering would drop the escape sequences in a quoted argument, and keep its newlines.
    let context: Vec<_> = error.context().map(|(kind, value)| (kind, value.clone())).collect();
    for (kind, value) in context {
        if let ContextValue::String(text) = value
            && text.contains(ui::is_unprintable)
        {
            error.insert(kind, ContextValue::String(ui::escape(text)));
            // The tips repeat the argument, mixed with clap's own escape sequences.
            error.insert(ContextKind::Suggested, ContextValue::None);
        }
    }

    for line in error.render().to_string().lines() {
        write_line(line);
    }
    std::process::exit(error.exit_code())
}
