//! The `.log` file and its regions: sizes, slices and truncation.

use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Backend, Call, Metered, Op, OpenHow, RawFile, Through};
use kseg_segment::{FileKind, FileRegion, Headers, Segment};

use crate::support::*;

fn segment_on(backend: &Arc<dyn Backend>) -> Segment {
    Segment::create(backend.clone(), Path::new(DIR), Offset::ZERO, config(4096, 1024), 0).expect("new")
}

/// Batches of 69 bytes at offsets 0 and up.
fn filled(backend: &Arc<dyn Backend>, count: i64) -> Segment {
    let segment = segment_on(backend);
    for n in 0..count {
        append(&segment, n, &sized(n, 1, 10 + n, 69));
    }
    segment
}

fn region(segment: &Segment) -> FileRegion {
    let read = segment.read(Offset::ZERO, usize::MAX, Some(segment.size()), true).expect("a read");
    read.expect("a batch").region
}

fn raw(backend: &dyn Backend) -> Arc<dyn RawFile> {
    backend.open(&path(0, FileKind::Log), OpenHow::Write).expect("open")
}

#[test]
fn abandoned_segment_returns_errors() {
    let segment = filled(&memory(), 3);
    segment.abandon();
    for refused in [
        segment.append(Offset::new(3), sized(3, 1, 1, 69)).map(drop),
        segment.translate(Offset::ZERO).map(drop),
        segment.offset_entries().map(drop),
        segment.time_entries().map(drop),
        segment.flush(true),
        segment.seal(),
    ] {
        assert_eq!(refused.expect_err("closed").kafka_name(), "KafkaStorageException");
    }
    segment.close().expect("an abandoned segment closes");
}

#[test]
fn idle_sealed_segment_closes_its_files() {
    let metered = Arc::new(Metered::new(memory()));
    let backend: Arc<dyn Backend> = metered.clone();
    let segment = filled(&backend, 80);
    let idle = || segment.is_idle().expect("the idle state");
    assert_eq!([idle(), idle(), segment.rest()], [false; 3], "it takes appends");

    segment.seal().expect("sealed");
    segment.flush(true).expect("flushed");
    let entries = offset_entries(&segment);
    assert_eq!([idle(), idle()], [false, true], "used, then not");
    let held = region(&segment);
    assert!(!segment.rest(), "used in between");
    assert_eq!([idle(), idle(), segment.rest()], [false, true, true]);
    assert_eq!([idle(), segment.rest()], [false; 2], "the files are already closed");

    let opened = || metered.calls(Call::Open, "log").calls;
    let before = opened();
    let mut bytes = Vec::new();
    held.copy_into(&mut bytes).expect("the region is still readable");
    assert_eq!((bytes.len() as u64, opened() - before), (segment.size(), 0));
    assert_eq!(position_of(&segment, 79), Some(79 * 69));
    assert_eq!((offset_entries(&segment), opened() - before), (entries, 1));

    // The segment accepts appends if a truncation makes it active again.
    assert_eq!([idle(), idle(), segment.rest()], [false, true, true]);
    segment.activate().expect("active");
    assert!(!segment.rest());
    append(&segment, 80, &sized(80, 1, 90, 69));
    assert_eq!(
        (position_of(&segment, 80), len(&*backend, 0, FileKind::OffsetIndex)),
        (Some(80 * 69), Some(1024))
    );
    segment.close().expect("closed");
}

#[test]
fn file_size_is_limited_to_i32_max() {
    const MAX: u64 = i32::MAX as u64;
    let backend = memory();
    let open = |size| Segment::open(backend.clone(), Path::new(DIR), Offset::ZERO, config(1, 1024), 0, size);
    assert_eq!(open(MAX + 5).expect_err("too large").kafka_name(), "KafkaException");
    overwrite(&*backend, 0, FileKind::Log, &sized(0, 1, 1, 69));
    raw(&*backend).submit(Op::SetLen { len: MAX }).wait().result.expect("lengthened");
    let full = open(MAX).expect("just fits");
    full.open_indexes().expect("opened");
    let refused = full.append(Offset::new(9), sized(9, 1, 1, 69)).expect_err("full");
    assert_eq!((refused.kafka_name(), full.size()), ("IllegalArgumentException", MAX));
}

#[test]
fn slices_are_clamped_to_their_region() {
    let segment = filled(&memory(), 3);
    let all = region(&segment);
    assert!(all.slice(all.len() + 1, 15).is_err());
    assert!(all.slice(all.len(), 1).expect("at the end").is_empty());
    let second = all.slice(69, 69).expect("a slice");
    assert_eq!(second.slice(60, 5).expect("a slice").len(), 5);
    assert!(second.slice(69, 1).expect("at the end").is_empty());
    assert!(second.slice(70, 1).is_err());
    let far = all.slice(69, i32::MAX as usize).expect("a slice");
    assert_eq!((far.position(), far.len()), (69, 138));
    let farther = far.slice(69, i32::MAX as usize).expect("a slice of a slice");
    assert_eq!((farther.position(), farther.len()), (138, 69));
}

