//! Reading a journal.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, IoError, OpenHow, RawFile, Verdict};

use crate::file::{FILE_NAMES, read_header};
use crate::frame::{BLOCK, Extent, FileHeader, FrameHeader, PAYLOAD_MAX};
use crate::invalid::InvalidFrame;
use crate::journal::ZEROS_MAX;

/// The size of the reads that search for a frame.
const SEARCH_BYTES: usize = 64 * BLOCK;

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
        /// Whether the file only lacks its last frames, as an older copy of it does. Only a replay sets it.
        ends_early: bool,
        /// Whether it is the frame that an [`InvalidLastFrame`](Event::InvalidLastFrame) has just described.
        is_last_frame: bool,
    },
    /// A last frame that was damaged after its commit, or torn by a power loss.
    #[non_exhaustive]
    InvalidLastFrame {
        /// The journal file.
        path: &'a Path,
        /// The position of the frame.
        position: u64,
        /// The frame as it is stored.
        bytes: &'a [u8],
        /// Whether the damage is unlike a torn write, so that the commit has probably succeeded.
        was_complete: bool,
        /// Whether a power loss could have left these bytes. With `was_complete`, that takes a coincidence.
        may_be_torn: bool,
    },
    /// The probable contents of an entry in the frame that was just reported.
    ///
    /// All entries of a frame are reported if one changed bit or a changed header explains its checksum. Use them to
    /// describe the loss. Do not apply them, because other damage can look the same.
    LostEntry(&'a [u8]),
}

/// Calls `each` with the entries of the journal in `dir`, in commit order, and with any damage between them.
///
/// An invalid last frame also counts as damage, unless it looks like a torn write. Ignore events that you do not know.
///
/// Changes nothing, and does nothing if there is no journal. Next to a running writer it may miss entries that are
/// committed or freed during the call, and the frame that is being written can appear invalid.
///
/// # Errors
/// The first error of `each`, or of reading the files.
pub fn replay<E: From<IoError>>(
    backend: &dyn Backend,
    dir: &Path,
    mut each: impl FnMut(Event<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut each = |event: Event<'_>| {
        each(event)?;
        match event {
            Event::InvalidLastFrame { path, position, was_complete: true, .. } => {
                each(Event::Damage { path, position, ends_early: false, is_last_frame: true })
            }
            _ => Ok(()),
        }
    };

    let (mut readers, mut absent) = (Vec::new(), None);
    for path in FILE_NAMES.map(|name| dir.join(name)) {
        match Opened::at(backend, &path)? {
            Opened::Valid(reader) => readers.push(reader),
            Opened::Damaged => {
                each(Event::Damage { path: &path, position: 0, ends_early: false, is_last_frame: false })?
            }
            Opened::Absent => absent = Some(path),
        }
    }
    // The first file has its header before the second one is created.
    let exists = |index: usize| backend.names().stat(&dir.join(FILE_NAMES[index])).map(|stat| stat.is_some());
    let first = dir.join(FILE_NAMES[0]);
    if readers.is_empty()
        && exists(1)?
        && matches!(Opened::at(backend, &first)?, Opened::Absent)
        && exists(0)?
    {
        each(Event::Damage { path: &first, position: 0, ends_early: false, is_last_frame: false })?;
    }
    // Both are checked again, because a running writer may be creating or removing the journal.
    if let (Some(path), [Reader { file, header, extent: Some(_), .. }]) = (&absent, &readers[..])
        // On a full disk, a removal starts by renaming one file over the other.
        && !path.ends_with(FILE_NAMES[(header.generation % 2) as usize])
        && matches!(Opened::at(backend, path)?, Opened::Absent)
        && matches!(read_header(&**file)?, Some((_, Some(_))))
    {
        each(Event::Damage { path, position: 0, ends_early: false, is_last_frame: false })?;
    }
    readers.sort_by_key(|reader| reader.header);
    // The first frame of the newer file shows where the older one must end.
    let mut older_end = 0;
    if let [older, newer] = &mut readers[..]
        && older.header.generation.checked_add(1) == Some(newer.header.generation)
        // A power loss can leave a new first file next to the rest of an interrupted removal. Neither has an extent.
        && (older.extent.is_some() || newer.extent.is_some() || older.file.len()? != BLOCK as u64)
    {
        older_end = newer.read_frame(BLOCK as u64)?.map_or(0, |frame| frame.previous_end);
    }
    for mut reader in readers {
        reader.read_all(std::mem::take(&mut older_end), &mut each)?;
    }
    Ok(())
}

