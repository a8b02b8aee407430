//! Emulates Java's handling of paths, numbers and strings.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::{fs, io};

use kseg_format::Header;

use super::abort::Abort;

/// Normalizes a path like `java.io.File`: collapses repeated slashes and drops a trailing one.
pub(super) fn file(path: &str) -> String {
    let mut shown = String::with_capacity(path.len());
    for c in path.chars() {
        if c != '/' || !shown.ends_with('/') {
            shown.push(c);
        }
    }
    if shown.len() > 1 && shown.ends_with('/') {
        shown.pop();
    }
    shown
}

/// Returns the text after the last slash.
pub(super) fn name(file: &str) -> &str {
    file.rsplit('/').next().unwrap_or(file)
}

/// Returns the file name up to its first dot.
pub(super) fn stem(file: &str) -> &str {
    name(file).split('.').next().unwrap_or_default()
}

/// Parses the base offset from a file name.
pub(super) fn base_offset(file: &str) -> Result<i64, Abort> {
    let stem = stem(file);
    stem.parse().map_err(|_| Abort::number_format(stem))
}

/// Resolves a path against the working directory.
pub(super) fn absolute(file: &str) -> String {
    if file.starts_with('/') {
        return file.to_owned();
    }
    let here = std::env::current_dir().unwrap_or_default();
    let here = here.to_string_lossy();
    if file.is_empty() { here.into_owned() } else { format!("{}/{file}", here.trim_end_matches('/')) }
}

/// Returns the absolute path of the file with the same stem and the given suffix.
pub(super) fn sibling(file: &str, suffix: &str) -> String {
    let absolute = absolute(file);
    let folder = absolute.rsplit_once('/').map_or("", |(folder, _)| folder);
    format!("{folder}/{}{suffix}", stem(file))
}

/// Decodes like `new String(bytes, UTF_8)`, with one U+FFFD for each sequence that Java rejects.
pub(super) fn utf8(bytes: &[u8]) -> Cow<'_, str> {
    Header { key: bytes, value: None }.key_lossy()
}

/// Quotes a JSON string like Jackson: control characters are escaped and non-ASCII text is not.
pub(super) fn json_string(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for c in text.chars() {
        match c {
            '"' => json.push_str("\\\""),
            '\\' => json.push_str("\\\\"),
            '\n' => json.push_str("\\n"),
            '\r' => json.push_str("\\r"),
            '\t' => json.push_str("\\t"),
            '\u{8}' => json.push_str("\\b"),
            '\u{c}' => json.push_str("\\f"),
            c if (c as u32) < 0x20 => {
                let _ = write!(json, "\\u{:04X}", c as u32);
            }
            c => json.push(c),
        }
    }
    json.push('"');
    json
}

/// Formats a double like Jackson: scientific notation outside 0.001 to 10^7, and quotes if it is not finite.
pub(super) fn json_double(value: f64) -> String {
    if !value.is_finite() {
        return format!("\"{value}\"").replace("inf", "Infinity");
    }
    if value == 0.0 || (1e-3..1e7).contains(&value.abs()) {
        return format!("{value:?}");
    }
    let text = format!("{value:E}");
    if text.contains('.') { text } else { text.replace('E', ".0E") }
}

/// Reads a regular file that fits in a Java array.
pub(super) fn read_all_bytes(file: &str) -> io::Result<Vec<u8>> {
    let metadata = fs::metadata(file)?;
    if !metadata.is_file() || i32::try_from(metadata.len()).is_err() {
        return Err(io::Error::other("not a regular file smaller than 2 GiB"));
    }
    fs::read(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slashes_are_merged_and_the_last_one_is_dropped() {
        assert_eq!(file(".//a///b//"), "./a/b");
        assert_eq!(file("/"), "/");
        assert_eq!(file("//"), "/");
        assert_eq!(file(""), "");
    }

    #[test]
    fn a_lone_surrogate_becomes_one_replacement_character() {
        assert_eq!(utf8(b"a\xed\xa0\x80b\xed\xa0c\xedd"), "a\u{fffd}b\u{fffd}c\u{fffd}d");
        assert_eq!(utf8(b"\xed\xa0"), "\u{fffd}");
        assert_eq!(utf8(b"\xed\x9f\xbf"), "\u{d7ff}");
        assert_eq!(utf8(b"\xf0\x9d\x84"), "\u{fffd}");
    }
}
