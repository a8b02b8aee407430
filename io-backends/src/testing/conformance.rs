//! A test suite that checks a backend against the contracts of [`Backend`], [`Namespace`](crate::Namespace),
//! [`RawFile`] and [`Appender`].
//!
//! To test your own backend, call [`run_suite`] with a function that returns the backend and an empty
//! directory. If it wraps another backend, also call [`run_durability`].
//!
//! # What the suite cannot see
//!
//! | Property | Limit |
//! |---|---|
//! | Durability | [`run_suite`] never cuts the power, so a backend that ignores every sync passes it. |
//! | System calls and devices | [`run_durability`] sees only calls to the wrapped backend. An engine that makes its own system calls needs a block-level test, such as `cargo xtask power-cut` in kseg's repository. |
//! | Interrupted operations | The power is cut between operations, so a `replace` that is not atomic passes. Use [`PowerLoss::cut_at`](crate::PowerLoss::cut_at). |
//! | Memory maps | The durability of stores through a map is not checked. |
//! | I/O errors | No case fills the disk, and only [`run_durability`] fails a sync. Use [`Faulty`](crate::Faulty). |
//! | Provided methods | The defaults of `lock_dir` and the started operations pass, although they do less. |
//! | Free space | A wrapper may report less than its backend, so a wrong unit passes. |
//! | Races | Concurrent cases see only the interleavings that happen to occur, in one process. |

mod appending;
mod durability;
mod failures;
mod files;
mod groups;
mod maps;
mod names;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use self::failures::Failures;
use crate::append::{Appender, appender};
use crate::backend::{Backend, OpenHow, RawFile};
use crate::error::IoError;
use crate::op::{Gather, Op, Through};

pub use durability::run_durability;

/// Runs all conformance cases. Calls `make` before each one to get a backend and an empty directory.
///
/// # Panics
/// Panics after the last case, with the name and message of each one that failed.
/// Each case's name is printed to standard output before it runs.
pub fn run_suite(make: &dyn Fn() -> (Arc<dyn Backend>, PathBuf)) {
    let failures = Failures::default();
    let mut region_cases = maps::REGION_CASES;
    failures.run("maps: the backend can be probed", || {
        let (backend, dir) = make();
        if maps::is_unused(&Fixture { backend, dir }) {
            println!("conformance: the backend has no `map` and does not need it, so its cases do not apply");
            region_cases = &[];
        }
    });

    for (group, cases) in [
        ("names", names::CASES),
        ("files", files::CASES),
        ("maps", region_cases),
        ("maps", maps::VIEW_CASES),
        ("appending", appending::CASES),
        ("groups", groups::CASES),
    ] {
        for (name, case) in cases {
            let (backend, dir) = make();
            println!("conformance: {group}: {name}, backend {}", backend.name());
            failures.run(&format!("{group}: {name}"), || case(&Fixture { backend, dir }));
        }
    }
    failures.report();
}

/// A case's name and test function.
type Case = (&'static str, fn(&Fixture));

/// The backend and directory for one case.
struct Fixture {
    backend: Arc<dyn Backend>,
    dir: PathBuf,
}

impl Fixture {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn open(&self, name: &str, how: OpenHow) -> Arc<dyn RawFile> {
        self.backend.open(&self.path(name), how).unwrap()
    }

    /// Creates a file with the given contents.
    fn file(&self, name: &str, contents: &[u8]) -> Arc<dyn RawFile> {
        let file = self.open(name, OpenHow::CreateNew);
        write(&file, 0, contents);
        file
    }

    fn appender(&self, name: &str) -> Arc<dyn Appender> {
        appender(self.open(name, OpenHow::CreateNew), 0).unwrap()
    }

    fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        self.backend.names().read(path, 1 << 30).unwrap()
    }

    /// Works like [`contents`](Self::contents), but reads through a [`RawFile`].
    fn file_contents(&self, path: &Path) -> Option<Vec<u8>> {
        self.backend.names().stat(path).unwrap()?;
        let file = self.backend.open(path, OpenHow::Read).unwrap();
        Some(read(&file, 0, file.len().unwrap() as usize))
    }
}

fn submit(file: &Arc<dyn RawFile>, op: Op) -> Result<u64, IoError> {
    file.submit(op).wait().result
}

/// Writes all of `bytes`, retrying short writes.
fn write(file: &Arc<dyn RawFile>, at: u64, bytes: &[u8]) {
    crate::backend::write_all(&**file, at, Gather::from(Bytes::copy_from_slice(bytes))).unwrap();
}

fn one_write(file: &Arc<dyn RawFile>, at: u64, bytes: &[u8], through: Through) -> Result<u64, IoError> {
    submit(file, Op::Write { at, data: Bytes::copy_from_slice(bytes).into(), through })
}

fn read(file: &Arc<dyn RawFile>, at: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0xee; len];
    let count = file.read_at(&mut bytes, at).unwrap();
    assert!(
        bytes[count..].iter().all(|byte| *byte == 0xee),
        "read_at modified the buffer past the returned count"
    );
    bytes.truncate(count);
    bytes
}

#[allow(unsafe_code, reason = "tests the views")]
fn view(file: &Arc<dyn RawFile>, range: Range<u64>) -> Result<Bytes, IoError> {
    // SAFETY: each case has a directory of its own, and changes its files only through the backend.
    unsafe { file.map_view(range) }
}

/// Returns test data derived from its file position, so that misplaced bytes are detected.
fn pattern(at: u64, len: usize) -> Vec<u8> {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut bytes = vec![0; len];
    let mut state = at.wrapping_mul(STEP);

    // The suite usually runs unoptimized, where an iterator would take most of its time.
    let mut rest = &mut bytes[..];
    while let [byte, others @ ..] = rest {
        state = state.wrapping_add(STEP);
        *byte = (state >> 56) as u8;
        rest = others;
    }
    bytes
}

/// Sizes at and around sector, page and block boundaries.
const EDGES: [usize; 15] =
    [0, 1, 2, 3, 511, 512, 513, 4095, 4096, 4097, 65_535, 65_536, 65_537, 131_072, 131_073];
