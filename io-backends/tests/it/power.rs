//! The data that survives a simulated power loss.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kseg_io_backends::custom::{AppendPlan, Space, Wrapper};
use kseg_io_backends::internal::WrappedFile;
use kseg_io_backends::{
    Align, Appender, Backend, Call, FileCaps, IoError, Loss, MapAccess, Op, OpenHow, PowerLoss, RawFile,
    Reserve, Through, Ticket, Verdict, appender, conformance,
};

use crate::sample::{points, some};
use crate::sweep::{QUEUED, imitation, sweep};

const FILE: &str = "/d/00000000000000000000.log";

fn disk() -> PowerLoss {
    with_dir(PowerLoss::new())
}

fn with_dir(disk: PowerLoss) -> PowerLoss {
    disk.names().create_dir_all(Path::new("/d")).unwrap();
    disk.names().sync_dir(Path::new("/")).unwrap();
    disk
}

fn contents(disk: &PowerLoss, path: &str) -> Option<Vec<u8>> {
    disk.names().read(Path::new(path), 1 << 20).unwrap()
}

fn losses() -> impl Iterator<Item = Loss> {
    [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes].into_iter().chain((0..200).map(Loss::Random))
}

#[test]
fn the_simulated_disk_passes_the_suite() {
    conformance::run_suite(&|| (Arc::new(disk()), "/d".into()));
    conformance::run_suite(&|| (Arc::new(with_dir(imitation("uring+direct,chunk=16k", 0))), "/d".into()));
}

#[test]
fn a_synced_file_is_lost_without_a_directory_sync() {
    let disk = disk();
    let log = appender(disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap(), 0).unwrap();
    log.append(Bytes::from_static(b"batch").into()).unwrap();
    log.flush().unwrap();
    assert_eq!(contents(&disk.after(Loss::Everything), FILE), None);
    disk.names().sync_dir(Path::new("/d")).unwrap();
    for loss in losses() {
        assert_eq!(contents(&disk.after(loss), FILE).as_deref(), Some(&b"batch"[..]), "{loss:?}");
    }
}

#[test]
fn a_durably_created_directory_keeps_its_synced_files() {
    for dir in ["/d/e/f", "/g", "h", "i/j"].map(Path::new) {
        let disk = disk();
        disk.names().create_dir_durably(dir).unwrap();
        let made = disk.calls();
        disk.names().create_dir_durably(dir).unwrap();
        assert_eq!(disk.calls(), made + 1, "an existing directory is not synced");
        disk.names().replace(&dir.join("file"), b"synced").unwrap();
        for loss in losses() {
            let found = contents(&disk.after(loss), dir.join("file").to_str().unwrap());
            assert_eq!(found.as_deref(), Some(&b"synced"[..]), "{dir:?} {loss:?}");
        }
    }
}

#[test]
fn only_unsynced_sectors_are_lost() {
    let disk = disk();
    let log = appender(disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap(), 0).unwrap();
    disk.names().sync_dir(Path::new("/d")).unwrap();
    log.append(Bytes::from(vec![1; 700]).into()).unwrap();
    log.flush().unwrap();
    log.append(Bytes::from(vec![2; 1000]).into()).unwrap();
    let mut seen = std::collections::BTreeSet::new();
    for loss in losses() {
        let found = contents(&disk.after(loss), FILE).unwrap();
        assert!(found.len() == 700 || found.len() == 1700, "{loss:?}: {}", found.len());
        assert!(found[..700].iter().all(|b| *b == 1), "{loss:?}");
        let sectors: Vec<&[u8]> =
            [700..1024, 1024..1536, 1536..1700].into_iter().filter_map(|range| found.get(range)).collect();
        for sector in &sectors {
            assert!(sector.iter().all(|b| *b == sector[0] && (*b == 0 || *b == 2)), "{loss:?}");
        }
        seen.insert(sectors.iter().map(|sector| sector[0]).collect::<Vec<_>>());
    }
    // The old length, plus the eight subsets of three sectors.
    assert_eq!(seen.len(), 9);
    assert_eq!(contents(&disk.after(Loss::Bytes), FILE).unwrap()[700..], [0; 1000]);
}

