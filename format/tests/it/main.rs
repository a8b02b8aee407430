//! Integration tests for decoding, validating, building and editing batches.
#![cfg_attr(
    not(all(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd")),
    allow(dead_code, unused_imports, reason = "some tests are about a codec that is off")
)]

mod bug_reports;
mod builder;
mod control;
mod describe;
mod examples;
mod filter;
mod framing;
mod fuzzed;
#[cfg(all(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd"))]
mod golden;
mod header;
mod internal_topics;
mod legacy;
mod owned;
mod properties;
mod records;
mod sample;
mod scan;
mod support;
mod validate;
