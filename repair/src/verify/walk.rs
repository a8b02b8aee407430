//! A scan of one `.log` file that separates valid batches from damaged ranges.

mod blame;
pub(crate) mod reframe;

use std::io;
use std::ops::Range;
use std::path::Path;

use kseg_format::checkpoint::EpochEntry;
use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::{
    Batch, BatchHeader, ControlKey, ControlType, DecodeError, LeaderEpoch, NewerFormat, Offset, Record,
};
use kseg_io_backends::{Backend, IoError};
pub(super) use kseg_log::internal::inspect::span;
use kseg_log::internal::inspect::{
    BufferedFile, DECOMPRESSED_MAX, Progress, Result, Scanner, WriteOrder, pending_writer, progress, width,
};

use super::problem::Problem;
use super::report::{Finding, Report};
use super::side_files;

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

impl Item {
    /// Returns whether this is an intact batch that a newer Kafka may have written.
    pub(crate) fn may_have_newer_format(&self) -> bool {
        matches!(self, Item::Damage(found) if found.problem.is_newer())
    }
}

/// A range without a valid batch, or with batches of a [newer format](Problem::is_newer).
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

/// Returns whether a power loss can zero the base offset of the batch at `position`, and keep what its checksum covers.
fn may_have_torn_offset(position: u64) -> bool {
    (8..12).contains(&(position.next_multiple_of(512) - position))
}

