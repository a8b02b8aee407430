//! The escaping of terminal output that `kseg` and `kseg-bench` share.

use std::fmt::Write as _;

/// Returns whether a terminal may act on `c` instead of showing it.
pub fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters, text direction overrides and invalid UTF-8. Escaping twice changes nothing.
pub fn escape(bytes: impl AsRef<[u8]>) -> String {
    let mut out = String::with_capacity(bytes.as_ref().len());
    for chunk in bytes.as_ref().utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_ascii_control() {
                let _ = write!(out, "{}", (c as u8).escape_ascii());
            } else if is_unprintable(c) {
                out.extend(c.escape_unicode());
            } else {
                out.push(c);
            }
        }
        let _ = write!(out, "{}", chunk.invalid().escape_ascii());
    }
    out
}
