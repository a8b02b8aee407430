//! An engine in another crate, which uses only the public API: positional reads and writes in eight methods.
//!
//! It appears as the column `positional` in the benchmark, and takes the same flags:
//!
//! ```sh
//! cargo run --release -p kseg-bench --example custom_backend -- --quick
//! cargo test -p kseg-bench --example custom_backend
//! ```

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use kseg_io_backends::{
    Advice, Backend, Done, Gather, IoError, Namespace, Op, OpenHow, RawFile, Reserve, StdBackend, Through,
    Ticket, Verdict,
};
use rustix::fs::FallocateFlags;

fn main() -> ExitCode {
    kseg_bench::main_with(std::env::args_os(), vec![Arc::new(Positional::default())])
}

/// The engine. It has its own files, and reuses the directories and locks of `std`.
#[derive(Debug, Default)]
struct Positional {
    std: StdBackend,
}

impl Backend for Positional {
    fn name(&self) -> &str {
        "positional"
    }

    fn names(&self) -> &dyn Namespace {
        self.std.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let failed = |error| IoError::new("open", path, error);
        let is_writable = how != OpenHow::Read;

        let mut options = OpenOptions::new();
        options.read(true).write(is_writable);
        options.create(how == OpenHow::Create).create_new(how == OpenHow::CreateNew);
        let file = options.open(path).map_err(failed)?;
        if file.metadata().map_err(failed)?.is_dir() {
            return Err(failed(ErrorKind::IsADirectory.into()));
        }

        Ok(Arc::new(PositionalFile { file, path: path.to_owned(), is_writable }))
    }
}

#[derive(Debug)]
struct PositionalFile {
    file: File,
    path: PathBuf,
    is_writable: bool,
}

impl PositionalFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_fully(&self, into: &mut [u8], at: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < into.len() {
            match self.file.read_at(&mut into[done..], at + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, data: &Gather, at: u64) -> io::Result<u64> {
        self.check_change(at.saturating_add(data.len()))?;

        let mut position = at;
        for part in data.parts() {
            self.file.write_all_at(part, position)?;
            position += part.len() as u64;
        }
        Ok(data.len())
    }

    fn set_len(&self, len: u64) -> io::Result<u64> {
        self.check_change(len)?;
        self.file.set_len(len)?;
        Ok(len)
    }

    fn reserve(&self, range: Range<u64>, how: Reserve) -> io::Result<u64> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
        self.check_change(range.end)?;

        let allocate = |flags| rustix::fs::fallocate(&self.file, flags, range.start, range.end - range.start);
        match how {
            _ if range.is_empty() => {}
            Reserve::Blocks => allocate(FallocateFlags::KEEP_SIZE)?,
            Reserve::BlocksAndLen => allocate(FallocateFlags::empty())?,
            Reserve::Zeroed => {
                for at in range.clone().step_by(ZEROS.len()) {
                    let len = (range.end - at).min(ZEROS.len() as u64);
                    self.file.write_all_at(&ZEROS[..len as usize], at)?;
                }
            }
        }
        self.size()
    }

    /// Fails unless the file may be changed up to position `end`.
    fn check_change(&self, end: u64) -> io::Result<()> {
        let cause = match i64::try_from(end) {
            _ if !self.is_writable => "the file is open only for reading",
            Err(_) => "the position exceeds the largest file",
            Ok(_) => return Ok(()),
        };
        Err(io::Error::new(ErrorKind::InvalidInput, cause))
    }

    fn sync(&self, metadata: bool) -> Result<u64, IoError> {
        let synced = if metadata { self.file.sync_all() } else { self.file.sync_data() };
        // The kernel may have dropped the pages, so the caller must not retry.
        synced.map(|()| 0).map_err(|error| self.error("sync", error).with_verdict(Verdict::Damaged))
    }

    fn error(&self, op: &'static str, error: io::Error) -> IoError {
        IoError::new(op, &self.path, error)
    }
}

