//! A wrapper that changes the bytes on their way to the disk, as a cipher would. **The scrambling itself is not secure.**
//!
//! The change keeps the length, depends only on the position, and leaves zeros as they are, because holes and preallocated space
//! must read as zeros.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kseg_io_backends::custom::{Align, FileCaps, aligned_bytes};
use kseg_io_backends::{
    Backend, Done, Entry, Held, IoError, Kind, Namespace, Op, OpenHow, RawFile, Stat, Ticket,
};

#[derive(Clone, Copy, Debug)]
struct Key(u64);

impl Key {
    /// Scrambles `bytes`, which start at file position `at`.
    fn encode(self, bytes: &mut [u8], at: u64) {
        self.rotate(bytes, at, |step| step);
    }

    fn decode(self, bytes: &mut [u8], at: u64) {
        self.rotate(bytes, at, |step| 255 - step);
    }

    /// Moves each byte within 1 to 255, by a step that depends on its position.
    fn rotate(self, bytes: &mut [u8], at: u64, direct: impl Fn(u64) -> u64) {
        for (index, byte) in bytes.iter_mut().enumerate() {
            if *byte != 0 {
                let position = at.wrapping_add(index as u64);
                let step = ((position ^ self.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % 255;
                *byte = ((u64::from(*byte) - 1 + direct(step)) % 255 + 1) as u8;
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct Scrambling {
    inner: Arc<dyn Backend>,
    key: Key,
}

impl Scrambling {
    pub(crate) fn new(inner: Arc<dyn Backend>, key: u64) -> Self {
        Scrambling { inner, key: Key(key) }
    }

    fn encoded(&self, contents: &[u8]) -> Vec<u8> {
        let mut bytes = contents.to_vec();
        self.key.encode(&mut bytes, 0);
        bytes
    }
}

impl Backend for Scrambling {
    fn name(&self) -> &str {
        "scrambling"
    }

    /// A file that is written through one trait may be read through the other, so both need the wrapper.
    fn names(&self) -> &dyn Namespace {
        self
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        Ok(Arc::new(ScramblingFile { inner: self.inner.open(path, how)?, key: self.key }))
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.check_dir(dir)
    }
}

#[derive(Debug)]
struct ScramblingFile {
    inner: Arc<dyn RawFile>,
    key: Key,
}

// `write`, `start`, `start_read` and `map_bytes` keep their defaults, which call `submit` and `read_at`. `map` keeps its default too,
// which fails. Forwarding any of them would bypass the scrambling.
impl RawFile for ScramblingFile {
    fn submit(&self, op: Op) -> Ticket {
        let Op::Write { at, data, through } = op else { return self.inner.submit(op) };

        // Direct I/O needs an aligned buffer.
        let plain = data.parts().concat();
        let scrambled = aligned_bytes(plain.len(), |buffer| {
            buffer.copy_from_slice(&plain);
            self.key.encode(buffer, at);
        });

        // The caller gets its own buffers back, so that it can resume a short write.
        let written = self.inner.write(at, scrambled.into(), through).result;
        Ticket::ready(Done::written(written, data))
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let count = self.inner.read_at(into, at)?;
        self.key.decode(&mut into[..count], at);
        Ok(count)
    }

    /// `sendfile` would send the scrambled bytes.
    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn caps(&self) -> FileCaps {
        let mut caps = self.inner.caps();
        caps.descriptor = false;
        caps.mapped_indexes = false;
        caps
    }

    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn align(&self) -> Align {
        self.inner.align()
    }

    fn len(&self) -> Result<u64, IoError> {
        self.inner.len()
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.inner.may_be_cached(range)
    }

    fn sync_failed(&self) {
        self.inner.sync_failed();
    }
}

// The first three methods handle contents. The others are forwarded.
#[deny(clippy::missing_trait_methods)]
impl Namespace for Scrambling {
    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        let Some(mut bytes) = self.inner.names().read(path, limit)? else { return Ok(None) };
        self.key.decode(&mut bytes, 0);
        Ok(Some(bytes))
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        self.inner.names().write(path, &self.encoded(contents), sync)
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        self.inner.names().replace(path, &self.encoded(contents))
    }

    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.names().create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inner.names().list(dir)
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inner.names().list_names(dir)
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.inner.names().stat(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.inner.names().rename(from, to)
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        self.inner.names().remove(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.names().remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.names().sync_dir(dir)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.inner.names().sync_file(path)
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        self.inner.names().start_sync(path, kind)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        self.inner.names().lock(path)
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.inner.names().is_locked(path)
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.inner.names().lock_subdir(dir, parent_lock)
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.inner.names().claim(dir)
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.inner.names().set_modified(path, to)
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        self.inner.names().available_space(path)
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.inner.names().copies_on_change(path)
    }
}
