//! Offline repair and trimming.

mod boundary;
mod combined;
mod header_bits;
mod running_broker;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::{Backend, Call, Faulty, Loss, MemoryBackend, Moment, PowerLoss, Watched};
use kseg_log::record::BytesMut;
use kseg_log::{Isolation, Offset};
use kseg_repair::{Plan, Problem, Repair, Severity, StepKind, Trim, Verifier};

use crate::sample::some;
use crate::support::{Bench, Draft, contents, lead, marker_bytes, name, overwrite, remove};
use crate::sweep::{simulated_disk, sweep_copies};

/// A log with one batch per word of a script.
///
/// `x` is one plain record, and `x5` is five. `d1`, `c1` and `a1` are a record, a commit and an abort of producer 1.
/// `|` rolls.
struct Script {
    bench: Bench,
    /// The file and the bytes of each offset's batch.
    places: Vec<(String, Range<usize>)>,
}

fn bench(backend: Arc<dyn Backend>) -> Bench {
    Bench::on(backend, &[("index.interval.bytes", "100"), ("segment.index.bytes", "1024")])
}

impl Script {
    fn new(script: &str) -> Script {
        let bench = bench(Arc::new(MemoryBackend::new()));
        let (log, mut places, mut base, mut position) = (bench.open(), Vec::new(), 0, 0);
        for word in script.split(' ') {
            let (offset, id) = (places.len() as i64, word[1..].parse().unwrap_or(0));
            let records = if word.starts_with('x') { id.max(1) as usize } else { 1 };
            let data = Draft::new(records).base(offset).value(40);
            let mut bytes: BytesMut = match &word[..1] {
                "|" => {
                    log.roll(None).unwrap();
                    (base, position) = (offset, 0);
                    continue;
                }
                "x" => data.bytes(),
                "d" => data.of(id, 0, offset as i32).transactional().bytes(),
                kind => marker_bytes(offset, (id, 0), kind == "c", 0),
            };
            bytes[12..16].fill(0);
            places.resize(places.len() + records, (name(base, "log"), position..position + bytes.len()));
            position += bytes.len();
            log.append_as_follower(bytes.freeze(), kseg_log::record::LeaderEpoch::new(0)).unwrap();
        }
        log.close().unwrap();
        Script { bench, places }
    }

    fn damage(&self, offset: usize, change: impl FnOnce(&mut [u8])) {
        let (file, range) = &self.places[offset];
        let mut bytes = contents(&self.bench, file);
        change(&mut bytes[range.clone()]);
        overwrite(&self.bench, file, &bytes);
    }

    fn destroy(self, offsets: &[usize]) -> Script {
        offsets.iter().for_each(|&offset| self.damage(offset, |bytes| bytes.fill(0xee)));
        self
    }

    /// Returns a durable copy of the files in `dir`.
    fn copy_to(&self, dir: &Path) -> Arc<PowerLoss> {
        let disk = simulated_disk();
        disk.names().create_dir_durably(dir).unwrap();
        for entry in self.bench.backend.names().list(&self.bench.dir).unwrap() {
            disk.names()
                .write(&dir.join(&entry.name), &contents(&self.bench, entry.name.to_str().unwrap()), true)
                .unwrap();
        }
        Arc::new(disk.after(Loss::Nothing))
    }

    /// Cuts the power at every modifying call of `work`, and passes each possible result to `check`.
    fn crash_everywhere(
        &self,
        stride: u64,
        work: impl Fn(&Bench) -> kseg_log::Result<Plan>,
        check: impl Fn(&Bench),
    ) {
        sweep_copies(&self.copy_to(&self.bench.dir), stride, |disk, cut| {
            disk.cut_at(disk.calls() + cut);
            let done = work(&bench(disk.clone())).is_ok();
            assert!(done || disk.is_off());
            for loss in [Loss::Nothing, Loss::Everything, Loss::Random(cut)] {
                check(&bench(Arc::new(disk.after(loss))));
            }
            if done {
                assert!(cut > 8);
                return false;
            }
            true
        });
    }
}

fn repair(bench: &Bench, truncate: bool) -> kseg_log::Result<Plan> {
    let mut options = Repair::new(bench.backend.clone());
    options.truncate = truncate;
    apply(options.plan(&bench.dir)?)
}

