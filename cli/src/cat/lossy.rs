//! Finds the parts of a record that a line of text cannot represent.

use std::fmt;

use kseg_format::Record;

use super::CatArgs;

/// A part of a record that a reader of the text output would misread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lossy {
    Tombstone,
    NullKey,
    Newline,
    TabInKey,
    Header,
}

impl Lossy {
    /// Returns the lossy parts among the fields that `args` prints. A terminal shows newlines and tabs as escapes.
    pub(super) fn find(
        record: &Record<'_>,
        args: &CatArgs,
        is_terminal: bool,
    ) -> impl Iterator<Item = Lossy> {
        let has = |bytes: &[u8], byte: u8| bytes.contains(&byte) && !(is_terminal && byte.is_ascii_control());
        let has_any = |bytes: &[u8], separators: &[u8]| separators.iter().any(|byte| has(bytes, *byte));

        let key = if args.key { record.key() } else { Some(&[][..]) };
        let has_lossy_header = args.headers
            && record.headers().any(|header| {
                has_any(header.key, b"=,\t\n") || header.value.is_none_or(|value| has_any(value, b",\t\n"))
            });

        let found = [
            record.value().is_none().then_some(Lossy::Tombstone),
            key.is_none().then_some(Lossy::NullKey),
            [key, record.value()]
                .into_iter()
                .flatten()
                .any(|field| has(field, b'\n'))
                .then_some(Lossy::Newline),
            key.is_some_and(|key| has(key, b'\t')).then_some(Lossy::TabInKey),
            has_lossy_header.then_some(Lossy::Header),
        ];
        found.into_iter().flatten()
    }
}

impl fmt::Display for Lossy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Lossy::Tombstone => "a tombstone is printed as an empty value",
            Lossy::NullKey => "a null key is printed as an empty key",
            Lossy::Newline => "a newline splits the record into several lines",
            Lossy::TabInKey => "a tab splits the key into several fields",
            Lossy::Header => "a header is null or contains a separator",
        })
    }
}
