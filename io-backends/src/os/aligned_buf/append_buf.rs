//! An aligned buffer whose filled part can be shared while the rest is still being filled.

use std::slice;
use std::sync::Arc;

use bytes::Bytes;

use super::AlignedBuf;

/// An append-only buffer. Filled bytes never change, so writes and readers use them without a copy.
#[derive(Debug)]
pub(crate) struct AppendBuf(Prefix);

/// The first `len` bytes of a buffer.
#[derive(Clone, Debug)]
struct Prefix {
    /// Never dereferenced to a slice, which would cover the unfilled part too.
    buffer: Arc<AlignedBuf>,
    len: usize,
}

impl AsRef<[u8]> for Prefix {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the bytes are initialised and within the buffer, and the only writer has moved past them.
        unsafe { slice::from_raw_parts(self.buffer.start.as_ptr(), self.len) }
    }
}

impl AppendBuf {
    /// Creates a buffer whose first `skipped` bytes count as filled. Their contents are unspecified.
    pub(crate) fn new(buffer: AlignedBuf, skipped: usize) -> AppendBuf {
        assert!(skipped <= buffer.len);
        AppendBuf(Prefix { buffer: Arc::new(buffer), len: skipped })
    }

    /// Returns the size of the allocation.
    pub(crate) fn memory(&self) -> usize {
        self.0.buffer.capacity
    }

    /// Appends as many of `bytes` as fit, and returns their number.
    pub(crate) fn extend(&mut self, bytes: &[u8]) -> usize {
        let Prefix { buffer, len } = &mut self.0;
        let count = bytes.len().min(buffer.len - *len);
        let target = buffer.start.as_ptr().wrapping_add(*len);

        // SAFETY: the range is within the buffer and after every shared prefix. `&mut self` excludes another writer.
        unsafe { target.copy_from_nonoverlapping(bytes.as_ptr(), count) };
        *len += count;
        count
    }

    pub(crate) fn filled(&self) -> &[u8] {
        self.0.as_ref()
    }

    /// Returns the filled bytes without a copy.
    pub(crate) fn share(&self) -> Bytes {
        Bytes::from_owner(self.0.clone())
    }
}