fn trim(bench: &Bench, offset: i64, force: bool) -> kseg_log::Result<Plan> {
    let mut options = Trim::new(bench.backend.clone());
    (options.before_offset, options.force) = (Some(Offset::new(offset)), force);
    apply(options.plan(&bench.dir)?)
}

/// Applies `plan`, and returns it even if a step is refused. That must be an error.
fn apply(mut plan: Plan) -> kseg_log::Result<Plan> {
    let applied = plan.apply();
    let refused = plan.steps().iter().find(|step| step.kind == StepKind::Refused);

    match (applied, refused) {
        (Err(kseg_log::Error::Metadata { path, cause }), Some(step)) => {
            assert!(path == step.path && cause.ends_with(&step.message), "{cause}");
        }
        (Err(error), _) => return Err(error),
        (Ok(()), refused) => assert!(refused.is_none(), "{refused:?}"),
    }
    Ok(plan)
}

fn count(plan: kseg_log::Result<Plan>, kind: StepKind) -> usize {
    plan.unwrap().steps().iter().filter(|step| step.kind == kind).count()
}

/// Returns the committed offsets and the log end offset.
fn committed(bench: &Bench) -> (Vec<i64>, i64) {
    let log = bench.open();
    log.advance_high_watermark(log.log_end_offset());
    let (mut reader, mut offsets) =
        (log.records(log.log_start_offset(), Isolation::Committed).unwrap(), Vec::new());
    while let Some(record) = reader.next_ref().unwrap() {
        offsets.push(record.offset().get());
    }
    (offsets, log.log_end_offset().get())
}

#[track_caller]
fn verified(bench: &Bench) -> (Vec<i64>, i64) {
    let report = Verifier::new(&*bench.backend).threads(1).deep(true).partition(&bench.dir).unwrap();
    assert!(report.findings.is_empty(), "{:#?}", report.findings);
    assert!(Repair::new(bench.backend.clone()).plan(&bench.dir).unwrap().is_empty());
    committed(bench)
}

#[test]
fn a_lost_marker_never_commits_aborted_records() {
    for (script, destroyed, has_index, guesses, expected) in [
        ("d1 a1 d1 c1 x", &[1][..], true, 0, &[2, 4][..]),
        ("d1 a1 d1 c1 x", &[1], false, 1, &[2, 4]),
        ("d1 a1 d1 c1 x", &[1, 2], false, 1, &[4]),
        ("d1 a1 x d1 c1", &[1, 3], false, 1, &[2]),
        ("d1 c1 x", &[1], true, 1, &[2]),
        ("d1 x a1", &[2], false, 1, &[1]),
        ("d1 d1 a1 x", &[0], true, 0, &[3]),
        ("d1 x c1", &[1], true, 0, &[0]),
        ("d1 x x d1 | c1", &[1, 2], true, 0, &[0, 3]),
        ("d1 d2 a2 d1 d2 c1 c2 x", &[2], true, 0, &[0, 3, 4, 7]),
        ("d1 d2 a2 d1 d2 c1 c2 x", &[2], false, 2, &[3, 7]),
        ("d1 d2 a2 x", &[2], false, 2, &[3]),
    ] {
        let Script { bench, places } = Script::new(script).destroy(destroyed);
        if !has_index {
            remove(&bench, &name(0, "txnindex"));
            remove(&bench, &name(places.len() as i64, "snapshot"));
        }
        assert_eq!(count(repair(&bench, false), StepKind::Aborted), guesses, "{script}");
        assert_eq!(verified(&bench).0, expected, "{script}");
    }
}

#[test]
fn one_flipped_bit_changes_no_transaction_outcome() {
    // The last byte of each field of a marker batch.
    let fields = [7, 11, 15, 16, 20, 22, 26, 34, 42, 50, 52, 56, 60, 61, 69, 76];
    for (offset, byte) in some(6, (2..5).flat_map(|offset| fields.map(move |byte| (offset, byte)))) {
        let script = Script::new("d2 d3 x c2 a3 d2 d3 a2 c3");
        script.damage(offset, |bytes| bytes[byte] ^= 1);
        remove(&script.bench, &name(0, "txnindex"));
        let expected =
            if count(repair(&script.bench, false), StepKind::Lost) == 0 { vec![0, 2, 6] } else { vec![0, 6] };
        assert_eq!(verified(&script.bench), (expected, 9), "offset {offset}, byte {byte}");
    }
}

