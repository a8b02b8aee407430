//! Index files that are written late, are not in memory, or change under an open segment.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{LeaderEpoch, Offset};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_segment::{Error, FileKind, Segment, SegmentConfig};

use crate::own_process::passed_in_own_process;
use crate::support::*;

/// Enough for several blocks of each index.
const BATCHES: i64 = 1200;
const KINDS: [FileKind; 2] = [FileKind::OffsetIndex, FileKind::TimeIndex];
const ROLES: [&str; 2] = ["index", "timeindex"];

fn disk(spec: &str) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::imitating(spec.parse().expect(spec), 0));
    disk.names().create_dir_all(Path::new(DIR)).expect("a folder");
    disk
}

/// Appends batches of 100 bytes whose timestamps equal their offsets.
fn fill(segment: &Segment, offsets: std::ops::Range<i64>) {
    offsets.for_each(|offset| append(segment, offset, &sized(offset, 1, offset, 100)));
}

/// Returns a lean segment with an entry for each batch but the first.
fn filled(backend: Arc<dyn Backend>) -> Segment {
    let created = Segment::create(
        backend,
        Path::new(DIR),
        Offset::ZERO,
        SegmentConfig { is_lean: true, ..config(0, 1 << 20) },
        0,
    );
    let segment = created.expect("a new segment");
    fill(&segment, 0..BATCHES);
    segment
}

fn files(backend: &dyn Backend) -> [Vec<u8>; 2] {
    KINDS.map(|kind| contents(backend, 0, kind))
}

fn expected_files(batches: i64) -> [Vec<u8>; 2] {
    let backend = memory();
    write_offset_index(&*backend, &Vec::from_iter((1..batches).map(|n| (n, 100 * n as u32))));
    write_time_index(&*backend, &Vec::from_iter((1..batches).map(|n| (n, n))));
    files(&*backend)
}

#[test]
fn every_way_to_write_an_index_gives_the_same_files() {
    for spec in ["std", "mmap", "std,index=mmap", "mmap,index=cache", "uring+direct", "std+direct,zeroed=4k"]
    {
        let metered = Arc::new(Metered::new(disk(spec)));
        let segment = filled(metered.clone());
        // The first two leave an index that ends with a whole block.
        for offset in [769, 385, 100, 0] {
            segment.suspend();
            segment.truncate_to(Offset::new(offset), 0).expect(spec);
            fill(&segment, offset..offset + 1);
            segment.rebuild_indexes().expect(spec);
        }
        segment.truncate_to(Offset::ZERO, 0).expect(spec);
        fill(&segment, 0..BATCHES);
        segment.close().expect(spec);

        assert!(files(&*metered) == expected_files(BATCHES), "{spec}");
        for call in [Call::Map, Call::Reserve] {
            assert_eq!(metered.calls(call, "index").calls > 0, spec.ends_with("mmap"), "{spec}: {call:?}");
        }
    }
}

#[test]
fn entries_are_written_in_blocks() {
    let metered = Arc::new(Metered::new(memory()));
    let segment = filled(metered.clone());
    assert_eq!(ROLES.map(|role| metered.calls(Call::Write, role).calls), [6, 6]);
    assert!(files(&*metered) == expected_files(3 * 384 + 2));

    segment.write_indexes().expect("written");
    assert!(files(&*metered) == expected_files(BATCHES));
}

/// Appends one batch at a time, and writes its entries.
fn fill_and_write(segment: &Segment, offsets: std::ops::Range<i64>) {
    for offset in offsets {
        fill(segment, offset..offset + 1);
        segment.write_indexes().expect("written");
    }
}