/// A scan in progress.
pub(crate) struct Walk<'a> {
    backend: &'a dyn Backend,
    scanner: Scanner,
    base: i64,
    epochs: &'a [EpochEntry],
    deep: bool,
    /// The leader epoch of the last valid batch.
    epoch: Option<LeaderEpoch>,
    /// The end of the last damaged range whose offsets are uncertain.
    resumed_at: Option<u64>,
    /// One warning about all batches whose records exceeded a limit. The scan returns those batches as valid.
    pub(super) unchecked: Option<Finding>,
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
        let mut scanner = Scanner::new(BufferedFile::open_to_verify(backend, path)?);
        (scanner.floor, scanner.next_base) = (base.get(), next_base.map(Offset::get));
        Ok(Self {
            backend,
            scanner,
            base: base.get(),
            epochs,
            deep,
            epoch: None,
            resumed_at: None,
            unchecked: None,
        })
    }

    pub(crate) fn position(&self) -> u64 {
        self.scanner.position
    }

    pub(crate) fn size(&self) -> u64 {
        self.scanner.file.size
    }

    pub(crate) fn bytes(&mut self, position: u64, len: usize) -> Result<&[u8]> {
        self.scanner.file.bytes(position, len)
    }

    /// Returns a batch's bytes for decoding. Fails if its codec is disabled, which must not look like damage.
    pub(crate) fn decodable(&mut self, position: u64, header: &BatchHeader) -> Result<&[u8]> {
        match header.codec() {
            Ok(codec) if !codec.is_enabled() => Err(IoError::new(
                "decode",
                &*self.scanner.file.path,
                io::Error::other(DecodeError::CodecDisabled { codec }),
            )),
            _ => self.bytes(position, header.size()),
        }
    }

    /// Returns the type of a control batch, or `None` for a data batch or an empty one.
    pub(crate) fn marker(&mut self, position: u64, header: &BatchHeader) -> Result<Option<ControlType>> {
        if !header.is_control() {
            return Ok(None);
        }

        let kind = |record: Record<'_>| Some(ControlKey::parse(record.key()?).ok()?.kind);
        Ok(self.first_record(position, header, Offset::new(i64::MIN), kind)?.flatten())
    }

    /// Applies `map` to a batch's first record at or after `from`. Returns `None` if there is none before the end or an
    /// invalid record. Fails at a limit, which must not look like either.
    pub(crate) fn first_record<T>(
        &mut self,
        position: u64,
        header: &BatchHeader,
        from: Offset,
        map: impl FnOnce(Record<'_>) -> T,
    ) -> Result<Option<T>> {
        let find = |bytes| -> std::result::Result<_, DecodeError> {
            let mut records = Batch::parse(bytes)?.skip_checksum().stream_records(DECOMPRESSED_MAX)?;
            while let Some(record) = records.next().transpose()? {
                if record.offset() >= from {
                    return Ok(Some(map(record)));
                }
            }
            Ok(None)
        };

        match find(self.decodable(position, header)?) {
            Err(error) if error.is_limit() => {
                Err(IoError::new("decode", &*self.scanner.file.path, io::Error::other(error))
                    .with_range(position, header.size() as u64))
            }
            found => Ok(found.unwrap_or(None)),
        }
    }

    /// Returns whether `damage` in an active segment is a write in progress, a batch that a writer has completed since, or
    /// space that it has released.
    pub(super) fn is_being_written(&mut self, damage: &Damage) -> Result<bool> {
        let position = damage.bytes.start;
        // Such a batch matches its checksum, although its base offset is lost.
        let has_torn_offset = damage.offsets.end == Offset::ZERO && may_have_torn_offset(position);
        if damage.intact || has_torn_offset {
            return Ok(false);
        }

        let progress = progress(self.backend, &self.scanner.file, position, damage.offsets.start)?;
        Ok(progress == Progress::Unfinished || self.was_appended(position)? || self.size() <= position)
    }

    /// Returns whether a writer may have accepted a batch at `position` and `offset`, where the scan has found the end.
    pub(super) fn may_continue(&mut self, position: u64, offset: Offset) -> Result<bool> {
        let writer = pending_writer(self.backend, &self.scanner.file, position, offset);
        Ok(writer == Some(WriteOrder::Any) || self.was_appended(position)?)
    }

    /// Reads the file again and returns whether a valid batch now starts at `position`.
    fn was_appended(&mut self, position: u64) -> Result<bool> {
        self.scanner.file.refresh()?;
        Ok(self.scanner.checked(position)?.is_some())
    }

    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<Item>> {
        let position = self.scanner.position;
        if position >= self.size() {
            return Ok(None);
        }
        let Some(header) = self.scanner.checked(position)? else { return self.skip_invalid().map(Some) };
        self.scanner.position += header.size() as u64;
        let offsets = span(&header);
        if offsets.start == 0
            && self.scanner.floor == 0
            && let Some(cause) = self.zeroed_offset(position, offsets.end)?
        {
            self.resumed_at = Some(self.scanner.position);
            let message = cause.to_owned();
            let (bytes, offsets) = (position..self.scanner.position, Offset::ZERO..Offset::ZERO);
            return Ok(Some(Item::Damage(Damage {
                problem: Problem::Framing,
                bytes,
                offsets,
                header: None,
                intact: false,
                message,
            })));
        }

        let ordinary = offsets.start == self.scanner.floor
            && self.scanner.fits(&offsets)
            && header.leader_epoch() == self.epoch
            && self.newer(position, &header)?.is_none();
        if (self.deep || !ordinary)
            && let Some(damage) = self.inspect(position, &header)?
        {
            return Ok(Some(Item::Damage(damage)));
        }
        (self.scanner.floor, self.epoch) = (offsets.end, header.leader_epoch());
        Ok(Some(Item::Batch { position, header }))
    }

    /// Returns the unknown value in a batch with a valid checksum.
    #[inline]
    fn newer(&mut self, position: u64, header: &BatchHeader) -> Result<Option<NewerFormat>> {
        if !header.is_control() {
            return Ok(NewerFormat::of_header(header));
        }
        match Batch::parse(self.bytes(position, header.size())?).and_then(|batch| batch.check_known()) {
            Err(DecodeError::Newer(newer)) => Ok(Some(newer)),
            _ => Ok(None),
        }
    }

    /// Checks what a valid checksum does not prove. The position is already after the batch.
    fn inspect(&mut self, position: u64, header: &BatchHeader) -> Result<Option<Damage>> {
        let mut offsets = span(header);
        let (problem, message) = if self.is_misplaced(header)? {
            let message = format!(
                "base offset {} does not fit: the next free offset is {}",
                offsets.start, self.scanner.floor
            );
            offsets = self.scanner.floor
                ..self
                    .offset_at(self.scanner.position)?
                    .unwrap_or(self.scanner.floor.saturating_add(width(header).max(0)));
            // The floor stays, because the batch may be a stray copy. The next batch then seems to follow a gap.
            self.resumed_at = Some(self.scanner.position);
            (Problem::OffsetOrder, message)
        } else {
            let fault = if let Some(next) = self.scanner.next_base.filter(|next| offsets.end > *next) {
                (
                    Problem::SegmentOverlap,
                    format!("the batch overlaps the next segment, which starts at offset {next}"),
                )
            } else if let Some(message) = self.wrong_epoch(header)? {
                (Problem::BatchEpoch, message)
            } else if let Some(newer) = self.newer(position, header)? {
                self.epoch = header.leader_epoch();
                let problem =
                    if header.codec().is_err() { Problem::Attributes } else { Problem::NewerFormat };
                (problem, format!("{newer}; the records were not checked"))
            } else if self.deep
                && let Some(message) = self.wrong_records(position, header)?
            {
                (Problem::Record, message)
            } else {
                return Ok(None);
            };
            self.scanner.floor = offsets.end;
            fault
        };
        let (bytes, offsets) =
            (position..self.scanner.position, Offset::new(offsets.start)..Offset::new(offsets.end));
        Ok(Some(Damage { problem, bytes, offsets, header: Some(*header), intact: true, message }))
    }

    /// Returns the first offset of the batch at `at`, or of the next segment if the data ends there.
    fn offset_at(&mut self, at: u64) -> Result<Option<i64>> {
        Ok(match self.scanner.file.header(at)? {
            Some(header) => {
                Some(span(&header)).filter(|offsets| self.scanner.fits(offsets)).map(|offsets| offsets.start)
            }
            None if at >= self.scanner.file.data_end()? => {
                self.scanner.next_base.map(|next| next.max(self.scanner.floor))
            }
            None => None,
        })
    }

    fn wrong_records(&mut self, position: u64, header: &BatchHeader) -> Result<Option<String>> {
        let mut allowed = header.base_offset().map_or(self.scanner.floor, Offset::get)..span(header).end;
        let mut decode = |bytes| {
            let mut records = Batch::parse(bytes)?.skip_checksum().stream_records(DECOMPRESSED_MAX)?;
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

        let decoded = match self.decodable(position, header) {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                Err(DecodeError::OutOfMemory { size: Some(header.size()) })
            }
            bytes => decode(bytes?),
        };
        match decoded {
            Ok(wrong) => Ok(wrong),
            Err(error) if error.is_limit() => {
                self.note_unchecked(position, header, &error);
                Ok(None)
            }
            Err(error) => Ok(Some(error.to_string())),
        }
    }

    /// Extends the warning about unchecked records to the batch at `position`.
    fn note_unchecked(&mut self, position: u64, header: &BatchHeader, limit: &DecodeError) {
        let finding = self.unchecked.take().unwrap_or_else(|| {
            let message = format!("{limit}; the checksum is valid, but the records were not checked");
            Finding::new(Problem::Limit, &self.scanner.file.path, message)
        });

        let offsets = span(header);
        let first_byte = finding.bytes.as_ref().map_or(position, |bytes| bytes.start);
        let first_offset = finding.offsets.as_ref().map_or(offsets.start, |earlier| earlier.start.get());
        self.unchecked =
            Some(finding.at(first_byte..self.scanner.position).covering(first_offset..offsets.end));
    }
}