#[test]
fn a_second_repair_finishes_after_power_loss() {
    let script = Script::new("x d1 | x a1 x d1 | x x | c1 x x").destroy(&[3, 10]);
    remove(&script.bench, &name(6, "log"));
    let original = contents(&script.bench, &name(2, "log"));
    for (truncate, expected) in [(false, (vec![0, 2, 4, 5, 9], 11)), (true, (vec![0, 2], 4))] {
        script.crash_everywhere(
            16,
            |bench| repair(bench, truncate),
            |bench| {
                assert_eq!(count(repair(bench, truncate), StepKind::Refused), 0);
                assert_eq!(verified(bench), expected);
                assert_eq!(contents(bench, &name(2, "log.cut")), original);
            },
        );
    }
}

#[test]
fn the_batch_after_a_truncation_inside_a_batch_keeps_its_offsets() {
    for (records, is_closed) in [(1, false), (1, true), (2, false), (2, true)] {
        let bench = bench(Arc::new(MemoryBackend::new()));
        let log = bench.open();
        // The time index has an entry, and none for the last batch.
        lead(&log, 1, 1, 200);
        lead(&log, 1, 3, 200);
        lead(&log, 2, 1, 100);

        log.truncate_to(Offset::new(3)).unwrap();
        lead(&log, records, 2, 100);
        if is_closed {
            log.close().unwrap()
        } else {
            log.abandon()
        }
        drop(log);
        drop(repair(&bench, false).unwrap());

        let expected = Vec::from_iter((0..2).chain(3..3 + records as i64));
        assert_eq!(committed(&bench).0, expected, "{records} records, closed: {is_closed}");
    }
}

#[test]
fn the_batch_after_two_truncations_inside_batches_keeps_its_offset() {
    let bench = bench(Arc::new(MemoryBackend::new()));
    let log = bench.open();
    lead(&log, 2, 1, 100);
    for end in [3, 4] {
        lead(&log, 2, end, 100);
        log.truncate_to(Offset::new(end)).unwrap();
    }
    lead(&log, 1, 5, 100);
    log.abandon();
    drop(log);

    drop(repair(&bench, false).unwrap());

    assert_eq!(committed(&bench).0, [0, 1, 4]);
}

#[test]
fn the_snapshot_of_a_close_restores_the_last_offset_without_an_index() {
    let script = Script::new("x x x");
    script.damage(2, |bytes| bytes[7] ^= 1);
    overwrite(&script.bench, &name(0, "timeindex"), &[]);

    assert_eq!(count(repair(&script.bench, false), StepKind::Lost), 0);
    assert_eq!(verified(&script.bench), (vec![0, 1, 2], 3));
}

#[test]
fn a_log_does_not_open_during_an_unfinished_repair() {
    let Script { bench, .. } = Script::new("x x");
    bench.backend.names().replace(&bench.dir.join("kseg-repair-unfinished"), b"").unwrap();
    let error = kseg_log::Log::open_replica(&bench.dir, bench.options()).unwrap_err();
    assert!(error.to_string().contains("a repair was interrupted"), "{error}");
    assert_eq!(count(repair(&bench, false), StepKind::Lost), 0);
    assert_eq!(verified(&bench), (vec![0, 1], 2));
}

#[test]
fn an_interrupted_compaction_is_finished_first() {
    let Script { bench, .. } = Script::new("x x x | x").destroy(&[1]);
    bench
        .backend
        .names()
        .rename(&bench.dir.join(name(0, "log")), &bench.dir.join(name(0, "log.swap")))
        .unwrap();
    assert_eq!(count(repair(&bench, false), StepKind::Lost), 1);
    assert_eq!(verified(&bench), (vec![0, 2, 3], 4));
}

