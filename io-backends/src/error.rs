//! The I/O error type and its classification.

use std::error::Error;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

/// The category of an [`IoError`]. Callers use it to choose a response without inspecting error numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Verdict {
    /// The disk or a quota is full, or the file reached the size limit of the process (`RLIMIT_FSIZE`) or
    /// file system. Existing data is intact. Retry after freeing space, or with less data.
    ///
    /// At `RLIMIT_FSIZE` the kernel also sends `SIGXFSZ`, which kills the process unless it is ignored or
    /// handled.
    NoSpace,
    /// The file, file system or kernel does not support the operation. Retrying does not help.
    Unsupported,
    /// The call violated the method's contract. Nothing was changed.
    Misuse,
    /// Data may be lost or corrupt: a sync or write failed, or the file is shorter than expected.
    Damaged,
    /// The operation was not attempted, because an earlier error disabled writing. The message includes that
    /// error.
    Fenced,
    /// The file or directory does not exist.
    Absent,
    /// Permission was denied, or the file system is read-only.
    Denied,
    /// Any other error. See [`IoError::kind`] and the source for details.
    Other,
}

impl Verdict {
    fn of(source: &io::Error) -> Verdict {
        use io::ErrorKind as Kind;
        match source.kind() {
            Kind::StorageFull | Kind::QuotaExceeded => Verdict::NoSpace,
            // `EFBIG` from the kernel. Without an error number, this kind means an invalid request.
            Kind::FileTooLarge if source.raw_os_error().is_some() => Verdict::NoSpace,
            Kind::Unsupported => Verdict::Unsupported,
            Kind::InvalidInput
            | Kind::AlreadyExists
            | Kind::IsADirectory
            | Kind::NotADirectory
            | Kind::DirectoryNotEmpty
            | Kind::FileTooLarge
            | Kind::ResourceBusy
            | Kind::InvalidFilename
            | Kind::CrossesDevices => Verdict::Misuse,
            Kind::UnexpectedEof | Kind::WriteZero | Kind::InvalidData | Kind::StaleNetworkFileHandle => {
                Verdict::Damaged
            }
            Kind::NotFound => Verdict::Absent,
            Kind::PermissionDenied | Kind::ReadOnlyFilesystem => Verdict::Denied,
            // Compare raw numbers: a custom engine may supply one that is not a valid `Errno`.
            _ => match source.raw_os_error() {
                Some(number) if number == Errno::BADF.raw_os_error() => Verdict::Misuse,
                Some(number) if DEVICE.iter().any(|errno| errno.raw_os_error() == number) => Verdict::Damaged,
                _ => Verdict::Other,
            },
        }
    }
}

/// Errors from a failed block device, which direct I/O passes through unchanged, or from a corrupt file
/// system.
///
/// Source: Linux `block/blk-core.c`, `blk_errors`; EFSCORRUPTED and EFSBADCRC of ext4 and xfs.
const DEVICE: &[Errno] = &[
    Errno::IO,
    #[cfg(not(portable))]
    Errno::NODATA,
    #[cfg(not(portable))]
    Errno::REMOTEIO,
    #[cfg(not(portable))]
    Errno::UCLEAN,
    Errno::NOLINK,
    Errno::ILSEQ,
    Errno::BADMSG,
];

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verdict::NoSpace => "no space",
            Verdict::Unsupported => "unsupported",
            Verdict::Misuse => "misuse",
            Verdict::Damaged => "damaged",
            Verdict::Fenced => "fenced",
            Verdict::Absent => "absent",
            Verdict::Denied => "denied",
            Verdict::Other => "other",
        })
    }
}

/// An error from an operation on a file or directory. It is the size of one pointer.
pub struct IoError(Box<Inner>);

struct Inner {
    op: &'static str,
    path: PathBuf,
    at: Option<u64>,
    size: Option<u64>,
    source: io::Error,
    verdict: Verdict,
}

