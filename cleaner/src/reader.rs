//! Reads segments in chunks of whole batches, on the calling thread or on a read-ahead thread.
//!
//! Copying from the page cache is a large part of a round's cost. The read-ahead thread overlaps it with
//! filtering, and verifies checksums while the caller is busy. It uses a fixed number of buffers.

use kseg_format::framing::{Framed, frame};
use kseg_format::{
    Batch, BatchChecksum, Batches, DecodeError, Expected, Found, HEADER_UP_TO_MAGIC, NewerFormat, Offset,
    Place,
};
use kseg_io_backends::internal::{as_background, set_urgency, urgency};
use kseg_log::cleanup::SealedSegment;
use kseg_segment::FileRegion;

use crate::error::{Error, Result};
use crate::sync::{Receiver, Scope, Sender, bounded};

/// The largest batch that is buffered before its checksum is verified, since its length may be corrupt. This
/// is Kafka's default `max.message.bytes`.
const UNCHECKED_MAX: usize = 1_048_588;

/// The number of read-ahead buffers.
const BUFFERS: usize = 4;

/// A chunk of whole batches from one segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadBlock<'p> {
    /// The file position of the first batch.
    pub(crate) at: u64,
    pub(crate) bytes: &'p [u8],
    /// Whether all checksums have been verified.
    pub(crate) verified: bool,
}

/// A stream of chunks from consecutive segments.
pub(crate) struct ChunkStream<'s> {
    how: ReadMode<'s>,
    /// The buffer of the current chunk.
    buffer: Vec<u8>,
}

enum ReadMode<'s> {
    Inline(Reader<'s>),
    Ahead {
        read: Receiver<Message>,
        spare: Sender<Spare>,
        /// The number of unfinished segments.
        left: usize,
    },
}

/// A used buffer, and the urgency of the round.
type Spare = (Vec<u8>, Option<f64>);

/// A message from the read-ahead thread.
enum Message {
    Chunk { at: u64, len: usize, buffer: Vec<u8>, verified: bool },
    EndOfSegment,
    Failed(Error),
}

impl<'s> ChunkStream<'s> {
    /// Creates a stream of chunks of about `size` bytes, starting at the batch that contains `from`. Reads
    /// ahead if `scope` is given and a thread can be spawned.
    pub(crate) fn of<'scope>(
        scope: Option<&'scope Scope<'scope, '_>>,
        segments: &'s [SealedSegment],
        from: Option<Offset>,
        size: usize,
    ) -> ChunkStream<'s>
    where
        's: 'scope,
    {
        let ahead = scope.and_then(|scope| {
            let (send, read) = bounded(BUFFERS);
            let (spare, returned) = bounded(BUFFERS);
            let reader = Reader::new(segments, from, size);
            let thread = move || as_background(|| read_ahead(reader, &send, &returned));
            crate::sync::spawn_scoped(scope, "kseg-cleaner-read", thread).ok()?;
            Some(ReadMode::Ahead { read, spare, left: segments.len() })
        });
        let how = ahead.unwrap_or_else(|| ReadMode::Inline(Reader::new(segments, from, size)));
        ChunkStream { how, buffer: Vec::new() }
    }

    /// Returns the next chunk, or `None` once at the end of each segment.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if no whole batch follows, or [`Error::Io`] or [`Error::Thread`] if reading fails.
    pub(crate) fn next(&mut self) -> Result<Option<ReadBlock<'_>>> {
        let (at, len, verified) = match &mut self.how {
            ReadMode::Inline(reader) => match reader.step(&mut self.buffer)? {
                Some((at, len)) => (at, len, false),
                None => return Ok(None),
            },
            ReadMode::Ahead { read, spare, left } => {
                let used = std::mem::take(&mut self.buffer);
                if used.capacity() > 0 {
                    // Fails only if the thread has exited.
                    drop(spare.send((used, urgency())));
                }
                match read.recv() {
                    Ok(Message::Chunk { at, len, buffer, verified }) => {
                        self.buffer = buffer;
                        (at, len, verified)
                    }
                    Ok(Message::Failed(error)) => return Err(error),
                    Ok(Message::EndOfSegment) => {
                        *left = left.saturating_sub(1);
                        return Ok(None);
                    }
                    // A closed channel is normal only after the end of the last segment.
                    Err(_) if *left == 0 => return Ok(None),
                    Err(_) => return Err(Error::Thread { work: "reading ahead" }),
                }
            }
        };
        Ok(Some(ReadBlock { at, bytes: &self.buffer[..len], verified }))
    }
}

