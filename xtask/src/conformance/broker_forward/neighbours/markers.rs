//! Removes the last marker of a stopped broker's partition, which leaves the state of a skipped one.

use std::fs;
use std::path::Path;

use kseg_format::{BatchHeader, Batches, ProducerId};

use super::text;
use crate::Outcome;

/// The batches of a partition.
pub(super) struct Partition {
    headers: Vec<BatchHeader>,
    active_segment: fs::File,
}

/// Makes the broker rebuild its indexes and its producer state from the segments.
pub(super) fn force_recovery(data: &Path) -> Outcome {
    let names = [".kafka_cleanshutdown", "recovery-point-offset-checkpoint"];
    names.into_iter().try_for_each(|name| fs::remove_file(data.join(name))).map_err(text)
}

impl Partition {
    /// Returns `None` if the partition has no batch in its active segment.
    pub(super) fn read(folder: &Path) -> Result<Option<Partition>, String> {
        if !folder.exists() {
            return Ok(None);
        }
        let entries = fs::read_dir(folder).map_err(text)?;
        let mut paths =
            entries.map(|entry| Ok(entry.map_err(text)?.path())).collect::<Result<Vec<_>, String>>()?;
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        paths.sort();

        let mut headers = Vec::new();
        let mut bytes = Vec::new();
        for path in &paths {
            bytes = fs::read(path).map_err(text)?;
            for batch in Batches::new(&bytes) {
                headers.push(*batch.map_err(text)?.header());
            }
        }

        let (Some(path), false) = (paths.last(), bytes.is_empty()) else { return Ok(None) };
        let active_segment = fs::File::options().write(true).open(path).map_err(text)?;
        Ok(Some(Partition { headers, active_segment }))
    }

    /// Returns the producer and the first remaining offset of the transaction whose marker is the last batch.
    pub(super) fn last_transaction(&self) -> Option<(ProducerId, u64)> {
        let (marker, earlier) = self.headers.split_last().filter(|(last, _)| last.is_control())?;
        let of_producer = earlier.iter().rev().filter(|header| header.producer_id() == marker.producer_id());
        let first = of_producer.take_while(|header| !header.is_control()).last().unwrap_or(marker);
        Some((marker.producer_id()?, first.base_offset()?.get().cast_unsigned()))
    }

    pub(super) fn remove_marker(self) -> Outcome {
        let marker = self.headers.last().expect("the active segment has a batch");
        assert!(marker.is_control());

        let len = self.active_segment.metadata().map_err(text)?.len();
        self.active_segment.set_len(len - marker.size() as u64).map_err(text)
    }
}
