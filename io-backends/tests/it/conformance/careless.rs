//! The suites reject a wrapper with one mistake, and name that mistake.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::{
    Align, Backend, Done, Faulty, FileCaps, Gather, IoError, Namespace, Op, OpenHow, RawFile, Ticket,
    conformance,
};

use super::memory;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    SwallowsSyncErrors,
    DeniesCaching,
    ClaimsToBeBuiltIn,
    ChangesOnlyOpenFiles,
    MapsIndexesWithoutMap,
}

/// A wrapper of a backend or a file.
#[derive(Debug)]
struct Careless<T: ?Sized> {
    inner: Arc<T>,
    mistake: Mistake,
}

impl Backend for Careless<dyn Backend> {
    fn name(&self) -> &str {
        "careless"
    }

    fn is_built_in(&self) -> bool {
        self.mistake == Mistake::ClaimsToBeBuiltIn
    }

    fn names(&self) -> &dyn Namespace {
        self.inner.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        Ok(Arc::new(Careless { inner: self.inner.open(path, how)?, mistake: self.mistake }))
    }
}

impl RawFile for Careless<dyn RawFile> {
    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn len(&self) -> Result<u64, IoError> {
        self.inner.len()
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let count = self.inner.read_at(into, at)?;
        if self.mistake == Mistake::ChangesOnlyOpenFiles {
            scramble(&mut into[..count]);
        }
        Ok(count)
    }

    fn align(&self) -> Align {
        self.inner.align()
    }

    fn caps(&self) -> FileCaps {
        let mut caps = self.inner.caps();
        caps.mapped_indexes = self.mistake == Mistake::MapsIndexesWithoutMap;
        caps
    }

    fn submit(&self, mut op: Op) -> Ticket {
        if let (Mistake::ChangesOnlyOpenFiles, Op::Write { data, .. }) = (self.mistake, &mut op) {
            let mut bytes = data.parts().concat();
            scramble(&mut bytes);
            *data = Gather::from_vec(bytes);
        }

        let is_swallowed = self.mistake == Mistake::SwallowsSyncErrors && matches!(op, Op::Flush { .. });
        let ticket = self.inner.submit(op);
        if !is_swallowed {
            return ticket;
        }

        let mut done: Done = ticket.wait();
        done.result = Ok(0);
        Ticket::ready(done)
    }

    fn may_be_cached(&self, _range: Range<u64>) -> bool {
        self.mistake != Mistake::DeniesCaching
    }
}

/// Swaps the halves of each byte. A second call restores them.
fn scramble(bytes: &mut [u8]) {
    for byte in bytes {
        *byte = byte.rotate_left(4);
    }
}

fn wrapper(mistake: Mistake) -> impl Fn(Arc<dyn Backend>) -> Arc<dyn Backend> {
    move |inner| Arc::new(Careless { inner, mistake })
}

/// Returns the message with which `suite` fails.
fn failure(suite: impl FnOnce()) -> String {
    let panic = catch_unwind(AssertUnwindSafe(suite)).expect_err("the suite must fail");
    match panic.downcast::<String>() {
        Ok(formatted) => *formatted,
        Err(other) => (*other.downcast::<&str>().unwrap()).to_owned(),
    }
}

#[test]
fn a_wrapper_that_hides_a_failed_sync_is_rejected() {
    let swallowed = failure(|| conformance::run_durability(&wrapper(Mistake::SwallowsSyncErrors)));
    let denied = failure(|| conformance::run_durability(&wrapper(Mistake::DeniesCaching)));

    assert_eq!(swallowed, "failed sync: the error of Op::Flush is not returned");
    assert_eq!(denied, "failed sync: RawFile::may_be_cached is false after a failed sync");
}

#[test]
fn a_cipher_without_a_namespace_is_not_blamed_for_lost_syncs() {
    let message = failure(|| conformance::run_durability(&wrapper(Mistake::ChangesOnlyOpenFiles)));

    assert!(
        message.starts_with("same bytes: Namespace::read and RawFile::read_at return different"),
        "{message}"
    );
    assert_eq!(message.lines().count(), 1, "{message}");
}

#[test]
fn a_wrapper_that_maps_indexes_needs_map() {
    let message = failure(|| conformance::run_suite(&memory(wrapper(Mistake::MapsIndexesWithoutMap))));

    assert!(message.contains("maps: a region is coherent with file I/O"), "{message}");
}

#[test]
fn a_wrapper_that_claims_to_be_built_in_is_rejected() {
    let message = failure(|| conformance::run_suite(&memory(wrapper(Mistake::ClaimsToBeBuiltIn))));

    assert!(message.ends_with(": a wrapper must not forward Backend::is_built_in"), "{message}");
    assert_eq!(message.lines().count(), 1);
}

#[test]
fn a_wrapper_that_hides_a_full_disk_is_rejected() {
    let optimistic = |inner| -> Arc<dyn Backend> {
        let faulty = Faulty::new(inner);
        faulty.report_space(Some(1 << 30));
        Arc::new(faulty)
    };

    let message = failure(|| conformance::run_durability(&optimistic));

    assert!(message.contains("Namespace::available_space hides a full disk"), "{message}");
}

#[test]
fn one_run_reports_all_failures() {
    use kseg_io_backends::{Call, Fault};

    let broken = |inner| -> Arc<dyn Backend> {
        let faulty = Faulty::new(inner);
        faulty.inject(Fault::on(Call::Open).always());
        Arc::new(faulty)
    };

    let message = failure(|| conformance::run_suite(&memory(broken)));

    for group in ["files: ", "maps: ", "appending: ", "groups: "] {
        assert!(message.lines().any(|line| line.starts_with(group)), "{message}");
    }
}
