//! A backend wrapper for fault injection.

mod plan;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;

use self::plan::{Plan, write_first};
use crate::backend::{Backend, Namespace, OpenHow, RawFile};
use crate::engine::std_namespace::dir_and_temp_path;
use crate::error::IoError;
use crate::op::{Done, Op};
use crate::sync::{DiskMutex as Mutex, sleep};
use crate::testing::double::{backend_by_inner, is_visible, role};
use crate::ticket::Ticket;
use crate::wrapper::Wrapper;
use crate::wrapper::backend::Wrapped;
use crate::wrapper::request::{Call, Outcome, Request};

/// A backend wrapper that injects [`Fault`]s into selected calls and can simulate a full disk.
///
/// It does not disrupt `Call::FlushMap`, `Claim`, `CheckDir` or `Hint`.
///
/// ```
/// use std::path::{Path, PathBuf};
///
/// use kseg_io_backends::{Backend, Call, Fault, Faulty, OpenHow, Verdict, appender, open};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let faulty = Faulty::new(open("memory")?);
/// let log = appender(faulty.open(Path::new("0.log"), OpenHow::Create)?, 0)?;
/// faulty.inject(Fault::on(Call::Flush).role("log").nth(2).error(Fault::EIO));
/// log.append(bytes::Bytes::from_static(b"one").into())?;
/// log.flush()?;
/// log.append(bytes::Bytes::from_static(b"two").into())?;
/// assert_eq!(log.flush().unwrap_err().verdict(), Verdict::Damaged);
/// assert_eq!(log.flush().unwrap_err().verdict(), Verdict::Fenced);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Faulty {
    inner: Wrapped<Faults>,
}

/// A rule that specifies which calls [`Faulty`] disrupts, and how. By default, the next matching call fails
/// with [`Fault::EIO`].
#[derive(Debug, Clone)]
#[must_use = "a fault has no effect until it is passed to `Faulty::inject`"]
pub struct Fault {
    /// The kind of call to match, or `None` for all kinds.
    call: Option<Call>,
    role: Option<String>,
    /// The path prefix to match.
    under: Option<PathBuf>,
    /// The number of matching calls to skip first.
    skip: u64,
    /// The number of matching calls still to affect.
    left: u64,
    effect: Effect,
}

#[derive(Debug, Clone, Copy)]
enum Effect {
    Short(u64),
    Late(Duration),
    Lost,
    Error { first: u64, number: i32 },
}

/// A function that chooses the fault of each call.
type Rule = dyn Fn(Call, &Path, u64) -> Option<Fault> + Send + Sync;

#[derive(Default)]
struct Faults(Mutex<State>, Option<Box<Rule>>);

impl std::fmt::Debug for Faults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Debug, Default)]
struct State {
    faults: Vec<Fault>,
    fired: u64,
    space: Option<u64>,
    reported_space: Option<u64>,
    reports_copies: bool,
}

impl Faulty {
    /// Wraps `inner`, initially with no faults and no space limit.
    pub fn new(inner: Arc<dyn Backend>) -> Self {
        Self { inner: Wrapped::new(inner, Faults::default()) }
    }

    /// Wraps `inner`, and calls `rule` before each call with its kind, its path and the number of bytes to transfer.
    ///
    /// A fault that `rule` returns applies only to that call, and comes before the injected ones. `rule` may block.
    pub fn with_rule(
        inner: Arc<dyn Backend>,
        rule: impl Fn(Call, &Path, u64) -> Option<Fault> + Send + Sync + 'static,
    ) -> Self {
        Self { inner: Wrapped::new(inner, Faults(Mutex::default(), Some(Box::new(rule)))) }
    }

    /// Adds a fault. If several faults would trigger on a call, the one added first applies, and later ones
    /// do not count that call.
    pub fn inject(&self, fault: Fault) {
        self.inner.wrapper().0.lock().faults.push(fault);
    }

    /// Removes all injected faults. The space limit is unchanged.
    pub fn clear(&self) {
        self.inner.wrapper().0.lock().faults.clear();
    }

    /// Returns the number of calls affected so far by a fault or by the space limit.
    pub fn fired(&self) -> u64 {
        self.inner.wrapper().0.lock().fired
    }

    /// Limits how many more bytes can be written. `None`, the default, means no limit.
    ///
    /// A write that exceeds the remaining space is short. Once no space remains, writes fail with
    /// [`Fault::ENOSPC`]. Deleting or truncating files does not restore space.
    pub fn set_space(&self, bytes: Option<u64>) {
        self.inner.wrapper().0.lock().space = bytes;
    }

