//! The logs that a path argument selects, and a scan over their batches.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use indicatif::ProgressBar;
use kseg_format::checkpoint::parse_offsets;
use kseg_format::{Batch, Offset, Record, TopicPartition};
use kseg_io_backends::internal::FileLimit;
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::directory::DirKind;
use kseg_log::internal::inspect;
use kseg_log::read::{ReadError, ReadEvent, ReadWarning};
use kseg_log::{Log, LogReader};

use crate::error::{Error, Result};
use crate::read::{DECOMPRESSED_MAX, check_sealed_file};
use crate::stderr::errln;
use crate::target::{Partition, Target, parent};
use crate::ui;

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// A data directory, a partition folder or a segment file
    pub(crate) path: PathBuf,
    /// Only this topic of a data directory (repeatable)
    #[arg(long, short, value_name = "NAME")]
    pub(crate) topic: Vec<String>,
    /// Print JSON lines
    #[arg(long)]
    pub(crate) json: bool,
}

impl Selection {
    /// Returns the selected logs, without a data directory's deleted, stray and future folders.
    pub(crate) fn served(&self) -> Result<Vec<SelectedLog>> {
        let mut target = Target::resolve(&self.path)?;
        if let Some(topic) = self.topic.iter().find(|topic| !target.has_topic(topic)) {
            return Err(Error::invalid(&self.path, format!("contains no topic {topic:?}")));
        }
        target.keep_topics(&self.topic);
        target.report_unknown_folders(&self.topic)?;
        if let Target::DataDir { partitions, .. } = &mut target {
            partitions.retain(|partition| partition.kind == DirKind::Current);
        }
        SelectedLog::all(&target)
    }

    /// Reports the losses in a selected data directory, such as a missing folder. Returns whether there are none.
    pub(crate) fn report_losses(&self) -> Result<bool> {
        match Target::resolve(&self.path)? {
            target @ Target::DataDir { .. } => crate::losses::report(&target, &self.topic),
            _ => Ok(true),
        }
    }
}

/// A partition, or one segment that is read as a log of its own.
#[derive(Debug)]
pub(crate) struct SelectedLog {
    pub(crate) partition: Partition,
    pub(crate) file: Option<PathBuf>,
}

impl SelectedLog {
    /// Returns the logs in `target`. An index file selects its segment.
    pub(crate) fn all(target: &Target) -> Result<Vec<SelectedLog>> {
        if let Target::Partition(partition) = target
            && partition.has_lost_all_segments()?
        {
            let error = Error::invalid(&partition.path, "the log has a checkpoint but no segments");
            return Err(error.or_remedy("run `kseg verify`"));
        }

        let Target::File(path) = target else {
            let partitions = target.partitions().iter().cloned();
            return Ok(partitions.map(|partition| SelectedLog { partition, file: None }).collect());
        };
        let is_index =
            path.extension().is_some_and(|extension| extension.as_encoded_bytes().ends_with(b"index"));
        let file = if is_index { path.with_extension("log") } else { path.clone() };
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if !file.is_file() || !name.split('.').skip(1).any(|part| part == "log") {
            return Err(Error::invalid(path, "not a .log file or the index of one; try `kseg dump`"));
        }
        Ok(vec![SelectedLog { partition: Partition::at(parent(path)), file: Some(file) }])
    }

    pub(crate) fn path(&self) -> &Path {
        self.file.as_ref().unwrap_or(&self.partition.path)
    }

    pub(crate) fn open(&self) -> Result<LogReader, ReadError> {
        let mut reader = match &self.file {
            Some(file) => inspect::open_segment(file, Arc::new(StdBackend::new()), false)?,
            None => Log::open_read_only(self.path(), Arc::new(StdBackend::new()))?,
        };
        reader.defer_syncs();
        Ok(reader)
    }

    /// Returns the entries of a checkpoint file in the data directory. A missing file has none.
    pub(crate) fn checkpoint(&self, name: &str) -> Result<BTreeMap<TopicPartition, Offset>> {
        let folder = &self.partition.path;
        let path = if folder.file_name().is_some() {
            folder.with_file_name(name)
        } else {
            folder.join("..").join(name)
        };
        let Some(bytes) = FileLimit::new(64 << 20, 32).read(StdBackend::new().names(), &path)? else {
            return Ok(BTreeMap::new());
        };
        parse_offsets(&bytes).map_err(|error| Error::invalid(&path, error.to_string()))
    }
}

/// A batch with its location.
pub(crate) struct Located<'a> {
    pub(crate) batch: Batch<'a>,
    pub(crate) from: Offset,
    pub(crate) path: &'a Path,
    pub(crate) position: u64,
}