impl IoError {
    /// Creates an error for the operation `op` on `path`. The [`Verdict`] is derived from `source`.
    #[cold]
    pub fn new(op: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let verdict = Verdict::of(&source);
        Self(Box::new(Inner { op, path: path.into(), at: None, size: None, source, verdict }))
    }

    /// Creates an error with a custom message, for a failure that no system call reported.
    #[cold]
    pub(crate) fn because(
        op: &'static str,
        path: impl Into<PathBuf>,
        kind: io::ErrorKind,
        why: impl Into<String>,
    ) -> Self {
        Self::new(op, path, io::Error::new(kind, why.into()))
    }

    /// Creates the error for an operation on a file that was fenced by `first`.
    #[cold]
    pub(crate) fn fenced(op: &'static str, path: impl Into<PathBuf>, first: Arc<IoError>) -> Self {
        let source = io::Error::new(first.kind(), FencedBy(first));
        Self::new(op, path, source).with_verdict(Verdict::Fenced)
    }

    /// Returns an owned copy of a shared error.
    pub(crate) fn copy_of(original: &Arc<IoError>) -> Self {
        let Inner { op, path, at, size, source, verdict } = &*original.0;
        let source = match source.raw_os_error() {
            Some(number) => io::Error::from_raw_os_error(number),
            None => io::Error::new(source.kind(), SharedError(Arc::clone(original))),
        };
        Self(Box::new(Inner { op, path: path.clone(), at: *at, size: *size, source, verdict: *verdict }))
    }

    /// Adds the start position and size, in bytes, of the failed operation.
    #[must_use]
    pub fn with_range(mut self, at: u64, size: u64) -> Self {
        self.0.at = Some(at);
        self.0.size = Some(size);
        self
    }

    /// Overrides the error's category. For example, a failed sync is [`Verdict::Damaged`] regardless of its
    /// error number.
    #[must_use]
    pub fn with_verdict(mut self, verdict: Verdict) -> Self {
        self.0.verdict = verdict;
        self
    }

    /// Returns the name of the failed operation for display, such as `"write"` or `"rename"`.
    pub fn op(&self) -> &'static str {
        self.0.op
    }

    /// Returns the path of the file or directory, as the caller supplied it.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns the file position of the failed operation, if it had one.
    pub fn at(&self) -> Option<u64> {
        self.0.at
    }

    /// Returns the size of the failed operation in bytes, if it had one.
    pub fn size(&self) -> Option<u64> {
        self.0.size
    }

    /// Returns the error's category.
    pub fn verdict(&self) -> Verdict {
        self.0.verdict
    }

    /// Returns whether the process or the system ran out of descriptors or memory (`EMFILE`, `ENFILE`, `ENOMEM`), so that the
    /// call can be retried. Returns `false` for a failed sync and for a fenced file, whatever the error number.
    pub fn is_resource_limit(&self) -> bool {
        self.verdict() == Verdict::Other
            && (self.is_descriptor_limit() || self.kind() == io::ErrorKind::OutOfMemory)
    }

    pub(crate) fn is_descriptor_limit(&self) -> bool {
        [Errno::MFILE, Errno::NFILE]
            .iter()
            .any(|errno| self.0.source.raw_os_error() == Some(errno.raw_os_error()))
    }

    /// Returns whether the call lacked disk space, descriptors or memory.
    pub(crate) fn is_shortage(&self) -> bool {
        self.verdict() == Verdict::NoSpace || self.is_resource_limit()
    }

    /// Returns the kind of the underlying error.
    pub fn kind(&self) -> io::ErrorKind {
        self.0.source.kind()
    }

    /// Returns the underlying error, which holds the operating system's error number if there is one.
    pub fn io_error(&self) -> &io::Error {
        &self.0.source
    }

    /// Returns the earlier error that disabled writing, if this error is [`Verdict::Fenced`].
    pub fn fenced_by(&self) -> Option<&IoError> {
        let inner = self.0.source.get_ref()?.downcast_ref::<FencedBy>()?;
        Some(&inner.0)
    }
}