    /// Sets the result of [`available_space`](crate::Namespace::available_space), without limiting any write. `None`, the
    /// default, reports that of the wrapped backend.
    pub fn report_space(&self, bytes: Option<u64>) {
        self.inner.wrapper().0.lock().reported_space = bytes;
    }

    /// Makes [`copies_on_change`](crate::Namespace::copies_on_change) return `true`, as on overlayfs.
    #[doc(hidden)]
    pub fn report_copies_on_change(&self) {
        self.inner.wrapper().0.lock().reports_copies = true;
    }
}

backend_by_inner!(Faulty);

impl Fault {
    /// The error number for a device I/O error.
    pub const EIO: i32 = Errno::IO.raw_os_error();
    /// The error number for a full disk.
    pub const ENOSPC: i32 = Errno::NOSPC.raw_os_error();
    /// The error number for "permission denied".
    pub const EACCES: i32 = Errno::ACCESS.raw_os_error();
    /// The error number for reaching the process's limit on open files.
    pub const EMFILE: i32 = Errno::MFILE.raw_os_error();
    /// The error number for reaching the system's limit on open files.
    pub const ENFILE: i32 = Errno::NFILE.raw_os_error();
    /// The error number for a failed memory allocation or mapping.
    pub const ENOMEM: i32 = Errno::NOMEM.raw_os_error();
    /// The error number with which overlayfs refuses to rename a directory of a lower layer.
    pub const EXDEV: i32 = Errno::XDEV.raw_os_error();

    /// Creates a fault that matches calls of the given kind.
    pub fn on(call: Call) -> Self {
        Self { call: Some(call), ..Self::on_any() }
    }

    /// Creates a fault that matches calls of any kind.
    pub fn on_any() -> Self {
        let effect = Effect::Error { first: 0, number: Self::EIO };
        Self { call: None, role: None, under: None, skip: 0, left: 1, effect }
    }

    /// Restricts the fault to files with the extension `role`, such as `"log"`.
    pub fn role(mut self, role: impl Into<String>) -> Self {
        self.role = Some(role.into());
        self
    }

    /// Restricts the fault to `path` and its descendants.
    pub fn under(mut self, path: impl Into<PathBuf>) -> Self {
        self.under = Some(path.into());
        self
    }

    /// Makes the fault start at the `n`th matching call after injection, counting from 1.
    pub fn nth(mut self, n: u64) -> Self {
        self.skip = n.saturating_sub(1);
        self
    }

    /// Sets how many matching calls the fault affects. The default is 1.
    pub fn times(mut self, times: u64) -> Self {
        self.left = times;
        self
    }

    /// Makes the fault affect every matching call once it has started.
    pub fn always(self) -> Self {
        self.times(u64::MAX)
    }

    /// Makes a read or write transfer at most `bytes` bytes and succeed, even if `bytes` is 0. Applies only
    /// to [`Call::Read`] and [`Call::Write`].
    pub fn short(mut self, bytes: u64) -> Self {
        self.effect = Effect::Short(bytes);
        self
    }

    /// Makes the call report success without doing anything, like a device that drops writes. Calls that
    /// return data, such as reads, still run normally.
    pub fn lost(mut self) -> Self {
        self.effect = Effect::Lost;
        self
    }

    /// Delays the call by sleeping for `delay` on the calling thread.
    pub fn late(mut self, delay: Duration) -> Self {
        self.effect = Effect::Late(delay);
        self
    }

    /// Makes the call fail with the OS error `number` without doing anything.
    pub fn error(self, number: i32) -> Self {
        self.error_after(0, number)
    }

    /// Makes the call transfer its first `bytes` bytes and then fail with the OS error `number`. For
    /// [`Call::Replace`], the partial data is left in the temporary file.
    pub fn error_after(mut self, bytes: u64, number: i32) -> Self {
        self.effect = Effect::Error { first: bytes, number };
        self
    }

    fn matches(&self, call: Call, path: &Path) -> bool {
        self.call.is_none_or(|wanted| wanted == call)
            && self.role.as_ref().is_none_or(|wanted| wanted == role(path))
            && self.under.as_ref().is_none_or(|above| path.starts_with(above))
    }
}

impl Wrapper for Faults {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn around<T: Outcome>(
        &self,
        request: &Request<'_>,
        mut run: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let call = request.call;
        // The methods below can transfer a part of the bytes.
        let has_own_method = matches!(call, Call::Read | Call::WriteFile | Call::Replace);
        if has_own_method || call == Call::FlushMap || !is_visible(call) {
            return run();
        }

        self.transfer(call, &request.path(), 0, |_| run())
    }

