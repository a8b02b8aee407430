//! The fuzz targets, linked into one libFuzzer program. Run them with `cargo xtask fuzz`.
//!
//! `KSEG_FUZZ_TARGET` selects the target. If `KSEG_FUZZ_SEEDS` names a directory, the target's seeds are written there first.
#![no_main]

mod batches;
mod files;
#[path = "../../format/tests/it/fuzzed.rs"]
mod fuzzed;
mod internal_topics;
mod journal;
mod manifest;
mod repair;

use std::alloc::System;
use std::path::Path;
use std::sync::LazyLock;

use cap::Cap;
use kseg_format::internal_topics::InternalTopic::{ConsumerOffsets, TransactionState};

/// Turns an unbounded allocation into a crash. `-malloc_limit_mb` has no effect without a sanitizer.
#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, 256 << 20);

type Seeds = Vec<Vec<u8>>;
type Target = (fn(&[u8]), fn() -> Seeds);

static TARGET: LazyLock<Target> =
    LazyLock::new(|| target(&std::env::var("KSEG_FUZZ_TARGET").unwrap_or_default()));

fn target(name: &str) -> Target {
    match name {
        "walk" => (fuzzed::walk, batches::seeds),
        "decode" => (fuzzed::decode, batches::seeds),
        "decompress" => (fuzzed::decompress, batches::payload_seeds),
        "legacy" => (fuzzed::legacy, batches::legacy_seeds),
        "snapshot" => (fuzzed::snapshot, repair::side_files),
        "checkpoints" => (fuzzed::checkpoints, repair::side_files),
        "cursor" => (batches::cursor, batches::seeds),
        "metadata" => (internal_topics::metadata, internal_topics::metadata_seeds),
        "offsets" => (
            |bytes| internal_topics::keyed(ConsumerOffsets, bytes),
            || internal_topics::keyed_seeds(ConsumerOffsets),
        ),
        "transactions" => (
            |bytes| internal_topics::keyed(TransactionState, bytes),
            || internal_topics::keyed_seeds(TransactionState),
        ),
        "properties" => (files::properties, files::properties_seeds),
        "state" => (files::state, files::state_seeds),
        "repair" => (repair::run, repair::seeds),
        "journal" => (journal::run, journal::seeds),
        "manifest" => (manifest::run, manifest::seeds),
        _ => panic!("KSEG_FUZZ_TARGET: unknown target {name:?}"),
    }
}

fn write_seeds() {
    let Some(dir) = std::env::var_os("KSEG_FUZZ_SEEDS") else { return };
    std::fs::create_dir_all(&dir).expect("cannot create the seed directory");
    for (index, seed) in TARGET.1().iter().enumerate() {
        std::fs::write(Path::new(&dir).join(format!("seed-{index}")), seed).expect("cannot write a seed");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |bytes: &[u8]| TARGET.0(bytes));