#[test]
fn index_that_is_written_often_stays_open_and_is_still_repaired() {
    if passed_in_own_process() {
        return;
    }

    let damages: [fn(&Path); 3] = [
        |_| {},
        |file| std::fs::remove_file(file).expect("removed"),
        |file| std::fs::write(file, []).expect("emptied"),
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let dir = tempfile::tempdir().expect("a folder");
        let metered = Arc::new(Metered::new(kseg_io_backends::open("default").expect("a backend")));
        let created = Segment::create(
            metered.clone(),
            dir.path(),
            Offset::ZERO,
            SegmentConfig { is_lean: true, ..config(0, 1 << 20) },
            0,
        );
        let segment = created.expect("a new segment");
        let paths = ROLES.map(|role| segment.path().with_extension(role));
        let contents = || paths.each_ref().map(|file| std::fs::read(file).expect("an index"));

        fill_and_write(&segment, 0..100);
        assert!(contents() == expected_files(100));
        assert!(metered.calls(Call::Open, "index").calls < 30);

        damage(&paths[0]);
        fill_and_write(&segment, 100..110);
        segment.close().expect("closed");
        assert!(contents() == expected_files(110), "damage {number}");
    }
}

#[test]
fn started_read_never_reads_an_index() {
    let metered = Arc::new(Metered::new(memory()));
    let segment = filled(metered.clone());
    segment.suspend();
    segment.region_from(None).expect("the open file");

    assert!(segment.start_read(Offset::new(500), 100).is_none());
    assert_eq!(metered.calls(Call::Read, "index").calls, 0);

    segment.translate(Offset::new(500)).expect("a lookup");
    let read = segment.start_read(Offset::new(500), 100).expect("the blocks are cached");
    assert_eq!(read.wait().expect("the batch").0, 50_000);
}

#[test]
fn unreadable_block_fails_a_lookup_and_no_append() {
    let faulty = Arc::new(Faulty::new(memory()));
    let segment = filled(faulty.clone());
    segment.suspend();
    ROLES.into_iter().for_each(|role| faulty.inject(Fault::on(Call::Read).role(role).always()));

    assert!(matches!(segment.translate(Offset::new(500)), Err(Error::Io(_))));
    fill(&segment, BATCHES..2 * BATCHES);

    faulty.clear();
    assert_eq!(at_time(&segment, 500, 0), Some((500, 500)));
}

#[test]
fn index_that_another_program_shortens_is_rebuilt() {
    let next_steps: [fn(&Segment); 4] = [
        |_| {},
        |segment| assert_eq!(at_time(segment, 500, 0), Some((500, 500))),
        |segment| fill(segment, BATCHES..BATCHES + 400),
        |segment| _ = segment.truncate_to(Offset::new(700), 0).expect("truncated"),
    ];
    for (number, next_step) in next_steps.into_iter().enumerate() {
        for (kind, kept) in
            KINDS.into_iter().flat_map(|kind| [(kind, None), (kind, Some(0)), (kind, Some(3100))])
        {
            let backend = memory();
            let segment = filled(backend.clone());
            segment.suspend();
            match kept {
                Some(kept) => overwrite(&*backend, 0, kind, &contents(&*backend, 0, kind)[..kept]),
                None => assert!(backend.names().remove(&path(0, kind)).expect("removed")),
            }

            next_step(&segment);
            segment.close().expect("closed");
            let expected = expected_files(segment.size() as i64 / 100);
            assert!(files(&*backend) == expected, "step {number}, {kind:?}, {kept:?}");
        }
    }
}

#[test]
fn entries_that_could_not_be_written_are_written_later() {
    for spec in ["std", "std,index=mmap"] {
        let faulty = Arc::new(Faulty::new(disk(spec)));
        for call in [Call::Write, Call::Reserve] {
            faulty.inject(Fault::on(call).role("timeindex").always());
        }
        let segment = filled(faulty.clone());
        segment.suspend();
        assert_eq!(at_time(&segment, 500, 0), Some((500, 500)));
        assert!(matches!(segment.seal(), Err(Error::Io(_))));

        faulty.clear();
        segment.seal().expect(spec);
        assert!(files(&*faulty) == expected_files(BATCHES), "{spec}");
    }
}

#[test]
fn segment_that_is_sealed_on_a_full_disk_keeps_its_largest_timestamp() {
    let disk = disk("std");
    let segment = filled(disk.clone());
    disk.fill_at(0);
    segment.seal().expect("sealed");
    segment.close().expect("closed");
    let sealed = files(&*disk);

    let segment = reopen(disk.clone(), 0, config(0, 1 << 20));
    let expected = (1..=3 * 384).chain([BATCHES - 1]).map(|n| (n, n));
    assert_eq!(time_entries(&segment), Vec::from_iter(expected));
    assert_eq!(at_time(&segment, 1190, 0), Some((1190, 1190)));
    assert!(files(&*disk) == sealed, "the files are valid, so they are not rebuilt");
}

