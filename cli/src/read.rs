//! Opens the library's readers on real files and converts their errors.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use kseg_format::Offset;
use kseg_io_backends::{IoError, StdBackend};
use kseg_log::read::{ReadError, ReadWarning};
use kseg_log::{Log, LogReader};

pub(crate) use kseg_log::internal::inspect::{BufferedFile, DECOMPRESSED_MAX, Scanner, Step};
use kseg_segment::{FileKind, Suffix, parse_file_name};

use crate::error::{Error, Result};
use crate::target::parent;
use crate::target::suggestion;

/// Opens a partition for a command that passes its records on. The reader returns only durable ones.
pub(crate) fn open_durable(dir: &Path) -> Result<LogReader> {
    Ok(Log::open_read_only(dir, Arc::new(StdBackend::new()))?)
}

/// Opens a partition for inspection, which does not make a running broker's disk sync.
pub(crate) fn open_log(dir: &Path) -> Result<LogReader> {
    Ok(inspect(dir)?)
}

/// Works like [`open_log`], and returns the library's error.
pub(crate) fn inspect(dir: &Path) -> Result<LogReader, ReadError> {
    let mut reader = Log::open_read_only(dir, Arc::new(StdBackend::new()))?;
    reader.defer_syncs();
    Ok(reader)
}

/// Opens one `.log` file for reading, whatever its name.
pub(crate) fn open_segment(path: &Path) -> Result<LogReader> {
    // This rejects a path that is not a regular file.
    open_file(path)?;
    Ok(kseg_log::internal::inspect::open_segment(path, Arc::new(StdBackend::new()), true)?)
}

/// Returns the warning about the records before `local_start` that a store has left only in its archive.
pub(crate) fn offloaded(dir: &Path, local_start: Offset) -> Option<ReadWarning> {
    dir.is_dir()
        .then(|| kseg_log::internal::inspect::offloaded_warning(&StdBackend::new(), dir, local_start))?
}

/// Returns whether a partition's older segments may be only in an archive.
pub(crate) fn is_offloaded(dir: &Path) -> bool {
    kseg_log::internal::inspect::Offloaded::is_marked(&StdBackend::new(), dir)
}

/// Warns about the records that a command which reads only segments leaves out. Fails if some need a repair first.
pub(crate) fn check_replayed(dir: &Path) -> Result<()> {
    inspect_replayed(dir).map(drop)
}

/// Works like [`check_replayed`], and returns the result of [`inspect`] for further checks.
pub(crate) fn inspect_replayed(dir: &Path) -> Result<Result<LogReader, ReadError>> {
    let opened = match inspect(dir) {
        Err(error @ ReadError::ReplayNeeded { .. }) => return Err(error.into()),
        opened => opened,
    };

    // The command itself reports a folder that cannot be read.
    if let Ok(Some(offsets)) = kseg_log::internal::inspect::only_in_journal(&StdBackend::new(), dir) {
        let (first, last) = (offsets.start, offsets.end.get() - 1);
        let note = format!(
            "offsets {first} to {last} are only in the journal, and are left out; `kseg cat` reads them"
        );
        crate::stderr::errln!("kseg: warning: {}", Error::invalid(dir, note));
    }
    Ok(opened)
}

/// Returns the log end offset according to the partition's files.
pub(crate) fn log_end(dir: &Path) -> Result<Offset> {
    Ok(open_log(dir)?.log_end_offset()?)
}

/// Opens a regular file for reading. Rejects directories, pipes and devices.
pub(crate) fn open_file(path: &Path) -> Result<BufferedFile> {
    let metadata = fs::metadata(path).map_err(|error| Error::io(path, "open", error))?;
    if !metadata.is_file() {
        return Err(Error::invalid(
            path,
            if metadata.is_dir() { "is a directory" } else { "not a regular file" },
        ));
    }
    crate::foreign::refuse_file(path)?;
    Ok(BufferedFile::open(&StdBackend::new(), path)?)
}

impl From<IoError> for Error {
    fn from(error: IoError) -> Error {
        Error::io(error.path(), error.op(), io::Error::new(error.kind(), error.io_error().to_string()))
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Error {
        match error {
            ReadError::Log(kseg_log::Error::Io(error)) => error.into(),
            ReadError::Log(kseg_log::Error::NotADirectory { path, .. }) => {
                let reason = if path.exists() { "it is a file" } else { "it does not exist" };
                Error::invalid(&path, format!("not a partition folder: {reason}{}", suggestion(&path)))
            }
            ReadError::Log(kseg_log::Error::OffsetOutOfRange { dir, offset, log_start, log_end }) => {
                Error::invalid(
                    &dir,
                    format!("offset {offset} is outside the log's range {log_start} to {log_end}"),
                )
            }
            ReadError::Log(error) => error.into(),
            ReadError::NoSegments { dir } => {
                Error::invalid(&dir, "not a partition folder: it has no .log segment files")
            }
            ReadError::InvalidBatch { path, position, offset, source } => {
                Error::batch(&path, position, Some(offset.get()), &source)
            }
            ReadError::InvalidSegment { path, position, offset, expected, found } => {
                Error::at(&path, Some(position), Some(offset.get()), expected, found)
            }
            ReadError::ReplayNeeded { dir, reason, has_writer: true, .. } => Error::invalid(&dir, reason)
                .or_remedy(
                    "try again after the writer's next checkpoint or clean shutdown, and do not kill it",
                ),
            ReadError::ReplayNeeded { dir, data_dir, reason, .. } => {
                let data_dir = crate::ui::shell_word(&data_dir);
                Error::invalid(&dir, format!("a replay is needed: {reason}"))
                    .or_remedy(format!("run `kseg repair {data_dir} --write`"))
            }
            ReadError::Offloaded { dir, offsets, archive, .. } => {
                let (first, last) = (offsets.start, offsets.end.get() - 1);
                let name = dir.file_name().unwrap_or_default().to_string_lossy();
                let url = crate::ui::shell_word(Path::new(&format!("{archive}/{name}")));
                Error::invalid(&dir, format!("offsets {first} to {last} are only in the archive"))
                    .or_remedy(format!("run `kseg cat {url}`"))
            }
            other => Error::io(Path::new("partition"), "read", io::Error::other(other)),
        }
    }
}

/// Fails if a segment that has a successor ends inside a batch. Read alone, it looks like an append in progress.
pub(crate) fn check_sealed_file(path: &Path) -> Result<()> {
    let base = |path: &Path| {
        let name = parse_file_name(path.file_name()?.to_str()?)?;
        (name.kind == FileKind::Log && name.suffix == Suffix::None).then_some(name.offset)
    };
    let (own, mut siblings) = (base(path), parent(path).read_dir().into_iter().flatten().flatten());
    if own.is_none() || !siblings.any(|entry| base(&entry.path()) > own) {
        return Ok(());
    }
    let mut scanner = Scanner::new(open_file(path)?);
    scanner.headers_only(true);
    while let Ok(Step::Batch(header)) = scanner.peek() {
        scanner.advance(&header);
    }
    let Ok(Step::Torn { have, .. }) = scanner.peek() else { return Ok(()) };
    Err(Error::at(
        path,
        Some(scanner.position),
        None,
        "a whole batch",
        format!("{have} bytes to the end of the file"),
    ))
}
