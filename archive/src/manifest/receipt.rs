//! Receipts, which show that a manifest was committed.
//!
//! The loss of the newest manifest and its copy leaves an earlier manifest and newer objects, and so does an interrupted
//! upload. A receipt tells the two apart. It is an empty object outside the folder of the manifests, stored after its manifest
//! and removed after the next commit. The absence of a receipt shows nothing, because releases up to 0.1.5 store none.
//!
//! A commit stores the manifest, its receipt and its copy in that order. If the newest manifest is lost, a running writer puts it
//! back. A new writer uploads its directory again, and the objects of the lost upload stay until the history is expired. Without
//! a receipt, a restore gives the previous state and only warns about the newer objects.

use super::stored::SEQUENCE_END;
use crate::Result;
use crate::bucket::Bucket;

/// The folder is below one that uploads write to anyway, so that a writer needs no further permission.
pub(crate) const RECEIPTS: &str = "files/receipts";

pub(crate) fn receipt_name(sequence: u64) -> String {
    format!("{RECEIPTS}/{sequence:020}")
}

/// Returns the sequence number of the manifest if `name` is that of a receipt.
pub(crate) fn receipt_sequence(name: &str) -> Option<u64> {
    let sequence = name.strip_prefix(RECEIPTS)?.strip_prefix('/')?.parse().ok()?;
    (sequence < SEQUENCE_END && receipt_name(sequence) == name).then_some(sequence)
}

/// Returns the highest sequence number that has a receipt.
pub(super) fn newest_receipt(bucket: &Bucket) -> Result<Option<u64>> {
    let listing = bucket.list_after(RECEIPTS, None)?;
    Ok(listing.keys().filter_map(|name| receipt_sequence(name)).max())
}
