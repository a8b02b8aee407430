//! The errors that end a forwarder, and those that only end a connection.

use std::fmt;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a forwarder. Its message contains no password.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    pub(crate) message: String,
}

/// Prints the message, also when `main` returns the error.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An option or a client setting is invalid.
    InvalidInput,
    /// The source cannot be read or has been closed.
    Source,
    /// The cluster's topics or its stored progress do not fit the source. No record was sent.
    Refused,
    /// A newer forwarder of the same source has taken over.
    Fenced,
    /// The time limit of the call has expired. The forwarder continues.
    TimedOut,
    /// Some records were not sent. [`Status::problems`](crate::Status::problems) lists them.
    Incomplete,
    /// Any other failure, such as a group whose offsets cannot be set.
    Other,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl fmt::Display) -> Error {
        Error { kind, message: message.to_string() }
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// The reason why a connection ends early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// A request has failed, or its outcome is unknown. The next connection reads the progress from the cluster.
    Retry(String),
    /// The cluster denies something that all partitions need. An operator can change that at any time.
    Denied(String),
    /// The cluster works, but the forwarder needs a new connection.
    Reconnect,
    Cancelled,
    Fatal(Error),
}

impl Stop {
    pub(crate) fn fatal(kind: ErrorKind, message: impl fmt::Display) -> Stop {
        Stop::Fatal(Error::new(kind, message))
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Fatal(error)
    }
}
