//! Sends file ranges to a socket, without copying if `sendfile(2)` is available.
//!
//! Pages in transit are shared with the file, so the receiver may see later changes to them. Only stable
//! bytes are sent this way. Bytes that are in the appender's memory are written from there.
//!
//! `sendfile(2)` is faster than writing from a memory map or a read buffer. `splice(2)` is not clearly faster, and needs a pipe for
//! each connection.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::BorrowedFd;

use bytes::Bytes;
use rustix::io::Errno;

use crate::append::Appender;
use crate::backend::RawFile;
use crate::error::IoError;
use crate::os::platform;

/// The buffer size of the copying fallback.
const COPY: usize = 64 << 10;

impl dyn Appender {
    /// Sends the bytes in `range` to a socket, pipe or file, and returns the number sent.
    ///
    /// Stops early at the accepted mark, or when a non-blocking socket is full. A truncation can stop it too.
    ///
    /// # Errors
    /// Returns [`WouldBlock`](io::ErrorKind::WouldBlock) if a non-blocking socket accepts nothing, and
    /// [`Verdict::Damaged`](crate::Verdict::Damaged) if the file ends before the mark. Other socket errors
    /// are passed on.
    pub fn send_to(&self, socket: BorrowedFd<'_>, range: Range<u64>) -> Result<u64, IoError> {
        let cutting = self.marks().cutting();
        let end = range.end.min(self.marks().accepted());
        let mut at = range.start;
        while at < end {
            let (result, step_end) = self.send_step(socket, at..end);
            match result {
                Ok(sent) => at += sent,
                Err(error) if at > range.start && error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }

            // After a truncation, the next step could continue with the bytes of other appends.
            if at < step_end || self.marks().cutting() != cutting {
                break;
            }
        }
        Ok(at - range.start)
    }

    /// Sends the leading bytes of `range` that come from one source. Returns the number sent, and the end of those bytes.
    fn send_step(&self, socket: BorrowedFd<'_>, range: Range<u64>) -> (Result<u64, IoError>, u64) {
        let file = &**self.file();
        let file_end = match self.buffered(range.clone()) {
            Some((start, parts)) if start == range.start => {
                let end = start + parts.iter().map(|part| part.len() as u64).sum::<u64>();
                return (send_parts(socket, &parts).map_err(|error| error.on(file, start..end)), end);
            }
            Some((start, _)) => start,
            None => range.end.min(self.marks().stable()),
        };
        if range.start < file_end {
            return (send(file, socket, range.start..file_end), file_end);
        }

        // A wrapper hides the memory of its appender, or a truncation has removed the bytes.
        let copied = copy(socket, range.clone(), |into, at| self.read_at(into, at));
        (copied.map_err(|error| error.on(file, range.clone())), range.end)
    }
}

/// Sends `range` of `file` to a socket, pipe or file, and returns the number of bytes sent.
///
/// Stops early when a non-blocking socket is full.
///
/// # Errors
/// Returns [`WouldBlock`](io::ErrorKind::WouldBlock) if a non-blocking socket accepts nothing, and
/// [`Verdict::Damaged`](crate::Verdict::Damaged) if the range extends past the end of the file. Other socket
/// errors are passed on.
///
/// Source: sendfile(2); Kafka `FileRecords.writeTo`.
pub fn send(file: &dyn RawFile, socket: BorrowedFd<'_>, range: Range<u64>) -> Result<u64, IoError> {
    let result = match file.as_fd() {
        Some(from) => by_kernel(file, from, socket, range.clone()),
        None => copy(socket, range.clone(), |into, at| file.read_at(into, at)),
    };
    result.map_err(|error| error.on(file, range))
}

/// The reason a send failed.
enum SendError {
    Socket(io::Error),
    File(IoError),
    Ended,
}

impl SendError {
    #[cold]
    fn on(self, file: &dyn RawFile, range: Range<u64>) -> IoError {
        let size = range.end.saturating_sub(range.start);
        match self {
            SendError::File(error) => error,
            SendError::Socket(error) => {
                IoError::new("send", file.path(), error).with_range(range.start, size)
            }
            SendError::Ended => {
                let why = "the range extends past the end of the file";
                let kind = io::ErrorKind::UnexpectedEof;
                IoError::because("send", file.path(), kind, why).with_range(range.start, size)
            }
        }
    }
}

fn by_kernel(
    file: &dyn RawFile,
    from: BorrowedFd<'_>,
    socket: BorrowedFd<'_>,
    range: Range<u64>,
) -> Result<u64, SendError> {
    /// The maximum size of one call: 2 GiB minus one page.
    const MOST: u64 = 2_147_479_552;

    let mut at = range.start;
    while at < range.end {
        let count = (range.end - at).min(MOST) as usize;
        match platform::sendfile(socket, from, &mut at, count) {
            Ok(0) => return Err(SendError::Ended),
            Ok(_) | Err(Errno::INTR) => {}
            Err(Errno::AGAIN) if at > range.start => break,
            // The platform, source or destination does not support `sendfile`, for example a file opened with
            // `O_APPEND`.
            Err(Errno::INVAL | Errno::NOSYS) if at == range.start => {
                return copy(socket, range, |into, at| file.read_at(into, at));
            }
            Err(errno) => return Err(SendError::Socket(errno.into())),
        }
    }
    Ok(at - range.start)
}

/// Sends `range` by reading it into a buffer.
fn copy(
    socket: BorrowedFd<'_>,
    range: Range<u64>,
    read: impl Fn(&mut [u8], u64) -> Result<usize, IoError>,
) -> Result<u64, SendError> {
    let mut at = range.start;
    let left = usize::try_from(range.end.saturating_sub(at)).unwrap_or(usize::MAX);
    let mut buf = vec![0; left.min(COPY)];
    while at < range.end {
        let want = usize::try_from(range.end - at).unwrap_or(usize::MAX).min(buf.len());
        let count = read(&mut buf[..want], at).map_err(SendError::File)?;
        if count == 0 {
            return Err(SendError::Ended);
        }
        match write_all(socket, &mut [IoSlice::new(&buf[..count])]) {
            Ok(_) => at += count as u64,
            Err((written, error)) => {
                at += written as u64;
                if error.kind() == io::ErrorKind::WouldBlock && at > range.start {
                    break;
                }
                return Err(SendError::Socket(error));
            }
        }
    }
    Ok(at.saturating_sub(range.start))
}

/// Sends `parts` until a non-blocking socket is full, and returns the number of bytes sent.
fn send_parts(socket: BorrowedFd<'_>, parts: &[Bytes]) -> Result<u64, SendError> {
    let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
    match write_all(socket, &mut slices) {
        Ok(sent) => Ok(sent as u64),
        Err((sent, error)) if sent > 0 && error.kind() == io::ErrorKind::WouldBlock => Ok(sent as u64),
        Err((_, error)) => Err(SendError::Socket(error)),
    }
}

/// Writes all `slices`. Returns the number of bytes written, also with an error.
fn write_all(socket: BorrowedFd<'_>, mut slices: &mut [IoSlice<'_>]) -> Result<usize, (usize, io::Error)> {
    let mut done = 0;
    while !slices.is_empty() {
        // rustix passes at most `IOV_MAX` slices.
        match rustix::io::writev(socket, slices) {
            Ok(0) => return Err((done, io::ErrorKind::WriteZero.into())),
            Ok(count) => {
                done += count;
                IoSlice::advance_slices(&mut slices, count);
            }
            Err(Errno::INTR) => {}
            Err(errno) => return Err((done, errno.into())),
        }
    }
    Ok(done)
}
