//! The segments of one partition, followed while another process appends, rolls, compacts and deletes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, Uuid};
use kseg_io_backends::{IoError, OpenHow, RawFile};
use kseg_log::internal::inspect;
use kseg_log::internal::inspect::{BatchRuns, Offloaded, Run, SegmentFile, ValidEnd};

use super::{LISTINGS, layout, repeat};
use crate::backup::Failure;
use crate::backup::cut::{Listing, Span};
use crate::{Backend, Error};

/// What the writer was seen to do to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Idle,
    Growing,
    /// The writer may remove records before they are copied, so the segments get pinned.
    Volatile,
}

pub(super) struct Track {
    backend: Arc<dyn Backend>,
    folder: PathBuf,
    pub(super) id: Uuid,
    pub(super) activity: Activity,
    /// Whether compaction applies, which makes any growth volatile.
    pub(super) compacts: bool,
    /// The start offset in the manifest, which replaces a lost start file.
    pub(super) claimed_start: Offset,
    /// The cleaner's checkpoint from before the segments were pinned.
    pub(super) compacted: Option<Offset>,
    pub(super) start: Offset,
    /// The offset in the start file when it was last read.
    pub(super) deleted_before: Offset,
    pub(super) offloaded: Option<Offloaded>,
    /// The end of the partition in the latest cut.
    pub(super) cut_end: Offset,
    /// The names of the segments at the last load, or `None` if a load is due.
    names: Option<BTreeSet<OsString>>,
    /// Consecutive segments, from `start` to the one that was last seen active.
    segments: Vec<Segment>,
    valid: ValidEnd,
}

struct Segment {
    file: SegmentFile,
    /// The open file, which stays readable after the writer has deleted or replaced it.
    pin: Option<Arc<dyn RawFile>>,
    /// The base of the active segment when this one was opened. Compaction cannot have used later records.
    sealed_end: Offset,
}

impl Segment {
    /// Returns whether the pinned file has a record for each of its offsets below `end`.
    fn is_dense(&self, end: Offset) -> Result<bool, IoError> {
        let Some(file) = self.pin.clone() else { return Ok(false) };
        let wanted = self.file.base..self.file.next_base.map_or(end, |next| next.min(end));
        let mut missing = wanted.end.get() - wanted.start.get();

        let mut runs = BatchRuns::new(file, self.file.base, 0, wanted)?;
        let mut headers = Vec::new();
        while let Some(Run::Batches(_)) = runs.next(&mut headers)? {
            missing -= headers.iter().filter_map(|header| header.records_count()).map(i64::from).sum::<i64>();
        }
        Ok(missing == 0)
    }
}

impl Track {
    pub(super) fn new(backend: Arc<dyn Backend>, folder: PathBuf, id: Uuid, activity: Activity) -> Track {
        Track {
            backend,
            folder,
            id,
            activity,
            compacts: false,
            claimed_start: Offset::ZERO,
            compacted: None,
            start: Offset::ZERO,
            deleted_before: Offset::ZERO,
            offloaded: None,
            cut_end: Offset::ZERO,
            names: None,
            segments: Vec::new(),
            valid: ValidEnd::default(),
        }
    }

    /// Returns the offset after the records that were seen in the segments.
    pub(super) fn end(&self) -> Offset {
        self.valid.offset.max(self.start)
    }

    /// Returns an offset that the active segment has reached, if damage hides its records from [`end`](Self::end) on.
    pub(super) fn end_after_damage(&self) -> Result<Option<Offset>, Failure> {
        let Some(active) = self.segments.last().filter(|_| self.valid.precedes_data) else {
            return Ok(None);
        };
        self.valid.end_after_damage(&*self.backend, self.open(active)?).map_err(Failure::of_source)
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.names.is_some()
    }

    /// Returns whether the folder has the segments of the last load.
    pub(super) fn is_current(&self) -> Result<bool, Failure> {
        Ok(self.is_loaded() && self.names == Some(self.read_names()?))
    }

    /// Returns the number of open files. They are the oldest segments.
    pub(super) fn pins(&self) -> usize {
        self.segments.partition_point(|segment| segment.pin.is_some())
    }

