//! The checksum of `kseg-topics.json` in format 4: a last line with its CRC-32C, with a space for each 0 and a tab for each 1.

const LINE_LEN: usize = u32::BITS as usize + 1;

/// Returns whether the file has such a line, and that does not match.
pub(crate) fn has_wrong_checksum(file: &[u8]) -> bool {
    let Some((text, line)) = file.split_last_chunk::<LINE_LEN>() else { return false };
    let expected = format!("{:032b}\n", crc32c::crc32c(text)).replace('0', " ").replace('1', "\t");
    line[..LINE_LEN - 1].iter().all(|byte| b" \t".contains(byte)) && expected.as_bytes() != line
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_has_its_released_bytes() {
        // These are the bits of 0xe3069283, the check value of CRC-32C.
        let line = "\t\t\t   \t\t     \t\t \t  \t  \t \t     \t\t\n";

        assert!(!has_wrong_checksum(format!("123456789{line}").as_bytes()));
        assert!(has_wrong_checksum(format!("123456780{line}").as_bytes()));
    }
}
