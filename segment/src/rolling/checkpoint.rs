//! The file that records what a log holds: its first segment, its sealed segments and its durable end.
//!
//! The segments alone cannot show whether an invalid batch is damage or the remains of a crash, or whether a file was lost or
//! deleted. The claim may lag behind them, but never has more than is durable. `docs/on-disk-format.md` describes the format.
//!
//! Each flush overwrites the file without another sync. A roll, a deletion, a truncation and a close sync it. On a full copy-on-write disk,
//! a deletion can empty it.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use kseg_format::{Offset, crc32c_append};
use kseg_io_backends::internal::{SlotFile, Slots};
use kseg_io_backends::{Backend, IoError, Namespace, Verdict};

use super::invalid;
use crate::recovery::resume::ResumePoint;
use crate::{Result, Segment};

pub(super) const NAME: &str = "kseg-rolling-checkpoint";

const VERSION: u8 = 1;

/// The durable contents of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    /// The segments before the last one. Releases before 0.2 did not record them.
    pub(super) sealed: Option<Sealed>,
    /// The base offset of the last segment.
    pub(super) base: Offset,
    /// The size of its durable batches, and the offset after them.
    pub(super) position: u64,
    pub(super) end: Offset,
    /// A point in that segment up to which the indexes are durable too.
    pub(super) resume: Option<ResumePoint>,
}

/// A summary of the sealed segments. If their files still have it, an open need not read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sealed {
    /// The log start offset.
    pub(super) start: Offset,
    /// The CRC-32C of the base offset and the size of each one.
    checksum: u32,
}

impl Sealed {
    /// Summarizes the base offsets and sizes of `segments`, which precede the one at `last`.
    pub(super) fn of(segments: impl IntoIterator<Item = (Offset, u64)>, last: Offset) -> Sealed {
        let mut sealed = Sealed { start: last, checksum: 0 };
        for (base, size) in segments {
            sealed.start = sealed.start.min(base);
            sealed.checksum = crc32c_append(sealed.checksum, &base.get().to_be_bytes());
            sealed.checksum = crc32c_append(sealed.checksum, &size.to_be_bytes());
        }
        sealed
    }
}

impl Claim {
    /// Returns the claim to all of `sealed`, and to the bytes of `last` before `position`, whose records end at `end`.
    pub(super) fn new(sealed: &[Segment], last: &Segment, position: u64, end: Offset) -> Claim {
        let claim = Claim { sealed: None, base: last.base_offset(), position, end, resume: None };
        claim.with_sealed(sealed)
    }

    pub(super) fn with_sealed(self, sealed: &[Segment]) -> Claim {
        let files = sealed.iter().map(|segment| (segment.base_offset(), segment.size()));
        Claim { sealed: Some(Sealed::of(files, self.base)), ..self }
    }

    fn encode(&self) -> Vec<u8> {
        let sealed = self.sealed.expect("a new claim has the sealed segments");
        assert!(sealed.start <= self.base && self.base <= self.end, "the offsets of a claim ascend");

        let mut record = Vec::with_capacity(128);
        record.put_u8(VERSION);
        record.put_i64(sealed.start.get());
        record.put_u32(sealed.checksum);
        record.put_i64(self.base.get());
        record.put_u64(self.position);
        record.put_i64(self.end.get());
        if let Some(point) = self.resume {
            record.put_slice(&point.to_bytes());
        }
        record
    }

    fn decode(mut record: &[u8]) -> Option<Claim> {
        let version = record.try_get_u8().ok()?;
        let start = Offset::new(record.try_get_i64().ok()?);
        let checksum = record.try_get_u32().ok()?;
        let base = Offset::new(record.try_get_i64().ok()?);
        let position = record.try_get_u64().ok()?;
        let end = Offset::new(record.try_get_i64().ok()?);
        let resume = record.first_chunk().map(ResumePoint::from_bytes);

        (version == VERSION).then_some(Claim {
            sealed: Some(Sealed { start, checksum }),
            base,
            position,
            end,
            resume,
        })
    }

    /// Decodes the file of a release before 0.2: a resume point and its CRC-32C.
    fn decode_resume_point(bytes: &[u8]) -> Option<Claim> {
        let (encoded, mut rest) = bytes.split_first_chunk()?;
        if rest.try_get_u32().ok()? != crc32c_append(0, encoded) {
            return None;
        }

        let point = ResumePoint::from_bytes(encoded);
        let (base, position, end) = (point.base, point.size, point.next_offset);
        Some(Claim { sealed: None, base, position, end, resume: Some(point) })
    }

    fn from_slots(slots: Slots, dir: &Path) -> Result<Option<Claim>> {
        match slots {
            Slots::Missing => Ok(None),
            Slots::Other(bytes) => Ok(Claim::decode_resume_point(&bytes)),
            Slots::Record(record) => match Claim::decode(&record) {
                None => Err(invalid(dir, &format!("{NAME} has an unknown format; use a newer kseg"))),
                claim => Ok(claim),
            },
        }
    }
}

/// Returns the claim of the log in `dir`, unless its file is missing, empty or damaged.
pub(super) fn read(names: &dyn Namespace, dir: &Path) -> Result<Option<Claim>> {
    match SlotFile::read(names, &dir.join(NAME)) {
        Err(error) if error.kind() == ErrorKind::FileTooLarge => Ok(None),
        slots => Claim::from_slots(slots?, dir),
    }
}

/// The writer of the file.
#[derive(Debug)]
pub(super) struct ClaimFile {
    file: SlotFile,
    /// The claim in the file, if it is known.
    written: Option<Claim>,
}

impl ClaimFile {
    /// Reads the file. This changes nothing, unless something far too large has taken its place.
    pub(super) fn open(backend: &Arc<dyn Backend>, dir: &Path) -> Result<ClaimFile> {
        let path = dir.join(NAME);
        let open = || SlotFile::read(backend.names(), &path);
        let slots = match open() {
            Err(error) if error.kind() == ErrorKind::FileTooLarge => {
                backend.names().write(&path, &[], true)?;
                open()?
            }
            opened => opened?,
        };
        Ok(ClaimFile {
            file: SlotFile::new(Arc::clone(backend), path),
            written: Claim::from_slots(slots, dir)?,
        })
    }

    /// Records a claim that only adds to the previous one, without a sync. On a full disk, that one can stay.
    pub(super) fn raise(&mut self, claim: Claim) -> Result<()> {
        if self.written == Some(claim) {
            return Ok(());
        }
        let result = self.file.write(&claim.encode());
        self.note(claim, result).map(drop)
    }

    /// Works like [`raise`](Self::raise), with a sync. Returns whether the file has the claim.
    pub(super) fn raise_durably(&mut self, claim: Claim) -> Result<bool> {
        let result = self.file.store(&claim.encode());
        self.note(claim, result)
    }

    /// Durably records a claim that leaves out the batches that are about to be removed. On a full disk, it can claim nothing.
    pub(super) fn lower(&mut self, claim: Claim) -> Result<()> {
        let result = self.file.store(&claim.encode());
        if !self.note(claim, result)? {
            self.file.clear()?;
        }
        Ok(())
    }

    /// Takes the `result` of writing `claim`. Returns `false` if space or descriptors were lacking.
    fn note(&mut self, claim: Claim, result: Result<(), IoError>) -> Result<bool> {
        self.written = result.is_ok().then_some(claim);
        match result {
            Err(error) if error.verdict() == Verdict::NoSpace || error.is_resource_limit() => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }
}