#[test]
fn the_metadata_log_gets_no_holes_and_is_never_trimmed() {
    let (script, dir) = (Script::new("x x x | x").destroy(&[1]), PathBuf::from("/d/__cluster_metadata-0"));
    let mut bench = bench(script.copy_to(&dir));
    bench.dir = dir;
    assert_eq!(count(repair(&bench, false), StepKind::Refused), 1);
    assert_eq!(count(trim(&bench, 3, true), StepKind::Refused), 1);
    let mut whole_directory = Repair::new(bench.backend.clone());
    whole_directory.truncate = true;
    assert!(whole_directory.plan("/d".as_ref()).unwrap().is_empty());
    assert_eq!(bench.files(), script.bench.files());
}

#[test]
fn a_full_disk_stops_repair_without_loss_but_not_trim() {
    let script = Script::new("x x x | x | x").destroy(&[1]);
    let disk = Arc::new(Faulty::new(script.bench.backend.clone()));
    disk.set_space(Some(0));
    let (full, original) = (bench(disk.clone()), contents(&script.bench, &name(0, "log")));
    assert_eq!(
        Repair::new(full.backend.clone()).plan(&full.dir).unwrap().required_bytes(),
        2 * original.len() as u64
    );
    assert!(repair(&full, false).is_err());
    assert_eq!(contents(&full, &name(0, "log")), original);
    assert!(trim(&full, 3, false).unwrap().freed_bytes() > original.len() as u64);
    assert!(full.files().iter().all(|(name, _)| !name.ends_with(".tmp")));
    disk.set_space(None);
    assert_eq!(count(repair(&full, false), StepKind::Lost), 0);
    assert_eq!(verified(&script.bench), (vec![3, 4], 5));
}

#[test]
fn trim_leaves_no_gap_after_power_loss() {
    let script = Script::new("x d1 a1 | x | x d1 | a1 x");
    script.crash_everywhere(
        1,
        |bench| trim(bench, 6, false),
        |bench| assert!([0, 3, 4, 7].ends_with(&committed(bench).0)),
    );
    script.crash_everywhere(
        1,
        |bench| trim(bench, 6, false),
        |bench| {
            assert_eq!(count(trim(bench, 6, false), StepKind::Refused), 0);
            assert_eq!(verified(bench), (vec![7], 8));
        },
    );
}

#[test]
fn trim_stops_before_an_open_transaction() {
    let Script { bench, .. } = Script::new("x | x d1 | x | x");
    assert_eq!(count(trim(&bench, 9, false), StepKind::Refused), 1);
    assert_eq!(bench.open().log_start_offset().get(), 1);
    assert_eq!(count(trim(&bench, 9, true), StepKind::Refused), 0);
    assert_eq!(bench.open().log_start_offset().get(), 4);
}

impl Script {
    /// Removes the files that record the log end, as after a crash.
    fn killed(self) -> Script {
        for (file, _) in self.bench.files() {
            if file == name(self.places.len() as i64, "snapshot") || file.contains("kseg") {
                remove(&self.bench, &file);
            }
        }
        self
    }

    /// Repairs the log and returns the first and last offset of each step of one kind.
    fn repair(&self, kind: StepKind) -> Vec<Option<(i64, i64)>> {
        let plan = repair(&self.bench, false).unwrap();
        let steps = plan.steps().iter().filter(|step| step.kind == kind);
        steps
            .map(|step| step.offsets.as_ref().map(|range| (range.start.get(), range.end.get() - 1)))
            .collect()
    }

    fn truncate(&self, offset: usize, kept_bytes: usize) {
        let (file, range) = &self.places[offset];
        overwrite(&self.bench, file, &contents(&self.bench, file)[..range.start + kept_bytes]);
    }
}

#[test]
fn damage_outside_the_checksum_loses_nothing() {
    for (offset, byte) in (0..4).flat_map(|offset| [6, 8, 9, 11, 16].map(|byte| (offset, byte))) {
        let script = Script::new("x x | x x").killed();
        script.damage(offset, |bytes| bytes[byte] ^= 2);
        overwrite(&script.bench, &name(2, "timeindex"), &[]);
        overwrite(
            &script.bench,
            &name(2, "log"),
            &[&contents(&script.bench, &name(2, "log"))[..], &[0; 500]].concat(),
        );
        assert_eq!(script.repair(StepKind::Lost), [], "offset {offset}, byte {byte}");
        assert_eq!(verified(&script.bench), (vec![0, 1, 2, 3], 4), "offset {offset}, byte {byte}");
    }
}