#[test]
fn offset_index_that_lacks_most_entries_is_rebuilt() {
    let backend = memory();
    write_offset_index(&*backend, &[]);
    let segment = with_log(backend, &log_of(0..19, 1_000_000), config(4096, 1024));
    assert_eq!(offset_entries(&segment).len(), 18);
}

#[test]
fn lost_index_is_rebuilt_in_memory_on_a_full_disk() {
    let disk = disk("std");
    filled(disk.clone()).close().expect("closed");
    overwrite(&*disk, 0, FileKind::TimeIndex, &[]);
    disk.fill_at(0);

    let segment = reopen(disk, 0, config(0, 1 << 20));
    assert_eq!(at_time(&segment, 500, 0), Some((500, 500)));
}

#[test]
fn index_that_was_rebuilt_on_a_full_disk_is_written_before_a_rest() {
    let faulty = Arc::new(Faulty::new(disk("std")));
    filled(faulty.clone()).close().expect("closed");
    overwrite(&*faulty, 0, FileKind::TimeIndex, &[]);
    for call in [Call::Write, Call::WriteFile] {
        faulty.inject(Fault::on(call).role("timeindex").always().error(Fault::ENOSPC));
    }

    let segment =
        reopen(faulty.clone(), 0, SegmentConfig { requires_index_files: true, ..config(0, 1 << 20) });
    assert_eq!(at_time(&segment, 500, 0), Some((500, 500)));
    let becomes_idle = || (0..2).any(|_| segment.is_idle().expect("no error"));
    assert!(!becomes_idle());

    faulty.clear();
    assert!(becomes_idle() && segment.rest());
    assert!(files(&*faulty) == expected_files(BATCHES));
}

#[test]
fn resume_point_is_refused_after_a_hole_in_the_last_block() {
    let backend = memory();
    let segment = filled(backend.clone());
    let point = segment.resume_point().expect("readable").expect("a point");
    segment.close().expect("closed");
    let epoch = Some(LeaderEpoch::new(i32::MAX));
    let can_resume =
        || reopen(backend.clone(), 0, config(0, 1 << 20)).can_resume(&point, epoch).expect("readable");
    assert!(can_resume());

    for ((kind, intact), entry_len) in KINDS.into_iter().zip(files(&*backend)).zip([8, 12]) {
        overwrite(&*backend, 0, kind, &patched(&intact, intact.len() - 5 * entry_len, &vec![0; entry_len]));
        assert!(!can_resume(), "{kind:?}");
        overwrite(&*backend, 0, kind, &intact);
    }
}

#[test]
fn largest_timestamp_is_found_after_the_time_index_lost_it() {
    let backend = memory();
    let segment = filled(backend.clone());
    for offset in BATCHES..BATCHES + 5 {
        append(&segment, offset, &sized(offset, 1, 0, 100));
    }
    segment.close().expect("closed");
    write_time_index(&*backend, &[(1, 1), (2, 2)]);

    let segment = reopen(backend, 0, config(0, 1 << 20));
    assert_eq!(segment.verified_largest().expect("checked").offset, Offset::new(BATCHES - 1));
}

/// Returns a closed segment whose largest timestamp, 2, is in the third of many batches.
fn closed_with_early_largest() -> Arc<Metered> {
    let disk = Arc::new(Metered::new(memory()));
    let segment = with_log(disk.clone(), &[], config(0, 1 << 20));
    segment.activate().expect("activated");
    for offset in 0..BATCHES {
        append(&segment, offset, &sized(offset, 1, if offset < 3 { offset } else { 0 }, 100));
    }
    segment.close().expect("closed");
    disk
}

/// Reopens that segment, and returns whether the check of its largest timestamp scans it.
fn is_scanned(disk: &Arc<Metered>) -> bool {
    disk.reset();
    let segment = reopen(disk.clone(), 0, config(0, 1 << 20));
    assert_eq!(segment.verified_largest().expect("checked").offset, Offset::new(2));
    disk.calls(Call::Read, "log").bytes > segment.size() / 2
}

