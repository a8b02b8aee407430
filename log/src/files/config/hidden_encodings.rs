//! The three values that the files about topics store without a field of their own.
//!
//! | Value | File | Encoding |
//! |---|---|---|
//! | The file's checksum | `kseg-topics.json` | A last line of spaces and tabs |
//! | The mark for lost settings | A topic's entry | `retention.bytes=-404` |
//! | The [seal](super::seal), with the directory's identity | `kseg-topics.changes` | A number in the name of a deleted topic |
//!
//! A closed store has its seal in an extra field of `.kafka_cleanshutdown` instead.
//!
//! These bytes are released, so they must not change. Do not add a fourth encoding: new data needs an explicit field and a
//! new format version.

use kseg_format::metadata_files::CleanShutdown;

// The checksum

const CHECKSUM_LINE_LEN: usize = u32::BITS as usize + 1;

/// Returns the CRC-32C of `text`, highest bit first, with a space for each 0 and a tab for each 1.
pub(super) fn checksum_line(text: &[u8]) -> Vec<u8> {
    let checksum = crc32c::crc32c(text);
    let bits = (0..u32::BITS).rev().map(|bit| if checksum >> bit & 1 == 0 { b' ' } else { b'\t' });
    bits.chain(*b"\n").collect()
}

/// Returns whether the file has a checksum that does not match.
pub(crate) fn is_altered(file: &[u8]) -> bool {
    let Some((text, line)) = file.split_last_chunk::<CHECKSUM_LINE_LEN>() else { return false };
    line[..CHECKSUM_LINE_LEN - 1].iter().all(|byte| b" \t".contains(byte)) && checksum_line(text) != line
}

// Lost settings

/// The setting that marks a topic whose own settings are lost. To Kafka, it means no limit.
pub const LOST_SETTINGS: (&str, &str) = ("retention.bytes", "-404");

// The seal

/// The start of the name in a seal, which the sequence number follows. No topic name has a space.
pub(super) const SEAL: &str = "kseg-manifest ";
/// The start of the name that the identity of the directory follows.
pub(super) const IDENTITY: &str = "kseg-directory ";
/// The field in the clean shutdown marker. Kafka ignores unknown fields.
const SEAL_FIELD: &str = "ksegManifest";
const OWN_EPOCH_FIELD: &str = "ksegEpoch";

/// Returns the change that deletes a topic whose name is `prefix` and `number`.
pub(super) fn number_json(prefix: &str, number: u64) -> String {
    format!("[\"{prefix}{number:020}\",null]")
}

/// Returns the number in a change that [`number_json`] has encoded with `prefix`.
pub(super) fn parse_number(json: &[u8], prefix: &str) -> Option<u64> {
    let (name, ()) = serde_json::from_slice::<(&str, ())>(json).ok()?;
    name.strip_prefix(prefix)?.parse().ok()
}

/// Returns the contents of the clean shutdown marker.
pub(crate) fn marker_bytes(marker: &CleanShutdown, seal: Option<u64>) -> Vec<u8> {
    let mut bytes = marker.to_bytes();
    if let Some(sequence) = seal {
        let last = bytes.pop();
        debug_assert_eq!(last, Some(b'}'), "the marker is a JSON object");
        bytes.extend(format!(",\"{SEAL_FIELD}\":{sequence}}}").into_bytes());
    }
    bytes
}

/// Adds the field which shows that the broker epoch in a `marker` is from a program other than Kafka.
pub(crate) fn claim_broker_epoch(marker: &mut Vec<u8>) {
    let last = marker.pop();
    debug_assert_eq!(last, Some(b'}'), "the marker is a JSON object");
    marker.extend(format!(",\"{OWN_EPOCH_FIELD}\":true}}").into_bytes());
}

/// Returns whether a marker has the field of [`claim_broker_epoch`].
pub(crate) fn has_own_broker_epoch(marker: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(marker).is_ok_and(|json| json[OWN_EPOCH_FIELD] == true)
}

/// Returns the seal in the contents of a clean shutdown marker.
pub(crate) fn seal_in_marker(marker: &[u8]) -> Option<u64> {
    serde_json::from_slice::<serde_json::Value>(marker).ok()?[SEAL_FIELD].as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_has_its_released_bytes() {
        // 0xe3069283 is the check value of CRC-32C.
        let line = format!("{:032b}\n", 0xe306_9283_u32).replace('0', " ").replace('1', "\t");

        assert_eq!(checksum_line(b"123456789"), line.as_bytes());
        assert!(!is_altered(format!("123456789{line}").as_bytes()));
        assert!(is_altered(format!("123456780{line}").as_bytes()));
    }

    #[test]
    fn the_mark_for_lost_settings_has_its_released_bytes() {
        assert_eq!(LOST_SETTINGS, ("retention.bytes", "-404"));
    }

    #[test]
    fn the_seal_has_its_released_bytes() {
        let seal = r#"["kseg-manifest 00000000000000000007",null]"#;
        assert_eq!(number_json(SEAL, 7), seal);
        assert_eq!(number_json(IDENTITY, 7), r#"["kseg-directory 00000000000000000007",null]"#);
        assert_eq!(parse_number(seal.as_bytes(), SEAL), Some(7));
        assert_eq!(parse_number(seal.as_bytes(), IDENTITY), None);

        let marker = br#"{"version":0,"brokerEpoch":-1,"ksegManifest":7}"#;
        assert_eq!(marker_bytes(&CleanShutdown::parse(marker), Some(7)), marker);
        assert_eq!(seal_in_marker(marker), Some(7));
    }
}