#[test]
fn a_truncation_is_durable_only_after_a_metadata_sync() {
    let disk = disk();
    let file = disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap();
    let write = Op::Write { at: 0, data: Bytes::from(vec![7; 600]).into(), through: Through::No };
    file.submit(write).wait().result.unwrap();
    file.submit(Op::Flush { metadata: false }).wait().result.unwrap();
    disk.names().sync_dir(Path::new("/d")).unwrap();
    file.submit(Op::SetLen { len: 100 }).wait().result.unwrap();
    file.submit(Op::Flush { metadata: false }).wait().result.unwrap();
    assert_eq!(contents(&disk.after(Loss::Everything), FILE).unwrap(), [7; 600]);
    assert_eq!(contents(&disk.after(Loss::Nothing), FILE).unwrap(), [7; 100]);
    file.submit(Op::Flush { metadata: true }).wait().result.unwrap();
    assert_eq!(contents(&disk.after(Loss::Everything), FILE).unwrap(), [7; 100]);
}

#[test]
fn a_write_through_does_not_make_earlier_writes_durable() {
    let disk = disk();
    let file = disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap();
    disk.names().sync_dir(Path::new("/d")).unwrap();
    for (at, byte, through) in [(0, 1, Through::No), (512, 2, Through::Data)] {
        let write = Op::Write { at, data: Bytes::from(vec![byte; 512]).into(), through };
        file.submit(write).wait().result.unwrap();
    }
    let found = contents(&disk.after(Loss::Everything), FILE).unwrap();
    assert_eq!((&found[..512], &found[512..]), (&[0; 512][..], &[2; 512][..]));
}

#[test]
fn reserving_blocks_does_not_change_the_length() {
    let disk = disk();
    let file = disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap();
    disk.names().sync_dir(Path::new("/d")).unwrap();
    file.submit(Op::Reserve { range: 0..4096, how: Reserve::Blocks }).wait().result.unwrap();
    assert_eq!(contents(&disk.after(Loss::Nothing), FILE).unwrap(), []);
    file.submit(Op::Reserve { range: 0..4096, how: Reserve::Zeroed }).wait().result.unwrap();
    assert_eq!(contents(&disk.after(Loss::Nothing), FILE).unwrap(), [0; 4096]);
    assert_eq!(contents(&disk.after(Loss::Everything), FILE).unwrap(), []);
}

#[test]
fn a_mapped_file_keeps_its_length_but_not_its_contents() {
    let disk = disk();
    let path = "/d/00000000000000000000.index";
    let file = disk.open(Path::new(path), OpenHow::CreateNew).unwrap();
    disk.names().sync_dir(Path::new("/d")).unwrap();
    file.submit(Op::SetLen { len: 1024 }).wait().result.unwrap();
    file.submit(Op::Flush { metadata: true }).wait().result.unwrap();
    let region = file.map(1024, MapAccess::Write).unwrap();
    region.flush().unwrap();
    let all: std::collections::BTreeSet<_> =
        losses().map(|loss| contents(&disk.after(loss), path).unwrap()).collect();
    assert!(all.iter().all(|found| found.len() == 1024));
    assert!(all.len() > 20, "{}", all.len());
}

#[test]
fn directory_changes_are_lost_newest_first() {
    let disk = disk();
    for n in 0..4 {
        disk.names().write(Path::new(&format!("/d/{n}")), b"x", true).unwrap();
    }
    disk.names().rename(Path::new("/d/0"), Path::new("/d/4")).unwrap();
    let mut seen = std::collections::BTreeSet::new();
    for loss in losses() {
        let names = disk.after(loss).names().list(Path::new("/d")).unwrap();
        let names: Vec<String> = names.iter().map(|e| e.name.to_string_lossy().into_owned()).collect();
        seen.insert(names.join(""));
    }
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["", "0", "01", "012", "0123", "1234"]);
}

#[test]
fn replace_is_atomic_under_power_loss() {
    let path = "/d/checkpoint";
    let calls = {
        let disk = disk();
        let before = disk.calls();
        disk.names().replace(Path::new(path), b"new").unwrap();
        disk.calls() - before
    };
    assert!(calls >= 5, "{calls}");
    for n in 0..=calls {
        let disk = disk();
        disk.names().replace(Path::new(path), b"old").unwrap();
        disk.cut_at(disk.calls() + n);
        let done = disk.names().replace(Path::new(path), b"new").is_ok();
        assert!(disk.is_off());
        assert_eq!(done, n == calls);
        for loss in losses() {
            let found = contents(&disk.after(loss), path).unwrap();
            assert!(found == b"new" || (found == b"old" && !done), "cut at {n}, {loss:?}: {found:?}");
        }
    }
}

