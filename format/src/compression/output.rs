//! The output buffer for compression.

/// A reusable buffer for compressed bytes.
///
/// Codecs need initialized memory. It is zeroed once when the buffer grows, and stale bytes after `len` are
/// left in place.
#[derive(Debug, Default)]
pub(crate) struct Output {
    bytes: Vec<u8>,
    len: usize,
}

impl Output {
    /// Returns the bytes written.
    pub(crate) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.len]
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Discards everything after the first `len` bytes.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    pub(crate) fn put(&mut self, bytes: &[u8]) {
        self.room(bytes.len()).copy_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Returns `len` writable bytes with unspecified contents. Call [`advance`](Output::advance) after
    /// writing.
    pub(crate) fn room(&mut self, len: usize) -> &mut [u8] {
        let end = self.len + len;
        if end > self.bytes.len() {
            self.bytes.resize(end.max(self.bytes.len() * 2), 0);
        }
        &mut self.bytes[self.len..end]
    }

    /// Marks `len` bytes from [`room`](Output::room) as written.
    #[cfg(any(test, feature = "gzip", feature = "lz4", feature = "snappy", feature = "zstd"))]
    pub(crate) fn advance(&mut self, len: usize) {
        debug_assert!(self.len + len <= self.bytes.len());
        self.len += len;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_reuses_its_space_and_keeps_its_contents() {
        let mut out = Output::default();
        out.put(b"one");
        out.room(5).copy_from_slice(b"two..");
        out.advance(3);
        assert_eq!((out.as_slice(), out.len()), (&b"onetwo"[..], 6));
        assert_eq!(out.room(2), b"..");
        out.truncate(3);
        assert_eq!(out.as_mut_slice(), b"one");
        assert_eq!(out.room(5), b"two..");
        out.truncate(9);
        assert_eq!(out.len(), 3);
        // Existing space is reused without growing the buffer.
        let most = out.bytes.len();
        out.room(most - 3);
        assert_eq!(out.bytes.len(), most);
        out.room(most - 2);
        assert_eq!(out.bytes.len(), 2 * most);
    }
}