/// Reads until the segments end or the receiver is dropped.
fn read_ahead(mut reader: Reader<'_>, send: &Sender<Message>, returned: &Receiver<Spare>) {
    let next_returned = || {
        let (buffer, urgency) = returned.recv().ok()?;
        set_urgency(urgency);
        Some(buffer)
    };

    let mut free = vec![Vec::new(); BUFFERS];
    loop {
        let Some(mut buffer) = free.pop().or_else(next_returned) else { return };
        let (message, large) = match reader.step(&mut buffer) {
            Ok(Some((at, len))) => {
                // Verify only while the caller has a chunk queued. The caller reports a bad checksum if it
                // reaches that batch.
                let verified = !send.is_empty() && checksums_valid(&buffer[..len]);
                (Message::Chunk { at, len, buffer, verified }, len > reader.size)
            }
            Ok(None) => {
                free.push(buffer);
                (Message::EndOfSegment, false)
            }
            Err(error) => {
                drop(send.send(Message::Failed(error)));
                return;
            }
        };
        if send.send(message).is_err() || reader.is_done() {
            return;
        }
        // One large batch at a time.
        while large && free.len() < BUFFERS {
            let Some(mut buffer) = next_returned() else { return };
            reader.shrink(&mut buffer);
            free.push(buffer);
        }
    }
}

/// Checks that a batch's offsets are ordered and within its segment's range.
///
/// The checksum does not cover the base offset. A batch copied with a corrupt offset would be unreachable or
/// hide others.
pub(crate) fn check_offsets(sealed: &SealedSegment, batch: &Batch<'_>) -> Result<(), DecodeError> {
    let last = batch.last_offset();
    let base = batch.base_offset().unwrap_or(last);
    let (least, most) = (sealed.base_offset().get(), sealed.end_offset().get().saturating_sub(1));
    let wrong = |field, at, expected, found: Offset| DecodeError::Corrupt {
        field,
        place: Place::Batch(at),
        expected,
        found: Found::Value(found.get()),
    };
    if base.get() < least || base.get() > most {
        return Err(wrong("base offset", 0, Expected::Between(least, most), base));
    }
    if last < base || last.get() > most {
        return Err(wrong("last offset", LAST_OFFSET_DELTA, Expected::Between(base.get(), most), last));
    }
    Ok(())
}

/// The position of the last offset delta in a magic 2 batch header.
pub(crate) const LAST_OFFSET_DELTA: usize = 23;

fn checksums_valid(bytes: &[u8]) -> bool {
    Batches::new(bytes).all(|batch| batch.is_ok_and(|batch| batch.verify().is_ok()))
}

/// A chunk reader whose buffer grows to fit a large batch.
struct Reader<'s> {
    segments: &'s [SealedSegment],
    from: Option<Offset>,
    size: usize,
    /// The current segment and the read position in it.
    open: Option<(FileRegion, usize)>,
}

impl<'s> Reader<'s> {
    fn new(segments: &'s [SealedSegment], from: Option<Offset>, size: usize) -> Self {
        Reader { segments, from, size, open: None }
    }

    /// Returns whether the end of the last segment has been reported.
    fn is_done(&self) -> bool {
        self.open.is_none() && self.segments.is_empty()
    }

