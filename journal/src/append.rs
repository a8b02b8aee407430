//! Adding an entry to a journal that has no writer.

use std::path::Path;

use bytes::{BufMut, BytesMut};
use kseg_io_backends::{Backend, IoError};

use crate::Journal;
use crate::file::{FILE_NAMES, JournalFile};
use crate::frame::{BLOCK, FrameHeader};
use crate::invalid::InvalidFrame;
use crate::replay::Opened;

/// Durably adds `entry` to the journal that an earlier run has left in `dir`, for a caller that cannot remove it yet.
///
/// The caller has locked the directory, replayed the journal and made it durable. The call needs space only for the entry.
///
/// Returns `false` and changes nothing if the entry exceeds [`Journal::ENTRY_MAX`], or the journal is empty or ends with an
/// invalid frame. The next replay still reports that frame.
///
/// # Errors
/// Fails if a file cannot be read, written or synced. The entry is absent after a lack of space, and in doubt after a
/// device error.
pub fn append_to_replayed(backend: &dyn Backend, dir: &Path, entry: &[u8]) -> Result<bool, IoError> {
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

    let file = JournalFile::open(backend, &path)?;
    file.write_frame(header.position, frame.freeze(), len)?;
    file.sync()?;
    Ok(true)
}
