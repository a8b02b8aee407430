//! Reading a store's consumer positions at a cut.

use std::collections::BTreeMap;

use kseg_format::{Batches, Offset, TopicPartition, Uuid};
use kseg_log::file_scan::DECOMPRESSED_MAX;
use kseg_store::archive_parts::{Cut, POSITIONS_TOPIC, Source};

use super::Stop;
use super::batches::BatchReader;
use super::partition::Local;
use crate::Error;

/// The contents of the store's internal topic up to an offset.
#[derive(Default)]
pub(super) struct Cache {
    read_to: Option<(Uuid, Offset)>,
    positions: BTreeMap<String, u64>,
}

impl Cache {
    pub(super) fn read(&mut self, source: &dyn Source, cut: &Cut) -> Result<BTreeMap<String, u64>, Stop> {
        if let Some((partition, span)) =
            cut.partitions.get_key_value(&TopicPartition::new(POSITIONS_TOPIC, 0))
            && let version = Some((cut.topics[POSITIONS_TOPIC].id, span.end))
            && self.read_to != version
        {
            let (local, mut positions) =
                (Local::list(source, cut, partition, span, String::new())?, BTreeMap::new());
            for (index, (base, path)) in local.segments.iter().enumerate() {
                let batches = BatchReader::new(source.open(path)?, 0, base.get()..local.end_of(index))?;
                apply(&local, batches, &mut positions)?;
            }
            let journalled =
                BatchReader::journalled(span.journalled.clone(), span.stored_end.get()..span.end.get());
            apply(&local, journalled, &mut positions)?;
            if local.has_sealed_more()? {
                return Err(local.changed());
            }
            *self = Cache { read_to: version, positions };
        }
        Ok(self
            .positions
            .iter()
            .chain(&cut.overflow)
            .map(|(key, &position)| (key.clone(), position))
            .collect())
    }
}

fn apply(
    local: &Local<'_>,
    mut batches: BatchReader,
    positions: &mut BTreeMap<String, u64>,
) -> Result<(), Stop> {
    let (mut headers, mut scratch) = (Vec::new(), Vec::new());
    while let Some(bytes) = batches.next(&mut headers)? {
        for batch in Batches::new(&bytes).flatten() {
            let mut read = || -> Result<(), Box<dyn std::error::Error>> {
                for record in batch.records(&mut scratch, DECOMPRESSED_MAX)? {
                    let record = record?;
                    let key = str::from_utf8(record.key().ok_or("a record has no key")?)?.to_owned();
                    match record.value() {
                        Some(value) => positions.insert(key, str::from_utf8(value)?.parse()?),
                        None => positions.remove(&key),
                    };
                }
                Ok(())
            };
            read().map_err(|cause| {
                let (folder, offset) =
                    (local.source.path().join(local.partition.to_string()), batch.last_offset());
                Stop::Corrupt(Error::local(format!(
                    "{}: the batch at offset {offset} holds no consumer positions: {cause}",
                    folder.display()
                )))
            })?;
        }
    }
    Ok(())
}
