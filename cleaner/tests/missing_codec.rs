//! A disabled codec is an error that names its feature, and is never treated as damage.
//!
//! Run with `--no-default-features`. With gzip enabled, the same operations must succeed, which shows that
//! the test data is valid.
#![cfg(not(loom))]

#[path = "it/real_files.rs"]
mod real_files;

use std::fmt::Display;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use kseg_cleaner::{Cleaner, CleanerOptions, Dirty, Unhindered};
use kseg_format::{BATCH_OVERHEAD, BatchOptions, Codec, Offset, Timestamp, testing};
use kseg_io_backends::Backend;
use kseg_log::{Isolation, Log, LogConfig, OpenOptions};
use kseg_repair::{Plan, Problem, Repair, StepKind, Verifier};
use tempfile::TempDir;

const SEGMENT: &str = "00000000000000000000.log";

/// Returns a gzip stream of one stored block, which needs no compressor.
fn gzip(data: &[u8]) -> Vec<u8> {
    let len = data.len() as u16;
    let lengths = [len, !len].map(u16::to_le_bytes).concat();
    let trailer = [crc32fast::hash(data), len.into()].map(u32::to_le_bytes).concat();
    [&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff, 1][..], &lengths, data, &trailer].concat()
}

fn framed(offset: i64, body: &[u8]) -> Vec<u8> {
    [&offset.to_be_bytes()[..], &(body.len() as u32).to_be_bytes(), body].concat()
}

/// Returns a gzip batch of one record.
fn batch(offset: i64) -> Vec<u8> {
    let plain = testing::batch(BatchOptions::default(), 1, Some(b"key"), ["value"]);
    let (header, records) = plain.split_at(BATCH_OVERHEAD);
    let body = [&[0, Codec::Gzip.id()], &header[23..], &gzip(records)].concat();
    framed(offset, &[&header[12..17], &crc32c::crc32c(&body).to_be_bytes(), &body].concat())
}

/// Returns a partition folder with one segment and no indexes.
fn partition(segment: &[u8]) -> (TempDir, PathBuf) {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("topic-0");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join(SEGMENT), segment).unwrap();
    (root, dir)
}

fn backend() -> Arc<dyn Backend> {
    real_files::backend()
}

/// Returns the reason why a plan leaves the partition unchanged, if it does.
fn refusal(plan: Plan) -> Result<(), String> {
    let refused = plan.steps().iter().find(|step| step.kind == StepKind::Refused);
    refused.map_or(Ok(()), |step| Err(step.message.clone()))
}

#[track_caller]
fn assert_needs_gzip<T>(result: Result<T, impl Display>) {
    let error = result.err().map(|error| error.to_string());
    if Codec::Gzip.is_enabled() {
        assert_eq!(error, None);
    } else {
        let error = error.expect("the operation must fail without gzip");
        assert!(error.contains("enable the feature `gzip`") && !error.contains("corrupt"), "{error}");
    }
}

#[test]
fn recovery_and_compaction_keep_the_batches() {
    let stored = [batch(0), batch(1)].concat();
    let (_root, dir) = partition(&stored);
    let config = LogConfig::from_pairs([("cleanup.policy", "compact")]).unwrap();
    let log = Log::open_replica(&dir, OpenOptions { config, ..OpenOptions::new(backend()) }).unwrap();
    let end = Offset::new(2);
    assert_eq!(log.log_end_offset(), end);
    assert_needs_gzip(log.records(Offset::ZERO, Isolation::LogEnd).unwrap().next().unwrap());

    log.roll(None).unwrap();
    log.advance_high_watermark(end);
    let mut options = CleanerOptions::default();
    options.map_bytes = 4096;
    let mut cleaner = Cleaner::new(options).unwrap();
    let dirty = Dirty { first: Offset::ZERO, first_uncleanable: end, now: Timestamp::new(2) };
    assert_needs_gzip(cleaner.clean(&log, dirty, &Unhindered));
    log.close().unwrap();
    assert_eq!(
        fs::read(dir.join(SEGMENT)).unwrap(),
        if Codec::Gzip.is_enabled() { batch(1) } else { stored }
    );
}

#[test]
fn repair_keeps_the_batches() {
    let stored = [batch(0), batch(1)].concat();
    let (_root, dir) = partition(&[&stored, &batch(2)[..70]].concat());
    let mut repair = Repair::new(backend());
    repair.deep = true;
    assert_needs_gzip(refusal(repair.plan(&dir).unwrap()));
    repair.deep = false;
    repair.plan(&dir).unwrap().apply().unwrap();
    assert!(fs::read(dir.join(SEGMENT)).unwrap().starts_with(&stored));
    assert!(Verifier::new(&*backend()).partition(&dir).unwrap().is_healthy());
    let report = Verifier::new(&*backend()).deep(true).partition(&dir).unwrap();
    let unreadable = report.findings.iter().find(|finding| finding.problem == Problem::Unreadable);
    assert_needs_gzip(unreadable.map_or(Ok(()), |finding| Err(&finding.message)));
}

/// The end of a lost range is the first offset inside the next compressed message.
#[test]
fn repair_does_not_guess_the_offsets_of_a_legacy_message() {
    let message = |offset, codec: Codec, value: &[u8]| {
        let body = [&[0, codec.id()][..], &[0xff; 4], &(value.len() as u32).to_be_bytes(), value].concat();
        framed(offset, &[&crc32fast::hash(&body).to_be_bytes()[..], &body].concat())
    };
    let wrapper = |offset| message(offset, Codec::Gzip, &gzip(&message(offset, Codec::None, b"value")));
    let mut messages = [0, 1, 2].map(wrapper);
    messages[1][40] ^= 1;
    let (_root, dir) = partition(&messages.concat());
    assert_needs_gzip(refusal(Repair::new(backend()).plan(&dir).unwrap()));
}