#[test]
fn a_snapshot_reveals_a_marker_lost_in_a_gap() {
    let script = Script::new("c2 d1 a1 x | d1 c1");
    script.truncate(2, 0);
    ["index", "timeindex", "txnindex"].iter().for_each(|kind| remove(&script.bench, &name(0, kind)));
    let report = Verifier::new(&*script.bench.backend).partition(&script.bench.dir).unwrap();
    assert!(
        report
            .findings
            .iter()
            .any(|found| (found.problem, found.severity) == (Problem::OffsetGap, Severity::Error))
    );
    assert_eq!(script.repair(StepKind::Lost), [Some((2, 3))]);
    assert_eq!(verified(&script.bench), (vec![4], 6));
}

#[test]
fn loss_at_the_end_is_reported() {
    let torn = Script::new("x x x").killed();
    torn.truncate(2, 70);
    assert_eq!(torn.repair(StepKind::Lost), [Some((2, 2))]);
    assert_eq!(verified(&torn.bench), (vec![0, 1], 2));
    for (kind, expected) in [(StepKind::Lost, &[Some((2, 2)), None][..]), (StepKind::Advice, &[None])] {
        let zeroed = Script::new("x d1 c1 x").killed();
        (2..4).for_each(|offset| zeroed.damage(offset, |bytes| bytes.fill(0)));
        overwrite(&zeroed.bench, &name(0, "timeindex"), &[]);
        assert_eq!(zeroed.repair(kind), expected);
    }
}

#[test]
fn a_clean_close_proves_the_former_log_end() {
    let closed = Script::new("x x | x x x");
    closed.truncate(3, 0);
    assert_eq!(closed.repair(StepKind::Lost), [Some((3, 4))]);
    assert_eq!(verified(&closed.bench), (vec![0, 1, 2], 5));

    // The snapshot is only a lower bound, because the log may have grown after it was opened again.
    let crashed = Script::new("x x | x x x");
    crashed.truncate(3, 0);
    remove(&crashed.bench, "kseg-state");
    assert_eq!(crashed.repair(StepKind::Lost), [Some((3, 4)), None]);
}

#[test]
fn the_transaction_index_restores_markers() {
    for (script, expected) in
        [("d1 c1 d1 a1 x", vec![0, 4]), ("d1 a1 d1 a1 x", vec![4]), ("d1 c1 d2 a2 x", vec![0, 4])]
    {
        let script = Script::new(script).destroy(&[1]);
        assert_eq!(script.repair(StepKind::Lost), []);
        assert_eq!(verified(&script.bench), (expected, 5));
    }
    assert_eq!(Script::new("d1 x x c1 x").destroy(&[3]).repair(StepKind::Aborted), [Some((0, 0))]);
}

#[test]
fn the_next_segment_reveals_a_wrong_leader_epoch() {
    let script = Script::new("x x | x x");
    overwrite(&script.bench, "leader-epoch-checkpoint", b"0\n2\n0 0\n1 3\n");
    [1, 3].into_iter().for_each(|offset| script.damage(offset, |bytes| bytes[15] = 1));
    assert_eq!(script.repair(StepKind::Lost), []);
    assert_eq!(verified(&script.bench), (vec![0, 1, 2, 3], 4));
}

#[test]
fn a_raised_first_epoch_is_found_with_an_empty_epoch_file() {
    for (byte, has_next_segment) in [(12, true), (15, true), (13, false)] {
        let script = Script::new("x | x");
        overwrite(&script.bench, "leader-epoch-checkpoint", b"");
        script.damage(0, |bytes| bytes[byte] = 8);
        if !has_next_segment {
            script.truncate(1, 0);
        }

        script.repair(StepKind::Lost);

        let offsets = if has_next_segment { vec![0, 1] } else { vec![0] };
        assert_eq!(verified(&script.bench), (offsets, 2), "byte {byte}");
        let epochs = crate::support::epochs(&script.bench.open_unclean(0));
        assert!(epochs.iter().all(|&(epoch, _)| epoch == 0), "byte {byte}: {epochs:?}");
    }
}

