//! The error type of this crate.

use std::fmt;

use kseg_store::internal::archive_error;

/// A result whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from an archive. No message contains credentials.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A URL, an option or a directory is not suitable. Nothing was changed.
    #[error("{0}")]
    InvalidInput(String),
    /// A request failed after its retries. The call can be repeated.
    #[error("{object}: the request failed: {cause}")]
    #[non_exhaustive]
    Request {
        /// The URL of the object.
        object: String,
        /// The error of the client.
        cause: String,
        /// Whether the server has rejected the credentials or denied the access.
        is_denied: bool,
        /// Whether the same request would fail again. It is not part of the stable API.
        #[doc(hidden)]
        is_permanent: bool,
        /// Whether the server has asked for fewer requests. It is not part of the stable API.
        #[doc(hidden)]
        is_throttled: bool,
    },
    /// An object that the manifest lists does not exist.
    #[error("{object}: the object is missing{effect}")]
    #[non_exhaustive]
    Missing {
        /// The URL of the object.
        object: String,
        /// The end of the message, which can name the lost offsets.
        effect: String,
    },
    /// An object differs from what was uploaded.
    #[error("{object}: the object is damaged: {cause}")]
    #[non_exhaustive]
    Damaged {
        /// The URL of the object.
        object: String,
        /// A description of the difference.
        cause: String,
    },
    /// Writing could destroy archived records, because the archive has another writer or a different history.
    #[error("{archive}: refusing to write: {reason}")]
    #[non_exhaustive]
    Refused {
        /// The URL of the archive.
        archive: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// The local directory cannot be read or written, or has lost records.
    #[error(transparent)]
    Local(#[from] kseg_store::Error),
}

impl Error {
    pub(crate) fn invalid(message: impl fmt::Display) -> Error {
        Error::InvalidInput(message.to_string())
    }

    pub(crate) fn request(object: impl fmt::Display, cause: impl fmt::Display) -> Error {
        let (object, cause) = (object.to_string(), cause.to_string());
        Error::Request { object, cause, is_denied: false, is_permanent: false, is_throttled: false }
    }

    /// Returns whether this is a failed request that may succeed if it is repeated.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Error::Request { is_permanent: false, .. })
    }

    pub(crate) fn is_throttled(&self) -> bool {
        matches!(self, Error::Request { is_throttled: true, .. })
    }

    /// Returns the URL of the object if it is missing or damaged.
    pub(crate) fn lost_object(&self) -> Option<&str> {
        match self {
            Error::Missing { object, .. } | Error::Damaged { object, .. } => Some(object),
            _ => None,
        }
    }

    /// Adds `text` to the message about a missing or damaged object.
    pub(crate) fn with_effect(mut self, text: &str) -> Error {
        if let Error::Missing { effect: end, .. } | Error::Damaged { cause: end, .. } = &mut self {
            *end = format!("{end}; {text}");
        }
        self
    }

    /// Escapes the control characters that a local error has copied from a manifest.
    pub(crate) fn escaped(self) -> Error {
        match self.to_string() {
            text if text.contains(char::is_control) => Error::local(text.escape_debug().to_string()),
            _ => self,
        }
    }

    /// Creates a local error that has the kind of `cause`.
    pub(crate) fn of_system(context: impl std::fmt::Display, cause: &std::io::Error) -> Error {
        Error::Local(kseg_store::Error::with_context(context, cause))
    }

    pub(crate) fn local(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        Error::Local(kseg_store::Error::Storage(error.into().into()))
    }
}

/// A reply that rejects a request for its form, such as the status 400.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
#[cfg_attr(not(feature = "s3"), allow(dead_code, reason = "only S3 servers send it"))]
pub(crate) struct Rejected(pub(crate) String);

/// A reply that asks for fewer requests, with any status.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
#[cfg_attr(not(feature = "s3"), allow(dead_code, reason = "only S3 servers send it"))]
pub(crate) struct Throttled(pub(crate) String);

/// Returns `error` and its sources.
pub(crate) fn chain(error: &object_store::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source())
}

pub(crate) fn is_rejected(error: &object_store::Error) -> bool {
    chain(error).any(<dyn std::error::Error>::is::<Rejected>)
}

pub(crate) fn is_throttled(error: &object_store::Error) -> bool {
    chain(error).any(<dyn std::error::Error>::is::<Throttled>)
}

/// Returns whether a request would fail with `error` again.
pub(crate) fn is_permanent(error: &object_store::Error) -> bool {
    use std::io::ErrorKind as Io;

    use object_store::Error as Client;

    // These are the errors of a `file://` archive that need an operator.
    let is_local =
        chain(error).filter_map(<dyn std::error::Error>::downcast_ref::<std::io::Error>).any(|error| {
            matches!(
                error.kind(),
                Io::PermissionDenied
                    | Io::StorageFull
                    | Io::QuotaExceeded
                    | Io::FileTooLarge
                    | Io::ReadOnlyFilesystem
                    | Io::NotADirectory
                    | Io::IsADirectory
                    | Io::AlreadyExists
                    | Io::InvalidFilename
                    | Io::Unsupported
            )
        });
    let is_final = matches!(
        error,
        Client::PermissionDenied { .. }
            | Client::Unauthenticated { .. }
            | Client::NotFound { .. }
            | Client::NotSupported { .. }
            | Client::NotImplemented { .. }
            | Client::InvalidPath { .. }
    );
    is_local || is_final || is_rejected(error)
}

/// Shows the message, because this is the form that `unwrap` and `main` print.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<Error> for kseg_store::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Local(error) => error,
            other => archive_error(other),
        }
    }
}