#[test]
fn every_call_fails_after_power_loss() {
    let disk = disk();
    let file = disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap();
    disk.cut_at(disk.calls());
    assert!(disk.is_off());
    assert!(file.read_at(&mut [0; 4], 0).is_err());
    assert!(file.len().is_err());
    let error = file.submit(Op::Flush { metadata: false }).wait().result.unwrap_err();
    assert_eq!((error.op(), error.path()), ("sync", Path::new(FILE)));
    assert!(disk.names().stat(Path::new(FILE)).is_err());
    let error = disk.open(Path::new(FILE), OpenHow::Read).unwrap_err().to_string();
    assert!(error.contains("the power is off") && error.contains(FILE), "{error}");
}

/// A simulated file that mimics an engine with aligned or asynchronous writes.
#[derive(Debug)]
struct Shaped {
    block: u32,
    plan: AppendPlan,
    /// Whether there was a write of whole blocks, and one that was not.
    whole: AtomicBool,
    odd: AtomicBool,
}

impl Wrapper for Shaped {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn align(&self, _: &dyn RawFile) -> Align {
        let block = self.block.try_into().unwrap();
        Align::new(block, 1.try_into().unwrap(), block)
    }

    fn caps(&self, file: &dyn RawFile) -> FileCaps {
        let mut caps = file.caps();
        caps.parallel_append = true;
        caps.plan = self.plan;
        caps
    }

    fn submit(&self, file: &dyn RawFile, op: Op, _: impl Fn(Op) -> Ticket) -> Ticket {
        if let Op::Write { at, data, .. } = &op {
            let block = u64::from(self.block);
            let whole = at.is_multiple_of(block) && data.len().is_multiple_of(block);
            assert!(whole || data.len() < u64::from(self.plan.unaligned), "{} bytes at {at}", data.len());
            if whole { &self.whole } else { &self.odd }.store(true, Ordering::Relaxed);
        }
        file.submit(op)
    }
}

/// Returns the expected byte at a position, which is never zero.
fn byte(at: usize) -> u8 {
    (at * 31 % 251) as u8 + 1
}

/// Appends, flushes and truncates until power is lost. `durable` tracks the acknowledged length.
fn grow(log: &dyn Appender, durable: &mut u64) -> Result<(), IoError> {
    let sizes = [300, 90, 700, 1, 2048, 20, 30, 5000, 9000, 2, 3000, 12_288, 64, 65, 100, 7000, 3, 4, 5];
    for (index, size) in sizes.into_iter().enumerate() {
        let at = log.marks().accepted() as usize;
        log.append(Bytes::from((at..at + size).map(byte).collect::<Vec<_>>()).into())?;
        if index == 9 {
            let kept = log.marks().accepted() - 7000;
            *durable = kept.min(*durable);
            log.truncate(kept)?;
        }
        if [1, 3, 4, 7, 9, 11, 14, 17].contains(&index) {
            *durable = log.flush()?;
        }
    }
    log.seal()?;
    *durable = log.flush()?;
    Ok(())
}

