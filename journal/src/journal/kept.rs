//! A journal whose files stay between two runs.
//!
//! Its owner syncs all changes elsewhere, and stores the last [`Mark`]. The next run adds frames after that mark, over existing blocks.
//! A frame after the mark therefore shows that a run has changed something and has not ended.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::internal::len_at_open;
use kseg_io_backends::{Backend, IoError, OpenHow, RawFile, Verdict};

use super::{Journal, START, Slot};
use crate::error::Error;
use crate::file::{FILE_NAMES, JournalFile};
use crate::frame::{BLOCK, Extent, FileHeader, FrameHeader};
use crate::mark::Mark;

/// The most bytes of frames that stay. Each run reads them.
const KEPT_MAX: u64 = 256 << 10;
/// The largest file that stays. It has the frames and the zeros after them.
const FILE_MAX: u64 = 1 << 20;

/// The result of [`ending`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// No frame follows the mark.
    AtMark,
    /// A later run has freed the marked frame.
    Freed,
    /// A frame follows, or the files are lost or damaged, so that one may have followed.
    Unknown,
}

/// The start of a journal file, up to [`FILE_MAX`].
struct Image {
    header: FileHeader,
    extent: Option<Extent>,
    len: u64,
    bytes: Vec<u8>,
}

impl Image {
    /// Returns `None` if the file has no valid header.
    fn read(file: &dyn RawFile) -> Result<Option<Image>, IoError> {
        let len = len_at_open(file)?;
        let mut bytes = vec![0; len.min(FILE_MAX) as usize];
        let count = file.read_at(&mut bytes, 0)?;
        bytes.truncate(count);

        let Some(block) = bytes.first_chunk() else { return Ok(None) };
        let Some(header) = FileHeader::decode(block) else { return Ok(None) };
        Ok(Some(Image { header, extent: Extent::decode(block, header), len, bytes }))
    }

    /// Returns the position of the last frame, valid or not, or 0 if there is none. Returns `None` if unread bytes may have one.
    fn last_start(&self) -> Option<u64> {
        let read_len = self.bytes.len() as u64;
        if self.extent.is_some_and(|extent| extent.len > read_len) {
            return None;
        }

        let (blocks, _) = self.bytes.as_chunks::<BLOCK>();
        let last =
            blocks[1..].iter().rposition(|block| FrameHeader::decode(block).has_about(self.header.salt));
        let position = last.map_or(0, |index| START + (index * BLOCK) as u64);

        // The extent shows a frame that has left no trace.
        let is_hidden = self.extent.is_some_and(|extent| extent.end > START && position == 0);
        (!is_hidden).then_some(position)
    }

    /// Returns the header of the frame at `position`, if that is valid.
    fn frame(&self, position: u64) -> Option<FrameHeader> {
        let rest = self.bytes.get(position as usize..)?;
        let header = FrameHeader::decode(rest.first_chunk()?);
        let is_placed = (header.salt, header.position) == (self.header.salt, position);
        let frame = rest.get(..FrameHeader::frame_len(header.payload_len.min(FILE_MAX as usize)))?;
        (is_placed && header.is_valid(frame)).then_some(header)
    }

    /// Returns the state of `file`, if its frames are valid and end with the one at `last_frame`.
    fn into_slot(self, file: JournalFile, last_frame: u64) -> Option<Slot> {
        let mut end = START;
        while end <= last_frame {
            end += FrameHeader::frame_len(self.frame(end)?.payload_len) as u64;
        }

        let is_whole = self.len <= FILE_MAX && self.extent.is_none_or(|extent| extent.end <= end);
        (is_whole && self.last_start() == Some(last_frame)).then_some(Slot {
            file,
            header: self.header,
            end,
            kept: end - START,
            retained: 0,
            last_frame,
            used: end > START,
            written_end: self.len,
            len: self.len,
            extent: self.extent,
        })
    }
}

/// Compares the end of the journal in `dir` with `mark`. Without a mark, the journal must be absent or have no frames.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn ending(backend: &dyn Backend, dir: &Path, mark: Option<Mark>) -> Result<Ending, IoError> {
    let mut ending = Ending::AtMark;
    for (index, name) in FILE_NAMES.into_iter().enumerate() {
        let file = match backend.open(&dir.join(name), OpenHow::Read) {
            Err(error) if error.verdict() == Verdict::Absent && mark.is_none() => continue,
            Err(error) if error.verdict() == Verdict::Absent => return Ok(Ending::Unknown),
            file => file?,
        };
        let Some(image) = Image::read(&*file)? else { return Ok(Ending::Unknown) };

        let (header, last_frame) = mark.map_or((image.header, 0), |mark| mark.of_file(index));
        if image.header.generation > header.generation {
            ending = Ending::Freed;
        } else if ending == Ending::AtMark && (image.header, image.last_start()) != (header, Some(last_frame))
        {
            ending = Ending::Unknown;
        }
    }
    Ok(ending)
}

