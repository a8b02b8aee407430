//! Listing, validation and replay of the metadata log's snapshots and segments.
//!
//! The metadata log is never compacted, so its offsets are consecutive and any gap means that records are missing.

use std::path::{Path, PathBuf};

use kseg_format::framing::{Framed, frame};
use kseg_format::kraft::Message;
use kseg_format::{
    Batch, BatchChecksum, CheckedBatch, ControlKey, ControlType, HEADER_UP_TO_MAGIC, LeaderEpoch,
    NewerFormat, Offset,
};
use kseg_io_backends::{Backend, Kind, OpenHow, RawFile};

use super::image::{Image, ImageBuilder};
use crate::error::{Error, Result};
use crate::kafka::config::sources::invalid;

/// Twice the 8 MiB batch limit of Kafka's Raft client.
const MAX_BATCH_BYTES: usize = 16 << 20;

/// The reason a batch is rejected. [`ListedFile::scan`] adds the path and byte position.
pub(super) type Cause = Box<dyn std::error::Error>;

/// The files of a metadata log at one point in time.
#[derive(Default, PartialEq)]
pub(super) struct Listing {
    /// The latest metadata snapshot and its leader epoch.
    snapshot: Option<(ListedFile, LeaderEpoch)>,
    /// The snapshot at offset 0, which has the first voters of a dynamic quorum.
    bootstrap: Option<ListedFile>,
    /// A `.checkpoint` file whose name stops Kafka at start-up.
    misnamed: Option<PathBuf>,
    /// The segments in offset order.
    segments: Vec<ListedFile>,
    /// An offset that the log must reach, because a metadata or producer snapshot was taken there.
    min_end: i64,
    /// The node for which the log is read as Kafka reads it at start-up.
    pub(super) node_id: Option<i32>,
}

#[derive(PartialEq)]
struct ListedFile {
    path: PathBuf,
    /// The base offset of a segment, or the exclusive end offset of a snapshot.
    offset: i64,
    len: u64,
}

impl Listing {
    pub(super) fn read(backend: &dyn Backend, dir: &Path, node_id: Option<i32>) -> Result<Listing> {
        let mut listing = Listing { node_id, ..Listing::default() };
        // Entries are sorted by name, and names start with a zero-padded offset.
        for entry in backend.names().list(dir)? {
            let name = entry.name.to_string_lossy();
            let parts = split_offset(&name);
            if node_id.is_some()
                && name.ends_with(".checkpoint")
                && parts.and_then(|(_, suffix)| snapshot_epoch(suffix)).is_none()
            {
                listing.misnamed = Some(dir.join(&entry.name));
                continue;
            }
            let Some((offset, suffix)) = parts else { continue };
            let file = ListedFile { path: dir.join(&entry.name), offset, len: entry.len };
            if entry.kind != Kind::File {
                return Err(invalid(&file.path, "not a regular file"));
            }
            match (suffix, snapshot_epoch(suffix)) {
                (".log", _) => listing.segments.push(file),
                (".snapshot", _) => listing.min_end = offset,
                // The snapshot at offset 0 only bootstraps the quorum. It replaces no records of the log.
                (_, Some(epoch)) if offset > 0 => {
                    listing.min_end = offset;
                    listing.snapshot = Some((file, epoch));
                }
                (_, Some(_)) if node_id.is_some() => listing.bootstrap = Some(file),
                _ => {}
            }
        }
        Ok(listing)
    }

    /// Applies the snapshot and every record after it.
    pub(super) fn replay(&self, backend: &dyn Backend, dir: &Path) -> Result<Image> {
        let mut builder = ImageBuilder::new(self.node_id);
        let (mut start, mut epoch) = (0, None);
        if let Some((snapshot, snapshot_epoch)) = &self.snapshot {
            load_snapshot(backend, snapshot, &mut builder)?;
            (start, epoch) = (snapshot.offset, Some(*snapshot_epoch));
        } else if let Some(bootstrap) = &self.bootstrap {
            // The first leader copies its records to the log.
            load_snapshot(backend, bootstrap, &mut ImageBuilder::new(None))?;
        }
        let first = self.segments.iter().rposition(|segment| segment.offset <= start);
        let mut next = first.map_or(start, |first| self.segments[first].offset);
        for segment in &self.segments[first.unwrap_or(0)..] {
            if segment.offset != next {
                let cause =
                    format!("gap in the metadata log: expected offset {next}, found {}", segment.offset);
                return Err(invalid(&segment.path, cause));
            }
            let may_be_torn = self.node_id.is_some() && Some(segment) == self.segments.last();
            next = segment.scan(backend, next, may_be_torn, &mut builder, |batch, builder| {
                if batch.last_offset().get() < start {
                    return Ok(());
                }
                if batch.leader_epoch() < epoch {
                    return Err("the leader epoch decreases, so the log has diverged".into());
                }
                epoch = batch.leader_epoch();
                apply_batch(batch, Offset::new(start), builder)
            })?;
        }
        if let Some(path) = self.misnamed.as_ref().filter(|_| builder.newer().is_none()) {
            return Err(invalid(path, "not named OFFSET-EPOCH.checkpoint; move it away"));
        }
        if self.segments.is_empty() && self.min_end > 0 {
            return Err(invalid(dir, "the metadata log has a snapshot but its segments are missing"));
        }
        if next < self.min_end {
            let cause =
                format!("the metadata log ends at offset {next}, but has a snapshot at {}", self.min_end);
            return Err(invalid(dir, cause));
        }
        Ok(builder.finish())
    }
}

