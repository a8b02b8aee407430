//! Reading a journal.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, IoError, OpenHow, RawFile, Verdict};

use crate::file::FILE_NAMES;
use crate::frame::{BLOCK, FileHeader, FrameHeader, PAYLOAD_MAX};

/// An item that [`replay`] finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<'a> {
    /// A committed entry, or one whose commit was in progress.
    Entry(&'a [u8]),
    /// Bytes that were durable and are now unreadable. Entries may be missing here.
    #[non_exhaustive]
    Damage {
        /// The journal file.
        path: &'a Path,
        /// The position of the first unreadable byte.
        position: u64,
    },
}

/// Calls `each` with the entries of the journal in `dir`, in commit order, and with any damage between them.
///
/// Changes nothing, and does nothing if there is no journal. Next to a running writer it may miss entries that are
/// committed or freed during the call.
///
/// # Errors
/// The first error of `each`, or of reading the files.
pub fn replay<E: From<IoError>>(
    backend: &dyn Backend,
    dir: &Path,
    mut each: impl FnMut(Event<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut readers = Vec::new();
    for path in FILE_NAMES.map(|name| dir.join(name)) {
        let file = match backend.open(&path, OpenHow::Read) {
            Err(error) if error.verdict() == Verdict::Absent => continue,
            file => file?,
        };
        // Frames are written only after the header is synced, so a short file was never used.
        match (read_header(&*file)?, file.len()? > BLOCK as u64) {
            (Some(header), _) => readers.push(Reader { path, file, header, frame: Vec::new() }),
            (None, true) => each(Event::Damage { path: &path, position: 0 })?,
            (None, false) => {}
        }
    }
    readers.sort_by_key(|reader| reader.header);
    // The first frame of the newer file shows where the older one must end.
    let mut older_end = 0;
    if let [older, newer] = &mut readers[..]
        && older.header.generation.checked_add(1) == Some(newer.header.generation)
    {
        older_end = newer.read_frame(BLOCK as u64)?.map_or(0, |frame| frame.previous_end);
    }
    for mut reader in readers {
        reader.read_all(std::mem::take(&mut older_end), &mut each)?;
    }
    Ok(())
}

fn read_header(file: &dyn RawFile) -> Result<Option<FileHeader>, IoError> {
    let mut block = [0; BLOCK];
    file.read_at(&mut block, 0)?;
    Ok(FileHeader::decode(&block))
}

struct Reader {
    path: std::path::PathBuf,
    file: Arc<dyn RawFile>,
    header: FileHeader,
    /// The frame that was read last.
    frame: Vec<u8>,
}

impl Reader {
    /// Reads the frames of the file, which are known to have reached `end_min`.
    fn read_all<E: From<IoError>>(
        &mut self,
        end_min: u64,
        each: &mut impl FnMut(Event<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut position, len) = (BLOCK as u64, self.file.len()?);
        loop {
            if let Some(header) = self.read_frame(position)? {
                let entries = header.entries(&self.frame).unwrap_or_default();
                entries.into_iter().try_for_each(|entry| each(Event::Entry(entry)))?;
                position += self.frame.len() as u64;
                continue;
            }
            let next = self.find_frame(position + BLOCK as u64, len)?;
            // A running writer may have freed the file, or completed the frame.
            if (next.is_none() && position >= end_min) || read_header(&*self.file)? != Some(self.header) {
                return Ok(());
            }
            if self.read_frame(position)?.is_none() {
                each(Event::Damage { path: &self.path, position })?;
                let Some(next) = next else { return Ok(()) };
                position = next;
            }
        }
    }

    /// Returns the position of the first valid frame in `from..len`.
    fn find_frame(&mut self, from: u64, len: u64) -> Result<Option<u64>, IoError> {
        for position in (from..len).step_by(BLOCK) {
            if self.read_frame(position)?.is_some() {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Reads the frame at `position` into `self.frame`. Returns `None` unless it is valid.
    fn read_frame(&mut self, position: u64) -> Result<Option<FrameHeader>, IoError> {
        let mut block = [0; BLOCK];
        let whole = self.file.read_at(&mut block, position)? == BLOCK;
        let header = FrameHeader::decode(&block);
        if !whole
            || (header.salt, header.position) != (self.header.salt, position)
            || header.payload_len > PAYLOAD_MAX
        {
            return Ok(None);
        }
        self.frame.resize(FrameHeader::frame_len(header.payload_len), 0);
        let (first, rest) = self.frame.split_at_mut(BLOCK);
        first.copy_from_slice(&block);
        let whole = self.file.read_at(rest, position + BLOCK as u64)? == rest.len();
        Ok((whole && header.entries(&self.frame).is_some()).then_some(header))
    }
}
