//! Uploading only the partitions that must be offloaded.
//!
//! A restore needs all partitions at one moment, so their new segments are listed apart from that state until the next full
//! upload. Readers of offloaded records use both.

use std::collections::BTreeSet;

use kseg_store::internal::{POSITIONS_TOPIC, Source};

use super::lineage::Lineage;
use super::local::Local;
use super::{Stop, Upload};
use crate::manifest::{ArchiveManifest, folder, topic_key};

/// The number of other partitions with new records up to which a full upload is as cheap.
const OTHERS_MAX: u64 = 4;
/// The bytes that pay for the request of one more partition.
const BYTES_PER_REQUEST: u64 = 8 << 20;

impl Upload<'_> {
    /// Returns the manifest with the sealed segments of the partitions in `folders`, or `None` if a full upload is due.
    pub(super) fn add_ahead(
        &mut self,
        source: &mut dyn Source,
        folders: &BTreeSet<String>,
    ) -> Result<Option<ArchiveManifest>, Stop> {
        let Some(current) = self.writer.manifest().filter(|current| !current.unfinished) else {
            return Ok(None);
        };
        let (cut, mut busy, mut others) = (source.cut()?, Vec::new(), 0);
        for (partition, span) in
            cut.partitions.iter().filter(|(partition, _)| partition.topic != POSITIONS_TOPIC)
        {
            let key = topic_key(&partition.topic, cut.topics[&partition.topic].id);
            if folders.contains(&folder(&key, partition.partition)) {
                busy.push(partition);
            } else if current.partition(&key, partition.partition).map_or(0, |log| log.end()) < span.end.get()
            {
                others += 1;
            }
        }
        let ahead: u64 = current.partitions().flat_map(|(.., log)| &log.ahead).map(|one| one.log.size).sum();
        if others <= OTHERS_MAX + ahead / BYTES_PER_REQUEST || !self.writer.damaged.is_empty() {
            return Ok(None);
        }
        let mut draft = ArchiveManifest { staged: Default::default(), ..ArchiveManifest::clone(&current) };
        for partition in busy {
            let local = Local::list(&*source, &cut, partition)?;
            let Some(log) =
                draft.topics.get_mut(&local.key).and_then(|topic| topic.logs.get_mut(&partition.partition))
            else {
                return Ok(None);
            };
            let mut whole = log.clone();
            let is_continued = matches!(self.writer.compare(&local, &mut whole)?, Lineage::Continued);
            if !is_continued
                || !whole.gaps.is_empty()
                || whole.end() < local.first_base()
                || whole.folder_id != log.folder_id
            {
                return Ok(None);
            }
            self.found.clear();
            self.fill(
                &local,
                &mut whole,
                (0..local.segments.len()).take_while(|&index| local.is_sealed(index)).count(),
            )?;
            if !self.found.is_empty() {
                return Ok(None);
            }
            let shared = whole
                .segments
                .iter()
                .zip(&log.segments)
                .take_while(|(new, old)| new.upload == old.upload)
                .count();
            log.ahead = whole.segments.split_off(shared);
        }
        Ok(Some(draft))
    }
}