#[test]
fn flushed_bytes_survive_power_loss_with_every_append_plan() {
    let plan = |change: fn(&mut AppendPlan)| {
        let mut plan = AppendPlan::PLAIN;
        (plan.chunk, plan.depth) = (4096, 4);
        change(&mut plan);
        plan
    };
    // Each row has a name, a block size, a plan, and whether aligned and unaligned writes must occur.
    let shapes = [
        ("through the cache", 1, plan(|_| ()), (true, false)),
        ("together", 1, plan(|plan| (plan.at_once, plan.space) = (2000, Space::Queued(8192))), (true, false)),
        ("grown", 1, plan(|plan| plan.space = Space::Grown(1024)), (true, false)),
        ("padded", 1024, plan(|plan| plan.space = Space::Ahead(8192)), (true, false)),
        ("zeroed", 1024, plan(|plan| plan.space = Space::Zeroed(8192)), (true, false)),
        ("unaligned", 1024, plan(|plan| (plan.unaligned, plan.tail) = (2048, 8192)), (true, true)),
        (
            "unaligned, ahead",
            1024,
            plan(|plan| (plan.unaligned, plan.space) = (2048, Space::Ahead(8192))),
            (true, true),
        ),
        (
            "write-through commits, zeroed",
            1024,
            plan(|plan| (plan.through_commits, plan.space) = (true, Space::Zeroed(8192))),
            (true, false),
        ),
        (
            "write-through commits, unaligned",
            1024,
            plan(|plan| {
                (plan.through_commits, plan.unaligned, plan.space) = (true, 2048, Space::Ahead(8192))
            }),
            (true, true),
        ),
        ("durable by itself", 1024, plan(|plan| (plan.unaligned, plan.through) = (2048, true)), (true, true)),
    ];
    for (what, block, plan, writes) in shapes {
        let run = |cut: Option<u64>| {
            let disk = disk();
            let file = disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap();
            disk.names().sync_dir(Path::new("/d")).unwrap();
            let begin = disk.calls();
            if let Some(cut) = cut {
                disk.cut_at(begin + cut);
            }
            let (whole, odd) = Default::default();
            let file = Arc::new(WrappedFile::new(file, Shaped { block, plan, whole, odd }));
            let mut durable = 0;
            let result =
                appender(Arc::clone(&file) as Arc<dyn RawFile>, 0).and_then(|log| grow(&*log, &mut durable));
            let writes =
                [&file.wrapper().whole, &file.wrapper().odd].map(|seen| seen.load(Ordering::Relaxed));
            (result, durable, disk.calls() - begin, (writes[0], writes[1]), disk)
        };
        let (result, _, calls, seen, _) = run(None);
        result.unwrap();
        assert_eq!(seen, writes, "{what}");
        for cut in points(0..=calls, 3) {
            let (result, durable, made, _, disk) = run(Some(cut));
            // Background zero-filling is nondeterministic, so the call count varies.
            assert!(result.is_err() || made <= cut, "{what}: cut at {cut} of {made}, but no call failed");
            assert_survives(&disk, durable, 28, &format!("{what}: cut at {cut}"));
        }
    }
}

#[test]
fn padded_flushes_take_one_write_and_survive_power_loss() {
    const SIZE: usize = 70_001;
    let commit = |log: &dyn Appender, size: usize| {
        let start = log.marks().accepted() as usize;
        log.append(Bytes::from_iter((start..start + size).map(byte)).into())?;
        log.flush()
    };

    for spec in ["std+direct", "uring+direct"] {
        let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 1));
        disk.names().create_dir_durably(Path::new("/d")).unwrap();
        let metered = kseg_io_backends::Metered::new(disk.clone());
        let file = metered.open(Path::new(FILE), OpenHow::Create).unwrap();
        disk.names().sync_dir(Path::new("/d")).unwrap();
        let log = kseg_io_backends::appender(file, 0).unwrap();
        log.allow_padding();
        for _ in 0..3 {
            assert_eq!(commit(&*log, SIZE).unwrap(), log.file().len().unwrap(), "{spec}");
        }

        // The first of these extends the file, which takes a sync.
        for (size, syncs) in [(SIZE, 1), (10, 0), (SIZE, 0)] {
            metered.reset();
            let durable = commit(&*log, size).unwrap();
            let calls = [Call::Write, Call::Flush, Call::SetLen].map(|call| metered.calls(call, "log").calls);
            assert_eq!(calls, [1, syncs, 0], "{spec}: {size} bytes");
            assert_survives(&disk, durable, 3, spec);
        }

        assert_eq!(log.seal().unwrap(), log.file().len().unwrap(), "{spec}");
    }
}

/// Checks that each of `count` losses keeps the `durable` bytes, and leaves only appended bytes or zeros after them.
fn assert_survives(disk: &PowerLoss, durable: u64, count: usize, what: &str) {
    for loss in losses().take(count) {
        let found = contents(&disk.after(loss), FILE).unwrap();
        let what = format!("{what}, {loss:?}");
        assert!(found.len() as u64 >= durable, "{what}: {} of {durable} bytes", found.len());
        let lost = |at: usize| found[at] == 0 && at as u64 >= durable;
        let wrong = (0..found.len()).find(|at| found[*at] != byte(*at) && !lost(*at));
        assert_eq!(wrong, None, "{what}: {durable} bytes are durable");
    }
}

/// Returns a disk that imitates `spec`, and its empty file.
fn imitated_file(spec: &str, seed: u64) -> (PowerLoss, Arc<dyn RawFile>) {
    let disk = with_dir(imitation(spec, seed));
    let file = disk.open(Path::new(FILE), OpenHow::CreateNew).unwrap();
    disk.names().sync_dir(Path::new("/d")).unwrap();
    (disk, file)
}

