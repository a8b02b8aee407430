//! Reading a journal incrementally while another process writes it.

use std::path::Path;

use kseg_io_backends::{Backend, IoError};

use crate::file::{FILE_NAMES, read_header};
use crate::frame::{BLOCK, FileHeader, FrameHeader};
use crate::replay::{Opened, Reader};

/// The position of a file's first frame.
const START: u64 = BLOCK as u64;

/// A read position in a journal that may be written meanwhile. It keeps no file open.
///
/// A follower stops at a damaged frame without a report. Use [`replay`](crate::replay) to find damage.
#[derive(Debug, Default)]
pub struct Follower {
    files: [Option<Progress>; 2],
    discards: u64,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    header: FileHeader,
    /// The value of [`Follower::discards`] when the file was first read.
    since: u64,
    /// The position after the frames that were read.
    end: u64,
    last: Option<FrameHeader>,
}

/// The place of some bytes in a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    since: u64,
    position: u64,
    len: u32,
    file: u8,
}

impl Location {
    /// Returns the place of `len` bytes that start `skip` bytes into this one, as far as they are within it.
    #[must_use]
    pub fn slice(self, skip: usize, len: usize) -> Location {
        let skip = skip.min(self.size());
        Location { position: self.position + skip as u64, len: len.min(self.size() - skip) as u32, ..self }
    }

    /// Returns the name of the file.
    pub fn file_name(self) -> &'static str {
        FILE_NAMES[usize::from(self.file)]
    }

    /// Returns the position in the file.
    pub fn position(self) -> u64 {
        self.position
    }

    /// Returns the number of bytes.
    pub fn size(self) -> usize {
        self.len as usize
    }
}

impl Follower {
    /// Calls `each` with the entries that were written to the journal in `dir` since the last call, in commit order.
    ///
    /// It returns every entry that was committed before the call, unless a checkpoint has freed it. It can also return one
    /// whose commit is in progress. If the files are replaced, it starts again.
    ///
    /// # Errors
    /// Fails if a file cannot be read. The call can be repeated.
    pub fn poll(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        mut each: impl FnMut(&[u8], Location),
    ) -> Result<(), IoError> {
        let mut readers = Vec::new();
        for (index, name) in FILE_NAMES.into_iter().enumerate() {
            let reader = match Opened::at(backend, &dir.join(name))? {
                Opened::Valid(reader) => Some(reader),
                Opened::Damaged | Opened::Absent => None,
            };
            let header = reader.as_ref().map(|reader| reader.header);
            self.discards += u64::from(self.files[index].take_if(|old| Some(old.header) != header).is_some());
            readers.extend(reader.map(|reader| (index, reader)));
        }
        for (index, reader) in &readers {
            if let Some(last) = self.files[*index].and_then(|progress| progress.last)
                && reader.read_start(last.position, &mut [0; BLOCK])? != Some(last)
            {
                (self.files, self.discards) = ([None; 2], self.discards + 1);
            }
        }
        readers.sort_by_key(|(_, reader)| reader.header);
        // If the writer changed files twice between the two opens, the last call has skipped the one that is now older.
        if let [(older, _), (newer, _)] = readers[..]
            && self.files[older].is_none()
            && self.files[newer].is_some_and(|progress| progress.last.is_some())
        {
            (self.files, self.discards) = ([None; 2], self.discards + 1);
        }
        // The older file is complete only once the newer one has a frame, so check that first.
        if let [_, (_, newer)] = &readers[..]
            && newer.read_start(START, &mut [0; BLOCK])?.is_none()
        {
            readers.pop();
        }
        readers.into_iter().try_for_each(|(index, reader)| self.advance(index, reader, &mut each))
    }

    fn advance(
        &mut self,
        index: usize,
        mut reader: Reader,
        each: &mut impl FnMut(&[u8], Location),
    ) -> Result<(), IoError> {
        let first = Progress { header: reader.header, since: self.discards, end: START, last: None };
        let progress = self.files[index].get_or_insert(first);
        while let Some(frame) = reader.read_frame(progress.end)? {
            for entry in frame.entries(&reader.frame) {
                let (position, len) = (progress.end + entry.start as u64, entry.len() as u32);
                each(
                    &reader.frame[entry],
                    Location { since: progress.since, position, len, file: index as u8 },
                );
            }
            (progress.end, progress.last) = (progress.end + reader.frame.len() as u64, Some(frame));
        }
        Ok(())
    }

    /// Returns a number that increases whenever [`poll`](Self::poll) finds that entries were freed.
    pub fn discards(&self) -> u64 {
        self.discards
    }

    /// Returns whether the journal still had `location` at the last [`poll`](Self::poll).
    pub fn holds(&self, location: Location) -> bool {
        self.files[usize::from(location.file)].is_some_and(|progress| progress.since == location.since)
    }

    /// Returns the bytes at `locations`, one after another, or `None` if any of them have been freed.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn read(
        &self,
        backend: &dyn Backend,
        dir: &Path,
        locations: &[Location],
    ) -> Result<Option<Vec<u8>>, IoError> {
        let mut bytes = vec![0; locations.iter().map(|location| location.size()).sum()];
        let mut rest = &mut bytes[..];
        for run in locations.chunk_by(|a, b| (a.file, a.since) == (b.file, b.since)) {
            let progress = self.files[usize::from(run[0].file)].filter(|_| self.holds(run[0]));
            let (Some(progress), Opened::Valid(reader)) =
                (progress, Opened::at(backend, &dir.join(run[0].file_name()))?)
            else {
                return Ok(None);
            };
            for location in run {
                let into;
                (into, rest) = rest.split_at_mut(location.size());
                if reader.file.read_at(into, location.position)? < into.len() {
                    return Ok(None);
                }
            }
            // A file gets a new header before any of its frames is overwritten.
            if read_header(&*reader.file)?.is_none_or(|(header, _)| header != progress.header) {
                return Ok(None);
            }
        }
        Ok(Some(bytes))
    }
}
