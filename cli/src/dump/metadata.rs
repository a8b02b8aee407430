//! Dumps producer snapshots, checkpoints, metadata files and the clean shutdown marker.

use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::checkpoint::parse_offsets;
use kseg_format::metadata_files::{CleanShutdown, MetaProperties, PartitionMetadata};
use kseg_format::producer_snapshot::SnapshotEntry;
use kseg_format::{Offset, Timestamp};
use kseg_io_backends::StdBackend;
use kseg_repair::internal::single_file;

use super::report::{Field, Report};
use crate::error::{Error, Result};
use crate::read::{BufferedFile, open_file};

/// The maximum size of a file that is read whole.
const SIZE_MAX: u64 = i32::MAX as u64;

/// The type of a checkpoint, metadata or marker file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MetadataFile {
    LeaderEpochs,
    Offsets,
    PartitionMetadata,
    MetaProperties,
    CleanShutdown,
}

impl MetadataFile {
    /// Determines the type from a file name, ignoring a `.tmp` or `.damaged` suffix.
    pub(super) fn of(name: &str) -> Option<MetadataFile> {
        let name = [".tmp", ".damaged"].iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name);
        Some(match name {
            LEADER_EPOCHS => MetadataFile::LeaderEpochs,
            RECOVERY_POINTS | LOG_STARTS | HIGH_WATERMARKS | CLEANER_OFFSETS => MetadataFile::Offsets,
            PartitionMetadata::FILE_NAME => MetadataFile::PartitionMetadata,
            MetaProperties::FILE_NAME => MetadataFile::MetaProperties,
            CleanShutdown::FILE_NAME => MetadataFile::CleanShutdown,
            _ => return None,
        })
    }
}

/// Dumps a checkpoint, metadata or marker file.
pub(super) fn dump(path: &Path, kind: MetadataFile, report: &mut Report) -> Result<()> {
    let (mut file, len) = open(path)?;
    report.heading(path, None, len)?;
    let (backend, mut found) = (&StdBackend::new(), kseg_repair::Report::default());
    match kind {
        MetadataFile::LeaderEpochs => {
            let entries = single_file::epoch_entries(backend, path, &mut found);
            single_file::mark_newer(backend, &mut found, &|| false);
            report.queue(std::mem::take(&mut found.findings));
            for (line, entry) in (single_file::FIRST_ENTRY_LINE as u64..).zip(entries) {
                let (epoch, start) = (entry.epoch.get(), entry.start_offset.get());
                let fields = [Field::Number("epoch", epoch.into()), Field::Number("start", start)];
                report.entry("leader_epoch", path, &fields)?;
                report.findings_before(line + 1, Some(start))?;
            }
        }
        MetadataFile::Offsets => {
            let entries = single_file::checkpoint(backend, path, parse_offsets, &mut found);
            for (partition, offset) in entries.iter().flatten() {
                let fields = [
                    Field::Text("topic", Some(&partition.topic)),
                    Field::Number("partition", partition.partition.into()),
                    Field::Number("offset", offset.get()),
                ];
                report.entry("checkpoint", path, &fields)?;
            }
        }
        MetadataFile::PartitionMetadata => {
            let parse = single_file::partition_metadata;
            if let Some(metadata) = single_file::metadata(backend, path, parse, &mut found) {
                let topic_id = metadata.topic_id.to_string();
                let fields = [
                    Field::Number("version", metadata.version.into()),
                    Field::Text("topic_id", Some(&topic_id)),
                ];
                report.entry("partition_metadata", path, &fields)?;
            }
        }
        MetadataFile::MetaProperties => {
            if let Some(properties) = single_file::metadata(backend, path, MetaProperties::parse, &mut found)
            {
                let directory = properties.directory_id.map(|id| id.to_string());
                let fields = [
                    Field::Number("version", properties.version.into()),
                    Field::Text("cluster_id", properties.cluster_id.as_deref()),
                    Field::Maybe("node_id", properties.node_id.map(i64::from)),
                    Field::Text("directory_id", directory.as_deref()),
                ];
                report.entry("meta_properties", path, &fields)?;
            }
        }
        // The marker indicates a clean shutdown regardless of its contents.
        MetadataFile::CleanShutdown => {
            let epoch = CleanShutdown::parse(file.bytes(0, len as usize)?).broker_epoch;
            report.entry("clean_shutdown", path, &[Field::Maybe("broker_epoch", epoch)])?;
        }
    }
    single_file::mark_newer(backend, &mut found, &|| false);
    report.queue(found.findings);
    report.file_end(path, "entries")
}

/// Dumps a producer snapshot that covers the offsets below `end`.
pub(super) fn dump_snapshot(path: &Path, end: Option<Offset>, report: &mut Report) -> Result<()> {
    let (mut file, len) = open(path)?;
    report.named(path, end, len)?;
    let (end, mut found) = (end.unwrap_or(Offset::new(i64::MAX)), kseg_repair::Report::default());
    let producers = single_file::producers(path, file.bytes(0, len as usize)?, end, &mut found);
    single_file::mark_newer(&StdBackend::new(), &mut found, &|| false);
    report.queue(found.findings);
    for (index, producer) in producers.iter().enumerate() {
        let batch = producer.last_batch;
        let last = batch.map(|batch| batch.last_offset.get());
        let base = batch.map(|batch| batch.last_offset.get().wrapping_sub(batch.offset_delta.into()));
        let open = producer.transaction_start.map(Offset::get);
        report.entry(
            "producer",
            path,
            &[
                Field::Number("pid", producer.producer_id.get()),
                Field::Maybe("epoch", producer.producer_epoch.map(|epoch| epoch.get().into())),
                Field::Maybe("last_seq", batch.and_then(|batch| batch.last_sequence).map(|n| n.get().into())),
                Field::Maybe("base", base),
                Field::Maybe("last", last),
                Field::Time(producer.timestamp.map(Timestamp::get)),
                Field::Maybe("coordinator_epoch", producer.coordinator_epoch.map(i64::from)),
                Field::Maybe("txn_first", open),
            ],
        )?;
        report.findings_before(SnapshotEntry::position(index + 1) as u64, last.max(open))?;
    }
    report.file_end(path, "producers")
}

/// Opens a file and returns it with its size.
fn open(path: &Path) -> Result<(BufferedFile, u64)> {
    let file = open_file(path)?;
    let len = file.size;
    if len > SIZE_MAX {
        return Err(Error::invalid(
            path,
            format!("file too large: {len} bytes exceeds the limit of {SIZE_MAX}"),
        ));
    }
    Ok((file, len))
}
