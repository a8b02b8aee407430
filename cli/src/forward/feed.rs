//! The committed records of a partition's folder or of an archived partition.

use std::cell::RefCell;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use kseg_format::{Offset, Record, Uuid};
use kseg_forward::internal::{Fault, Feed};
use kseg_io_backends::{Backend, OpenHow, StdBackend};
use kseg_log::internal::inspect;
use kseg_log::internal::inspect::{BatchRuns, Offloaded, Run};
use kseg_log::read::ReadWarning;

use super::changes::{FolderWatch, JournalChanges};
use crate::cat::source::{BatchStream, Event, Input};
use crate::cat::transactions::{Lookahead, Outcome, Transaction};
use crate::error::Error;

const REPLACED: &str = "the log was truncated or replaced while it was read";

pub(super) struct Files {
    /// A folder, or `URL/TOPIC_ID-PARTITION`.
    path: PathBuf,
    topic_id: Option<Uuid>,
    follow: bool,
    /// Whether a store may have records there that are not durable.
    needs_sync: bool,
    input: Option<Input>,
    open: Option<(BatchStream, Lookahead)>,
    /// The offset below which the folder is durable, and the last one at which its end was checked for damage.
    durable: Option<Offset>,
    checked: Option<Offset>,
    scratch: Vec<u8>,
    /// Whether the last batch was compressed.
    is_compressed: bool,
    /// Whether the partition has never had a segment. Its first record creates one.
    is_unwritten: bool,
    /// The changes in the journal of a local directory, and the partition's index.
    journal: Option<(Rc<RefCell<JournalChanges>>, i32)>,
    folder: FolderWatch,
}

impl Files {
    pub(super) fn new(path: PathBuf, topic_id: Option<Uuid>, follow: bool, needs_sync: bool) -> Files {
        Files {
            path,
            topic_id,
            follow,
            needs_sync,
            input: None,
            open: None,
            durable: None,
            checked: None,
            scratch: Vec::new(),
            is_compressed: false,
            is_unwritten: false,
            journal: None,
            folder: FolderWatch::new(Instant::now()),
        }
    }

    /// Lets a poll skip this partition of a local directory while it is unchanged. The caller polls `journal`.
    pub(super) fn watch(&mut self, journal: Rc<RefCell<JournalChanges>>, index: i32) {
        self.journal = Some((journal, index));
    }

    /// Treats the partition as empty until its first segment appears.
    pub(super) fn expect_no_segment(&mut self) {
        self.is_unwritten = true;
    }

    fn is_still_unwritten(&mut self) -> bool {
        self.is_unwritten = self.is_unwritten && has_no_segment(&self.path);
        self.is_unwritten
    }

    /// Opens the log at its start.
    fn open(&mut self) -> Result<(BatchStream, Lookahead), Fault> {
        let input = match &self.input {
            Some(input) => input,
            None => self.input.insert(Input::new(&self.path, self.follow).map_err(fault)?),
        };
        let mut source = BatchStream::open(input).map_err(|error| Fault::Unavailable(error.to_string()))?;
        if let BatchStream::Local(reader, _) = &mut source {
            reader.defer_syncs();
        }
        match &source {
            BatchStream::Local(reader, _)
                if self.topic_id.zip(reader.topic_id()).is_some_and(|(own, found)| own != found) =>
            {
                return Err(Fault::Unavailable(REPLACED.to_owned()));
            }
            BatchStream::Archived(archived) if self.follow => {
                archived.cursor.refresh().map_err(|error| fault(error.into()))?
            }
            _ => {}
        }
        Ok((source, Lookahead::new(input)))
    }

