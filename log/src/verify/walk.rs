//! A scan of one `.log` file that separates valid batches from damaged ranges.

mod blame;
pub(crate) mod reframe;
mod resync;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint_files::LEADER_EPOCHS;
use kseg_format::{
    Batch, BatchChecksum, BatchHeader, ControlKey, ControlType, DecodeError, EpochEntry, LeaderEpoch, Offset,
};
use kseg_io_backends::{Backend, IoError};

use super::problem::Problem;
use super::report::Report;
use super::side_files;
use super::window::{Result, Window};
use crate::read_only::file_scan::DECOMPRESSED_MAX;

/// A part of a `.log` file. Consecutive items cover the whole file.
#[derive(Debug)]
pub(crate) enum Item {
    Batch {
        position: u64,
        header: BatchHeader,
    },
    Damage(Damage),
    /// Zeros up to the end of the file.
    Zeros(Range<u64>),
}

/// A range without a valid batch.
#[derive(Debug, Clone)]
pub(crate) struct Damage {
    pub(crate) problem: Problem,
    pub(crate) bytes: Range<u64>,
    /// The offsets that the range may have held. Empty at the end of the log if they are unknown.
    pub(crate) offsets: Range<Offset>,
    /// The unverified header at the start of the range.
    pub(crate) header: Option<BatchHeader>,
    /// Whether the range is one batch with a valid checksum.
    pub(crate) intact: bool,
    pub(crate) message: String,
}

/// Returns the leader epochs of a partition, or none if the checkpoint is absent or invalid.
pub(crate) fn leader_epochs(backend: &dyn Backend, dir: &Path) -> Vec<EpochEntry> {
    side_files::epochs(backend, &dir.join(LEADER_EPOCHS), &mut Report::default()).unwrap_or_default()
}

/// Returns the offsets of a batch. The header of a compressed v0 or v1 message has only the last one.
#[inline]
pub(super) fn span(header: &BatchHeader) -> Range<i64> {
    let last = header.last_offset();
    header.base_offset().unwrap_or(last).get()..last.get().saturating_add(1)
}

/// Returns the number of offsets in [`span`].
fn width(header: &BatchHeader) -> i64 {
    i64::from(header.last_offset_delta()) + 1
}

/// A scan in progress.
pub(crate) struct Walk<'a> {
    backend: &'a dyn Backend,
    path: PathBuf,
    file: Window,
    base: i64,
    next_base: Option<i64>,
    epochs: &'a [EpochEntry],
    deep: bool,
    position: u64,
    /// The offset after the last valid batch.
    floor: i64,
    /// The leader epoch of the last valid batch.
    epoch: Option<LeaderEpoch>,
    search: resync::Search,
}

impl<'a> Walk<'a> {
    pub(crate) fn open(
        backend: &'a dyn Backend,
        path: &Path,
        base: Offset,
        next_base: Option<Offset>,
        epochs: &'a [EpochEntry],
        deep: bool,
    ) -> Result<Self> {
        Ok(Self {
            backend,
            path: path.to_owned(),
            file: Window::open(backend, path)?,
            base: base.get(),
            next_base: next_base.map(Offset::get),
            epochs,
            deep,
            position: 0,
            floor: base.get(),
            epoch: None,
            search: resync::Search::default(),
        })
    }

    pub(crate) fn size(&self) -> u64 {
        self.file.size
    }

    pub(crate) fn bytes(&mut self, position: u64, len: usize) -> Result<&[u8]> {
        self.file.bytes(position, len)
    }

    /// Returns a batch's bytes for decoding. Fails if its codec is disabled, which must not look like damage.
    pub(crate) fn decodable(&mut self, position: u64, header: &BatchHeader) -> Result<&[u8]> {
        match header.codec() {
            Ok(codec) if !codec.is_enabled() => Err(IoError::new(
                "decode",
                &self.path,
                io::Error::other(DecodeError::CodecDisabled { codec }),
            )),
            _ => self.bytes(position, header.size()),
        }
    }

    /// Returns the type of a control batch, or `None` for a data batch or an empty one.
    pub(crate) fn marker(&mut self, position: u64, header: &BatchHeader) -> Result<Option<ControlType>> {
        let parse = |bytes| {
            let mut records = Batch::parse(bytes).ok()?.stream_records(DECOMPRESSED_MAX).ok()?;
            Some(ControlKey::parse(records.next()?.ok()?.key()?).ok()?.kind)
        };
        Ok(if header.is_control() { parse(self.decodable(position, header)?) } else { None })
    }

    /// Returns whether the next batch is before `offset` and starts with a record without a key.
    pub(super) fn is_keyless_before(&mut self, offset: i64) -> Option<bool> {
        let Item::Batch { position, header } = self.next().ok()?? else { return None };
        let batch = Batch::parse(self.bytes(position, header.size()).ok()?).ok()?;
        let mut records = batch.stream_records(DECOMPRESSED_MAX).ok()?;
        Some(span(&header).end <= offset && records.next()?.ok()?.key().is_none())
    }

