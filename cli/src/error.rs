//! Command errors and their messages.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use kseg_format::internal_topics::InternalRecordError;
use kseg_format::{DecodeError, NewerFormat};

use crate::doctor::process::lock_holder;
use crate::memory::NoMemory;

/// The result type of all commands.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// An error that ends a command.
#[derive(Debug)]
#[non_exhaustive]
pub(crate) enum Error {
    /// A file, directory or input line is invalid.
    InvalidData(Box<InvalidData>),
    /// Records exceed a size or memory limit, which is not damage.
    Limit(Box<InvalidData>),
    /// A record cannot be copied or printed. [`Error::in_batch`] adds its location.
    NoMemory(NoMemory),
    /// A lock was refused. `holder` describes the process that has it.
    Locked { path: PathBuf, holder: String },
    /// A system call failed. `what` names the operation.
    Io { path: PathBuf, what: &'static str, source: io::Error },
    /// A log operation failed. The message names the file or directory.
    Log(Box<kseg_log::Error>),
    /// A store operation failed. The message names the file or directory.
    Store(kseg_store::Error),
    /// An archive operation failed. The message names the object, and may quote a manifest or a server.
    Archive(Box<kseg_archive::Error>),
    /// The log rejected input lines `first..=last`, counted from 1.
    Refused { input: PathBuf, first: u64, last: u64, source: Box<kseg_log::Error> },
    /// The command line is invalid. The exit code is 2.
    Usage(String),
    /// An option names the wrong configuration source. The exit code is 1.
    Source(String),
    /// Standard output is a closed pipe. The exit code is 0.
    OutputClosed,
    /// Writing to standard output failed.
    Output(io::Error),
}

/// A description of invalid data and its location.
#[derive(Debug)]
pub(crate) struct InvalidData {
    /// The file, directory, or name of an input.
    pub(crate) path: PathBuf,
    /// The byte position in the file.
    pub(crate) position: Option<u64>,
    /// The offset of a nearby record.
    pub(crate) offset: Option<i64>,
    /// A line of an input, counted from 1.
    pub(crate) line: Option<u64>,
    /// The cause.
    pub(crate) message: String,
    /// The command to run next, as advice for the user.
    pub(crate) remedy: Option<String>,
}

impl InvalidData {
    fn in_batch(path: &Path, position: u64, offset: Option<i64>, message: String) -> Box<InvalidData> {
        Box::new(InvalidData {
            path: path.to_owned(),
            position: Some(position),
            offset,
            line: None,
            message,
            remedy: None,
        })
    }
}

impl Error {
    /// Creates an error about a whole file or directory.
    pub(crate) fn invalid(path: &Path, message: impl Into<String>) -> Error {
        Error::InvalidData(Box::new(InvalidData {
            path: path.to_owned(),
            position: None,
            offset: None,
            line: None,
            message: message.into(),
            remedy: None,
        }))
    }

