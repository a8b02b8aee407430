//! A dense offset index against sparse ones. The logs have the same batches and differ only in `index.interval.bytes`.

use std::sync::Arc;
use std::time::Duration;

use kseg_log::LogConfig;

use super::{alternative, backend, choice, file_bytes};
use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Work};
use crate::error::BenchError;
use crate::filled::Filled;
use crate::medium::Medium;
use crate::recorder::Recorder;
use crate::scenarios::lookup::LogLookup;
use crate::supply::Supply;

/// A batch has one record, and about this size.
const BATCH_BYTES: usize = 256;
const VALUE_BYTES: usize = 186;
const ENTRY_BYTES: usize = 8;

pub(super) fn entrants(bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
    let log_bytes = file_bytes(bench) / 2;
    bench.require_memory(3 * log_bytes)?;

    let lookups = |interval| Lookups::new(bench, log_bytes, interval);
    Ok(vec![
        alternative("every batch", lookups(0)?),
        choice("every 4 KiB", lookups(4 << 10)?),
        choice("every 64 KiB", lookups(64 << 10)?),
    ])
}

/// Random lookups in a log, which also report the size of its index.
struct Lookups {
    lookups: LogLookup<Arc<Filled>>,
    index_bytes_per_gib: f64,
}

impl Lookups {
    fn new(bench: &Bench, log_bytes: u64, index_interval_bytes: i32) -> Result<Lookups, BenchError> {
        bench.go_on()?;

        let supply = Supply::new(BATCH_BYTES, VALUE_BYTES)?;
        let config = LogConfig { index_interval_bytes, ..LogConfig::default() };
        let filled = Filled::with_batches(backend(), Medium::File, bench.dir(), log_bytes, supply, config)?;

        let index_bytes = filled.indexed()?.entries.len() * ENTRY_BYTES;
        let index_bytes_per_gib = index_bytes as f64 / filled.len() as f64 * f64::from(1 << 30);
        Ok(Lookups { lookups: LogLookup::new(Arc::new(filled)), index_bytes_per_gib })
    }
}

impl Work for Lookups {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.lookups.check()
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        self.lookups.slice(at_least)
    }

    fn take_samples(&mut self) -> Recorder {
        Recorder { index_bytes_per_gib: Some(self.index_bytes_per_gib), ..Recorder::default() }
    }
}
