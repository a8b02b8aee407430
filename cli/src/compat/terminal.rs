//! Escaping for terminals. Output to a pipe or file stays identical to Kafka's.

use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

use crate::stderr::write_unescaped;
use crate::ui;

/// Whether standard output is a terminal.
pub(super) static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// A writer that escapes control characters other than newlines. Each write must consist of whole characters.
pub(super) struct Escaped<W>(pub(super) W);

impl<W: Write> Write for Escaped<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(escape_lines(bytes).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Writes to standard error, with escapes if that is a terminal.
pub(super) fn message(text: String) {
    write_unescaped(&if io::stderr().is_terminal() { escape_lines(text.as_bytes()) } else { text });
}

fn escape_lines(bytes: &[u8]) -> String {
    let lines: Vec<_> = bytes.split(|byte| *byte == b'\n').map(ui::escape).collect();
    lines.join("\n")
}