    /// Closes the files, and makes a load due.
    pub(super) fn unload(&mut self) {
        self.names = None;
        for segment in &mut self.segments {
            segment.pin = None;
        }
    }

    /// Reads the start, the segments and their end. Trusts the records below `intact`.
    ///
    /// If the partition is volatile, `pins_max` is called for the number of segments to keep open.
    pub(super) fn load(
        &mut self,
        intact: Offset,
        pins_max: impl FnOnce() -> Result<usize, Failure>,
    ) -> Result<(), Failure> {
        self.unload();
        let names = self.read_names()?;
        self.read_deletion()?;
        let (start, files) = layout(&self.backend, &self.folder)?;
        let start = start.max(self.claimed_start);
        self.offloaded = Offloaded::read(&*self.backend, &self.folder).map_err(Error::from)?;

        let end_before = (!self.segments.is_empty()).then(|| self.end());
        if end_before.is_some() && start != self.start {
            self.activity = Activity::Volatile;
        }
        let pins = if self.activity == Activity::Volatile { pins_max()? } else { 0 };
        (self.segments, self.valid) = self.open_all(files, &names, pins, intact.max(self.valid.offset))?;
        self.start = start;
        self.names = Some(names);

        if end_before.is_some_and(|end| end != self.end()) {
            self.note_growth();
        }
        Ok(())
    }

    /// Adds the records that reached the segments before the call. Returns whether there were any.
    ///
    /// Fails if the writer has removed a segment that may have held some of them.
    pub(super) fn advance(&mut self) -> Result<bool, Failure> {
        let before = self.end();
        if let Err(failure) = repeat(LISTINGS, || self.follow()) {
            self.activity = Activity::Volatile;
            self.unload();
            return Err(failure);
        }

        let has_grown = self.end() > before;
        if has_grown {
            self.note_growth();
        }
        Ok(has_grown)
    }

    /// Reads the start file. Returns whether it has a new deletion, which may have left the journal unseen.
    pub(super) fn read_deletion(&mut self) -> Result<bool, Failure> {
        let offset = inspect::stored_deletion(&*self.backend, &self.folder).map_err(Error::from)?;
        let is_new = offset > self.deleted_before;
        self.deleted_before = offset;
        Ok(is_new)
    }

    /// Works like [`advance`](Self::advance), but does not need the folder if the pinned segments reach `end`.
    pub(super) fn advance_to(&mut self, end: Offset) -> Result<(), Failure> {
        if let Some(active) = self.segments.last().and_then(|active| active.pin.clone()) {
            self.valid.advance(active).map_err(Failure::of_source)?;
        }
        if self.end() < end {
            self.advance()?;
        }
        Ok(())
    }

    fn follow(&mut self) -> Result<(), Failure> {
        // If the listing shows no roll, the file was still the active segment when it was opened.
        let active = self.segments.last().map(|active| self.open(active)).transpose()?;
        let names = self.read_names()?;
        if let Some(active) = active {
            self.valid.advance(active).map_err(Failure::of_source)?;
        }
        if self.names.as_ref() == Some(&names) {
            return Ok(());
        }

        let last = self.segments.last().map(|last| last.file.base);
        let (_, mut files) = layout(&self.backend, &self.folder)?;
        if files.last().map(|active| active.base) == last {
            return Ok(());
        }
        files.retain(|file| Some(file.base) > last);
        if files.first().is_none_or(|next| next.base != self.end()) {
            return Err(self.changed());
        }

        let is_pinned = self.activity == Activity::Volatile && self.pins() == self.segments.len();
        let pins = if is_pinned { files.len() } else { 0 };
        let (segments, valid) = self.open_all(files, &names, pins, Offset::ZERO)?;
        self.segments.extend(segments);
        self.valid = valid;
        Ok(())
    }

