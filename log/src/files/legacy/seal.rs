//! The seal of format 4: a sequence number of the manifest, in a file that other writers removed before they changed anything.
//!
//! | State of the store | File | Encoding |
//! |---|---|---|
//! | Closed | `.kafka_cleanshutdown` | The field `ksegManifest` |
//! | Open or crashed | `kseg-topics.changes` | The name of a deleted topic. Another such line has the identity of the directory. |

use kseg_format::metadata_files::CleanShutdown;

use crate::files::checked_line::checked_lines;

const SEAL: &str = "kseg-manifest ";
const IDENTITY: &str = "kseg-directory ";

/// The files that showed the state of a store of format 4.
#[derive(Clone, Copy)]
pub(crate) struct Sealed<'f> {
    pub(crate) marker: Option<&'f [u8]>,
    pub(crate) changes: Option<&'f [u8]>,
}

impl Sealed<'_> {
    /// Returns the seal. An interrupted shutdown can leave a marker that is empty or has only zeros, which does not count.
    pub(crate) fn sequence(self) -> Option<u64> {
        match self.marker.filter(|marker| marker.iter().any(|&byte| byte != 0)) {
            Some(marker) => seal_in(marker),
            None => self.latest(SEAL),
        }
    }

    /// Returns the identity of the directory in which the store was open.
    pub(crate) fn identity(self) -> Option<u64> {
        self.latest(IDENTITY)
    }

    /// Returns the marker, if a store has written it at its close.
    pub(crate) fn close(self) -> Option<CleanShutdown> {
        self.marker.filter(|marker| is_sealed_marker(marker)).map(CleanShutdown::parse)
    }

    /// Returns whether another writer has removed the seal, and no damage explains that.
    ///
    /// The manifest `claims_journal` or not. `has_same_topics` compares it with `kseg-topics.json`, unless the topics are damaged.
    pub(crate) fn is_visited(
        self,
        claims_journal: bool,
        has_same_topics: impl FnOnce() -> Option<bool>,
    ) -> bool {
        if self.sequence().is_some() {
            return false;
        }
        // Only a clean shutdown removed the seal of a store, and it withdrew the claim to the journal first.
        if self.marker.is_some() || claims_journal {
            return self.marker.is_some();
        }

        match has_same_topics() {
            // Only a writer that maintained the manifest noted its identity, so the damaged line before it was a seal.
            None => self.identity().is_none(),
            // Another writer would have moved the changes of topics to `kseg-topics.json` before removing their file.
            Some(is_same) => self.changes.is_some() || !is_same,
        }
    }

    /// Returns whether `kseg-topics.changes` is from a later run than the marker, or from another directory than `identity`.
    pub(crate) fn has_other_run(self, identity: Option<u64>) -> bool {
        let is_copy = self.identity().zip(identity).is_some_and(|(original, own)| original != own);
        is_copy || self.latest(SEAL) > self.sequence()
    }

    fn latest(self, prefix: &str) -> Option<u64> {
        checked_lines(self.changes?).rev().find_map(|json| number_in(json, prefix))
    }
}

/// Returns whether a store has written this clean shutdown marker.
pub(crate) fn is_sealed_marker(marker: &[u8]) -> bool {
    seal_in(marker).is_some()
}

/// Returns whether this line of `kseg-topics.changes` has a seal or an identity, and changes no topic.
pub(crate) fn is_seal_line(json: &[u8]) -> bool {
    [SEAL, IDENTITY].iter().any(|prefix| number_in(json, prefix).is_some())
}

fn seal_in(marker: &[u8]) -> Option<u64> {
    serde_json::from_slice::<serde_json::Value>(marker).ok()?["ksegManifest"].as_u64()
}

fn number_in(json: &[u8], prefix: &str) -> Option<u64> {
    let (name, ()) = serde_json::from_slice::<(&str, ())>(json).ok()?;
    name.strip_prefix(prefix)?.parse().ok()
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn line(name: &str) -> String {
        let json = format!(r#"["{name}",null]"#);
        format!("{:08x} {json}\n", crc32c::crc32c(json.as_bytes()))
    }

    #[test]
    fn the_seal_has_its_released_bytes() {
        let changes =
            line("kseg-manifest 00000000000000000007") + &line("kseg-directory 00000000000000000009");
        let crashed = Sealed { marker: None, changes: Some(changes.as_bytes()) };
        let closed = Sealed { marker: Some(br#"{"version":0,"brokerEpoch":3,"ksegManifest":6}"#), ..crashed };
        let visited = Sealed { marker: Some(br#"{"version":0,"brokerEpoch":3}"#), ..crashed };

        let converted = [crashed, closed, visited].map(|files| {
            let epoch = files.close().map(|close| close.broker_epoch);
            (files.sequence(), files.identity(), files.is_visited(false, || Some(false)), epoch)
        });

        let identity = Some(9);
        let expected = [
            (Some(7), identity, false, None),
            (Some(6), identity, false, Some(Some(3))),
            (None, identity, true, None),
        ];
        assert_eq!(converted, expected);
        assert!(closed.has_other_run(identity) && crashed.has_other_run(Some(8)));
        assert!(!crashed.has_other_run(identity));
    }
}