#[test]
fn two_raised_epochs_at_the_start_of_a_segment_are_no_new_leader() {
    for (layout, first) in [("x x x x | x", 0), ("x | x x x x", 1), ("x x | x x | x", 0)] {
        for epochs in [[1, 1], [1, 2], [4, 2]] {
            let script = Script::new(layout);
            script.damage(first, |bytes| bytes[15] = epochs[0]);
            script.damage(first + 1, |bytes| bytes[15] = epochs[1]);

            assert_eq!(script.repair(StepKind::Lost), [], "{layout}: {epochs:?}");
            assert_eq!(verified(&script.bench), (vec![0, 1, 2, 3, 4], 5), "{layout}: {epochs:?}");
            assert_eq!(
                crate::support::epochs(&script.bench.open_unclean(0)),
                [(0, 0)],
                "{layout}: {epochs:?}"
            );
        }
    }
}

#[test]
fn a_raised_epoch_before_the_first_listed_one_is_not_kept() {
    let script = Script::new("x x x | x x");
    overwrite(&script.bench, "leader-epoch-checkpoint", b"0\n1\n0 2\n");
    script.damage(0, |bytes| bytes[12] = 0x40);
    let script = script.destroy(&[1, 2]);

    assert_eq!(script.repair(StepKind::Lost), [Some((1, 2))]);
    assert_eq!(verified(&script.bench), (vec![0, 3, 4], 5));
}

#[test]
fn garbage_that_parses_as_a_legacy_header_loses_one_batch() {
    for start in [0, 4] {
        let script = Script::new("x d1 c1 x");
        script.damage(0, |bytes| bytes[start..41].fill(1));
        assert_eq!(script.repair(StepKind::Lost), [Some((0, 0))]);
        assert_eq!(verified(&script.bench), (vec![1, 3], 4));
    }
}

#[test]
fn padding_in_a_closed_segment_loses_nothing() {
    for truncate in [false, true] {
        let Script { bench, .. } = Script::new("x x | x");
        overwrite(&bench, &name(0, "log"), &[contents(&bench, &name(0, "log")), vec![0; 4096]].concat());
        assert_eq!(count(repair(&bench, truncate), StepKind::Lost), 0);
        assert_eq!(verified(&bench), (vec![0, 1, 2], 3));
    }
}

#[test]
fn a_stray_segment_does_not_cost_a_valid_batch() {
    let Script { bench, .. } = Script::new("x x x | x");
    bench.backend.names().replace(&bench.dir.join(name(2, "log")), b"").unwrap();
    let files = bench.files();
    assert_eq!(count(repair(&bench, false), StepKind::Refused), 1);
    assert_eq!(bench.files(), files);
}

#[test]
fn a_dry_run_does_not_mistake_a_concurrent_write_for_damage() {
    for call in 0.. {
        let Script { bench, .. } = Script::new("x x | x");
        let (log, calls) = (bench.open(), Arc::new(AtomicU64::new(0)));
        // A compaction in progress makes the plan read through an overlay.
        let swap = bench.dir.join(name(0, "log.swap"));
        bench.backend.names().replace(&swap, &contents(&bench, &name(0, "log"))).unwrap();
        let (counter, disk) = (calls.clone(), bench.backend.clone());
        let watched = Watched::new(bench.backend.clone(), move |moment, kind, _| {
            if (moment, kind) == (Moment::Before, Call::Read)
                && counter.fetch_add(1, Ordering::Relaxed) == call
            {
                disk.names().rename(&swap, &swap.with_extension("")).unwrap();
                lead(&log, 1, 1, 100);
                log.roll(None).unwrap();
            }
        });
        let mut options = Repair::new(Arc::new(watched));
        options.dry_run = true;
        let plan = options.plan(&bench.dir).unwrap();
        if calls.load(Ordering::Relaxed) <= call {
            return assert!(call > 3);
        }
        assert!(plan.steps().is_empty(), "read {call}: {:?}", plan.steps());
    }
}