/// Returns the byte ranges of the journal file at `path` that a failed or interrupted sync may have left unwritten.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn unsynced_ranges(backend: &dyn Backend, path: &Path) -> Result<Vec<Range<u64>>, IoError> {
    let Opened::Valid(reader) = Opened::at(backend, path)? else { return Ok(Vec::new()) };
    // A frame is started only after the previous one is synced.
    let (first, len) = (BLOCK as u64, reader.file.len()?);
    let last = reader.last_frame()?;
    Ok(vec![0..first.min(len), last.start.min(len)..(last.end + ZEROS_MAX).min(len)])
}

/// The state of a journal file.
pub(crate) enum Opened {
    Valid(Reader),
    Damaged,
    /// The file is missing, or was never completely created.
    Absent,
}

impl Opened {
    pub(crate) fn at(backend: &dyn Backend, path: &Path) -> Result<Opened, IoError> {
        let file = match backend.open(path, OpenHow::Read) {
            Err(error) if error.verdict() == Verdict::Absent => return Ok(Opened::Absent),
            file => file?,
        };
        Opened::of(file, path)
    }

    pub(crate) fn of(file: Arc<dyn RawFile>, path: &Path) -> Result<Opened, IoError> {
        // Frames are written only after the header is synced, so a short file was never used.
        let is_long = file.len()? > BLOCK as u64;
        Ok(match read_header(&*file)? {
            Some((header, extent)) => {
                Opened::Valid(Reader { path: path.to_owned(), file, header, extent, frame: Vec::new() })
            }
            None if is_long => Opened::Damaged,
            None => Opened::Absent,
        })
    }
}

/// Committed frames that are no longer valid.
pub(crate) struct Damaged {
    /// The probable contents, if it is one frame.
    pub(crate) corrected: Option<(FrameHeader, Vec<u8>)>,
    /// The position at which reading can continue.
    pub(crate) end: u64,
}

pub(crate) struct Reader {
    pub(crate) path: std::path::PathBuf,
    pub(crate) file: Arc<dyn RawFile>,
    pub(crate) header: FileHeader,
    extent: Option<Extent>,
    /// The frame that was read last.
    pub(crate) frame: Vec<u8>,
}

impl Reader {
    /// Reads the frames of the file, which are known to have reached `end_min`.
    fn read_all<E: From<IoError>>(
        &mut self,
        end_min: u64,
        each: &mut impl FnMut(Event<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut position, len) = (BLOCK as u64, self.file.len()?);
        let extent = self.extent.unwrap_or(Extent { end: 0, len: 0 });
        loop {
            if let Some(header) = self.read_frame(position)? {
                header.entries(&self.frame).try_for_each(|entry| each(Event::Entry(&self.frame[entry])))?;
                position += self.frame.len() as u64;
                continue;
            }
            // A frame is started only after the previous one is synced.
            let next = self.find_start(position + BLOCK as u64, len)?;
            let is_cut = len < extent.len && !self.is_unused(position)?;
            let is_end = next.is_none() && !is_cut && position >= end_min.max(extent.end);
            let invalid = InvalidFrame::read(self, position)?;
            if is_end && invalid.is_none() {
                return Ok(());
            }

            // A running writer may have freed the file, or completed the frame.
            if read_header(&*self.file)?.is_none_or(|(header, _)| header != self.header) {
                return Ok(());
            }
            if self.read_frame(position)?.is_some() {
                continue;
            }

            let path = &self.path;
            match &invalid {
                Some(frame) if is_end => {
                    let was_complete = frame.was_complete(self.header.generation);
                    let may_be_torn = !was_complete || frame.may_be_torn(self.header.generation);
                    let bytes = &frame.stored;
                    each(Event::InvalidLastFrame { path, position, bytes, was_complete, may_be_torn })?
                }
                _ => each(Event::Damage {
                    path,
                    position,
                    ends_early: next.is_none() && invalid.is_none(),
                    is_last_frame: false,
                })?,
            }

            if let Some((header, frame)) = invalid.and_then(|frame| frame.corrected) {
                header.entries(&frame).try_for_each(|entry| each(Event::LostEntry(&frame[entry])))?;
                position += frame.len() as u64;
            } else {
                let Some(next) = next else { return Ok(()) };
                position = next;
            }
        }
    }