/// Prints the message, because `main` shows a returned error in this form.
impl fmt::Debug for IoError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for IoError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { op, path, at, size, source, verdict } = &*self.0;
        write!(f, "{op} of {}", path.display())?;
        if let Some(at) = at {
            write!(f, " at {at}")?;
        }
        if let Some(size) = size {
            write!(f, ", {size} bytes")?;
        }
        write!(f, ": {source}")?;
        // The other verdicts would only repeat the message.
        if *verdict == Verdict::Damaged { write!(f, " ({verdict})") } else { Ok(()) }
    }
}

impl Error for IoError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0.source)
    }
}

impl From<IoError> for io::Error {
    fn from(error: IoError) -> Self {
        io::Error::new(error.kind(), error)
    }
}

/// Links the error of a fenced operation to the first error through `source()`.
#[derive(Debug)]
struct FencedBy(Arc<IoError>);

impl fmt::Display for FencedBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "fenced by an earlier error: {}", self.0)
    }
}

impl Error for FencedBy {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.0)
    }
}

/// The source of a copied error that has no error number.
#[derive(Debug)]
struct SharedError(Arc<IoError>);

impl fmt::Display for SharedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.io_error().fmt(f)
    }
}

impl Error for SharedError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.io_error().source()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_follow_the_error_number() {
        let of = |errno: Errno| IoError::new("write", "a.log", errno.into()).verdict();
        assert_eq!(of(Errno::NOSPC), Verdict::NoSpace);
        assert_eq!(of(Errno::DQUOT), Verdict::NoSpace);
        assert_eq!(of(Errno::FBIG), Verdict::NoSpace);
        assert_eq!(of(Errno::IO), Verdict::Damaged);
        assert_eq!(of(Errno::NODATA), Verdict::Damaged, "a sector that cannot be read");
        assert_eq!(of(Errno::UCLEAN), Verdict::Damaged, "a corrupt file system");
        assert_eq!(of(Errno::NOENT), Verdict::Absent);
        assert_eq!(of(Errno::ACCESS), Verdict::Denied);
        assert_eq!(of(Errno::ROFS), Verdict::Denied);
        assert_eq!(of(Errno::INVAL), Verdict::Misuse);
        assert_eq!(of(Errno::BADF), Verdict::Misuse);
        assert_eq!(of(Errno::OPNOTSUPP), Verdict::Unsupported);
        assert_eq!(of(Errno::NOSYS), Verdict::Unsupported);
        assert_eq!(of(Errno::AGAIN), Verdict::Other);
    }

    #[test]
    fn an_invalid_error_number_has_the_verdict_other() {
        for number in [i32::MIN, -1, 0, 4096, i32::MAX] {
            let error = IoError::new("write", "a.log", io::Error::from_raw_os_error(number));
            assert_eq!(error.verdict(), Verdict::Other, "{number}");
        }
    }

    #[test]
    fn the_message_names_operation_file_position_and_cause() {
        let error = IoError::new("write", "/d/0.log", Errno::NOSPC.into()).with_range(100, 16);
        let text = error.to_string();
        for part in ["write", "/d/0.log", "at 100", "16 bytes", "No space left"] {
            assert!(text.contains(part), "{part:?} is missing in {text:?}");
        }
        // The verdict is shown only if the cause does not imply it.
        assert!(!text.contains("no space)"), "{text}");
        let failed_sync = error.with_verdict(Verdict::Damaged).to_string();
        assert!(failed_sync.ends_with("(damaged)"), "{failed_sync}");
    }

    #[test]
    fn a_fenced_error_has_the_first_error_as_its_source() {
        let first = Arc::new(IoError::new("sync", "0.log", Errno::IO.into()));
        let later = IoError::fenced("write", "0.log", first);
        assert_eq!(later.verdict(), Verdict::Fenced);
        assert_eq!(later.fenced_by().map(IoError::op), Some("sync"));
        let mut depth = 0;
        let mut next: Option<&(dyn Error + 'static)> = Some(&later);
        while let Some(error) = next {
            depth += 1;
            next = error.source();
        }
        assert!(depth >= 3);
    }
}
