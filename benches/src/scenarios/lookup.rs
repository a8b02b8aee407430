//! Offset lookups.

use std::sync::Arc;
use std::time::Duration;

use kseg_format::Offset;
use kseg_log::{Isolation, Log};

use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Unit, Work};
use crate::error::{BenchError, expect};
use crate::filled::Filled;
use crate::mapped::is_mmap;
use crate::medium::Medium;
use crate::payload::Random;
use crate::reference::{CHECKED_LOOKUPS, LOOKUP_SEED, LOOKUPS, SearchLoop, repeat};
use crate::scenario::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new(
        "lookup",
        "Finds the batch of a random offset in a cached log (1 GiB at full scale). Reference: a binary search over the \
         same index entries and one header read.",
        Unit::Lookups,
        entrants,
    )]
}

const GOAL: f64 = 0.8;

fn entrants(bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
    bench.entrants(
        Some(GOAL),
        &[Medium::File, Medium::Memory],
        |bench, medium, backend| {
            let filled = bench.filled(backend)?;
            let mut indexed = filled.indexed()?;
            let is_mapped = is_mmap(backend.name());
            if is_mapped {
                indexed.store = filled.in_memory()?;
            }

            let name = match medium {
                Medium::File if is_mapped => "search + mapped copy",
                Medium::File => "search + pread",
                Medium::Memory => "search + memory copy",
            };
            let work = Box::new(SearchLoop::new(vec![indexed], filled.end()));
            Ok(Entrant { name: name.to_owned(), reference: None, goal: None, work })
        },
        |bench, backend| {
            let filled = bench.filled(backend)?;
            Ok(Box::new(LogLookup::new(filled)))
        },
    )
}

/// A log whose batch positions are known in advance.
pub(super) trait Layout: std::fmt::Debug {
    fn log(&self) -> &Log;
    /// Returns the log end offset.
    fn end(&self) -> u64;
    /// Returns the position, within its segment, of the batch that contains `offset`.
    fn position_of(&self, offset: u64) -> u64;
    /// Returns the position of that batch counted across all segments.
    fn place_of(&self, offset: u64) -> u64 {
        self.position_of(offset)
    }
}

impl Layout for Arc<Filled> {
    fn log(&self) -> &Log {
        Filled::log(self)
    }

    fn end(&self) -> u64 {
        Filled::end(self)
    }

    fn position_of(&self, offset: u64) -> u64 {
        Filled::position_of(self, offset)
    }
}

/// Random offset lookups through the log.
#[derive(Debug)]
pub(super) struct LogLookup<L> {
    layout: L,
    /// The lowest offset to look up.
    from: u64,
    random: Random,
}

impl<L: Layout> LogLookup<L> {
    pub(super) fn new(layout: L) -> Self {
        LogLookup { layout, from: 0, random: Random::new(LOOKUP_SEED) }
    }

    /// Restricts lookups to offsets at or above `from`.
    pub(super) fn starting_at(self, from: u64) -> Self {
        LogLookup { from, ..self }
    }

    fn find(&self, offset: u64) -> Result<u64, BenchError> {
        let fetch = self.layout.log().read(Offset::new(offset as i64), 1, Isolation::LogEnd, true)?;
        Ok(fetch.region.map_or(u64::MAX, |region| region.position()))
    }
}

impl<L: Layout> Work for LogLookup<L> {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut random = Random::new(LOOKUP_SEED);
        let mut hash = 0;
        for _ in 0..CHECKED_LOOKUPS {
            let offset = self.from + random.below(self.layout.end() - self.from);
            let (expected, found) = (self.layout.position_of(offset), self.find(offset)?);
            expect(&format!("the position of offset {offset}"), expected, found)?;
            hash = crc32c::crc32c_append(hash, &self.layout.place_of(offset).to_be_bytes());
        }
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        repeat(at_least, || {
            let mut wrong = 0;
            for _ in 0..LOOKUPS {
                let offset = self.from + self.random.below(self.layout.end() - self.from);
                wrong += u64::from(self.find(offset)? != self.layout.position_of(offset));
            }
            expect("the number of wrong positions", 0, wrong)?;
            Ok(LOOKUPS)
        })
    }
}