impl ListedFile {
    /// Verifies and visits each batch. Offsets must be consecutive from `next`. Returns the offset after the last batch.
    fn scan(
        &self,
        backend: &dyn Backend,
        mut next: i64,
        may_be_torn: bool,
        builder: &mut ImageBuilder,
        mut visit: impl FnMut(&CheckedBatch<'_>, &mut ImageBuilder) -> Result<(), Cause>,
    ) -> Result<i64> {
        let file = backend.open(&self.path, OpenHow::Read)?;
        let mut buffer = Vec::new();
        let mut position = 0;
        loop {
            let reject = |cause: Cause| match cause.downcast_ref() {
                Some(&source) => Error::Newer { path: self.path.clone(), source },
                None => invalid(&self.path, format!("batch at byte {position}: {cause}")),
            };
            let mut prefix = [0; HEADER_UP_TO_MAGIC];
            let read = file.read_at(&mut prefix, position)?;
            let (prefix, remaining) = (&prefix[..read], self.len - position);
            let size = match batch_size(prefix, remaining, may_be_torn) {
                Ok(Some(size)) => size,
                Ok(None) => return Ok(next),
                Err(cause) => {
                    let newer =
                        NewerFormat::of_magic(prefix, remaining, |bytes| file.read_at(bytes, position))?;
                    let newer = newer.filter(|newer| !newer.is_ambiguous || builder.newer().is_some());
                    return Err(reject(newer.map_or(cause, Cause::from)));
                }
            };
            if size > MAX_BATCH_BYTES {
                return Err(reject(oversized(&*file, position, size)?));
            }

            buffer.resize(size, 0);
            let read = file.read_at(&mut buffer, position)?;
            let batch = verify_batch(&buffer[..read], next).map_err(reject)?;
            visit(&batch, builder).map_err(reject)?;
            next = batch.last_offset().get().saturating_add(1);
            position += size as u64;
        }
    }
}

/// Returns the size of the batch that starts with `prefix`, or `None` at the end of the file.
fn batch_size(prefix: &[u8], remaining: u64, may_be_torn: bool) -> Result<Option<usize>, Cause> {
    match frame(prefix, remaining)? {
        Framed::End => Ok(None),
        Framed::Torn { .. } if may_be_torn => Ok(None),
        // A damaged length field also looks like a torn write, and would hide every later record.
        Framed::Torn { .. } => Err("incomplete batch; start the broker to recover its metadata log".into()),
        Framed::Whole { size, .. } => Ok(Some(size)),
    }
}

/// Returns why a batch above [`MAX_BATCH_BYTES`] is not read. With a valid checksum, it is not damage.
fn oversized(file: &dyn RawFile, position: u64, size: usize) -> Result<Cause> {
    const PIECE_LEN: usize = 1 << 20;

    let mut piece = vec![0; PIECE_LEN];
    let read = file.read_at(&mut piece, position)?;
    let mut checksum = match BatchChecksum::begin(&piece[..read]) {
        Ok(checksum) => checksum,
        Err(error) => return Ok(error.into()),
    };
    for start in (PIECE_LEN..size).step_by(PIECE_LEN) {
        let read = file.read_at(&mut piece[..PIECE_LEN.min(size - start)], position + start as u64)?;
        checksum.add(&piece[..read]);
    }

    Ok(match checksum.verify() {
        Ok(()) => NewerFormat::new("metadata batch size", size as i64).into(),
        Err(_) => {
            format!("{size} bytes exceed the limit of {MAX_BATCH_BYTES}, and do not match their checksum")
                .into()
        }
    })
}

fn verify_batch(bytes: &[u8], expected: i64) -> Result<CheckedBatch<'_>, Cause> {
    let batch = Batch::parse(bytes)?.verify()?;
    if let Some(newer) = NewerFormat::of_header(batch.header()) {
        return Err(newer.into());
    }
    // Kafka writes none, and they would let a small file expand into a large image.
    if batch.attributes().is_compressed() {
        return Err(NewerFormat::new("metadata codec", batch.attributes().codec_id()).into());
    }
    let found = batch.base_offset().ok_or("no base offset")?;
    if found.get() != expected {
        return Err(format!("gap in the metadata log: expected offset {expected}, found {found}").into());
    }
    if batch.records_count().map(i64::from) != Some(i64::from(batch.last_offset_delta()) + 1) {
        return Err("gap in the metadata log: the record count does not match the offset range".into());
    }
    Ok(batch)
}

