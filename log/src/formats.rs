//! The formats of a store's manifest and of the chunks in its journal.
//!
//! `embedded` writes them, and `inspect`, `verify` and `repair` read them without opening a store.

pub(crate) mod chunk;
pub(crate) mod manifest;