    /// Pins the first `pins` of `files`, and finds the end of the last. Fails unless the folder still has `names`.
    fn open_all(
        &self,
        files: Vec<SegmentFile>,
        names: &BTreeSet<OsString>,
        pins: usize,
        intact: Offset,
    ) -> Result<(Vec<Segment>, ValidEnd), Failure> {
        let Some(sealed_end) = files.last().map(|active| active.base) else { return Ok(Default::default()) };
        let mut segments =
            Vec::from_iter(files.into_iter().map(|file| Segment { file, pin: None, sealed_end }));
        for segment in segments.iter_mut().take(pins) {
            segment.pin = Some(self.open(segment)?);
        }
        let active = &segments[segments.len() - 1];
        let file = self.open(active)?;

        if self.read_names()? != *names {
            return Err(self.changed());
        }
        if pins > 0 {
            super::check_id(&*self.backend, &self.folder, self.id)?;
        }

        let valid = ValidEnd::find(&*self.backend, file, &active.file, intact).map_err(Failure::of_source)?;
        Ok((segments, valid))
    }

    /// Ends `span` at `end`, which is before the end of the segments and may be inside a batch.
    pub(super) fn end_at(&self, span: &mut Span, end: Offset) -> Result<(), Failure> {
        debug_assert!(end < self.end(), "the segments have no record at the offset");
        let segment = self.segments.iter().rfind(|one| one.file.base <= end).ok_or_else(|| self.changed())?;
        let file = self.open(segment)?;
        let place = (segment.file.base, segment.file.path.clone());

        let found =
            inspect::find_batch_in(&*self.backend, file.clone(), &place, end).map_err(Failure::of_source)?;
        let base = found.and_then(|(_, header)| header.base_offset()).ok_or_else(|| self.changed())?.min(end);
        span.stored_end = base;
        span.end = end;

        if base < end {
            let runs = BatchRuns::seek(&*self.backend, file, &place, base..end);
            let run = runs.and_then(|mut runs| runs.next(&mut Vec::new())).map_err(Failure::of_source)?;
            let Some(Run::Batches(batches)) = run else { return Err(self.changed()) };
            span.journalled = batches;
        }
        Ok(())
    }

    /// Returns the segments of the latest cut, if they are all pinned and no later record can have compacted them.
    pub(super) fn pinned_listing(&self) -> Option<Listing> {
        let needed = &self.segments[..self.segments.partition_point(|one| one.file.base <= self.cut_end)];
        let is_safe = |one: &Segment| {
            one.pin.is_some()
                && (one.sealed_end <= self.cut_end || one.is_dense(self.cut_end).unwrap_or(false))
        };
        let is_safe = !needed.is_empty() && needed.iter().all(is_safe);
        is_safe.then(|| Listing { start: self.start, segments: self.places().take(needed.len()).collect() })
    }

    /// Returns the base offset and path of each segment.
    pub(super) fn places(&self) -> impl Iterator<Item = (Offset, PathBuf)> {
        self.segments.iter().map(|segment| (segment.file.base, segment.file.path.clone()))
    }

    pub(super) fn pinned_file(&self, path: &Path) -> Option<Arc<dyn RawFile>> {
        self.segments[..self.pins()].iter().find(|segment| segment.file.path == path)?.pin.clone()
    }

    fn open(&self, segment: &Segment) -> Result<Arc<dyn RawFile>, Failure> {
        match &segment.pin {
            Some(file) => Ok(file.clone()),
            None => self.backend.open(&segment.file.path, OpenHow::Read).map_err(Failure::of_source),
        }
    }

    fn read_names(&self) -> Result<BTreeSet<OsString>, Failure> {
        let entries = match self.backend.names().list_names(&self.folder) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Vec::new()
            }
            entries => entries.map_err(Error::storage)?,
        };
        let is_segment = |name: &OsString| {
            let name = name.as_encoded_bytes();
            name.ends_with(b".log") || name.ends_with(b".log.swap")
        };
        Ok(entries.into_iter().map(|entry| entry.name).filter(is_segment).collect())
    }

    fn note_growth(&mut self) {
        let activity = if self.compacts { Activity::Volatile } else { Activity::Growing };
        self.activity = self.activity.max(activity);
    }

    fn changed(&self) -> Failure {
        Failure::Changed(self.folder.clone())
    }
}