    /// Returns the first offset and the cause if the records before `start` are missing without having been deleted.
    fn missing_before(&self, source: &BatchStream, start: Offset) -> Result<Option<(Offset, String)>, Fault> {
        if start == Offset::ZERO || matches!(source, BatchStream::Archived(_)) {
            return Ok(None);
        }
        let backend: Arc<dyn Backend> = Arc::new(StdBackend::new());
        if let Some(found) =
            Offloaded::below(&*backend, &self.path, start).map_err(|error| fault(error.into()))?
        {
            let cause =
                format!("the records are only in the archive {:?}; forward that first", found.archive);
            return Ok(Some((found.start, cause)));
        }
        let gap = inspect::gap_at_start(&backend, &self.path).map_err(|error| fault(error.into()))?;
        Ok(gap.and_then(|gap| match &gap {
            ReadWarning::MissingSegment { from, .. } => Some((*from, gap.to_string())),
            _ => None,
        }))
    }

    fn open_at(&mut self, from: Offset) -> Result<(BatchStream, Lookahead), Fault> {
        let (mut source, lookahead) = self.open()?;
        let start = source.position();
        if from < start {
            return Err(match self.missing_before(&source, start)? {
                Some((first, _)) if from < first => Fault::Deleted { until: number(first) },
                Some((_, cause)) => Fault::Damaged { until: Some(number(start)), cause },
                None => Fault::Deleted { until: number(start) },
            });
        }
        source.seek(from).map_err(fault)?;
        Ok((source, lookahead))
    }

    fn read_batch(&mut self, from: Offset, each: &mut dyn FnMut(&Record<'_>)) -> Result<Option<u64>, Fault> {
        let open = self.open.take().filter(|(source, _)| source.position() == from);
        let (mut source, mut lookahead) = open.map_or_else(|| self.open_at(from), Ok)?;
        let next = loop {
            let found = match source.read().map_err(fault)? {
                Some(Event::Batch(found)) => found,
                Some(Event::Warning(warning)) => match judge(&warning, from) {
                    Some(fault) => return Err(fault),
                    None => continue,
                },
                Some(Event::Other) => continue,
                None => break None,
            };
            let next = found.batch.next_offset();
            self.is_compressed = found.batch.header().attributes().codec_id() != 0;
            let damaged = |error: Error| match error {
                Error::Limit(_) => Fault::Unavailable(error.to_string()),
                _ => Fault::Damaged { until: Some(number(next)), cause: error.to_string() },
            };
            let outcome = Transaction::of(&found).map(|open| lookahead.outcome(open.producer, open.offset));
            match outcome.transpose().map_err(damaged)? {
                None if found.batch.is_control() => lookahead.evict(found.batch.header()),
                None | Some(Outcome::Committed) => {
                    let visit = |record: Record<'_>| {
                        each(&record);
                        Ok(())
                    };
                    found.records(&mut self.scratch, visit).map_err(damaged)?;
                }
                Some(Outcome::Aborted) => {}
                Some(Outcome::Open) => return Err(Fault::Undecided { until: number(next) }),
                Some(Outcome::Stale) => return Err(Fault::Unavailable(REPLACED.to_owned())),
            }
            break Some(next);
        };
        let next = next.or(Some(source.position()).filter(|&position| position > from));
        if next.is_none() && self.checked != Some(from) {
            source.check_tail().map_err(fault)?;
            self.checked = Some(from);
        }
        self.open = Some((source, lookahead));
        Ok(next.map(number))
    }

    /// Returns the first offset of the next intact batch or segment after the damage at `from`, unless this is an archive.
    fn next_intact(&self, from: Offset) -> Option<Offset> {
        let backend: Arc<dyn Backend> = Arc::new(StdBackend::new());
        let (_, segments) = inspect::layout(&backend, &self.path).ok()?;
        let segment = segments.into_iter().rfind(|segment| segment.base <= from)?;
        let (file, wanted) = (backend.open(&segment.path, OpenHow::Read).ok()?, from..Offset::new(i64::MAX));
        let mut runs = BatchRuns::seek(&*backend, file, &(segment.base, segment.path), wanted).ok()?;
        let mut headers = Vec::new();
        while let Some(run) = runs.next(&mut headers).ok()? {
            if let (Run::Batches(_), Some(first)) = (run, headers.first()) {
                return first.base_offset().filter(|&base| base > from);
            }
        }
        segment.next_base
    }
}