    fn submit(&self, file: &dyn RawFile, op: Op, forward: impl Fn(Op) -> Ticket) -> Ticket {
        let (call, path) = (Call::of(&op), file.path());
        let size = if let Op::Write { data, .. } = &op { data.len() } else { 0 };

        let result = match self.plan(call, &path, size) {
            Plan::Go => return forward(op),
            Plan::Late(delay) => {
                sleep(delay);
                return forward(op);
            }
            Plan::Short(first) if first >= size => return forward(op),
            Plan::Short(first) => write_first(file, &op, first),
            Plan::Lose => match &op {
                Op::SetLen { len } => Ok(*len),
                Op::Reserve { .. } => file.len(),
                _ => Ok(size),
            },
            Plan::Fail { first, error } => {
                if call == Call::Flush {
                    file.sync_failed();
                }
                write_first(file, &op, first.min(size)).and(Err(plan::failed(call, &path, error)))
            }
        };

        Ticket::ready(match op {
            Op::Write { data, .. } => Done::written(result, data),
            _ => Done::new(result),
        })
    }

    fn read_at(&self, file: &dyn RawFile, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let size = into.len() as u64;
        self.transfer(Call::Read, &file.path(), size, |count| file.read_at(&mut into[..count as usize], at))
    }

    fn write(&self, names: &dyn Namespace, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let size = contents.len() as u64;
        self.transfer(Call::WriteFile, path, size, |count| {
            if count == size {
                return names.write(path, contents, sync);
            }
            // An interrupted overwrite leaves the old bytes after the new ones.
            let old = names.read(path, u64::MAX)?.unwrap_or_default();
            let rest = old.get(count as usize..old.len().min(contents.len())).unwrap_or_default();
            names.write(path, &[&contents[..count as usize], rest].concat(), sync)
        })
    }

    fn replace(&self, names: &dyn Namespace, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let size = contents.len() as u64;
        self.transfer(Call::Replace, path, size, |count| {
            if count == size {
                return names.replace(path, contents);
            }
            // An interrupted replace leaves the old file and a partial temporary file.
            let (_, temporary) = dir_and_temp_path(path)?;
            names.write(&temporary, &contents[..count as usize], false)
        })
    }

    fn available_space(&self, names: &dyn Namespace, path: &Path) -> Option<u64> {
        let reported = self.0.lock().reported_space;
        reported.or_else(|| names.available_space(path))
    }

    fn copies_on_change(&self, names: &dyn Namespace, path: &Path) -> bool {
        let is_reported = self.0.lock().reports_copies;
        is_reported || names.copies_on_change(path)
    }
}

impl Faults {
    /// Runs a call that transfers up to `size` bytes. `run` receives the number that it may transfer.
    fn transfer<T: Outcome>(
        &self,
        call: Call,
        path: &Path,
        size: u64,
        run: impl FnOnce(u64) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        self.plan(call, path, size).execute(call, path, size, run)
    }

    /// Chooses the action for a call that will transfer `size` bytes, or 0 if it transfers no data.
    fn plan(&self, call: Call, path: &Path, size: u64) -> Plan {
        let mut chosen = self.1.as_ref().and_then(|rule| rule(call, path, size));

        let mut state = self.0.lock();
        let state = &mut *state;
        if let Some(plan) =
            chosen.iter_mut().chain(&mut state.faults).find_map(|fault| fault.trigger(call, path))
        {
            state.fired += 1;
            return plan;
        }
        let whole = matches!(call, Call::WriteFile | Call::Replace);
        match &mut state.space {
            Some(space) if whole || call == Call::Write => {
                let first = size.min(*space);
                *space -= first;
                if first == size {
                    return Plan::Go;
                }
                state.fired += 1;
                if first == 0 || whole {
                    Plan::Fail { first, error: io::Error::from_raw_os_error(Fault::ENOSPC) }
                } else {
                    Plan::Short(first)
                }
            }
            _ => Plan::Go,
        }
    }
}

impl Fault {
    /// Counts a matching call, and returns the action to take if the fault triggers.
    fn trigger(&mut self, call: Call, path: &Path) -> Option<Plan> {
        if self.left == 0 || !self.matches(call, path) {
            return None;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return None;
        }
        match self.effect {
            Effect::Short(_) if !matches!(call, Call::Read | Call::Write) => None,
            Effect::Short(bytes) => {
                self.left -= 1;
                Some(Plan::Short(bytes))
            }
            Effect::Late(delay) => {
                self.left -= 1;
                Some(Plan::Late(delay))
            }
            Effect::Lost => {
                self.left -= 1;
                Some(Plan::Lose)
            }
            Effect::Error { first, number } => {
                self.left -= 1;
                Some(Plan::Fail { first, error: io::Error::from_raw_os_error(number) })
            }
        }
    }
}
