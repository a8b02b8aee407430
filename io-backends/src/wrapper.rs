//! The base of every wrapper. It forwards each call to another backend, unless a [`Wrapper`] overrides the method for it.
//!
//! All calls to the wrapper are static, so a method that keeps its default costs nothing.

pub(crate) mod backend;
pub(crate) mod file;
pub(crate) mod request;

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use self::request::{Outcome, Request};
use crate::align::Align;
use crate::backend::relief::Relief;
use crate::backend::{Backend, FileCaps, Namespace, OpenHow, RawFile};
use crate::error::IoError;
use crate::op::{Done, Gather, Op, Through};
use crate::os::lock::Held;
use crate::ticket::Ticket;

/// The behavior that a [`Wrapped`](crate::custom::Wrapped) backend adds to another backend. Every method forwards by default.
///
/// A call first reaches [`before`](Self::before), and finally [`after`](Self::after). In between, an [`Op`] passes through
/// [`submit`](Self::submit). Any other call passes through [`around`](Self::around), and within it through the method of the
/// same name, if there is one.
///
/// ```
/// use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
///
/// use kseg_io_backends::custom::{Request, Wrapped, Wrapper};
/// use kseg_io_backends::{Backend, open};
///
/// #[derive(Debug, Default)]
/// struct Syncs(AtomicU64);
///
/// impl Wrapper for Syncs {
///     const CHANGES_BYTES: bool = false;
///
///     fn before(&self, request: &Request<'_>) {
///         self.0.fetch_add(request.syncs, Relaxed);
///     }
/// }
///
/// let backend = Wrapped::new(open("memory")?, Syncs::default());
/// backend.names().replace("/settings".as_ref(), b"new")?;
/// assert_eq!(backend.wrapper().0.load(Relaxed), 2, "the file and its directory");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Wrapper: Debug + Send + Sync + 'static {
    /// Whether the bytes in the wrapped backend differ from those that the caller sees, as with a cipher.
    ///
    /// If so, files have no descriptor and no map, and every read of an open file passes through [`read_at`](Self::read_at).
    const CHANGES_BYTES: bool;

    /// The [name](Backend::name) of the backend. The default is the name of the wrapped backend.
    const NAME: Option<&'static str> = None;

    /// Whether the files that [`open`](Self::open) returns are wrapped too. If not, their reads and writes have no added cost.
    const WRAPS_FILES: bool = true;

    /// Whether started operations are forwarded as their blocking forms, so that a test sees the same order in each run.
    #[doc(hidden)]
    const IS_REPEATABLE: bool = false;

    /// Observes a call that is about to start, on the caller's thread. Every write and sync arrives here exactly once.
    fn before(&self, _request: &Request<'_>) {}

    /// Observes the number of bytes that a call has read or written, or its error.
    ///
    /// An asynchronous operation is reported when it has been started, with 0 bytes.
    fn after(&self, _request: &Request<'_>, _result: Result<u64, &IoError>) {}

    /// Runs any call other than an [`Op`]. An override can refuse the call, repeat it, or hold a lock while it runs.
    fn around<T: Outcome>(
        &self,
        _request: &Request<'_>,
        mut call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        call()
    }

    /// Runs an operation on the wrapped `file`, for [`RawFile::submit`], [`RawFile::write`] and [`RawFile::start`].
    ///
    /// `forward` passes an operation to the same method of `file`, so that a started operation stays asynchronous.
    #[inline]
    fn submit(&self, _file: &dyn RawFile, op: Op, forward: impl Fn(Op) -> Ticket) -> Ticket {
        forward(op)
    }

    /// Implements [`RawFile::read_at`]. Started reads and views use it only with [`CHANGES_BYTES`](Self::CHANGES_BYTES).
    #[inline]
    fn read_at(&self, file: &dyn RawFile, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        file.read_at(into, at)
    }

    /// Implements [`RawFile::caps`].
    fn caps(&self, file: &dyn RawFile) -> FileCaps {
        file.caps()
    }

    /// Implements [`Backend::open`].
    fn open(&self, backend: &dyn Backend, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        backend.open(path, how)
    }

    /// Implements [`Namespace::read`].
    fn read(&self, names: &dyn Namespace, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        names.read(path, limit)
    }

    /// Implements [`Namespace::write`].
    fn write(&self, names: &dyn Namespace, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        names.write(path, contents, sync)
    }

    /// Implements [`Namespace::replace`].
    fn replace(&self, names: &dyn Namespace, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        names.replace(path, contents)
    }

    // Only kseg's own wrappers override the remaining methods.

    /// Implements [`RawFile::write`], the call of a small append. An override replaces `before` and `after` too, which saves
    /// copies of the buffers and the result.
    #[doc(hidden)]
    #[inline]
    fn write_at(&self, file: &dyn RawFile, at: u64, data: Gather, through: Through) -> Done {
        let forward = |op| match op {
            Op::Write { at, data, through } => Ticket::ready(file.write(at, data, through)),
            op => file.submit(op),
        };

        let request = Request::of_write(file, &data, through);
        self.before(&request);
        let done = self.submit(file, Op::Write { at, data, through }, forward).wait();
        self.after(&request, done.result.as_ref().copied());
        done
    }

    /// Implements [`RawFile::align`].
    #[doc(hidden)]
    fn align(&self, file: &dyn RawFile) -> Align {
        file.align()
    }

    /// Returns the relief that an appender applies in place of this wrapper, which it then bypasses.
    #[doc(hidden)]
    fn relief(&self) -> Option<Relief> {
        None
    }

    /// Implements [`Namespace::rename`].
    #[doc(hidden)]
    fn rename(&self, names: &dyn Namespace, from: &Path, to: &Path) -> Result<(), IoError> {
        names.rename(from, to)
    }

    /// Implements [`Namespace::remove`].
    #[doc(hidden)]
    fn remove(&self, names: &dyn Namespace, path: &Path) -> Result<bool, IoError> {
        names.remove(path)
    }

    /// Implements [`Namespace::remove_dir_all`].
    #[doc(hidden)]
    fn remove_dir_all(&self, names: &dyn Namespace, dir: &Path) -> Result<(), IoError> {
        names.remove_dir_all(dir)
    }

    /// Implements [`Namespace::lock`].
    #[doc(hidden)]
    fn lock(&self, names: &dyn Namespace, path: &Path) -> Result<Box<dyn Held>, IoError> {
        names.lock(path)
    }

    /// Implements [`Namespace::available_space`].
    #[doc(hidden)]
    fn available_space(&self, names: &dyn Namespace, path: &Path) -> Option<u64> {
        names.available_space(path)
    }

    /// Implements [`Namespace::copies_on_change`].
    #[doc(hidden)]
    fn copies_on_change(&self, names: &dyn Namespace, path: &Path) -> bool {
        names.copies_on_change(path)
    }
}

/// Passes a call other than an [`Op`] through `wrapper`.
#[inline]
fn intercept<T: Outcome>(
    wrapper: &impl Wrapper,
    request: Request<'_>,
    call: impl FnMut() -> Result<T, IoError>,
) -> Result<T, IoError> {
    wrapper.before(&request);
    let result = wrapper.around(&request, call);

    let bytes_read = result.as_ref().and_then(Outcome::bytes_read);
    wrapper.after(&request, bytes_read.map(|read| read + request.written));
    result
}

/// Works like [`intercept`] for a call that reports its errors through a ticket.
fn intercept_start(wrapper: &impl Wrapper, request: Request<'_>, start: impl Fn() -> Ticket) -> Ticket {
    let started = intercept(wrapper, request, || Ok(start()));
    started.unwrap_or_else(|error| Ticket::ready(Done::new(Err(error))))
}
