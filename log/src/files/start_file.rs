//! The file that stores one log's start offset between checkpoints, which cost time in proportion to all partitions.
//!
//! It has two lines. A write changes only the one with the lower offset, in place, so it needs no space and a torn write
//! leaves the other. `docs/on-disk-format.md` describes the format.

use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Backend;

use crate::error::Result;
use crate::own_files::LOG_START;
use crate::sync::Mutex;

const LINE_BYTES: usize = 30;

#[derive(Debug)]
pub struct StartFile {
    /// Held during a write.
    pub(crate) stored: Mutex<Stored>,
    /// Whether the file existed and had no invalid line when it was read.
    pub(crate) was_valid: bool,
}

#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) lines: [Option<Offset>; 2],
    /// Whether this process has synced the file and its name.
    pub(crate) synced: bool,
    /// Whether a failed call may have left a higher offset in the file.
    pub(crate) is_in_doubt: bool,
}

impl StartFile {
    pub fn read(backend: &dyn Backend, dir: &Path) -> Result<StartFile> {
        let bytes = backend.names().read(&dir.join(LOG_START), 4096)?.unwrap_or_default();
        let lines = [0, LINE_BYTES].map(|at| parse(bytes.get(at..at + LINE_BYTES)?));
        let was_valid = bytes.len() == 2 * LINE_BYTES
            && bytes
                .chunks(LINE_BYTES)
                .zip(lines)
                .all(|(line, offset)| offset.is_some() || line.trim_ascii().is_empty());
        Ok(StartFile { stored: Mutex::new(Stored { lines, synced: false, is_in_doubt: false }), was_valid })
    }

    /// Returns the state of a log without the file.
    pub(crate) fn missing() -> StartFile {
        let stored = Stored { lines: [None; 2], synced: false, is_in_doubt: false };
        StartFile { stored: Mutex::new(stored), was_valid: false }
    }

    /// Durably stores `start` for the closed log in `dir`.
    pub fn create(backend: &dyn Backend, dir: &Path, start: Offset) -> Result<()> {
        let lines = [Some(start), None];
        Ok(backend.names().replace(&dir.join(LOG_START), lines.map(print).concat().as_bytes())?)
    }

    pub fn offset(&self) -> Option<Offset> {
        self.stored.lock().offset()
    }
}

impl Stored {
    pub(crate) fn offset(&self) -> Option<Offset> {
        self.lines[0].max(self.lines[1])
    }
}

pub(crate) fn print(offset: Option<Offset>) -> String {
    let Some(offset) = offset else { return " ".repeat(LINE_BYTES - 1) + "\n" };
    let digits = format!("{:020}", offset.get());
    format!("{digits} {:08x}\n", crc32c::crc32c(digits.as_bytes()))
}

fn parse(line: &[u8]) -> Option<Offset> {
    let offset = Offset::new(str::from_utf8(line.get(..20)?).ok()?.parse().ok()?);
    (offset >= Offset::ZERO && print(Some(offset)).as_bytes() == line).then_some(offset)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_line_has_no_offset() {
        let line = print(Some(Offset::new(i64::MAX))).into_bytes();
        assert_eq!((line.len(), parse(&line)), (LINE_BYTES, Some(Offset::new(i64::MAX))));
        assert_eq!((print(None).len(), parse(print(None).as_bytes())), (LINE_BYTES, None));
        for at in 0..line.len() {
            let mut damaged = line.clone();
            damaged[at] ^= 1;
            assert_eq!(parse(&damaged), None, "byte {at}");
        }
    }
}
