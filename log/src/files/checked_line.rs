//! A line with the CRC-32C of its JSON, a space, and that JSON.

use bytes::Bytes;

/// Returns the JSON of each valid line.
pub(crate) fn checked_lines(file: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    file.split_inclusive(|&byte| byte == b'\n').filter_map(checked)
}

/// Returns the JSON of a complete line with the right checksum.
pub(crate) fn checked(line: &[u8]) -> Option<&[u8]> {
    let (prefix, json) = line.strip_suffix(b"\n")?.split_at_checked(9)?;
    (prefix == format!("{:08x} ", crc32c::crc32c(json)).as_bytes()).then_some(json)
}

pub(crate) fn line(json: &str) -> Bytes {
    Bytes::from(format!("{:08x} {json}\n", crc32c::crc32c(json.as_bytes())))
}
