//! A wrapper that changes the bytes on their way to the disk, as a cipher would. **The scrambling itself is not secure.**
//!
//! The change keeps the length, depends only on the position, and leaves zeros as they are, because holes and preallocated space
//! must read as zeros.

use std::path::Path;

use kseg_io_backends::custom::{Wrapper, aligned_bytes};
use kseg_io_backends::{Done, IoError, Namespace, Op, RawFile, Ticket};

#[derive(Debug)]
pub(crate) struct Scrambling {
    pub(crate) key: u64,
}

impl Scrambling {
    /// Scrambles `bytes`, which start at file position `at`.
    fn encode(&self, bytes: &mut [u8], at: u64) {
        self.rotate(bytes, at, |step| step);
    }

    fn decode(&self, bytes: &mut [u8], at: u64) {
        self.rotate(bytes, at, |step| 255 - step);
    }

    /// Moves each byte within 1 to 255, by a step that depends on its position.
    fn rotate(&self, bytes: &mut [u8], at: u64, direct: impl Fn(u64) -> u64) {
        for (index, byte) in bytes.iter_mut().enumerate() {
            if *byte != 0 {
                let position = at.wrapping_add(index as u64);
                let step = ((position ^ self.key).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % 255;
                *byte = ((u64::from(*byte) - 1 + direct(step)) % 255 + 1) as u8;
            }
        }
    }

    fn encoded(&self, contents: &[u8]) -> Vec<u8> {
        let mut bytes = contents.to_vec();
        self.encode(&mut bytes, 0);
        bytes
    }
}

// A file that is written with the first two methods may be read with the other three, and the other way around.
impl Wrapper for Scrambling {
    const CHANGES_BYTES: bool = true;
    const NAME: Option<&'static str> = Some("scrambling");

    fn submit(&self, file: &dyn RawFile, op: Op, forward: impl Fn(Op) -> Ticket) -> Ticket {
        let Op::Write { at, data, through } = op else { return forward(op) };

        // Direct I/O needs an aligned buffer.
        let plain = data.parts().concat();
        let scrambled = aligned_bytes(plain.len(), |buffer| {
            buffer.copy_from_slice(&plain);
            self.encode(buffer, at);
        });

        // The caller gets its own buffers back, so that it can resume a short write.
        let written = file.write(at, scrambled.into(), through).result;
        Ticket::ready(Done::written(written, data))
    }

    fn read_at(&self, file: &dyn RawFile, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let count = file.read_at(into, at)?;
        self.decode(&mut into[..count], at);
        Ok(count)
    }

    fn read(&self, names: &dyn Namespace, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        let Some(mut bytes) = names.read(path, limit)? else { return Ok(None) };
        self.decode(&mut bytes, 0);
        Ok(Some(bytes))
    }

    fn write(&self, names: &dyn Namespace, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        names.write(path, &self.encoded(contents), sync)
    }

    fn replace(&self, names: &dyn Namespace, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        names.replace(path, &self.encoded(contents))
    }
}
