//! The two journal files: creating and writing them.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::custom::aligned_bytes;
use kseg_io_backends::internal::FileIdentity;
use kseg_io_backends::{Advice, Backend, Held, IoError, Op, OpenHow, RawFile, Through, Verdict, write_all};

use crate::error::is_shortage;
use crate::frame::{BLOCK, Extent, FileHeader};
use crate::replay::Opened;

/// The names of the journal's files in its directory.
pub const FILE_NAMES: [&str; 2] = ["kseg-journal.0", "kseg-journal.1"];

/// Returns whether `dir` contains a journal file.
///
/// # Errors
/// Fails if the directory cannot be searched.
pub fn exists(backend: &dyn Backend, dir: &Path) -> Result<bool, IoError> {
    FILE_NAMES
        .iter()
        .try_fold(false, |found, name| Ok(found || backend.names().stat(&dir.join(name))?.is_some()))
}

/// Reads a file's first block. Returns `None` if it has no valid header.
pub(crate) fn read_header(file: &dyn RawFile) -> Result<Option<(FileHeader, Option<Extent>)>, IoError> {
    let mut block = [0; BLOCK];
    file.read_at(&mut block, 0)?;
    Ok(FileHeader::decode(&block).map(|header| (header, Extent::decode(&block, header))))
}

#[derive(Clone, Debug)]
pub(crate) struct JournalFile(pub(crate) Arc<dyn RawFile>);

impl JournalFile {
    pub(crate) fn create(backend: &dyn Backend, path: &Path) -> Result<JournalFile, IoError> {
        backend.open(path, OpenHow::CreateNew).map(JournalFile)
    }

    pub(crate) fn identity(&self) -> FileIdentity {
        FileIdentity::of(&*self.0)
    }

    /// Creates and locks a file. An error can leave it empty, and the next call reuses it: only the lock's holder may remove it.
    pub(crate) fn create_locked(
        backend: &dyn Backend,
        path: &Path,
    ) -> Result<(JournalFile, Box<dyn Held>), IoError> {
        drop(backend.open(path, OpenHow::Create)?);
        let lock = backend.names().lock(path)?;

        // Another writer may have replaced the file before it was locked.
        let file = Self::open(backend, path)?;
        if file.0.len()? > 0 {
            return Err(IoError::new("create", path, ErrorKind::AlreadyExists.into()));
        }
        Ok((file, lock))
    }

    pub(crate) fn open(backend: &dyn Backend, path: &Path) -> Result<JournalFile, IoError> {
        backend.open(path, OpenHow::Write).map(JournalFile)
    }

    /// Durably starts a generation, which discards the file's frames.
    pub(crate) fn start(&self, generation: u64, extent: Option<Extent>) -> Result<FileHeader, IoError> {
        let header = FileHeader { generation, salt: crate::sync::random() };
        let block = extent.map_or_else(|| header.encode(), |extent| extent.encode(header));
        if let Err(error) = self.write(0, block.freeze()) {
            // If the header was written all the same, a replay would not find further frames of the old generation.
            match is_shortage(&error).then(|| self.has_header(header)) {
                Some(Ok(true)) => {}
                Some(Err(_)) => return Err(error.with_verdict(Verdict::Damaged)),
                Some(Ok(false)) | None => return Err(error),
            }
        }
        self.sync().map(|()| header)
    }

    fn has_header(&self, header: FileHeader) -> Result<bool, IoError> {
        let found = read_header(&*self.0)?;
        Ok(found.is_some_and(|(found, _)| found == header) && self.0.len()? >= BLOCK as u64)
    }

    /// Durably removes the extent, even if a failed sync has removed it from the cache. Returns `false` if the disk is full.
    pub(crate) fn clear_extent(&self) -> Result<bool, IoError> {
        let Some((header, _)) = read_header(&*self.0)? else { return Ok(true) };
        let is_cleared = self.write_if_space(0, header.encode().freeze())?;
        if is_cleared {
            self.sync()?;
        }
        Ok(is_cleared)
    }

    /// Writes the blocks in `range` again, so that the next sync covers them.
    pub(crate) fn rewrite(&self, range: Range<u64>) -> Result<(), IoError> {
        let mut blocks = vec![0; (range.end - range.start) as usize];
        self.0.read_at(&mut blocks, range.start)?;
        self.write(range.start, blocks.into())
    }