    /// Creates an error for an unexpected value in a file.
    pub(crate) fn at(
        path: &Path,
        position: Option<u64>,
        offset: Option<i64>,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> Error {
        Error::InvalidData(Box::new(InvalidData {
            path: path.to_owned(),
            position,
            offset,
            line: None,
            message: format!("expected {}, found {}", expected.into(), found.into()),
            remedy: None,
        }))
    }

    /// Creates an error for an invalid line.
    pub(crate) fn line(path: &Path, line: u64, message: impl Into<String>) -> Error {
        Error::InvalidData(Box::new(InvalidData {
            path: path.to_owned(),
            position: None,
            offset: None,
            line: Some(line),
            message: message.into(),
            remedy: None,
        }))
    }

    /// Creates an error for an undecodable batch at `position`.
    pub(crate) fn batch(path: &Path, position: u64, offset: Option<i64>, error: &DecodeError) -> Error {
        let newer = match *error {
            DecodeError::Newer(newer) => newer,
            DecodeError::UnknownCodec { id, .. } => NewerFormat::new("codec", id),
            _ if error.is_limit() => return Error::limit(path, position, offset, error),
            _ => {
                let (expected, found) = expected_and_found(error);
                return Error::at(path, Some(position), offset, expected, found);
            }
        };

        let message = format!("{newer}; use a newer kseg");
        Error::InvalidData(InvalidData::in_batch(path, position, offset, message))
    }

    fn limit(path: &Path, position: u64, offset: Option<i64>, cause: impl fmt::Display) -> Error {
        let message = format!("{cause}; the rest of the batch was not read and not checked");
        Error::Limit(InvalidData::in_batch(path, position, offset, message))
    }

    /// Adds advice to an error about invalid data, unless it already has some.
    pub(crate) fn or_remedy(mut self, remedy: impl Into<String>) -> Error {
        if let Error::InvalidData(invalid) = &mut self {
            invalid.remedy.get_or_insert(remedy.into());
        }
        self
    }

    /// Adds the location of the batch to an error about one of its records.
    pub(crate) fn in_batch(self, path: &Path, position: u64) -> Error {
        match self {
            Error::NoMemory(record) => Error::limit(path, position, Some(record.offset.get()), record),
            other => other,
        }
    }

    pub(crate) fn io(path: &Path, what: &'static str, source: io::Error) -> Error {
        Error::Io { path: path.to_owned(), what, source }
    }

    /// Creates an error for a failed write to standard output.
    pub(crate) fn output(error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::BrokenPipe { Error::OutputClosed } else { Error::Output(error) }
    }
}

/// Describes the other process that has locked `path`, a data directory or its lock file, if it is known.
pub(crate) fn describe_holder(path: &Path) -> Option<String> {
    let dir = if path.is_dir() { path } else { path.parent()? };
    let pid = lock_holder(dir).filter(|pid| *pid != std::process::id())?;
    Some(match std::fs::read(format!("/proc/{pid}/comm")) {
        Ok(name) => format!("process {pid} ({})", crate::ui::escape(name.trim_ascii_end())),
        Err(_) => format!("process {pid}"),
    })
}

/// Explains why a record of an internal topic is not decoded.
pub(crate) fn undecoded(error: &InternalRecordError) -> String {
    let origin = if error.newer().is_some() { ", probably from a newer Kafka" } else { "" };
    format!("{error}{origin}")
}

/// Returns the expected and actual values of a decoding error.
pub(crate) fn expected_and_found(error: &DecodeError) -> (String, String) {
    match error {
        DecodeError::Corrupt { field, place, expected, found }
        | DecodeError::InvalidRecord { field, place, expected, found }
        | DecodeError::IllegalArgument { field, place, expected, found } => {
            (format!("{field} of {expected} ({place})"), found.to_string())
        }
        DecodeError::Checksum { stored, computed, .. } => {
            (format!("checksum {computed} for these bytes"), format!("{stored} stored"))
        }
        DecodeError::Codec { codec, place, what } => {
            (format!("{codec} payload"), format!("{what} ({place})"))
        }
        other => ("a valid batch".to_owned(), other.to_string()),
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::InvalidData(found) | Error::Limit(found) => found.fmt(f),
            Error::NoMemory(record) => write!(f, "at offset {}: {record}", record.offset),
            Error::Locked { path, holder } => {
                write!(f, "{}: locked by {holder}: the data directory is in use", path.display())
            }
            Error::Io { path, what, source } => write!(f, "{}: {what}: {source}", path.display()),
            Error::Log(error) => error.fmt(f),
            Error::Store(error) => error.fmt(f),
            Error::Archive(error) => error.fmt(f),
            Error::Refused { input, first, last, source } => {
                write!(f, "{}: at line {first}", input.display())?;
                if first != last {
                    write!(f, " to {last}")?;
                }
                write!(f, ": {source}")
            }
            Error::Usage(message) | Error::Source(message) => f.write_str(message),
            Error::OutputClosed => f.write_str("standard output is closed"),
            Error::Output(error) => write!(f, "standard output: {error}"),
        }
    }
}

impl fmt::Display for InvalidData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.path.display())?;
        match (self.line, self.position, self.offset) {
            (Some(line), _, _) => write!(f, "at line {line}: ")?,
            (None, Some(position), Some(offset)) => write!(f, "at position {position} (offset {offset}): ")?,
            (None, Some(position), None) => write!(f, "at position {position}: ")?,
            (None, None, Some(offset)) => write!(f, "at offset {offset}: ")?,
            (None, None, None) => {}
        }
        f.write_str(&self.message)?;
        match &self.remedy {
            Some(remedy) => write!(f, "; {remedy}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io { source, .. } | Error::Output(source) => Some(source),
            Error::Log(error) | Error::Refused { source: error, .. } => Some(&**error),
            Error::Store(error) => Some(error),
            Error::Archive(error) => Some(&**error),
            Error::InvalidData(_)
            | Error::Limit(_)
            | Error::NoMemory(_)
            | Error::Locked { .. }
            | Error::Usage(_)
            | Error::Source(_)
            | Error::OutputClosed => None,
        }
    }
}

impl From<kseg_log::Error> for Error {
    fn from(error: kseg_log::Error) -> Error {
        if let kseg_log::Error::Locked { path } = &error
            && let Some(holder) = describe_holder(path)
        {
            return Error::Locked { path: path.clone(), holder };
        }
        Error::Log(Box::new(error))
    }
}

impl From<NoMemory> for Error {
    fn from(record: NoMemory) -> Error {
        Error::NoMemory(record)
    }
}

impl From<kseg_archive::Error> for Error {
    fn from(error: kseg_archive::Error) -> Error {
        Error::Archive(Box::new(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_remedy_is_shown_whatever_the_message_says() {
        let error = Error::invalid(Path::new("t-0"), "run `kseg x`").or_remedy("first").or_remedy("second");
        assert_eq!(error.to_string(), "t-0: run `kseg x`; first");
    }

    #[test]
    fn an_error_names_file_position_offset_expected_and_found() {
        let error = Error::at(Path::new("t-0/0.log"), Some(61), Some(7), "a size field of at least 14", "0");
        assert_eq!(
            error.to_string(),
            "t-0/0.log: at position 61 (offset 7): expected a size field of at least 14, found 0"
        );
        let error = Error::line(Path::new("standard input"), 3, "missing tab between key and value");
        assert_eq!(error.to_string(), "standard input: at line 3: missing tab between key and value");
    }
}
