//! Reads lines from a file or pipe.
//!
//! Reads run on a background thread, so an idle pipe does not keep the writer from sending a pending batch.
//!
//! Input with keys, timestamps or JSON may start with a byte order mark, which is removed. UTF-16 is stored as UTF-8, and an unpaired
//! surrogate becomes U+FFFD without a warning. Plain lines can be binary, so they are converted only with `--strip-bom`. UTF-16
//! without a mark is not converted: its NUL bytes cause a warning, or an error in JSON.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::error::{Error, Result};

/// The maximum size of one read.
const CHUNK: usize = 256 * 1024;
/// The capacity of the chunk queue.
const CHUNKS_WAITING: usize = 8;

/// A line reader with timeouts.
#[derive(Debug)]
pub(crate) struct Input {
    name: PathBuf,
    len: Option<u64>,
    chunks: Receiver<io::Result<Vec<u8>>>,
    /// Buffered input. The unconsumed bytes start at `at`.
    pending: Vec<u8>,
    at: usize,
    /// The number of bytes after `at` already searched for a newline.
    searched: usize,
    read: u64,
    ended: bool,
}

/// The result of waiting for a line.
#[derive(Debug)]
pub(crate) enum Wait<'i> {
    /// A line, without its newline.
    Line(&'i [u8]),
    /// The next line exceeds the limit. Holds the number of its bytes read so far.
    TooLong(usize),
    /// The timeout expired.
    Nothing,
    /// The input has ended.
    End,
}

impl Input {
    /// Opens `path`, or standard input if it is `None`.
    ///
    /// With `is_text`, a byte order mark at the start is removed, and UTF-16 becomes UTF-8. Other input is never changed.
    pub(crate) fn open(path: Option<&Path>, is_text: bool) -> Result<Input> {
        let (name, len, mut source): (PathBuf, Option<u64>, Box<dyn Read + Send>) = match path {
            Some(path) => {
                let failed = |error| Error::io(path, "open", error);
                let file = File::open(path).map_err(failed)?;
                let kind = file.metadata().map_err(failed)?;
                if kind.is_dir() {
                    return Err(Error::invalid(path, "--input must be a file, not a directory"));
                }
                (path.to_owned(), kind.is_file().then_some(kind.len()), Box::new(file))
            }
            None => ("standard input".into(), None, Box::new(io::stdin())),
        };
        if is_text {
            source =
                Box::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source));
        }

        let (sender, chunks) = bounded(CHUNKS_WAITING);
        // The thread exits at the end of the input or when the receiver is dropped.
        thread::spawn(move || {
            loop {
                let mut chunk = vec![0; CHUNK];
                let read = match source.read(&mut chunk) {
                    Ok(0) => return,
                    Ok(read) => read,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(error) => {
                        let _ = sender.send(Err(error));
                        return;
                    }
                };
                chunk.truncate(read);
                if sender.send(Ok(chunk)).is_err() {
                    return;
                }
            }
        });
        Ok(Input { name, len, chunks, pending: Vec::new(), at: 0, searched: 0, read: 0, ended: false })
    }

    /// Returns the input's name for messages.
    pub(crate) fn name(&self) -> &Path {
        &self.name
    }

    /// Returns the input's total size, if known.
    pub(crate) fn len(&self) -> Option<u64> {
        self.len
    }

    /// Returns the number of bytes read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.read
    }

    /// Returns the next line of at most `limit` bytes, waiting up to `wait` for it.
    pub(crate) fn next(&mut self, limit: usize, wait: Option<Duration>) -> Result<Wait<'_>> {
        loop {
            let unseen = &self.pending[self.at + self.searched..];
            if let Some(newline) = unseen.iter().position(|byte| *byte == b'\n') {
                let (start, end) = (self.at, self.at + self.searched + newline);
                if end - start > limit {
                    return Ok(Wait::TooLong(end - start));
                }
                (self.at, self.searched) = (end + 1, 0);
                return Ok(Wait::Line(&self.pending[start..end]));
            }
            self.searched += unseen.len();
            if self.searched > limit {
                return Ok(Wait::TooLong(self.searched));
            }
            if self.ended {
                let start = std::mem::replace(&mut self.at, self.pending.len());
                self.searched = 0;
                return Ok(if start < self.pending.len() {
                    Wait::Line(&self.pending[start..])
                } else {
                    Wait::End
                });
            }
            let chunk = match wait {
                Some(wait) => match self.chunks.recv_timeout(wait) {
                    Ok(chunk) => Some(chunk),
                    Err(RecvTimeoutError::Timeout) => return Ok(Wait::Nothing),
                    Err(RecvTimeoutError::Disconnected) => None,
                },
                None => self.chunks.recv().ok(),
            };
            match chunk {
                Some(Ok(chunk)) => self.take(chunk)?,
                Some(Err(error)) => return Err(Error::io(&self.name, "read", error)),
                None => self.ended = true,
            }
        }
    }

    fn take(&mut self, chunk: Vec<u8>) -> Result<()> {
        self.read += chunk.len() as u64;
        if self.at == self.pending.len() {
            self.pending = chunk;
        } else {
            self.pending.drain(..self.at);
            self.pending
                .try_reserve(chunk.len())
                .map_err(|error| Error::io(&self.name, "buffer a line", error.into()))?;
            self.pending.extend_from_slice(&chunk);
        }
        self.at = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(bytes: &[u8]) -> Vec<Vec<u8>> {
        let file = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(file.path(), bytes).expect("write");
        let mut input = Input::open(Some(file.path()), false).expect("open");
        let mut lines = Vec::new();
        loop {
            match input.next(usize::MAX, None).expect("line") {
                Wait::Line(line) => lines.push(line.to_vec()),
                Wait::Nothing => {}
                Wait::TooLong(len) => panic!("refused a line of {len} bytes"),
                Wait::End => return lines,
            }
        }
    }

    #[test]
    fn the_last_line_may_lack_its_newline() {
        assert_eq!(lines(b""), Vec::<Vec<u8>>::new());
        assert_eq!(lines(b"a\n\nb\n"), [&b"a"[..], b"", b"b"]);
        assert_eq!(lines(b"a\n\xff\0\r"), [&b"a"[..], b"\xff\0\r"]);
        assert_eq!(lines(b"\n"), [b""]);
    }

    #[test]
    fn lines_longer_than_a_chunk_are_not_split() {
        let long = vec![b'x'; 3 * CHUNK + 7];
        let mut bytes = b"first\n".to_vec();
        bytes.extend_from_slice(&long);
        bytes.extend_from_slice(b"\nlast");
        assert_eq!(lines(&bytes), [b"first".to_vec(), long, b"last".to_vec()]);
    }
}
