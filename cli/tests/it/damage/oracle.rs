//! Reads a partition without kseg's decoders, so that a bug in them cannot hide itself.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The size of a batch header.
pub(crate) const HEADER: usize = 61;

/// The contents of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Data,
    Commit,
    Abort,
}

/// A batch and its location.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) file: PathBuf,
    pub(crate) span: Range<usize>,
    pub(crate) bytes: Vec<u8>,
    pub(crate) offsets: Range<i64>,
    pub(crate) role: Role,
    /// The producer id, if the batch is transactional.
    pub(crate) producer: Option<i64>,
}

fn int(bytes: &[u8]) -> i64 {
    bytes.iter().fold(0, |value, &byte| value << 8 | i64::from(byte))
}

/// Returns the files with this extension in offset order.
pub(crate) fn files(partition: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(partition).expect("partition").map(|entry| entry.expect("entry").path());
    let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|e| e == extension)).collect();
    paths.sort();
    paths
}

/// Parses the batches of a partition. Fails if a segment is not a sequence of complete batches.
pub(crate) fn batches(partition: &Path) -> Result<Vec<Batch>, String> {
    let mut batches = Vec::new();
    for file in files(partition, "log") {
        let (log, mut start) = (fs::read(&file).expect("segment"), 0);
        while start < log.len() {
            let rest = &log[start..];
            let bytes = (rest.get(8..12).and_then(|length| rest.get(..12 + int(length) as usize)))
                .filter(|bytes| bytes.len() >= HEADER)
                .ok_or_else(|| format!("{}: no batch at byte {start}", file.display()))?;
            // A marker's type is the last byte of its key.
            let role = match bytes.get(HEADER + 8).filter(|_| bytes[22] & 0x20 != 0) {
                None => Role::Data,
                Some(0) => Role::Abort,
                Some(_) => Role::Commit,
            };
            let base = int(&bytes[..8]);
            batches.push(Batch {
                file: file.clone(),
                span: start..start + bytes.len(),
                bytes: bytes.to_vec(),
                offsets: base..base + int(&bytes[57..HEADER]),
                role,
                producer: (bytes[22] & 0x10 != 0).then(|| int(&bytes[43..51])),
            });
            start += bytes.len();
        }
    }
    Ok(batches)
}

/// Returns the marker that ends the transaction of `batch`.
pub(crate) fn marker<'a>(log: &'a [Batch], batch: &Batch) -> Option<&'a Batch> {
    let mut later = log.iter().filter(|other| other.offsets.start > batch.offsets.start);
    later.find(|other| other.role != Role::Data && other.producer == batch.producer)
}

/// Returns the data batches.
pub(crate) fn data(log: &[Batch]) -> impl Iterator<Item = &Batch> {
    log.iter().filter(|batch| batch.role == Role::Data)
}

/// Returns the offsets visible under `read_committed`.
///
/// Fails if the transaction indexes, which consumers use, disagree with the markers, which recovery uses.
pub(crate) fn committed(partition: &Path, log: &[Batch]) -> Result<BTreeSet<i64>, String> {
    let index: Vec<u8> =
        files(partition, "txnindex").iter().flat_map(|file| fs::read(file).expect("index")).collect();
    let mut visible = BTreeSet::new();
    for batch in data(log) {
        let offset = batch.offsets.start;
        if let Some(producer) = batch.producer {
            let Some(marker) = marker(log, batch) else { break };
            let listed = index.chunks_exact(34).any(|entry| {
                int(&entry[2..10]) == producer && (int(&entry[10..18])..int(&entry[18..26])).contains(&offset)
            });
            if listed != (marker.role == Role::Abort) {
                return Err(format!("offset {offset}: the index contradicts the {:?} marker", marker.role));
            } else if listed {
                continue;
            }
        }
        visible.extend(batch.offsets.clone());
    }
    Ok(visible)
}
