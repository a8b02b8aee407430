//! Reads from the page cache against reads from the disk. Both candidates run the same loop over the same file.

use std::time::Duration;

use super::{alternative, cached_log, choice, require_disk};
use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Work};
use crate::environment::read_from_devices;
use crate::error::BenchError;
use crate::reference::{ReadLoop, Reader, Use};
use crate::scenarios::read::Cold;

/// A cached slice may read one in this many bytes from a device, such as the program's own code.
const BYTES_PER_DEVICE_BYTE: u64 = 100;

pub(super) fn entrants(bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
    require_disk(bench)?;

    let filled = cached_log(bench)?;
    let reader = || filled.store().map(|store| ReadLoop::new(store, filled.len(), Use::Copy));
    let cached = Cached { reader: reader()?, len: filled.len() };
    let cold = Cold { reader: reader()?, filled };

    Ok(vec![alternative("disk", cold), choice("page cache", cached)])
}

/// A reader whose file is loaded into the page cache before each slice.
struct Cached {
    reader: ReadLoop,
    len: u64,
}

impl Work for Cached {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.reader.check()
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut loaded = 0;
        while loaded < self.len {
            loaded += self.reader.step()?;
        }

        let before = read_from_devices()?;
        let slice = self.reader.slice(at_least)?;
        let from_devices = read_from_devices()?.saturating_sub(before);

        if from_devices > slice.units.max(self.len) / BYTES_PER_DEVICE_BYTE {
            return Err(BenchError::Unsuited(
                "the file did not stay in the page cache; free some memory".into(),
            ));
        }
        Ok(slice)
    }
}