#[test]
fn a_time_index_is_verified_once_after_each_change() {
    let disk = closed_with_early_largest();
    assert!(!is_scanned(&disk));

    write_time_index(&*disk, &[(1, 1), (2, 2)]);
    assert_eq!([is_scanned(&disk), is_scanned(&disk)], [true, false]);
}

#[test]
fn a_stamp_does_not_cover_a_shortened_time_index() {
    let disk = closed_with_early_largest();
    let path = reopen(disk.clone(), 0, config(0, 1 << 20)).path().with_extension("timeindex");
    let stamped = disk.names().stat(&path).expect("a stat").expect("a file").modified;

    write_time_index(&*disk, &[(1, 1)]);
    disk.names().set_modified(&path, stamped).expect("restored");
    assert!(is_scanned(&disk));
}

#[test]
fn appends_do_not_vouch_for_a_shortened_time_index() {
    let disk = closed_with_early_largest();
    write_time_index(&*disk, &[(0, 0)]);

    let segment = reopen(disk.clone(), 0, config(0, 1 << 20));
    segment.activate().expect("activated");
    append(&segment, BATCHES, &sized(BATCHES, 1, 1, 100));
    segment.close().expect("closed");
    assert!(!is_scanned(&disk));
}

#[test]
fn a_wrong_entry_in_an_early_block_gives_no_wrong_result() {
    const ENTRY: usize = 99;
    let backend = memory();
    let segment = filled(backend.clone());
    segment.close().expect("closed");

    for (extension, entry_len) in [("index", 8), ("timeindex", 12)] {
        let path = segment.path().with_extension(extension);
        let intact = backend.names().read(&path, 1 << 20).expect("read").expect("a file");
        for bit in (0..8 * entry_len).step_by(5) {
            let damaged = || {
                let mut bytes = intact.clone();
                bytes[ENTRY * entry_len + bit / 8] ^= 1 << (bit % 8);
                backend.names().write(&path, &bytes, false).expect("written");
                reopen(backend.clone(), 0, config(0, 1 << 20))
            };

            assert_eq!(at_time(&damaged(), 100, 0), Some((100, 100)), "{extension} {bit}");
            let bound = damaged().upper_bound_offset(0, 100 * 100).expect("a bound");
            assert!(bound.is_none_or(|bound| bound.get() >= 100), "{extension} {bit}");
        }
        backend.names().write(&path, &intact, false).expect("written");
    }
}

#[test]
fn a_seal_syncs_the_indexes_of_durable_batches_despite_an_eviction() {
    use kseg_io_backends::internal::env::simulation;

    // This limit keeps two sealed segments open.
    let test = || {
        let disk = Arc::new(PowerLoss::new());
        let mut sealed = Vec::new();
        for base in 0..8 {
            let segment =
                Segment::create(disk.clone(), "/".as_ref(), Offset::new(base), config(4096, 120), 0).unwrap();
            append(&segment, base, &sized(base, 1, 500, 100));
            segment.flush(false).unwrap();
            disk.names().sync_dir("/".as_ref()).unwrap();

            // The files that readers use cannot be closed instead.
            let _regions = Vec::from_iter(sealed.iter().map(|one: &Segment| one.region_from(None).unwrap()));
            segment.seal().unwrap();

            let left = disk.after(Loss::Everything);
            let time_index =
                left.names().read(&Path::new("/").join(format!("{base:020}.timeindex")), 120).unwrap();
            assert_eq!(time_index.unwrap()[..8], 500_i64.to_be_bytes(), "segment {base}");
            sealed.push(segment);
        }
    };
    simulation::run(0, move || simulation::process(64, test));
}

#[test]
fn a_rebuild_reports_the_newest_batch_if_its_offset_is_damaged() {
    let log = [sized(0, 1, 100, 100), sized(1, 1, 900, 100)].concat();
    let segment = with_log(memory(), &patched(&log, 102, &[0x40]), config(4096, 120));

    segment.rebuild_indexes().unwrap();

    let error = segment.check_largest().unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
}
