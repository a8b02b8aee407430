//! Conformance cases for operations that are started together.

use std::sync::Arc;

use bytes::Bytes;

use super::{Case, EDGES, Fixture, pattern, read};
use crate::backend::{Kind, OpenHow, RawFile};
use crate::error::Verdict;
use crate::group::{flush_all, wait_all};
use crate::op::{Op, Through};
use crate::os::aligned_buf::aligned_bytes;

pub(super) const CASES: &[Case] = &[
    ("started operations have their own results", started_operations_have_their_own_results),
    ("started syncs of paths have their own results", started_syncs_of_paths_have_their_own_results),
    ("started reads equal blocking reads", started_reads_equal_blocking_reads),
    ("dropped reads do not affect later ones", dropped_reads_do_not_affect_later_ones),
    ("many appenders are flushed together", many_appenders_are_flushed_together),
];

/// More than one group.
const FILES: usize = 70;

fn started_read(file: &Arc<dyn RawFile>, at: usize, len: usize) -> Bytes {
    Arc::clone(file).start_read(at as u64, len).wait().into_bytes().unwrap()
}

fn started_operations_have_their_own_results(fixture: &Fixture) {
    let mut files: Vec<_> =
        (0..FILES).map(|index| fixture.open(&index.to_string(), OpenHow::CreateNew)).collect();
    files[5] = fixture.open("5", OpenHow::Read);

    let write = |(index, file): (usize, &Arc<dyn RawFile>)| {
        let data = aligned_bytes(65_536, |buffer| buffer.copy_from_slice(&pattern(index as u64, 65_536)));
        Arc::clone(file).start(Op::Write { at: 0, data: data.into(), through: Through::No })
    };
    let written = wait_all(files.iter().enumerate().map(write));

    for (index, (file, done)) in files.iter().zip(written).enumerate() {
        match done.result {
            Ok(count) => assert!(count > 0 && read(file, 0, 65_536) == pattern(index as u64, count as usize)),
            Err(error) => assert_eq!((index, error.path()), (5, &*fixture.path("5"))),
        }
    }
    assert_eq!(files[5].len().unwrap(), 0, "a read-only file was written");

    files.remove(5);
    let synced = wait_all(files.iter().map(|file| Arc::clone(file).start(Op::Flush { metadata: false })));
    assert_eq!(Vec::from_iter(synced.into_iter().map(|done| done.result.unwrap())), [0; FILES - 1]);
}

fn started_syncs_of_paths_have_their_own_results(fixture: &Fixture) {
    fixture.file("file", b"contents");
    let paths = [
        (fixture.path("file"), Kind::File),
        (fixture.path("missing"), Kind::File),
        (fixture.dir.clone(), Kind::Dir),
        (fixture.path("missing"), Kind::Dir),
    ];

    let synced = wait_all(paths.iter().map(|(path, kind)| fixture.backend.names().start_sync(path, *kind)));

    let verdicts =
        Vec::from_iter(synced.into_iter().map(|done| done.result.err().map(|error| error.verdict())));
    assert_eq!(verdicts, [None, Some(Verdict::Absent), None, Some(Verdict::Absent)]);
}

fn started_reads_equal_blocking_reads(fixture: &Fixture) {
    let contents = pattern(0, 140_000);
    let file = fixture.file("file", &contents);

    for at in [0, 1, 4096, 65_536, 139_264, 140_000, 262_144] {
        for len in EDGES {
            let expected = &contents[at.min(contents.len())..(at + len).min(contents.len())];
            assert!(started_read(&file, at, len) == expected, "{len} bytes at {at}");
        }
    }
    for (at, len) in [(u64::MAX, 1), (0, usize::MAX)] {
        assert!(Arc::clone(&file).start_read(at, len).wait().result.is_err(), "{len} bytes at {at}");
    }
}

fn dropped_reads_do_not_affect_later_ones(fixture: &Fixture) {
    let contents = pattern(0, 100 * 4096);
    let file = fixture.file("file", &contents);

    for block in 0..99 {
        drop(Arc::clone(&file).start_read(99 * 4096, 4096));
        let bytes = started_read(&file, block * 4096, 4096);
        assert!(bytes == contents[block * 4096..][..4096], "block {block}");
    }
}

fn many_appenders_are_flushed_together(fixture: &Fixture) {
    // Each may preallocate 16 MiB, and the suite must fit on a small disk.
    let distinct: Vec<_> = (0..6).map(|index| fixture.appender(&index.to_string())).collect();
    let logs: Vec<_> = distinct.iter().cycle().take(FILES).cloned().collect();

    for round in 0..2 {
        for (index, log) in logs.iter().enumerate().skip(1 + round) {
            log.append(Bytes::from(pattern(log.marks().accepted(), 300 * index)).into()).unwrap();
        }

        for (log, durable) in logs.iter().zip(flush_all(&logs)) {
            let accepted = log.marks().accepted();
            assert_eq!((durable.unwrap(), log.marks().durable()), (accepted, accepted));
            assert!(read(log.file(), 0, accepted as usize) == pattern(0, accepted as usize));
        }
    }
}