impl RawFile for PositionalFile {
    fn path(&self) -> PathBuf {
        self.path.clone()
    }

    fn submit(&self, op: Op) -> Ticket {
        let result = match op {
            Op::Write { at, data, through } => {
                let written = self.write_at(&data, at);
                let written = written.map_err(|error| self.error("write", error).with_range(at, data.len()));
                let written = match through {
                    Through::No => written,
                    Through::Data => written.and_then(|count| self.sync(false).map(|_| count)),
                };
                return Ticket::ready(Done::written(written, data));
            }
            Op::Flush { metadata } => self.sync(metadata),
            Op::SetLen { len } => self.set_len(len).map_err(|error| self.error("truncate", error)),
            Op::Reserve { range, how } => {
                self.reserve(range, how).map_err(|error| self.error("reserve", error))
            }
            Op::Advise { range, how } => {
                // Advice may be ignored, but the benchmark's cold reads depend on this one.
                if how == Advice::DontNeed {
                    let len = range.end.saturating_sub(range.start).try_into().ok();
                    let _ = rustix::fs::fadvise(&self.file, range.start, len, rustix::fs::Advice::DontNeed);
                }
                Ok(0)
            }
            _ => Err(self.error("submit", ErrorKind::Unsupported.into())),
        };
        Ticket::ready(Done::new(result))
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.read_fully(into, at).map_err(|error| self.error("read", error).with_range(at, into.len() as u64))
    }

    fn len(&self) -> Result<u64, IoError> {
        self.size().map_err(|error| self.error("stat", error))
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kseg_io_backends::{Metered, conformance};

    use super::*;

    #[test]
    fn the_engine_passes_the_conformance_suite() {
        let root = tempfile::tempdir().unwrap();
        conformance::run_suite(&|| {
            (Arc::new(Positional::default()), tempfile::tempdir_in(&root).unwrap().keep())
        });
    }

    /// Runs the benchmark with `flags` and the `custom` backend, and returns the folder of its reports.
    fn bench(flags: &str, custom: Arc<dyn Backend>) -> (ExitCode, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let arguments = ["bench", "--backends", "default", "--dir", path, "--out", path];
        (kseg_bench::main_with(arguments.into_iter().chain(flags.split(' ')), vec![custom]), dir)
    }

    fn report(dir: &tempfile::TempDir) -> serde_json::Value {
        serde_json::from_slice(&fs::read(dir.path().join("report.json")).unwrap()).unwrap()
    }

    #[test]
    fn the_engine_is_a_column_of_the_report() {
        let engine = || Arc::new(Positional::default());

        let (code, dir) = bench("--scenarios durable-1 --rounds 6 --seconds 0.005", engine());
        let html = fs::read_to_string(dir.path().join("report.html")).unwrap();
        assert_eq!(code, ExitCode::SUCCESS);
        assert!(html.contains(">positional</th>"), "{html}");
        // Nothing is recommended for a file system in memory.
        assert_eq!(html.contains("Store::builder()"), report(&dir)["sync_is_noop"] == false);

        // These select or change the built-in backends by name.
        let (code, dir) = bench("--tiny --scenarios append-durable-4k-zeroed,store-stream", engine());
        let report = report(&dir);
        assert_eq!(code, ExitCode::SUCCESS);
        for index in 0..2 {
            let entrants = report["scenarios"][index]["measured"]["entrants"].as_array().unwrap();
            assert!(entrants.iter().any(|entrant| entrant["name"] == "positional"), "{entrants:?}");
        }
    }

    #[test]
    fn a_wrapper_cannot_take_the_name_of_a_built_in_backend() {
        let wrapper = Arc::new(Metered::new(Arc::new(StdBackend::new())));
        assert_eq!(bench("--tiny --scenarios durable-1", wrapper).0, ExitCode::from(2));
    }
}
