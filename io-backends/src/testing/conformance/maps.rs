//! Conformance cases for [`RawFile::map`](crate::RawFile::map) and [`RawFile::map_view`](crate::RawFile::map_view).

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Case, Fixture, one_write, pattern, read, submit, view, write};
use crate::backend::OpenHow;
use crate::error::Verdict;
use crate::op::{Op, Through};
use crate::os::mmap::MapAccess;

/// The cases for a backend that has `map`.
pub(super) const REGION_CASES: &[Case] = &[
    ("a region is coherent with file I/O", a_region_is_coherent_with_file_io),
    ("a region is no longer than the file", a_region_is_no_longer_than_the_file),
    ("a region outlives its handle and file", a_region_outlives_its_handle_and_file),
    ("a region survives truncation", a_region_survives_truncation),
    ("concurrent readers see no torn stores", concurrent_readers_see_no_torn_stores),
];

pub(super) const VIEW_CASES: &[Case] = &[
    ("a view is immutable", a_view_is_immutable),
    ("an out-of-range view is refused", an_out_of_range_view_is_refused),
];

/// Returns `true` if the backend neither has `map` nor makes indexes use it.
pub(super) fn is_unused(fixture: &Fixture) -> bool {
    let file = fixture.file("unused.index", &[0; 8]);
    let is_unsupported =
        file.map(8, MapAccess::Read).is_err_and(|error| error.kind() == ErrorKind::Unsupported);
    is_unsupported && !file.caps().mapped_indexes
}

fn a_region_is_coherent_with_file_io(fixture: &Fixture) {
    let file = fixture.file("0.index", &pattern(0, 70_001));
    let region = file.map(70_001, MapAccess::Write).unwrap();
    let second = fixture.open("0.index", OpenHow::Read).map(69_000, MapAccess::Read).unwrap();
    assert_eq!((region.len(), second.len()), (70_001, 69_000));
    for at in (0..70_000 - 12).step_by(404) {
        assert_eq!(region.load::<12>(at), *pattern(at as u64, 12));
    }
    region.store(4096 - 4, *b"abcdefgh");
    assert_eq!(read(&file, 4096 - 6, 12), [&pattern(4090, 2)[..], b"abcdefgh", &pattern(4100, 2)].concat());
    assert_eq!(second.load::<8>(4096 - 4), *b"abcdefgh");
    // An unaligned write that crosses a block boundary.
    write(&file, 65_533, b"xyzuvw");
    assert_eq!(
        region.load::<12>(65_528),
        *[&pattern(65_528, 5)[..], b"xyzuvw", &pattern(65_539, 1)].concat()
    );
    write(&file, 70_000, b"last");
    assert_eq!(file.len().unwrap(), 70_004);
    assert_eq!(read(&file, 69_998, 100), [&pattern(69_998, 2)[..], b"last"].concat());
    region.flush().unwrap();
    second.flush().unwrap();
    assert_eq!(fixture.contents(&fixture.path("0.index")).unwrap()[4092..4100], *b"abcdefgh");
}

fn a_region_is_no_longer_than_the_file(fixture: &Fixture) {
    let file = fixture.file("0.index", &pattern(0, 100));
    for access in [MapAccess::Read, MapAccess::Write] {
        assert_eq!(file.map(101, access).unwrap_err().verdict(), Verdict::Misuse);
        assert_eq!(file.map(usize::MAX, access).unwrap_err().verdict(), Verdict::Misuse);
        assert!(file.map(0, access).unwrap().is_empty());
        assert_eq!(file.map(100, access).unwrap().load::<8>(92), *pattern(92, 8));
    }
    let reader = fixture.open("0.index", OpenHow::Read);
    assert_eq!(reader.map(100, MapAccess::Write).unwrap_err().verdict(), Verdict::Denied);
}

fn a_region_outlives_its_handle_and_file(fixture: &Fixture) {
    let file = fixture.file("0.index", &pattern(0, 100));
    let reader = fixture.open("0.index", OpenHow::Read);
    let region = file.map(100, MapAccess::Write).unwrap();
    drop(file);
    region.store(0, *b"abcd");
    assert_eq!(read(&reader, 0, 6), [b"abcd", &pattern(4, 2)[..]].concat());
    drop(reader);
    assert!(fixture.backend.names().remove(&fixture.path("0.index")).unwrap());
    region.store(4, *b"efgh");
    assert_eq!(region.load::<8>(0), *b"abcdefgh");
    region.flush().unwrap();
}