    /// Reads the file again and returns whether a valid batch now starts at `position`.
    pub(super) fn was_appended(&mut self, position: u64) -> Result<bool> {
        self.file.refresh()?;
        Ok(self.checked(position)?.is_some())
    }

    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<Item>> {
        let position = self.position;
        if position >= self.file.size {
            return Ok(None);
        }
        let Some(header) = self.checked(position)? else { return self.skip_invalid().map(Some) };
        self.position += header.size() as u64;
        let offsets = span(&header);
        let ordinary = offsets.start == self.floor
            && self.fits(&offsets)
            && header.leader_epoch() == self.epoch
            && header.codec().is_ok();
        if (self.deep || !ordinary)
            && let Some(damage) = self.inspect(position, &header)?
        {
            return Ok(Some(Item::Damage(damage)));
        }
        (self.floor, self.epoch) = (offsets.end, header.leader_epoch());
        Ok(Some(Item::Batch { position, header }))
    }

    /// Returns whether `offsets` are after the last valid batch and before the next segment.
    #[inline]
    fn fits(&self, offsets: &Range<i64>) -> bool {
        offsets.start >= self.floor
            && !offsets.is_empty()
            && self.next_base.is_none_or(|next| offsets.end <= next)
    }

    /// Returns the header at `at` if its batch is complete and matches its checksum.
    #[inline]
    fn checked(&mut self, at: u64) -> Result<Option<BatchHeader>> {
        match Batch::parse(self.file.at_least(at, BatchHeader::MAX_LEN)?) {
            Ok(batch) => Ok(batch.verify().is_ok().then_some(*batch.header())),
            Err(_) => self.checked_in_pieces(at),
        }
    }

    fn checked_in_pieces(&mut self, at: u64) -> Result<Option<BatchHeader>> {
        let start = self.file.bytes(at, BatchHeader::MAX_LEN)?;
        let (Ok(header), Ok(mut checksum)) = (BatchHeader::read(start), BatchChecksum::begin(start)) else {
            return Ok(None);
        };
        let rest = at + start.len() as u64..at + header.size() as u64;
        if rest.end > self.file.size || !self.worth_checking(at, &header)? {
            return Ok(None);
        }
        self.file.stream(rest, |piece| checksum.add(piece))?;
        if checksum.verify().is_err() {
            self.note_failure(at, &header)?;
            return Ok(None);
        }
        Ok(Some(header))
    }

    /// Checks what a valid checksum does not prove. The position is already after the batch.
    fn inspect(&mut self, position: u64, header: &BatchHeader) -> Result<Option<Damage>> {
        let mut offsets = span(header);
        let (problem, message) = if self.is_misplaced(header)? {
            let message =
                format!("base offset {} does not fit: the next free offset is {}", offsets.start, self.floor);
            offsets = self.floor
                ..self.offset_at(self.position)?.unwrap_or(self.floor.saturating_add(width(header).max(0)));
            (Problem::OffsetOrder, message)
        } else {
            let fault = if let Some(next) = self.next_base.filter(|next| offsets.end > *next) {
                (
                    Problem::SegmentOverlap,
                    format!("the batch overlaps the next segment, which starts at offset {next}"),
                )
            } else if let Err(error) = header.codec() {
                (Problem::Attributes, error.to_string())
            } else if let Some(message) = self.wrong_epoch(header)? {
                (Problem::BatchEpoch, message)
            } else if self.deep
                && let Some(message) = self.wrong_records(position, header)?
            {
                (Problem::Record, message)
            } else {
                return Ok(None);
            };
            self.floor = offsets.end;
            fault
        };
        let (bytes, offsets) =
            (position..self.position, Offset::new(offsets.start)..Offset::new(offsets.end));
        Ok(Some(Damage { problem, bytes, offsets, header: Some(*header), intact: true, message }))
    }

    /// Returns the first offset of the batch at `at`, or of the next segment if the data ends there.
    fn offset_at(&mut self, at: u64) -> Result<Option<i64>> {
        Ok(match self.file.header(at)? {
            Some(header) => {
                Some(span(&header)).filter(|offsets| self.fits(offsets)).map(|offsets| offsets.start)
            }
            None if at >= self.file.data_end()? => self.next_base.map(|next| next.max(self.floor)),
            None => None,
        })
    }

    fn wrong_records(&mut self, position: u64, header: &BatchHeader) -> Result<Option<String>> {
        let mut allowed = header.base_offset().map_or(self.floor, Offset::get)..span(header).end;
        let mut decode = |bytes| {
            let mut records = Batch::parse(bytes)?.stream_records(DECOMPRESSED_MAX)?;
            while let Some(record) = records.next() {
                let record = record?;
                let offset = record.offset().get();
                if !allowed.contains(&offset) {
                    return Ok(Some(format!(
                        "expected a record offset from {} to {}, found {offset}",
                        allowed.start,
                        allowed.end - 1
                    )));
                }
                allowed.start = offset + 1;
                if header.is_control() {
                    ControlKey::parse(record.key().unwrap_or_default())?;
                }
            }
            Ok(None)
        };
        Ok(decode(self.decodable(position, header)?)
            .unwrap_or_else(|error: DecodeError| Some(error.to_string())))
    }
}