#[test]
fn scanning_does_not_move_the_append_position() {
    let backend = memory();
    let segment = filled(&backend, 2);
    let all = region(&segment);
    for _ in 0..2 {
        let mut walk = Headers::new(&**all.file(), 0, segment.size());
        while walk.next().expect("framing").is_some() {}
        assert_eq!(walk.position(), 138);
    }
    append(&segment, 2, &sized(2, 1, 1, 69));
    assert_eq!((position_of(&segment, 2), len(&*backend, 0, FileKind::Log)), (Some(138), Some(207)));
}

#[test]
fn bytes_after_the_published_size_are_invisible() {
    let backend = memory();
    let segment = filled(&backend, 2);
    let write = Op::Write { at: 138, data: sized(2, 1, 1, 69).into(), through: Through::No };
    raw(&*backend).submit(write).wait().result.expect("written");
    assert_eq!((segment.size(), region(&segment).len()), (138, 138));
    assert_eq!((position_of(&segment, 2), segment.next_offset().expect("the next offset").get()), (None, 2));
}

#[test]
fn truncation_to_the_current_size_does_no_io() {
    let metered = Arc::new(Metered::new(memory()));
    let backend: Arc<dyn Backend> = metered.clone();
    let segment = filled(&backend, 3);
    let cuts = || metered.calls(Call::SetLen, "log").calls;
    let before = cuts();
    let all = region(&segment);
    all.file().truncate(207).expect("nothing to truncate");
    assert_eq!(cuts(), before);
    all.file().truncate(208).expect_err("beyond the end");
    assert_eq!((cuts(), segment.size()), (before, 207));
    segment.truncate_to(Offset::new(2), 0).expect("truncated");
    assert_eq!((cuts() - before, segment.size(), len(&*backend, 0, FileKind::Log)), (1, 138, Some(138)));
}

#[test]
fn read_at_stops_at_the_end_of_the_region() {
    let segment = filled(&memory(), 3);
    let all = region(&segment);
    let mut bytes = vec![0; 207 - 5 + 1];
    assert_eq!(all.read_at(&mut bytes, 5).expect("read"), 207 - 5);
    assert_eq!(bytes[..202], all.to_bytes().expect("read")[5..]);
}

#[test]
fn region_size_is_stable_during_appends() {
    let segment = filled(&memory(), 200);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 200..400 {
                append(&segment, n, &sized(n, 1, 10 + n, 69));
            }
        });
        while !writer.is_finished() {
            let size = segment.size();
            let read = segment.read(Offset::ZERO, usize::MAX, Some(size), true).expect("a read");
            assert_eq!(read.expect("a batch").region.len() as u64, size);
        }
    });
    assert_eq!(region(&segment).len(), 400 * 69);
}

#[test]
fn reading_a_truncated_region_fails() {
    let segment = filled(&memory(), 3);
    let all = region(&segment);
    segment.truncate_to(Offset::new(1), 0).expect("truncated");
    let mut out = vec![1, 2];
    let refused = all.copy_into(&mut out).expect_err("the file is shorter");
    assert_eq!((refused.kind(), out), (std::io::ErrorKind::UnexpectedEof, vec![1, 2]));
    assert!(refused.to_string().contains(".log"), "{refused}");
    assert_eq!(all.slice(0, 69).and_then(|s| Ok(s.to_bytes()?)).expect("still there").len(), 69);
}

#[test]
fn batch_can_be_copied_in_two_slices() {
    let segment = filled(&memory(), 2);
    let all = region(&segment);
    let whole = all.to_bytes().expect("read");
    let half = whole.len() / 2 - 30;
    let mut out = Vec::new();
    all.slice(0, half).expect("a slice").copy_into(&mut out).expect("copied");
    all.slice(half, whole.len()).expect("a slice").copy_into(&mut out).expect("copied");
    assert_eq!(out, whole);
    let values = kseg_format::Batches::new(&out).map(|batch| batch.expect("framing").verify().is_ok());
    assert_eq!(values.collect::<Vec<_>>(), [true, true]);
}

#[test]
fn cut_file_stores_zeros_sparsely() {
    use std::os::unix::fs::MetadataExt;

    let dir = tempfile::tempdir().expect("a directory");
    let backend = kseg_io_backends::open("std").expect("std");
    let path = dir.path().join("00000000000000000000.log");
    let mut bytes = [&sized(0, 1, 1, 100)[..], &sized(1, 1, 1, 100)[..93]].concat();
    bytes.resize(64 << 20, 0);
    std::fs::write(&path, &bytes).expect("written");
    let size = bytes.len() as u64;
    let segment =
        Segment::open(backend, dir.path(), Offset::ZERO, config(4096, 1024), 0, size).expect("a segment");
    let recovered = segment.recover(&mut |_, _| {}).expect("a recovery");
    assert_eq!((recovered.valid_bytes, recovered.next_offset.get()), (100, 1));
    let kept = recovered.cut.and_then(|cut| cut.kept).expect("a copy");
    assert_eq!(std::fs::read(&kept).expect("read"), bytes[100..]);
    let taken = std::fs::metadata(&kept).expect("stat").blocks() * 512;
    assert!(taken <= 1 << 20, "{taken} bytes");
}