fn a_region_survives_truncation(fixture: &Fixture) {
    for len in [0_u64, 8, 4096, 4100, 65_536, 90_000] {
        let file = fixture.file(&format!("{len}.index"), &pattern(0, 200_000));
        let region = file.map(200_000, MapAccess::Write).unwrap();
        submit(&file, Op::SetLen { len }).unwrap();
        if len >= 8 {
            assert_eq!(region.load::<8>(len as usize - 8), *pattern(len - 8, 8));
            region.store(len as usize - 8, *b"abcdefgh");
            assert_eq!(read(&file, len - 8, 100), b"abcdefgh");
        }
        // The truncated part has unspecified contents, but accessing it must not crash.
        for at in (len as usize..200_000 - 4).step_by(4096) {
            region.load::<4>(at);
            region.store(at, *b"lost");
        }
        region.flush().unwrap();
        submit(&file, Op::SetLen { len: 200_000 }).unwrap();
        let again = file.map(200_000, MapAccess::Write).unwrap();
        again.store(199_996, *b"last");
        assert_eq!(read(&file, 199_996, 100), b"last");
        assert_eq!(region.len(), 200_000);
        fixture.backend.names().remove(&fixture.path(&format!("{len}.index"))).unwrap();
    }
}

fn concurrent_readers_see_no_torn_stores(fixture: &Fixture) {
    // The writer stores increasing values. Readers must never see a torn word or a decreasing value.
    let file = fixture.file("0.index", &[0; 8192]);
    let region = file.map(8192, MapAccess::Write).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for from_map in [false, true] {
            let (file, region, done) = (&file, &region, &done);
            scope.spawn(move || {
                let mut last = 0;
                while !done.load(Ordering::Relaxed) {
                    let bytes = if from_map {
                        region.load::<4>(4096)
                    } else {
                        read(file, 4096, 4).try_into().unwrap()
                    };
                    let value = u32::from_be_bytes(bytes);
                    assert!(value >= last, "{value} was read after {last}");
                    last = value;
                }
            });
        }
        for value in 1..3000_u32 {
            for at in (4096..4160).step_by(4) {
                region.store(at, value.to_be_bytes());
            }
        }
        done.store(true, Ordering::Relaxed);
    });
}

fn a_view_is_immutable(fixture: &Fixture) {
    let file = fixture.file("0.log", &pattern(0, 100_000));
    for (from, to) in
        [(0, 0), (0, 100_000), (1, 2), (4095, 4097), (4096, 8192), (65_000, 100_000), (100_000, 100_000)]
    {
        assert_eq!(view(&file, from..to).unwrap(), pattern(from, (to - from) as usize));
    }
    let whole = view(&file, 10..90_000).unwrap();
    let part = whole.slice(100..);
    drop(whole);
    // Appends still succeed, and no change to the file affects the view.
    write(&file, 100_000, b"more");
    let overwritten = one_write(&file, 500, b"overwritten", Through::No);
    let truncated = submit(&file, Op::SetLen { len: 1000 });
    for refused in [overwritten.err(), truncated.err()].into_iter().flatten() {
        assert_eq!(refused.verdict(), Verdict::Misuse, "{refused}");
    }
    let _ = fixture.backend.names().write(&fixture.path("0.log"), b"short", false);
    drop(file);
    fixture.backend.names().remove(&fixture.path("0.log")).unwrap();
    assert_eq!(part, pattern(110, 89_890));
    // Dropping a view allows writes and truncation again.
    let file = fixture.file("1.log", &pattern(0, 100));
    drop(view(&file, 0..100).unwrap());
    write(&file, 0, b"overwritten");
    submit(&file, Op::SetLen { len: 5 }).unwrap();
    assert_eq!(read(&file, 0, 100), b"overw");
    if !is_unused(fixture) {
        assert_eq!(file.map(5, MapAccess::Write).unwrap().load::<4>(0), *b"over");
    }
}

#[expect(clippy::reversed_empty_ranges, reason = "tests that a reversed range is rejected")]
fn an_out_of_range_view_is_refused(fixture: &Fixture) {
    let file = fixture.file("0.log", &pattern(0, 100));
    for range in [0..101, 50..u64::MAX, 101..101, 60..50] {
        assert_eq!(view(&file, range.clone()).unwrap_err().verdict(), Verdict::Misuse, "{range:?}");
    }
}
