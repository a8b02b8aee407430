//! The fields of a record's line of text, which `dump` prints millions of times. The usual ones avoid `std::fmt`.

use std::io::Write as _;

use crate::time;

const DAY_MS: i64 = 86_400_000;

/// A writer of times as [`time::format`] prints them, which formats the date only when it changes.
#[derive(Debug, Default)]
pub(super) struct Times {
    /// The days since 1970, and their date up to the `T`.
    day: Option<(i64, [u8; 11])>,
}

impl Times {
    pub(super) fn put(&mut self, out: &mut Vec<u8>, ms: i64) {
        let day = ms.div_euclid(DAY_MS);
        let Some((_, date)) = self.day.filter(|(known, _)| *known == day) else {
            let text = time::format(ms);
            let date = text.as_bytes().first_chunk().filter(|date| date.ends_with(b"T"));
            self.day = date.map(|date| (day, *date));
            return out.extend_from_slice(text.as_bytes());
        };

        let clock = ms.rem_euclid(DAY_MS) as u32;
        let digits = |number: u32| [b'0' + (number / 10) as u8, b'0' + (number % 10) as u8];
        let mut text = *b"0000-00-00T00:00:00.000Z";
        text[..11].copy_from_slice(&date);
        text[11..13].copy_from_slice(&digits(clock / 3_600_000));
        text[14..16].copy_from_slice(&digits(clock / 60_000 % 60));
        text[17..19].copy_from_slice(&digits(clock / 1000 % 60));
        text[20..22].copy_from_slice(&digits(clock / 10 % 100));
        text[22] += (clock % 10) as u8;
        out.extend_from_slice(&text);
    }
}

/// Appends `label` and a number.
#[inline]
pub(super) fn put_number(out: &mut Vec<u8>, label: &str, number: impl itoa::Integer) {
    out.extend_from_slice(label.as_bytes());
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

/// Appends at most `limit` characters of quoted text, or bytes in hexadecimal. The number of omitted bytes follows.
pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>, limit: usize) {
    let Some(bytes) = bytes else { return out.extend_from_slice(b"null") };
    let mut shown = &bytes[..bytes.len().min(limit)];

    if all(bytes, |byte| matches!(byte, b' '..=b'~' | b'\t'..=b'\r')) {
        out.push(b'"');
        put_ascii(out, shown);
        out.push(b'"');
    } else if let Ok(text) = str::from_utf8(bytes)
        && text.chars().all(|c| !c.is_control() || c.is_whitespace())
    {
        let short = &text[..text.char_indices().nth(limit).map_or(text.len(), |(at, _)| at)];
        shown = short.as_bytes();
        out.push(b'"');
        put_escaped(out, short);
        out.push(b'"');
    } else {
        let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
        out.extend_from_slice(b"0x");
        out.extend(shown.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]));
    }

    if shown.len() < bytes.len() {
        put_number(out, "+", bytes.len() - shown.len());
        out.push(b'B');
    }
}

/// Appends the result of [`str::escape_debug`].
pub(super) fn put_escaped(out: &mut Vec<u8>, text: &str) {
    if text.is_ascii() {
        put_ascii(out, text.as_bytes());
    } else {
        write!(out, "{}", text.escape_debug()).expect("a vector accepts any write");
    }
}

fn put_ascii(out: &mut Vec<u8>, text: &[u8]) {
    let is_plain = |byte| (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != b'\'') & (byte != b'\\');
    if all(text, is_plain) {
        return out.extend_from_slice(text);
    }

    for &byte in text {
        match byte {
            b'"' | b'\'' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
            b' '..=b'~' => out.push(byte),
            _ => out.extend(char::from(byte).escape_debug().map(|c| c as u8)),
        }
    }
}

/// Works like [`Iterator::all`] in blocks, which the compiler turns into vector instructions.
#[inline]
fn all(bytes: &[u8], test: impl Fn(u8) -> bool) -> bool {
    let Some(last) = bytes.last_chunk::<16>() else { return bytes.iter().all(|&byte| test(byte)) };
    let passes = |block: &[u8; 16]| block.iter().fold(true, |passes, &byte| passes & test(byte));

    bytes.as_chunks().0.iter().all(passes) && passes(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// States the format with the standard library alone.
    fn expected(bytes: &[u8], limit: usize) -> String {
        let (text, len) = match str::from_utf8(bytes) {
            Ok(text) if text.chars().all(|c| !c.is_control() || c.is_whitespace()) => {
                let short = String::from_iter(text.chars().take(limit));
                (format!("\"{}\"", short.escape_debug()), short.len())
            }
            _ => {
                let digits = String::from_iter(bytes.iter().take(limit).map(|byte| format!("{byte:02x}")));
                (format!("0x{digits}"), digits.len() / 2)
            }
        };
        if len < bytes.len() { format!("{text}+{}B", bytes.len() - len) } else { text }
    }

    #[test]
    fn each_character_is_escaped_at_each_position() {
        let others =
            ["é", "\u{301}", "\u{85}", "\u{9b}", "\u{202e}", "漢\""].map(|text| text.as_bytes().to_vec());
        for piece in (0..=u8::MAX).map(|byte| vec![byte]).chain(others) {
            for (before, after) in [(0, 0), (0, 40), (15, 0), (16, 3), (19, 20), (20, 0), (39, 0)] {
                let bytes = [b"a".repeat(before), piece.clone(), b"z".repeat(after)].concat();
                for limit in [20, usize::MAX] {
                    let mut out = Vec::new();
                    put_bytes(&mut out, Some(&bytes), limit);
                    assert_eq!(String::from_utf8(out).unwrap(), expected(&bytes, limit));
                }
            }
        }
    }

    #[test]
    fn times_match_those_of_other_commands() {
        let mut times = Times::default();
        let mut random = fastrand::Rng::with_seed(1);
        for start in [0, 1_728_093_600_123, -62_167_219_200_000, 253_402_300_800_000, i64::MIN, i64::MAX] {
            let steps = (0..500).map(|_| random.i64(-DAY_MS..DAY_MS));
            for ms in [-2, -1, 0, 1].into_iter().chain(steps).map(|step| start.saturating_add(step)) {
                let mut out = Vec::new();
                times.put(&mut out, ms);
                assert_eq!(String::from_utf8(out).unwrap(), time::format(ms));
            }
        }
    }
}