impl Located<'_> {
    /// Returns the first offset to use, excluding a gap before the batch.
    pub(crate) fn first_offset(&self) -> Offset {
        self.batch.base_offset().map_or(self.from, |base| base.max(self.from))
    }

    /// Visits the records at or after `from`. Returns the value with which `visit` breaks, if any.
    pub(crate) fn each<T>(
        &self,
        scratch: &mut Vec<u8>,
        mut visit: impl FnMut(&Record<'_>) -> Result<ControlFlow<T>>,
    ) -> Result<Option<T>> {
        let mut next = self.first_offset().max(Offset::ZERO);
        let invalid = |error, at: Offset| Error::batch(self.path, self.position, Some(at.get()), &error);
        let mut records =
            self.batch.scan_records(scratch, DECOMPRESSED_MAX).map_err(|error| invalid(error, next))?;
        while let Some(record) = records.next() {
            let record = record.map_err(|error| invalid(error, next))?;
            if record.offset() >= self.from {
                next = record.offset().next();
                let flow = visit(&record).map_err(|error| error.in_batch(self.path, self.position))?;
                if let ControlFlow::Break(value) = flow {
                    return Ok(Some(value));
                }
            }
        }
        Ok(None)
    }

    /// Visits the records at or after `from`.
    pub(crate) fn records(
        &self,
        scratch: &mut Vec<u8>,
        mut visit: impl FnMut(Record<'_>) -> Result<()>,
    ) -> Result<()> {
        self.each::<()>(scratch, |record| visit(*record).map(ControlFlow::Continue)).map(drop)
    }
}

/// The progress of a command that reports unreadable data and continues.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) bar: ProgressBar,
    /// Whether everything so far was readable.
    pub(crate) complete: bool,
    last_note: String,
}

impl Scan {
    pub(crate) fn new(bar: ProgressBar) -> Scan {
        Scan { bar, complete: true, last_note: String::new() }
    }

    /// Prints a message, unless it repeats the previous one.
    pub(crate) fn note(&mut self, message: impl Display) {
        let message = ui::escape(message.to_string());
        if message != self.last_note {
            self.bar.suspend(|| errln!("kseg: {message}"));
            self.last_note = message;
        }
    }

    /// Reports the error in `result` and returns `None`. Only an output error is passed on.
    pub(crate) fn check<T>(&mut self, result: Result<T, impl Into<Error>>) -> Result<Option<T>> {
        match result.map_err(Into::into) {
            Ok(value) => return Ok(Some(value)),
            Err(error @ (Error::Output(_) | Error::OutputClosed)) => return Err(error),
            Err(error) => self.note(error.or_remedy("run `kseg verify --deep`")),
        }
        self.complete = false;
        Ok(None)
    }

    /// Reports the losses in the `topics` of `target`, unless the command has already failed.
    pub(crate) fn check_losses(&mut self, target: &Target, topics: &[String]) -> Result<()> {
        if self.complete {
            let reported = self.bar.suspend(|| crate::losses::report(target, topics));
            self.complete = self.check(reported)? == Some(true);
        }
        Ok(())
    }

    /// Opens a log and restarts the progress bar. Skips a partition that is being created or was just deleted.
    pub(crate) fn open(&mut self, source: &SelectedLog) -> Result<Option<LogReader>> {
        let reader = match source.open() {
            Err(ReadError::NoSegments { .. }) => None,
            Err(ReadError::Log(kseg_log::Error::NotADirectory { .. })) => None,
            opened => self.check(opened)?,
        };
        self.bar.set_message(ui::escape(&source.partition.name));
        self.bar.set_length(reader.iter().flat_map(inspect::segments).map(|segment| segment.size).sum());
        self.bar.reset();
        Ok(reader)
    }

    /// Visits batches up to the current log end, or until `visit` returns `false`. Resumes at the next segment after damage.
    pub(crate) fn batches(
        &mut self,
        source: &SelectedLog,
        reader: &mut LogReader,
        mut visit: impl FnMut(&Located<'_>) -> Result<bool>,
    ) -> Result<()> {
        // If the end is damaged, the scan reports that when it gets there.
        let end = reader.log_end_offset().unwrap_or(Offset::new(i64::MAX));
        let mut resumed = reader.position();
        loop {
            match self.check(reader.next_event())? {
                Some(Some(ReadEvent::Batch { batch, from, path, position, .. })) => {
                    self.bar.inc(batch.size() as u64);
                    if from >= end
                        || self.check(visit(&Located { batch, from, path, position }))? == Some(false)
                    {
                        return Ok(());
                    }
                }
                Some(Some(ReadEvent::Warning(warning))) => {
                    self.note(format_args!("{}: warning: {warning}", source.path().display()));
                    self.complete &= !matches!(
                        warning,
                        ReadWarning::MissingSegment { .. } | ReadWarning::Offloaded { .. }
                    );
                }
                Some(Some(_)) => {}
                Some(None) => {
                    if self.check(reader.check_tail())?.is_some()
                        && let Some(file) = &source.file
                    {
                        self.check(check_sealed_file(file))?;
                    }
                    return Ok(());
                }
                None => {
                    // Damage after a segment's last batch leaves the reader at the next base offset already.
                    let at = reader.position();
                    let mut bases = inspect::segments(reader).iter().map(|segment| segment.base);
                    let next = bases.find(|base| *base >= at && *base > resumed);
                    if next != Some(at) {
                        let until = next.map_or("the end".to_owned(), |next| (next.get() - 1).to_string());
                        self.note(format_args!(
                            "{}: offsets {at} to {until} were not read",
                            source.path().display()
                        ));
                    }
                    let Some(next) = next else { return Ok(()) };
                    resumed = next;
                    if self.check(reader.seek(next))?.is_none() {
                        return Ok(());
                    }
                }
            }
        }
    }
}