    /// Returns the error for an invalid header or frame at `position`.
    pub(crate) fn damaged_at(&self, position: u64) -> IoError {
        let cause = std::io::Error::new(ErrorKind::InvalidData, format!("damaged at position {position}"));
        IoError::new("read", self.0.path(), cause)
    }

    pub(crate) fn reader(&self) -> Result<Opened, IoError> {
        Opened::of(Arc::clone(&self.0), &self.0.path())
    }

    /// Works like [`write`](Self::write) for blocks that no entry needs. Returns `false` if the disk is full.
    pub(crate) fn write_if_space(&self, position: u64, blocks: Bytes) -> Result<bool, IoError> {
        match self.write(position, blocks) {
            Err(error) if error.verdict() == Verdict::NoSpace => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Fills `range` with zeros. Returns `false` if the disk is full.
    pub(crate) fn write_zeros(&self, range: Range<u64>) -> Result<bool, IoError> {
        let zeros = vec![0; (range.end - range.start) as usize];
        self.write_if_space(range.start, Bytes::from(zeros))
    }

    /// Starts writing `range` to the device. The next sync reports a failure.
    pub(crate) fn start_writeback(&self, range: Range<u64>) {
        let _ = self.0.submit(Op::Advise { range, how: Advice::WriteBack }).wait();
    }

    /// Returns whether the backend prefers [`write_through`](Self::write_through) to a write and a sync.
    pub(crate) fn prefers_write_through(&self) -> bool {
        let caps = self.0.caps();
        caps.write_through && caps.plan.through_commits
    }

    pub(crate) fn has_zeros_for_syncs(&self) -> bool {
        self.0.caps().plan.zeroed_auto
    }

    /// Works like [`write_frame`](Self::write_frame), with one call that makes the frame durable, but no other write.
    ///
    /// Returns `false` if the frame was not written completely.
    pub(crate) fn write_through(&self, position: u64, frame: Bytes, len: usize) -> Result<bool, IoError> {
        match self.0.write(position, self.aligned(frame.clone()).into(), Through::Data).result {
            Ok(written) => Ok(written == frame.len() as u64),
            // If the file has the frame, the error may be that of the implied sync.
            Err(error) if is_shortage(&error) && self.has_frame(position, &frame, len) == Some(false) => {
                Ok(false)
            }
            Err(error) => Err(error.with_verdict(Verdict::Damaged)),
        }
    }

    /// Works like [`write`](Self::write) for a frame with `len` bytes before its padding.
    ///
    /// If the error leaves the journal usable, the file has no valid frame there.
    pub(crate) fn write_frame(&self, position: u64, frame: Bytes, len: usize) -> Result<(), IoError> {
        let Err(error) = self.write(position, frame.clone()) else { return Ok(()) };
        if !is_shortage(&error) {
            return Err(error);
        }

        // The write may have left out nothing but padding.
        match self.has_frame(position, &frame, len) {
            Some(true) => Ok(()),
            Some(false) => Err(error),
            None => Err(error.with_verdict(Verdict::Damaged)),
        }
    }

    /// Returns whether the file has the first `len` bytes of `frame` and its whole length, or `None` if a read fails.
    fn has_frame(&self, position: u64, frame: &[u8], len: usize) -> Option<bool> {
        let mut stored = vec![0; frame.len()];
        let read = self.0.read_at(&mut stored, position).ok()?;
        Some(read == frame.len() && stored[..len] == frame[..len])
    }

    fn write(&self, position: u64, blocks: Bytes) -> Result<(), IoError> {
        write_all(&*self.0, position, self.aligned(blocks).into()).map(drop)
    }

    /// Returns `blocks` at an address that the file can write from.
    fn aligned(&self, blocks: Bytes) -> Bytes {
        match self.0.align().is_none() {
            true => blocks,
            false => aligned_bytes(blocks.len(), |buffer| buffer.copy_from_slice(&blocks)),
        }
    }

    pub(crate) fn set_len(&self, len: u64) -> Result<(), IoError> {
        self.0.submit(Op::SetLen { len }).wait().result.map(drop)
    }

    pub(crate) fn sync(&self) -> Result<(), IoError> {
        // A sync that fails for lack of space has lost its writes like any other.
        let synced = self.0.submit(Op::Flush { metadata: false }).wait().result;
        synced.map(drop).map_err(|error| error.with_verdict(Verdict::Damaged))
    }
}