    /// Reads a chunk into `buffer` and returns its position and length, or `None` once at the end of each
    /// segment.
    fn step(&mut self, buffer: &mut Vec<u8>) -> Result<Option<(u64, usize)>> {
        let Some(sealed) = self.segments.first() else { return Ok(None) };
        let (region, position) = match self.open.take() {
            Some(open) => open,
            None => {
                let from = self.from.take().filter(|from| *from > sealed.base_offset());
                (sealed.segment().region_from(from)?, 0)
            }
        };
        let left = region.len() - position;
        if left == 0 {
            self.segments = &self.segments[1..];
            return Ok(None);
        }
        let chunk = Cursor { sealed, region: &region, position, left };
        let len = chunk.read(buffer, self.size)?;
        let at = chunk.position();
        self.open = Some((region, position + len));
        Ok(Some((at, len)))
    }

    /// Shrinks a buffer that grew for a large batch.
    fn shrink(&self, buffer: &mut Vec<u8>) {
        if buffer.len() > self.size {
            buffer.truncate(self.size);
            buffer.shrink_to(self.size);
        }
    }
}

/// A position in a segment that has unread bytes.
struct Cursor<'a> {
    sealed: &'a SealedSegment,
    region: &'a FileRegion,
    position: usize,
    left: usize,
}

impl Cursor<'_> {
    /// Returns the file position.
    fn position(&self) -> u64 {
        self.region.position() + self.position as u64
    }

    /// Reads about `size` bytes, and at least one batch. Returns the length of the whole batches read.
    fn read(&self, buffer: &mut Vec<u8>, size: usize) -> Result<usize> {
        if self.left <= HEADER_UP_TO_MAGIC {
            return Err(self.truncated(self.left as u64));
        }
        let mut want = self.left.min(size);
        self.fill(buffer, 0, want)?;
        let first = match frame(&buffer[..want], self.left as u64) {
            Ok(Framed::Whole { size, .. }) => size,
            Ok(Framed::Torn { .. } | Framed::End) => return Err(self.truncated(want as u64)),
            Err(source) => {
                let read = |bytes: &mut [u8]| self.region.read_at(bytes, self.position);
                let newer = NewerFormat::of_magic(&buffer[..want], self.left as u64, read)?;
                let source = newer.and_then(NewerFormat::unambiguous).map_or(source, DecodeError::Newer);
                return Err(Error::corrupt(&self.sealed.segment().path(), self.position(), source));
            }
        };
        if first > want {
            if first > UNCHECKED_MAX.max(want) {
                self.check(&buffer[..want], first)?;
            }
            self.fill(buffer, want, first)?;
            want = first;
        }
        // Stop at an invalid batch. The next read starts there and reports it.
        let mut whole = first;
        while want - whole > HEADER_UP_TO_MAGIC
            && let Ok(Framed::Whole { size, .. }) = frame(&buffer[whole..want], (self.left - whole) as u64)
            && size <= want - whole
        {
            whole += size;
        }
        Ok(whole)
    }

    /// Verifies the checksum of a batch of `size` bytes that starts with `first`, without buffering all of
    /// it.
    fn check(&self, first: &[u8], size: usize) -> Result<()> {
        let corrupt = |source| Error::corrupt(&self.sealed.segment().path(), self.position(), source);
        let mut checksum = BatchChecksum::begin(first).map_err(corrupt)?;
        let mut part = Vec::new();
        let mut at = first.len();
        while at < size {
            let want = (size - at).min(first.len());
            part.resize(want, 0);
            let got = self.region.read_at(&mut part, self.position + at)?;
            if got < want {
                return Err(self.truncated((at + got) as u64));
            }
            checksum.add(&part);
            at += want;
        }
        checksum.verify().map_err(corrupt)
    }

    /// Reads the range `from..to`, relative to this position.
    fn fill(&self, buffer: &mut Vec<u8>, from: usize, to: usize) -> Result<()> {
        if buffer.len() < to {
            buffer.resize(to, 0);
        }
        let got = self.region.read_at(&mut buffer[from..to], self.position + from)?;
        if got < to - from { Err(self.truncated((from + got) as u64)) } else { Ok(()) }
    }

    fn truncated(&self, left: u64) -> Error {
        let source = DecodeError::Corrupt {
            field: "batch length",
            place: Place::Batch(8),
            expected: Expected::Words("a batch that ends within the segment"),
            found: Found::Bytes(left),
        };
        Error::corrupt(&self.sealed.segment().path(), self.position(), source)
    }
}