#[test]
fn queued_writes_complete_late_in_an_order_that_the_seed_determines() {
    for spec in ["uring,inline=0", "std+direct", "uring+direct"] {
        let image = |seed| {
            let (disk, file) = imitated_file(spec, seed);
            assert_eq!(file.align().is_none(), !spec.contains("direct"));
            let log = appender(file, 0).unwrap();
            log.append(Bytes::from(vec![1; 16 << 10]).into()).unwrap();
            contents(&disk.after(Loss::Nothing), FILE).unwrap()
        };

        let images = Vec::from_iter((0..20).map(image));
        assert!(images.iter().cloned().eq((0..20).map(image)), "{spec}");
        let has_hole = |bytes: &Vec<u8>| bytes.windows(2).any(|pair| pair == [0, 1]);
        assert!(images.iter().any(has_hole) && !images.iter().all(has_hole), "{spec}");
    }
}

#[test]
fn a_sync_does_not_cover_a_write_in_flight() {
    let (disk, file) = imitated_file("uring", 0);
    drop(file.submit(Op::Write { at: 0, data: Bytes::from_static(b"late").into(), through: Through::No }));
    file.submit(Op::Flush { metadata: true }).wait().result.unwrap();
    drop(file);

    assert_eq!(contents(&disk, FILE).unwrap(), b"late");
    assert_eq!(contents(&disk.after(Loss::Everything), FILE).unwrap(), b"");
}

#[test]
fn flushed_bytes_survive_power_loss_with_writes_in_flight() {
    for spec in QUEUED.into_iter().chain(["uring+direct,zeroed=64k", "uring+direct,dsync=on"]) {
        sweep(0.., 6, |cut| {
            let (disk, file) = imitated_file(spec, cut);
            disk.cut_at(disk.calls() + cut);
            let mut durable = 0;
            let result = appender(file, 0).and_then(|log| grow(&*log, &mut durable));

            assert!(result.is_ok() || disk.is_off(), "{spec}: {result:?}");
            assert_survives(&disk, durable, 8, &format!("{spec}: cut at {cut}"));
            disk.is_off()
        });
    }
}

#[test]
fn accepted_bytes_are_stored_whenever_the_disk_fills_up() {
    for spec in some(1, QUEUED.into_iter().chain(["std", "uring+direct,zeroed=64k"])) {
        let mut refusals = 0;
        for call in 0..100 {
            let what = format!("{spec}: full from call {call}");
            let (disk, file) = imitated_file(spec, call);
            disk.fill_at(disk.calls() + call);
            let log = appender(file, 0).unwrap();
            if let Err(error) = grow(&*log, &mut 0) {
                assert_eq!(error.verdict(), Verdict::NoSpace, "{what}: {error}");
                refusals += 1;
            }

            let accepted = log.marks().accepted() as usize;
            log.seal().expect(&what);
            log.flush().expect(&what);
            let found = contents(&disk.after(Loss::Everything), FILE).unwrap();
            assert!(found.into_iter().eq((0..accepted).map(byte)), "{what}");
        }
        assert!((1..100).contains(&refusals), "{spec}: {refusals}");
    }
}

#[test]
fn writes_covered_by_a_failed_sync_stay_readable_but_are_not_saved() {
    use kseg_io_backends::{Advice, Op, write_all};

    let (disk, path) = (PowerLoss::new(), Path::new("/file"));
    let file = disk.open(path, OpenHow::Create).unwrap();
    disk.names().sync_dir(Path::new("/")).unwrap();
    let sync = || file.submit(Op::Flush { metadata: false }).wait().result;
    let contents = |disk: &PowerLoss| disk.names().read(path, 2000).unwrap().unwrap();
    write_all(&*file, 0, Bytes::from(vec![1; 1000]).into()).unwrap();
    disk.fail_sync(1);
    sync().unwrap_err();
    // This write makes the second sector dirty again.
    write_all(&*file, 1000, Bytes::from(vec![1; 100]).into()).unwrap();
    sync().unwrap();
    let saved = [vec![0; 512], vec![1; 588]].concat();
    assert_eq!((contents(&disk), contents(&disk.after(Loss::Nothing))), (vec![1; 1100], saved.clone()));
    file.submit(Op::Advise { range: 0..4096, how: Advice::DontNeed }).wait().result.unwrap();
    assert_eq!(contents(&disk), saved);
    // The device never received the first sector, so reading it fails until it is written again.
    let mut sector = [0; 512];
    file.read_at(&mut sector, 0).unwrap_err();
    write_all(&*file, 0, Bytes::from(vec![2; 512]).into()).unwrap();
    assert_eq!((file.read_at(&mut sector, 0).unwrap(), sector), (512, [2; 512]));
}
