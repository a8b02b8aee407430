//! The hot path of each storage crate, measured with criterion. `kseg-format` and `kseg-index` have their own benchmarks.
//!
//! `cargo bench -p kseg-bench -- journal` selects a crate. The files are in memory, so the times are those of kseg's own code.
//! `kseg-bench` measures a disk.

mod cleaner;
mod io_backends;
mod journal;
mod log;
mod segment;
mod store;
mod support;

use criterion::{criterion_group, criterion_main};

criterion_group!(
    hot_paths,
    io_backends::append,
    segment::append,
    segment::lookup,
    log::append,
    log::append_one_record,
    log::lookup,
    journal::commit,
    cleaner::round,
    store::append,
    store::get,
);
criterion_main!(hot_paths);