    /// Returns the damage at `position`, where a read has found no frame. Before that read, the file had reached `end_min`.
    pub(crate) fn damage_at(&self, position: u64, end_min: u64) -> Result<Option<Damaged>, IoError> {
        let known_end = self.extent.map_or(0, |extent| extent.end).max(end_min);
        if position >= known_end {
            return Ok(None);
        }

        // The missing end of a short file is reported once, however far it would reach.
        let len = self.file.len()?;
        if position > len {
            return Ok(None);
        }

        let corrected = InvalidFrame::read(self, position)?.and_then(|frame| frame.corrected);
        let end = match &corrected {
            Some((_, frame)) => position + frame.len() as u64,
            None => {
                self.find_start(position + BLOCK as u64, len)?.unwrap_or(known_end.min(len + BLOCK as u64))
            }
        };

        let is_freed = read_header(&*self.file)?.is_none_or(|(header, _)| header != self.header);
        Ok((!is_freed).then_some(Damaged { corrected, end }))
    }

    /// Returns the bytes of the last frame, valid or not. The range is empty if the extent covers that frame.
    pub(crate) fn last_frame(&self) -> Result<Range<u64>, IoError> {
        let (first, len) = (BLOCK as u64, self.file.len()?);
        let synced = self.extent.map_or(first, |extent| extent.end).clamp(first, len.max(first));
        let mut last = synced..synced;
        while let Some(header) = self.read_start(last.end, &mut [0; BLOCK])? {
            last = last.end..last.end + FrameHeader::frame_len(header.payload_len.min(PAYLOAD_MAX)) as u64;
        }
        Ok(last)
    }

    /// Returns the first position in `from..len` at which a frame of this generation starts, valid or not.
    fn find_start(&self, from: u64, len: u64) -> Result<Option<u64>, IoError> {
        let mut buffer = vec![0; len.saturating_sub(from).min(SEARCH_BYTES as u64) as usize];
        for start in (from..len).step_by(SEARCH_BYTES) {
            let count = self.file.read_at(&mut buffer, start)?;
            let mut blocks = buffer[..count].as_chunks().0.iter().zip((start..).step_by(BLOCK));
            if let Some((_, position)) =
                blocks.find(|&(block, position)| self.start_in(block, position).is_some())
            {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Returns whether the block at `position` exists and starts no frame.
    fn is_unused(&self, position: u64) -> Result<bool, IoError> {
        Ok(position + BLOCK as u64 <= self.file.len()?
            && self.read_start(position, &mut [0; BLOCK])?.is_none())
    }

    /// Reads the block at `position`. Returns its header if it starts a frame of this generation.
    pub(crate) fn read_start(
        &self,
        position: u64,
        block: &mut [u8; BLOCK],
    ) -> Result<Option<FrameHeader>, IoError> {
        let whole = self.file.read_at(block, position)? == BLOCK;
        Ok(self.start_in(block, position).filter(|_| whole))
    }

    fn start_in(&self, block: &[u8; BLOCK], position: u64) -> Option<FrameHeader> {
        let header = FrameHeader::decode(block);
        ((header.salt, header.position) == (self.header.salt, position)).then_some(header)
    }

    /// Reads the frame at `position` into `self.frame`. Returns `None` unless it is valid.
    pub(crate) fn read_frame(&mut self, position: u64) -> Result<Option<FrameHeader>, IoError> {
        let mut block = [0; BLOCK];
        let start = self.read_start(position, &mut block)?;
        let Some(header) = start.filter(|header| header.payload_len <= PAYLOAD_MAX) else { return Ok(None) };
        self.frame.resize(FrameHeader::frame_len(header.payload_len), 0);
        let (first, rest) = self.frame.split_at_mut(BLOCK);
        first.copy_from_slice(&block);
        let whole = self.file.read_at(rest, position + BLOCK as u64)? == rest.len();
        Ok((whole && header.is_valid(&self.frame)).then_some(header))
    }
}
