//! Buffered incremental decompression.

use super::Stream;
use crate::error::DecodeError;

/// A decompressor with a sliding buffer of its output.
#[derive(Debug)]
pub(crate) struct BufferedStream<'a> {
    /// The decompressor, or `None` once it has finished.
    stream: Option<Stream<'a>>,
    bytes: Vec<u8>,
    /// The number of buffered bytes already consumed.
    taken: usize,
    /// The number of bytes dropped from the front of the buffer.
    dropped: usize,
    /// The buffer size at which consumed bytes start to be dropped.
    kept: usize,
}

impl<'a> BufferedStream<'a> {
    pub(crate) fn new(stream: Stream<'a>, kept: usize) -> BufferedStream<'a> {
        BufferedStream { stream: Some(stream), bytes: Vec::new(), taken: 0, dropped: 0, kept }
    }

    /// Copies the payload, so that the stream can outlive its batch.
    pub(crate) fn into_owned(self) -> Result<BufferedStream<'static>, DecodeError> {
        let BufferedStream { stream, bytes, taken, dropped, kept } = self;
        let stream = stream.map(Stream::into_owned).transpose()?;
        Ok(BufferedStream { stream, bytes, taken, dropped, kept })
    }

    /// Returns the unconsumed output.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.bytes[self.taken..]
    }

    /// Returns the unconsumed output and the counter that the caller advances to consume it.
    pub(crate) fn rest_and_taken(&mut self) -> (&[u8], &mut usize) {
        (&self.bytes[self.taken..], &mut self.taken)
    }

    /// Returns the read position in the decompressed data.
    pub(crate) fn position(&self) -> usize {
        self.dropped + self.taken
    }

    /// Returns the total number of bytes decompressed.
    pub(crate) fn produced(&self) -> usize {
        self.dropped + self.bytes.len()
    }

    /// Returns `true` if decompression has finished.
    pub(crate) fn is_over(&self) -> bool {
        self.stream.is_none()
    }

    /// Decompresses until `enough` accepts the unconsumed output or the stream ends.
    pub(crate) fn until(&mut self, enough: impl Fn(&[u8]) -> bool) -> Result<(), DecodeError> {
        while !self.is_over() && !enough(self.rest()) {
            self.more()?;
        }
        Ok(())
    }

    /// Skips `len` bytes. Returns `false` if the stream ends first.
    pub(crate) fn skip(&mut self, mut len: usize) -> Result<bool, DecodeError> {
        loop {
            let here = len.min(self.rest().len());
            self.taken += here;
            len -= here;
            if len == 0 || self.is_over() {
                return Ok(len == 0);
            }
            self.more()?;
        }
    }

    /// Rewinds to the start. Returns `false` if the start is no longer buffered.
    pub(crate) fn rewind(&mut self) -> bool {
        if self.dropped == 0 {
            self.taken = 0;
        }
        self.dropped == 0
    }

    /// Decompresses the next chunk, if any.
    fn more(&mut self) -> Result<(), DecodeError> {
        if self.bytes.len() >= self.kept {
            self.bytes.drain(..self.taken);
            self.dropped += std::mem::take(&mut self.taken);
        }
        let Some(stream) = &mut self.stream else { return Ok(()) };
        let more = stream.more(&mut self.bytes, self.dropped);
        if !matches!(more, Ok(true)) {
            self.stream = None;
        }
        more.map(drop)
    }
}
