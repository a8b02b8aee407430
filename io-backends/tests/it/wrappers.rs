//! The base of wrappers, and the defaults that an engine inherits.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Mutex};

use kseg_io_backends::custom::{MapAccess, Request, Wrapped, Wrapper};
use kseg_io_backends::{
    Backend, Call, Gather, IoError, Kind, Namespace, Op, OpenHow, RawFile, Through, Ticket, Verdict, open,
};

use crate::fixtures;

/// Records each call that writes or syncs, with its bytes and syncs, and counts the operations.
#[derive(Debug, Default)]
struct Recorder {
    calls: Mutex<Vec<(Call, u64, u64)>>,
    ops: Mutex<usize>,
}

impl Wrapper for Recorder {
    const CHANGES_BYTES: bool = false;

    fn before(&self, request: &Request<'_>) {
        if request.written > 0 || request.syncs > 0 {
            self.calls.lock().unwrap().push((request.call, request.written, request.syncs));
        }
    }

    fn submit(&self, _file: &dyn RawFile, op: Op, forward: impl Fn(Op) -> Ticket) -> Ticket {
        *self.ops.lock().unwrap() += 1;
        forward(op)
    }
}

#[test]
fn each_of_two_wrappers_sees_every_write_and_sync_once() {
    let dir = tempfile::tempdir().unwrap();
    let inner = Arc::new(Wrapped::new(open("std").unwrap(), Recorder::default()));
    let outer = Wrapped::new(inner.clone(), Recorder::default());
    let (names, path) = (outer.names(), dir.path().join("new/file"));
    let data = || Gather::from(&b"four"[..]);

    names.create_dir_durably(path.parent().unwrap()).unwrap();
    names.write(&path, b"a", false).unwrap();
    names.write(&path, b"ab", true).unwrap();
    names.replace(&path, b"abc").unwrap();
    names.sync_file(&path).unwrap();
    names.start_sync(&path, Kind::File).wait().result.unwrap();
    names.start_sync(dir.path(), Kind::Dir).wait().result.unwrap();

    let file = outer.open(&path, OpenHow::Write).unwrap();
    file.write(0, data(), Through::No).result.unwrap();
    file.submit(Op::Write { at: 0, data: data(), through: Through::Data }).wait().result.unwrap();
    Arc::clone(&file).start(Op::Flush { metadata: false }).wait().result.unwrap();
    file.map(4, MapAccess::Write).unwrap().flush().unwrap();

    let expected = [
        (Call::SyncDir, 0, 1),
        (Call::WriteFile, 1, 0),
        (Call::WriteFile, 2, 1),
        (Call::Replace, 3, 2),
        (Call::SyncFile, 0, 1),
        (Call::SyncFile, 0, 1),
        (Call::SyncDir, 0, 1),
        (Call::Write, 4, 0),
        (Call::Write, 4, 1),
        (Call::Flush, 0, 1),
        (Call::FlushMap, 0, 1),
    ];
    for recorder in [outer.wrapper(), inner.wrapper()] {
        assert_eq!(*recorder.calls.lock().unwrap(), expected);
        assert_eq!(*recorder.ops.lock().unwrap(), 3);
    }
}

/// Shows the letters of a file in upper case.
#[derive(Debug)]
struct Shouting;

impl Wrapper for Shouting {
    const CHANGES_BYTES: bool = true;

    fn read_at(&self, file: &dyn RawFile, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let count = file.read_at(into, at)?;
        into[..count].make_ascii_uppercase();
        Ok(count)
    }
}

#[test]
fn no_read_bypasses_a_wrapper_that_changes_the_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    std::fs::write(&path, "abcdef").unwrap();

    let file = Wrapped::new(open("std,index=mmap").unwrap(), Shouting).open(&path, OpenHow::Read).unwrap();

    assert_eq!(Arc::clone(&file).start_read(1, 2).wait().into_bytes().unwrap(), "BC");
    assert_eq!(fixtures::view(&file, 2..6).unwrap(), "CDEF");
    assert_eq!(fixtures::view(&file, 2..7).unwrap_err().verdict(), Verdict::Misuse);
    assert_eq!(file.map(4, MapAccess::Read).unwrap_err().verdict(), Verdict::Unsupported);
    assert!(file.as_fd().is_none() && !file.caps().descriptor && !file.caps().mapped_indexes);
}

/// An engine that keeps the default of `check_dir`, and whose `open` can fail.
#[derive(Debug)]
struct Choosy(Arc<dyn Backend>, Option<ErrorKind>);

impl Backend for Choosy {
    fn name(&self) -> &str {
        "choosy"
    }

    fn names(&self) -> &dyn Namespace {
        self.0.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        match self.1 {
            Some(kind) => Err(IoError::new("open", path, kind.into())),
            None => self.0.open(path, how),
        }
    }
}

#[test]
fn the_default_check_refuses_only_an_unsupported_directory() {
    let dir = tempfile::tempdir().unwrap();
    let check = |failure| Choosy(open("std").unwrap(), failure).check_dir(&dir.path().join("not/yet"));

    check(None).unwrap();
    check(Some(ErrorKind::StorageFull)).unwrap();
    assert_eq!(check(Some(ErrorKind::Unsupported)).unwrap_err().verdict(), Verdict::Unsupported);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left behind");
}
