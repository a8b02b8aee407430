//! The encoding of a numbered table of positions in a file.

use kseg_io_backends::internal::FileLimit;
use std::fmt::Write;

use kseg_log::internal::own_files::murmur2;

use crate::write::save::Table;

/// The size limit for reading a file.
pub(super) const FILE_LIMIT: FileLimit = FileLimit::new(256 << 20, 16);

pub(super) fn print(sequence: u64, table: &Table) -> String {
    let mut body = format!("{sequence}\n");
    for (key, offset) in table {
        // Writing to a string cannot fail.
        let _ = writeln!(body, "{offset} {} {key}", key.len());
    }
    format!("{:08x} {}\n{body}", murmur2(body.as_bytes()), body.len())
}

/// Returns the number, the table and the bytes after it, or `None` if the table is incomplete or damaged.
pub(super) fn parse(bytes: &[u8]) -> Option<(u64, Table, &[u8])> {
    let (header, rest) = bytes.split_at(bytes.iter().position(|&byte| byte == b'\n')?);
    let (checksum, len) = str::from_utf8(header).ok()?.split_once(' ')?;
    let (body, after) = rest.get(1..)?.split_at_checked(len.parse().ok()?)?;
    if checksum != format!("{:08x}", murmur2(body)) {
        return None;
    }
    let (sequence, mut entries) = str::from_utf8(body).ok()?.split_once('\n')?;
    let mut table = Table::new();
    while !entries.is_empty() {
        let (offset, rest) = entries.split_once(' ')?;
        let (len, rest) = rest.split_once(' ')?;
        let (key, rest) = rest.split_at_checked(len.parse().ok()?)?;
        table.insert(key.to_owned(), offset.parse().ok()?);
        entries = rest.strip_prefix('\n')?;
    }
    Some((sequence.parse().ok()?, table, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_table_is_read() {
        let table = Table::from([("t:id:0:a b\né\0".to_owned(), 7), ("u:id:1:c".to_owned(), u64::MAX)]);
        let bytes = print(3, &table).into_bytes();
        assert_eq!(parse(&[&bytes[..], &[0; 9]].concat()), Some((3, table, &[0; 9][..])));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!((parse(&bytes[..at]), parse(&damaged)), (None, None), "byte {at}");
        }
    }
}
