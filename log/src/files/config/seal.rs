//! The seal: a sequence number of the manifest, in a file that other writers remove before they change anything.
//!
//! | State of the store | File | Removed by |
//! |---|---|---|
//! | Closed | `.kafka_cleanshutdown` | A broker, and every release |
//! | Open or crashed | `kseg-topics.changes` | Every release that replays the journal |
//!
//! The seal also reveals a manifest that is missing, or older than the store. Only a store has a seal.

use super::hidden_encodings::seal_in_marker;
use super::topic_changes::ChangeLog;

/// Returns the seal in the clean shutdown marker or, if there is no marker, in `kseg-topics.changes`.
///
/// An interrupted shutdown can leave a marker that is empty or has only zeros, which does not count.
pub(crate) fn parse(marker: Option<&[u8]>, changes: &[u8]) -> Option<u64> {
    match marker.filter(|marker| marker.iter().any(|&byte| byte != 0)) {
        Some(marker) => seal_in_marker(marker),
        None => ChangeLog::parse_seal(changes),
    }
}
