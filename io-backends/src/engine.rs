//! The implementations of [`Backend`](crate::Backend).
//!
//! `docs/custom-backends.md` describes how to write an engine. To make it selectable by name:
//!
//! 1. Put it in `engine/`, and return `true` from `is_built_in`.
//! 2. Add an `Engine` variant, a row in `NAMES` and a case in `BackendSpec::make` in `spec.rs`. Options go in `spec/options.rs`.
//! 3. Add it to `SPECS` in `tests/it/fixtures.rs`, and run `KSEG_SWEEP=all cargo test -p kseg-io-backends --features testing`.
//!
//! To test the portable code on Linux, run `KSEG_PORTABLE=1 cargo test -p kseg-io-backends --features testing --test portable`.

pub(crate) mod anchored;
pub(crate) mod mapped;
pub(crate) mod memory;
pub(crate) mod overlay;
pub(crate) mod probe_dir;
mod relieved;
pub(crate) mod slot_table;
pub(crate) mod std_file;
pub(crate) mod std_namespace;
#[cfg(uring)]
pub(crate) mod uring;
