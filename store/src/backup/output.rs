//! Writes the files of a backup.

use std::mem;

use bytes::Bytes;
use kseg_io_backends::{Advice, Gather, Op, RawFile, write_all};

use crate::{Error, Result};

/// The unit of the writes. The page cache gives an aligned write larger folios, and none of them is written back twice.
const UNIT: u64 = 64 << 10;

/// A writer of consecutive bytes, whose writes end at a multiple of [`UNIT`], except for the last.
pub(super) struct AlignedOutput<'f> {
    file: &'f dyn RawFile,
    /// The bytes from `written` to `end`.
    pending: Vec<Bytes>,
    written: u64,
    end: u64,
}

impl<'f> AlignedOutput<'f> {
    pub(super) fn new(file: &'f dyn RawFile, at: u64) -> Self {
        AlignedOutput { file, pending: Vec::new(), written: at, end: at }
    }

    pub(super) fn push(&mut self, mut bytes: Bytes) -> Result<()> {
        let start = self.end;
        self.end += bytes.len() as u64;

        let aligned = self.end - self.end % UNIT;
        if aligned > start {
            self.pending.push(bytes.split_to((aligned - start) as usize));
            let at = mem::replace(&mut self.written, aligned);
            write(self.file, at, mem::take(&mut self.pending).into())?;
        }

        self.pending.push(bytes);
        Ok(())
    }

    pub(super) fn finish(self) -> Result<()> {
        let rest = Gather::from(self.pending);
        if rest.is_empty() { Ok(()) } else { write(self.file, self.written, rest) }
    }
}

/// Writes `data` and starts its writeback, so that the device works during the copy and a slow one holds it back.
pub(super) fn write(file: &dyn RawFile, at: u64, data: Gather) -> Result<()> {
    let range = at..at + data.len();
    write_all(file, at, data).map_err(Error::storage)?;
    file.submit(Op::Advise { range, how: Advice::WriteBack }).wait().result.map(drop).map_err(Error::storage)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_io_backends::OpenHow;

    use super::*;

    #[test]
    fn only_the_last_write_ends_within_a_unit() {
        let backend = kseg_io_backends::open("memory").unwrap();
        let file = backend.open("/copy".as_ref(), OpenHow::Create).unwrap();
        let mut output = AlignedOutput::new(&*file, 100);
        let mut expected = vec![0; 100];

        for (fill, size, len) in
            [(1, 30_000, 0), (2, 200_000, 3 * UNIT), (3, 32_044, 4 * UNIT), (4, 7, 4 * UNIT)]
        {
            expected.extend(vec![fill; size]);
            output.push(vec![fill; size].into()).unwrap();
            assert_eq!(file.len().unwrap(), len);
        }

        output.finish().unwrap();
        assert!(backend.names().read("/copy".as_ref(), 1 << 20).unwrap() == Some(expected));
    }
}
