//! Reading a store's consumer positions at a cut.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use kseg_format::{BatchHeader, Batches, Offset, TopicPartition, Uuid};
use kseg_log::internal::inspect::DECOMPRESSED_MAX;
use kseg_store::internal::{Cut, POSITIONS_TOPIC, PositionReplay, Source};

use super::Stop;
use super::local::Local;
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
            let mut replay = PositionReplay::at_cut(source, cut)?;
            let local = Local::list(source, cut, partition)?;
            let (mut invalid, mut end) = (None, span.start);
            let damage = local.read(0..span.end.get(), |bytes, headers| {
                end = headers.last().map_or(end, BatchHeader::next_offset);
                invalid = apply(bytes, &mut replay).err();
                if invalid.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            let sealed_end = local.segments.last().map_or(span.start, |active| active.0);
            let is_short = end.max(sealed_end) < span.end.max(span.expected_end);
            if let Some(cause) =
                damage.or(invalid).or(is_short.then(|| format!("offsets from {end} on are missing")))
            {
                let folder = local.path();
                let message = format!("{}: the consumer positions cannot be read: {cause}", folder.display());
                return Err(if local.has_sealed_more()? {
                    local.changed()
                } else {
                    Stop::Corrupt(Error::local(message))
                });
            }
            if local.has_sealed_more()? {
                return Err(local.changed());
            }
            *self = Cache { read_to: version, positions: replay.finish(cut) };
        }
        Ok(self
            .positions
            .iter()
            .chain(&cut.overflow)
            .map(|(key, &position)| (key.clone(), position))
            .collect())
    }
}

fn apply(bytes: &[u8], replay: &mut PositionReplay) -> Result<(), String> {
    let mut scratch = Vec::new();
    for batch in Batches::new(bytes).flatten() {
        let mut read = || -> Result<(), Box<dyn std::error::Error>> {
            let mut records = batch.scan_records(&mut scratch, DECOMPRESSED_MAX)?;
            while let Some(record) = records.next() {
                let record = record?;
                replay.add(record.offset().get().unsigned_abs(), record.key(), record.value());
            }
            Ok(())
        };
        read().map_err(|cause| format!("the batch at offset {}: {cause}", batch.last_offset()))?;
    }
    Ok(())
}
