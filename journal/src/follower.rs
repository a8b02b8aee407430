//! Reading a journal incrementally while another process writes it.

use std::ops::Range;
use std::path::Path;

use kseg_io_backends::{Backend, IoError};

use crate::file::{FILE_NAMES, read_header};
use crate::frame::{BLOCK, FileHeader, FrameHeader};
use crate::mark::Mark;
use crate::replay::{Event, Opened, Reader};

/// The position of a file's first frame.
const START: u64 = BLOCK as u64;

/// A read position in a journal that may be written meanwhile. It keeps no file open.
#[derive(Debug, Default)]
pub struct Follower {
    files: [Option<Progress>; 2],
    discards: u64,
    /// The frame at which the first call starts, if the journal still has it.
    first: Option<Mark>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDamage {
    Stop,
    Report { reached: Option<Mark> },
}

impl OnDamage {
    /// Returns the position below which the mark shows committed frames in the file of `reader`, or 0.
    fn marked_end(self, reader: &Reader) -> u64 {
        match self {
            OnDamage::Report { reached: Some(mark) } if mark.header == reader.header => {
                mark.frame.saturating_add(BLOCK as u64)
            }
            _ => 0,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    header: FileHeader,
    /// The value of [`Follower::discards`] when the file was first read.
    since: u64,
    /// The position after the frames that were read.
    end: u64,
    last: Option<FrameHeader>,
    first_damage: Option<u64>,
}

impl Progress {
    fn at(header: FileHeader, since: u64) -> Progress {
        Progress { header, since, end: START, last: None, first_damage: None }
    }
    /// Returns `false` if another copy of the file has taken its place.
    fn matches(&self, reader: &mut Reader) -> Result<bool, IoError> {
        if let Some(position) = self.first_damage
            && reader.read_frame(position)?.is_some()
        {
            return Ok(false);
        }

        let Some(last) = self.last else { return Ok(true) };
        Ok(reader.read_start(last.position, &mut [0; BLOCK])? == Some(last))
    }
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
    #[doc(hidden)]
    pub fn slice(self, skip: usize, len: usize) -> Location {
        let skip = skip.min(self.size());
        Location { position: self.position + skip as u64, len: len.min(self.size() - skip) as u32, ..self }
    }

    /// Returns the name of the file.
    #[doc(hidden)]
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
    /// Creates a position at the last frame of `mark`. Without a mark, or in another journal, it is at the start.
    #[doc(hidden)]
    pub fn from_mark(mark: Option<Mark>) -> Follower {
        Follower { first: mark, ..Follower::default() }
    }
    /// Calls `each` with the entries that were written to the journal in `dir` since the last call, in commit order.
    ///
    /// It returns every entry that was committed before the call, unless a checkpoint has freed it. It can also return one
    /// whose commit is in progress. If the files are replaced, it starts again.
    ///
    /// It reports a damaged frame and its lost entries once, and continues after it.
    ///
    /// `reached` is a [mark](crate::Journal::mark) from before the call. A recent frame after that mark can be unfinished,
    /// so damage there counts as the end.
    ///
    /// # Errors
    /// Fails if a file cannot be read. The call can be repeated.
    pub fn poll(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        reached: Option<Mark>,
        mut each: impl FnMut(Event<'_>, Location),
    ) -> Result<(), IoError> {
        self.read_new(backend, dir, OnDamage::Report { reached }, &mut each)
    }

    /// Works like [`poll`](Self::poll), but stops at a damaged frame, so that the entries show one moment.
    #[doc(hidden)]
    pub fn poll_until_damage(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        mut each: impl FnMut(&[u8], Location),
    ) -> Result<(), IoError> {
        self.read_new(backend, dir, OnDamage::Stop, &mut |event, location| {
            if let Event::Entry(entry) = event {
                each(entry, location);
            }
        })
    }

    fn read_new(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        on_damage: OnDamage,
        each: &mut dyn FnMut(Event<'_>, Location),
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
        for (index, reader) in &mut readers {
            if let Some(progress) = self.files[*index]
                && !progress.matches(reader)?
            {
                (self.files, self.discards) = ([None; 2], self.discards + 1);
            }
        }
        readers.sort_by_key(|(_, reader)| reader.header);
        if let Some(mark) = self.first.take()
            && let Some(marked) = readers.iter().position(|(_, reader)| reader.header == mark.header)
        {
            readers.drain(..marked);
            let start = Progress::at(mark.header, self.discards);
            self.files[readers[0].0] = Some(Progress { end: mark.frame.max(START), ..start });
        }
        // If the writer changed files twice between the two opens, the last call has skipped the one that is now older.
        if let [(older, _), (newer, _)] = readers[..]
            && self.files[older].is_none()
            && self.files[newer].is_some_and(|progress| progress.last.is_some())
        {
            (self.files, self.discards) = ([None; 2], self.discards + 1);
        }
        // The older file is complete only once the newer one has a frame, so check that first.
        let mut older_end = 0;
        if let [(index, older), (_, newer)] = &mut readers[..] {
            let read_end = self.files[*index].map_or(START, |progress| progress.end);
            let is_next = older.header.generation.checked_add(1) == Some(newer.header.generation);
            match newer.read_start(START, &mut [0; BLOCK])? {
                Some(first) if on_damage != OnDamage::Stop && is_next && first.previous_end > read_end => {
                    older_end = newer.read_frame(START)?.map_or(0, |valid| valid.previous_end);
                }
                None if on_damage.marked_end(newer) <= START => drop(readers.pop()),
                _ => {}
            }
        }

        for (index, reader) in readers {
            let end_min = on_damage.marked_end(&reader).max(std::mem::take(&mut older_end));
            self.advance(index, reader, on_damage, end_min, each)?;
        }
        Ok(())
    }

    fn advance(
        &mut self,
        index: usize,
        mut reader: Reader,
        on_damage: OnDamage,
        end_min: u64,
        each: &mut dyn FnMut(Event<'_>, Location),
    ) -> Result<(), IoError> {
        let progress = self.files[index].get_or_insert(Progress::at(reader.header, self.discards));
        loop {
            let Progress { since, end: position, .. } = *progress;
            let locate = |bytes: &Range<usize>| Location {
                since,
                position: position + bytes.start as u64,
                len: bytes.len() as u32,
                file: index as u8,
            };

            if let Some(frame) = reader.read_frame(position)? {
                for entry in frame.entries(&reader.frame) {
                    each(Event::Entry(&reader.frame[entry.clone()]), locate(&entry));
                }
                progress.end += reader.frame.len() as u64;
                progress.last = Some(frame);
                continue;
            }

            if on_damage == OnDamage::Stop {
                return Ok(());
            }
            let Some(damaged) = reader.damage_at(position, end_min)? else { return Ok(()) };
            debug_assert!(damaged.end > position);

            each(
                Event::Damage { path: &reader.path, position, ends_early: false, is_last_frame: false },
                locate(&(0..0)),
            );
            if let Some((header, frame)) = &damaged.corrected {
                for entry in header.entries(frame) {
                    each(Event::LostEntry(&frame[entry.clone()]), locate(&entry));
                }
            }
            progress.end = damaged.end;
            progress.first_damage.get_or_insert(position);
        }
    }

    /// Returns a number that increases whenever [`poll`](Self::poll) finds that entries were freed.
    #[doc(hidden)]
    pub fn discards(&self) -> u64 {
        self.discards
    }

    /// Returns whether the journal still had `location` at the last [`poll`](Self::poll).
    #[doc(hidden)]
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
