//! Adding an entry to a journal that has no writer.

use std::path::Path;

use bytes::{BufMut, BytesMut};
use kseg_io_backends::{Backend, IoError};

use crate::Journal;
use crate::closed::ClosedJournal;
use crate::file::{FILE_NAMES, JournalFile};
use crate::frame::{BLOCK, FrameHeader};
use crate::invalid::InvalidFrame;
use crate::replay::Opened;

/// Durably adds `entry` to the journal that an earlier run has left in `dir`, for a caller that cannot remove it yet.
///
/// It first reads the whole journal and makes it durable. Returns `false` and changes nothing if the entry exceeds
/// [`Journal::ENTRY_MAX`], or the journal is empty, damaged or ends with an invalid frame. The next replay still reports those.
///
/// # Errors
/// Fails if a file cannot be read, written or synced. The entry is absent after a lack of space, and in doubt after a
/// device error. Kind [`WouldBlock`](std::io::ErrorKind::WouldBlock) until the [`Journal`] is closed or dropped.
pub fn append_to_closed(backend: &dyn Backend, dir: &Path, entry: &[u8]) -> Result<bool, IoError> {
    let closed = ClosedJournal::lock(backend, dir, None)?;
    if closed.file_count() < FILE_NAMES.len() || closed.find_damage()?.is_some() {
        return Ok(false);
    }
    append(backend, dir, entry, || closed.persist())
}

/// Works like [`append_to_closed`] for a caller that has locked the directory, replayed the journal and made it durable. It needs
/// space only for the entry.
///
/// # Errors
/// The I/O errors of [`append_to_closed`].
pub fn append_to_replayed(backend: &dyn Backend, dir: &Path, entry: &[u8]) -> Result<bool, IoError> {
    append(backend, dir, entry, || Ok(()))
}

fn append(
    backend: &dyn Backend,
    dir: &Path,
    entry: &[u8],
    persist: impl FnOnce() -> Result<(), IoError>,
) -> Result<bool, IoError> {
    let mut ends = Vec::new();
    for path in FILE_NAMES.map(|name| dir.join(name)) {
        let Opened::Valid(mut reader) = Opened::at(backend, &path)? else { return Ok(false) };
        let last = reader.last_frame()?;
        // An interrupted write is overwritten.
        let position = if reader.read_frame(last.start)?.is_some() { last.end } else { last.start };
        if InvalidFrame::read(&reader, position)?.is_some() {
            return Ok(false);
        }

        if let Some(first) = reader.read_start(BLOCK as u64, &mut [0; BLOCK])? {
            ends.push((reader.header, path, FrameHeader { position, ..first }));
        }
    }
    let newest = ends.into_iter().max_by_key(|(file, ..)| *file);
    let Some((_, path, header)) = newest.filter(|_| entry.len() <= Journal::ENTRY_MAX) else {
        return Ok(false);
    };

    let mut frame = BytesMut::zeroed(FrameHeader::LEN);
    frame.put_u32(entry.len() as u32);
    frame.put_slice(entry);
    let len = frame.len();
    FrameHeader { payload_len: len - FrameHeader::LEN, ..header }.seal(&mut frame);

    persist()?;
    let file = JournalFile::open(backend, &path)?;
    file.write_frame(header.position, frame.freeze(), len)?;
    file.sync()?;
    Ok(true)
}
