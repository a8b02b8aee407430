//! The earlier forms of `kseg-state`: a text without slots, and the record of version 1.

use kseg_io_backends::internal::Slots;

/// Returns the record of a `kseg-state` in the present version, or `None` if there is none. A damaged one is not changed.
pub(crate) fn state_record(slots: Slots) -> Option<Vec<u8>> {
    let record = match slots {
        Slots::Missing => return None,
        Slots::Record(record) => record,
        Slots::Other(bytes) => bytes.split(|&byte| byte == 0).next().unwrap_or_default().to_vec(),
    };
    Some(from_version_1(&record).map_or(record, String::into_bytes))
}

/// Its writer synced the indexes of a segment before the recovery point passed it, and wrote all producer snapshots.
fn from_version_1(record: &[u8]) -> Option<String> {
    let (text, checksum) = str::from_utf8(record).ok()?.rsplit_once("crc ")?;
    let fields = text.strip_prefix("version 1\n")?;
    if checksum != checksum_of(text) {
        return None;
    }

    let recovery_point = fields.lines().find_map(|line| line.strip_prefix("recovery-point "))?;
    let text = format!("version 2\n{fields}indexed-end {recovery_point}\n");
    Some(format!("{text}crc {}", checksum_of(&text)))
}

fn checksum_of(text: &str) -> String {
    format!("{:08x}\n", crc32c::crc32c(text.as_bytes()))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_record_of_version_1_is_converted() {
        let fields = "log-start 1\nrecovery-point 7\nhigh-watermark 7\ncomplete-from 0\n";
        let with_checksum = |text: String| format!("{text}crc {}", checksum_of(&text)).into_bytes();
        let old = with_checksum(format!("version 1\n{fields}"));
        let new = with_checksum(format!("version 2\n{fields}indexed-end 7\n"));

        assert_eq!(state_record(Slots::Record(old.clone())), Some(new.clone()));
        assert_eq!(state_record(Slots::Other([&old[..], &[0; 9]].concat())), Some(new));
        for at in 0..old.len() {
            let mut damaged = old.clone();
            damaged[at] ^= 1;
            assert_eq!(state_record(Slots::Record(damaged.clone())), Some(damaged));
        }
    }
}