/// Returns the names and contents of the files of a journal without frames. [`Journal::resume`] must not continue it.
pub fn empty_files() -> [(&'static str, Vec<u8>); 2] {
    [0, 1].map(|index| {
        let header = FileHeader { generation: index as u64, salt: u64::MAX };
        (FILE_NAMES[index], header.encode().to_vec())
    })
}

/// # Keeping the files between runs
impl Journal {
    /// Continues the journal in `dir` after `mark`, without a write. `size_max` is that of [`create`](Self::create).
    ///
    /// Returns `None` unless the files are intact and end there. The caller must exclude other writers.
    ///
    /// # Errors
    /// Fails if a file cannot be opened or read.
    #[doc(hidden)]
    pub fn resume(
        backend: Arc<dyn Backend>,
        dir: &Path,
        mark: Mark,
        size_max: u64,
    ) -> Result<Option<Journal>, IoError> {
        let mut slots = Vec::new();
        let mut previous_end = 0;
        for (index, name) in FILE_NAMES.into_iter().enumerate() {
            let raw = match backend.open(&dir.join(name), OpenHow::Write) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                raw => raw?,
            };
            let (header, last_frame) = mark.of_file(index);
            let Some(image) = Image::read(&*raw)?.filter(|image| image.header == header) else {
                return Ok(None);
            };

            previous_end = image.frame(START).map_or(previous_end, |first| first.previous_end);
            let Some(slot) = image.into_slot(JournalFile(raw), last_frame) else { return Ok(None) };
            slots.push(slot);
        }

        let slots = slots.try_into().expect("a journal has two files");
        let journal = Journal::of_files(backend, dir, slots, None, size_max);

        let mut state = journal.state.lock();
        if state.active.header != mark.header {
            state.swap_files();
        }
        state.previous_end = previous_end;
        drop(state);

        Ok(Some(journal))
    }

    /// Lowers the size limit of a resumed journal, before its first commit.
    #[doc(hidden)]
    pub fn limit_size(&self, size_max: u64) {
        let mut state = self.state.lock();
        state.file_size_max = state.file_size_max.min(size_max / 2 / START * START);
    }

    /// Returns the size of the frames of earlier runs. The first checkpoint frees them.
    #[doc(hidden)]
    pub fn kept_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.active.kept + state.other.kept
    }

    /// Returns whether a later run can [`resume`](Self::resume) this stopped journal as it is.
    #[doc(hidden)]
    pub fn can_stay(&self) -> bool {
        let state = self.state.lock();
        let is_small = |slot: &Slot| slot.written_end <= FILE_MAX && slot.len == slot.written_end;
        let is_short = state.active.end <= KEPT_MAX && !state.other.used;
        let is_sound = matches!(state.stopped, Some(Error::Closed)) && !state.has_failed_write;
        let can_stay = is_sound && is_short && is_small(&state.active) && is_small(&state.other);
        drop(state);

        can_stay && self.check_names().is_ok()
    }

    /// Frees all entries of a stopped journal, and removes their bytes. A later run can [`resume`](Self::resume) it.
    ///
    /// # Errors
    /// Those of [`commit`](Self::commit). [`remove`](crate::remove) the files then.
    #[doc(hidden)]
    pub fn clear(&self) -> Result<(), Error> {
        let _checkpointing = self.checkpointing.lock();
        match self.state.lock().stopped.clone().expect("the journal was stopped") {
            Error::Closed => {}
            failure => return Err(failure),
        }
        self.check_names()?;

        self.clear_other()?;
        let mut state = self.state.lock();
        if !state.active.used && state.active.written_end == START {
            return Ok(());
        }
        state.seal();
        drop(state);

        self.clear_other()
    }

    fn clear_other(&self) -> Result<(), Error> {
        let Slot { file, used, written_end, .. } = self.state.lock().other.clone();
        if !used && written_end == START {
            return Ok(());
        }

        // The new header has the new length, so the file does not look cut.
        self.restart_other(START)?;
        file.set_len(START)?;

        let mut state = self.state.lock();
        state.other.written_end = START;
        state.other.len = START;
        Ok(())
    }
}
