//! A backend wrapper that counts calls.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::backend::{Backend, Namespace, OpenHow, RawFile};
use crate::error::IoError;
use crate::sync::DiskMutex as Mutex;
use crate::testing::double::{backend_by_inner, is_visible, role};
use crate::wrapper::Wrapper;
use crate::wrapper::backend::Wrapped;
use crate::wrapper::request::{Call, Request};

/// A backend wrapper that counts calls by kind and by file extension, which this API calls the file's *role*.
///
/// With the `std` engine, each submitted operation is one system call. The exceptions are space reservations
/// and short reads, which may need several. `Call::Claim`, `CheckDir` and `Hint` are not counted.
///
/// ```
/// use std::path::Path;
///
/// use kseg_io_backends::{Backend, Call, Metered, OpenHow, appender, open};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let metered = Metered::new(open("memory")?);
/// let log = appender(metered.open(Path::new("0.log"), OpenHow::Create)?, 0)?;
/// metered.reset();
/// log.append(bytes::Bytes::from_static(b"a batch").into())?;
/// assert_eq!(metered.total(), 1);
/// assert_eq!(metered.calls(Call::Write, "log").bytes, 7);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Metered {
    inner: Wrapped<Meter>,
}

/// The counters that [`Metered`] keeps for one kind of call and one file extension.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tally {
    /// The number of calls, including failed ones.
    pub calls: u64,
    /// The number of failed calls.
    pub failed: u64,
    /// The number of bytes read or written.
    pub bytes: u64,
}

#[derive(Debug, Default)]
struct Meter(Mutex<BTreeMap<(Call, String), Tally>>);

impl Metered {
    /// Wraps `inner`, with all counters at zero.
    pub fn new(inner: Arc<dyn Backend>) -> Self {
        Self { inner: Wrapped::new(inner, Meter::default()) }
    }

    /// Returns the counters for `call` on files with the extension `role`, such as `"log"`.
    pub fn calls(&self, call: Call, role: &str) -> Tally {
        self.tallies().get(&(call, role.to_owned())).copied().unwrap_or_default()
    }

    /// Returns the total number of calls of all kinds on all files.
    pub fn total(&self) -> u64 {
        self.tallies().values().map(|tally| tally.calls).sum()
    }

    /// Returns all counters, keyed by kind of call and file extension.
    pub fn tallies(&self) -> BTreeMap<(Call, String), Tally> {
        self.inner.wrapper().0.lock().clone()
    }

    /// Resets all counters to zero.
    pub fn reset(&self) {
        self.inner.wrapper().0.lock().clear();
    }
}

backend_by_inner!(Metered);

impl Wrapper for Meter {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn after(&self, request: &Request<'_>, result: Result<u64, &IoError>) {
        if !is_visible(request.call) {
            return;
        }
        let role = role(&request.path()).to_owned();

        let mut tallies = self.0.lock();
        let tally = tallies.entry((request.call, role)).or_default();
        tally.calls += 1;
        tally.failed += u64::from(result.is_err());
        tally.bytes += result.unwrap_or(0);
    }
}