/// Applies the data records at or after `start`.
fn apply_batch(batch: &CheckedBatch<'_>, start: Offset, builder: &mut ImageBuilder) -> Result<(), Cause> {
    if let Some(node) = builder.node() {
        node.now = batch.max_timestamp().map_or(node.now, |time| time.get());
    }
    for record in batch.records(&mut Vec::new(), MAX_BATCH_BYTES)? {
        let record = record?;
        let value = record.value().unwrap_or_default();
        let applied = if batch.is_control() {
            apply_control(record.key().unwrap_or_default(), value, builder)
        } else if record.offset() >= start {
            builder.apply_value(value)
        } else {
            continue;
        };

        // The checksum is valid, so in a newer Kafka's log, the record follows rules that this release does not know.
        applied.map_err(|cause| match cause.downcast_ref().copied().or(builder.newer()) {
            Some(newer) => Cause::from(newer),
            None => format!("offset {}: {cause}", record.offset()).into(),
        })?;
    }
    Ok(())
}

fn apply_control(key: &[u8], value: &[u8], builder: &mut ImageBuilder) -> Result<(), Cause> {
    let kind = ControlKey::parse(key)?.kind;
    let version = value.first_chunk().map_or(0, |version| i16::from_be_bytes(*version));
    let newer = match kind {
        ControlType::Unknown(id) => NewerFormat::new("control record type", id),
        ControlType::KraftVoters if version > 0 => NewerFormat::new("voters record version", version),
        ControlType::KraftVoters => {
            if let Some(node) = builder.node()
                && let Message::Voters(voters) = Message::parse(kind, value)?
            {
                node.set_voters(&voters.voters);
            }
            return Ok(());
        }
        _ => return Ok(()),
    };

    // Control records concern only the quorum, whose voters are now unknown.
    builder.note(newer);
    if let Some(node) = builder.node() {
        node.set_voters(&[]);
    }
    Ok(())
}

/// Applies the records of a `bootstrap.checkpoint` file.
pub(super) fn read_bootstrap(backend: &dyn Backend, path: &Path) -> Result<Image> {
    let len = backend.names().stat(path)?.map_or(0, |stat| stat.len);
    let mut builder = ImageBuilder::new(Some(-1));
    let file = ListedFile { path: path.to_owned(), offset: 0, len };
    file.scan(backend, 0, false, &mut builder, |batch, builder| apply_batch(batch, Offset::ZERO, builder))?;
    Ok(builder.finish())
}

fn load_snapshot(backend: &dyn Backend, file: &ListedFile, builder: &mut ImageBuilder) -> Result<()> {
    let mut ends_with_footer = false;
    builder.in_snapshot = true;
    file.scan(backend, 0, false, builder, |batch, builder| {
        ends_with_footer = false;
        if batch.is_control() {
            for record in batch.records(&mut Vec::new(), MAX_BATCH_BYTES)? {
                let key = ControlKey::parse(record?.key().unwrap_or_default())?;
                ends_with_footer = key.kind == ControlType::SnapshotFooter;
            }
        }
        apply_batch(batch, Offset::ZERO, builder)
    })?;
    builder.in_snapshot = false;

    if ends_with_footer {
        Ok(())
    } else {
        Err(invalid(&file.path, "incomplete snapshot: the footer is missing"))
    }
}

/// Splits a file name into its 20-digit offset and the rest.
fn split_offset(name: &str) -> Option<(i64, &str)> {
    let (digits, suffix) = name.split_at_checked(20)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then_some((digits.parse().ok()?, suffix))
}

/// Parses the `-<epoch>.checkpoint` suffix of a metadata snapshot.
fn snapshot_epoch(suffix: &str) -> Option<LeaderEpoch> {
    suffix.strip_prefix('-')?.strip_suffix(".checkpoint")?.parse().ok().map(LeaderEpoch::new)
}