impl Feed for Files {
    fn bounds(&mut self) -> Result<(u64, Option<u64>), Fault> {
        if self.is_still_unwritten() {
            return Ok((0, Some(0)));
        }

        let (source, _) = self.open()?;
        let start =
            self.missing_before(&source, source.position())?.map_or(source.position(), |(first, _)| first);
        Ok((number(start), source.range().ok().map(|range| number(range.end))))
    }

    fn poll_change(&mut self) -> bool {
        let Some((journal, index)) = &self.journal else { return true };
        let is_journalled = self.topic_id.is_some_and(|id| journal.borrow().includes(id, *index));
        self.folder.poll(&self.path, is_journalled, Instant::now())
    }

    fn read(&mut self, from: u64, each: &mut dyn FnMut(&Record<'_>)) -> Result<Option<u64>, Fault> {
        if self.is_still_unwritten() {
            return Ok(None);
        }

        let from = Offset::new(from.cast_signed());
        self.read_batch(from, each).map_err(|fault| match fault {
            Fault::Damaged { until: None, cause } => {
                Fault::Damaged { until: self.next_intact(from).map(number), cause }
            }
            fault => fault,
        })
    }

    fn sync(&mut self, offset: u64) -> Result<(), Fault> {
        let offset = Offset::new(offset.cast_signed());
        if !self.needs_sync || self.durable >= Some(offset) {
            return Ok(());
        }
        if self.open.is_none() {
            // Only a reader that has returned the last record knows whether it is in the journal.
            self.read(number(offset).saturating_sub(1), &mut |_| {}).ok();
        }
        if let Some((BatchStream::Local(reader, _), _)) = &self.open {
            self.durable = Some(reader.sync(self.durable).map_err(|error| fault(error.into()))?);
        }
        Ok(())
    }

    fn release(&mut self) {
        (self.open, self.scratch) = (None, Vec::new());
    }

    fn is_compressed(&self) -> bool {
        self.is_compressed
    }
}

impl std::fmt::Debug for Files {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Files").field("topic_id", &self.topic_id).finish_non_exhaustive()
    }
}

/// Returns whether a folder is missing or has no file of a segment. The name of such a file starts with its offset.
pub(super) fn has_no_segment(folder: &Path) -> bool {
    let is_other =
        |entry: fs::DirEntry| !entry.file_name().as_encoded_bytes().first().is_some_and(u8::is_ascii_digit);
    match fs::read_dir(folder) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(is_other)),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

fn number(offset: Offset) -> u64 {
    offset.get().unsigned_abs()
}

/// Returns the effect of a warning for a reader at `from`, unless it concerns only earlier offsets.
fn judge(warning: &ReadWarning, from: Offset) -> Option<Fault> {
    let cause = warning.to_string();
    match warning {
        ReadWarning::Deleted(offsets) => {
            (offsets.end > from).then(|| Fault::Deleted { until: number(offsets.end) })
        }
        ReadWarning::MissingSegment { until: Some(end), .. }
        | ReadWarning::UnexplainedGap(std::ops::Range { end, .. })
        | ReadWarning::Offloaded { offsets: std::ops::Range { end, .. }, .. } => {
            (*end > from).then(|| Fault::Damaged { until: Some(number(*end)), cause })
        }
        _ => Some(Fault::Ended(cause)),
    }
}

/// Separates damage from the failures of the system, which must never cause a skip.
fn fault(error: Error) -> Fault {
    let is_damage = match &error {
        Error::Archive(error) => {
            matches!(**error, kseg_archive::Error::Damaged { .. } | kseg_archive::Error::Missing { .. })
        }
        error => matches!(error, Error::InvalidData(_)),
    };
    let cause = error.to_string();
    if is_damage { Fault::Damaged { until: None, cause } } else { Fault::Unavailable(cause) }
}
