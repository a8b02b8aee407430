//! `Log::open_read_only` after crashes, next to a live writer and with missing files.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kseg_format::{Batches, LeaderEpoch, Offset, Origin, Timestamp, testing};
use kseg_io_backends::{Call, Loss, Moment, Watched};
use kseg_log::cleanup::{Finished, SealedSegment};
use kseg_log::read::{ReadError, ReadEvent, ReadWarning};
use kseg_log::{Error, Isolation, Log, LogReader, OpenOptions};
use kseg_repair::{Repair, Verifier};

use crate::sample::{is_quick, share, size};
use crate::support::*;
use crate::sweep::{simulated_disk, sweep};

const CONFIG: &[(&str, &str)] = &[
    ("file.delete.delay.ms", "0"),
    ("segment.index.bytes", "24000"),
    ("index.interval.bytes", "100"),
    ("retention.ms", "-1"),
];
const SEGMENT_FILES: [&str; 3] = ["log", "index", "timeindex"];

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// A reader and a copy of the log that it maintains from the events.
struct Follower {
    reader: LogReader,
    batches: Vec<(i64, Vec<u8>)>,
    warnings: Vec<ReadWarning>,
}

impl Follower {
    fn new(reader: LogReader) -> Self {
        Self { reader, batches: Vec::new(), warnings: Vec::new() }
    }

    fn open(bench: &Bench) -> Self {
        Self::new(Log::open_read_only(&bench.dir, bench.backend.clone()).expect("open"))
    }

    fn step(&mut self) -> Result<bool, ReadError> {
        match self.reader.next_event()? {
            None => return Ok(false),
            Some(ReadEvent::Batch { batch, .. }) => {
                self.batches.push((batch.last_offset().get(), batch.as_bytes().to_vec()))
            }
            Some(ReadEvent::Warning(warning)) => {
                match warning {
                    ReadWarning::Truncated { resume_at } => {
                        self.batches.retain(|batch| batch.0 < resume_at.get())
                    }
                    ReadWarning::Recreated => self.batches.clear(),
                    _ => {}
                }
                self.warnings.push(warning);
            }
            Some(other) => panic!("{other:?}"),
        }
        Ok(true)
    }

    fn try_drain(&mut self) -> Result<(), ReadError> {
        while self.step()? {}
        Ok(())
    }

    /// Reads to the end and returns all offsets and warnings so far.
    fn drain(&mut self) -> (Vec<i64>, Vec<ReadWarning>) {
        self.try_drain().expect("read");
        (self.batches.iter().map(|batch| batch.0).collect(), self.warnings.clone())
    }
}

fn at(offset: i64) -> Offset {
    Offset::new(offset)
}

fn batches_of(log: &Log) -> Vec<(i64, Vec<u8>)> {
    let mut batches = Vec::new();
    let mut next = log.log_start_offset();
    while next < log.log_end_offset() {
        let Some(region) = log.read(next, 1 << 24, Isolation::LogEnd, true).expect("read").region else {
            break;
        };
        for batch in Batches::partial(&region.to_bytes().expect("bytes")) {
            let batch = batch.expect("framing");
            batches.push((batch.last_offset().get(), batch.as_bytes().to_vec()));
            next = batch.next_offset();
        }
    }
    batches
}

/// Appends one record per timestamp, three to a segment.
fn append(log: &Log, timestamps: Range<i64>) -> Outcome {
    for timestamp in timestamps {
        let end = log.log_end_offset().get();
        if end > 0 && end % 3 == 0 {
            log.roll(None)?;
        }
        log.append_as_leader(batch(1, timestamp, 200), LeaderEpoch::new(0), Origin::Client)?;
    }
    log.update_high_watermark(log.log_end_offset());
    Ok(())
}

/// Returns a log with offsets 0 to 10 in segments 0, 3, 6 and 9.
fn filled(bench: &Bench) -> Log {
    let log = Log::open_replica(&bench.dir, bench.options()).expect("open");
    append(&log, 1000..1011).expect("append");
    log
}

fn replacement(log: &Log, keep: &[i64]) -> Outcome<(Vec<SealedSegment>, Finished)> {
    let (sealed, _) = log.sealed_segments()?;
    let new = log.begin_rewrite()?.begin_replacement(sealed[0].base_offset())?;
    for &offset in keep {
        new.append(at(offset), Bytes::from(batch_at(offset, 1, 1000 + offset, 200)))?;
    }
    Ok((sealed, new.finish(None)?))
}

fn compact(log: &Log, keep: &[i64]) -> Outcome {
    let (sealed, finished) = replacement(log, keep)?;
    Ok(log.begin_rewrite()?.replace_segments(&sealed, &[finished])?)
}

fn delete_before(log: &Log, offset: i64) -> Outcome {
    log.increment_log_start_offset(at(offset))?;
    log.delete_old_segments()?;
    Ok(())
}

fn lifecycle(log: &Log) -> Outcome {
    append(log, 1000..1011)?;
    log.flush(true)?;
    // Nothing of segment 6 survives, so only the swap list shows that it was replaced.
    compact(log, &[1, 4])?;
    append(log, 1011..1017)?;
    log.truncate_to(at(13))?;
    append(log, 2000..2004)?;
    log.flush(true)?;
    delete_before(log, 10)?;
    append(log, 3000..3002)
}

fn write_checkpoint(bench: &Bench, name: &str, offset: i64) {
    let text = format!("0\n1\nt 0 {offset}\n");
    bench.backend.names().write(&Path::new("/data").join(name), text.as_bytes(), true).expect("write");
}

#[test]
fn matches_recovery_after_power_loss_at_every_call() {
    const STRIDE: u64 = 10;
    let mut seen = [".log.swap", ".log.cleaned", ".log.deleted", ".sources.swap"].map(|suffix| (suffix, 0));
    let (mut states, mut truncations) = (0, 0);
    for preallocate in ["false", "true"] {
        let config = [
            CONFIG,
            &[
                ("preallocate", preallocate),
                ("internal.segment.bytes", "1024"),
                ("segment.index.bytes", "240"),
            ],
        ]
        .concat();
        let mut compared = BTreeSet::new();
        sweep(0.., STRIDE, |call| {
            let disk = Arc::new(simulated_disk());
            disk.cut_at(call);
            let bench = Bench::on(disk.clone(), &config);
            let run = || -> Outcome {
                let log = Log::open_replica(&bench.dir, bench.options())?;
                lifecycle(&log)?;
                Ok(log.close()?)
            };
            let outcome = run();
            let random = (0..4).map(|seed| Loss::Random(call << 16 | seed));
            for loss in [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes].into_iter().chain(random)
            {
                let case = format!("preallocate={preallocate}, call {call}, {loss:?}");
                let bench = Bench::on(Arc::new(disk.after(loss)), &config);
                let recover = || {
                    Log::open_replica(&bench.dir, OpenOptions { clean: false, ..bench.options() })
                        .expect("recovery")
                };
                let mut follower = match Log::open_read_only(&bench.dir, bench.backend.clone()) {
                    Err(ReadError::NoSegments { .. } | ReadError::Log(Error::NotADirectory { .. })) => {
                        assert!(batches_of(&recover()).is_empty(), "{case}");
                        continue;
                    }
                    opened => Follower::new(opened.expect(&case)),
                };
                let files = bench.files();
                for (suffix, count) in &mut seen {
                    *count += u32::from(files.iter().any(|(name, _)| name.ends_with(*suffix)));
                }
                // Many crashes leave identical files, which need only one comparison.
                let state: Vec<_> =
                    files.iter().map(|(name, _)| (name.clone(), contents(&bench, name))).collect();
                if !compared.insert((matches!(loss, Loss::Nothing), state)) {
                    continue;
                }
                let read = follower.try_drain();
                let log = recover();
                assert!(follower.batches == batches_of(&log), "{case}: {read:?} {files:?}");
                let truncated = !log.load_report().cuts.is_empty();
                assert!(read.is_ok() || truncated, "{case}: {read:?}");
                if matches!(loss, Loss::Nothing) {
                    let lost = |warning: &ReadWarning| matches!(warning, ReadWarning::MissingSegment { .. });
                    assert!(!follower.warnings.iter().any(lost), "{case}: {:?} {files:?}", follower.warnings);
                }
                states += 1;
                truncations += u32::from(truncated);
            }
            if !disk.is_off() {
                outcome.expect("a run without power loss");
                return false;
            }
            true
        });
    }
    println!("{states} states, {truncations} truncated by recovery, {seen:?}");
    assert!(u64::from(truncations) > share(50, STRIDE));
    // A quick run has too few points to meet every kind of file.
    assert!(is_quick() || seen.iter().all(|&(_, count)| u64::from(count) > share(20, STRIDE)));
}

#[test]
fn matches_recovery_at_every_step_of_a_kafka_swap() {
    let steps = [
        (0, ".cleaned", ".swap"),
        (0, "", ".deleted"),
        (3, "", ".deleted"),
        (6, "", ".deleted"),
        (0, ".swap", ""),
    ];
    for done in 0..=15 {
        let bench = Bench::new(CONFIG);
        let log = filled(&bench);
        replacement(&log, &[1, 4, 8]).expect("replacement");
        log.close().expect("close");
        for ((base, from, to), kind) in
            steps.iter().flat_map(|step| SEGMENT_FILES.map(|kind| (*step, kind))).take(done)
        {
            let path = |suffix| bench.dir.join(name(base, kind) + suffix);
            bench.backend.names().rename(&path(from), &path(to)).expect("rename");
        }
        let mut follower = Follower::open(&bench);
        let expected = if done < 3 { (0..11).collect() } else { vec![1, 4, 8, 9, 10] };
        assert_eq!(follower.drain(), (expected, vec![]), "{done}");
        assert!(follower.batches == batches_of(&bench.open()), "{done}");
    }
}

#[test]
fn follows_a_writer_when_polled_at_every_writer_call() {
    let bench = Bench::new(CONFIG);
    bench.open().close().expect("close");
    let follower = Arc::new(Mutex::new(Follower::open(&bench)));
    let polled = follower.clone();
    let watched =
        Watched::new(bench.backend.clone(), move |_, _, _| drop(polled.lock().expect("lock").drain()));
    let log = Bench::on(Arc::new(watched), CONFIG).open();
    lifecycle(&log).expect("lifecycle");
    let current = batches_of(&log);
    let mut follower = follower.lock().expect("lock");
    let (offsets, warnings) = follower.drain();
    assert_eq!(offsets, Vec::from_iter(0..19));
    // A truncation removes the later segments first, and this reader sees both steps.
    assert_eq!(warnings, [15, 13].map(|offset| ReadWarning::Truncated { resume_at: at(offset) }));
    assert!(follower.batches.ends_with(&current));
}

/// Applies `change` before each backend call of a reader in turn, and passes the final state to `check`.
fn at_every_reader_call(change: fn(&Log) -> Outcome, check: impl Fn(&Follower, &Log)) {
    for nth in (0..).step_by(size(7, 1)) {
        let bench = Bench::new(CONFIG);
        let log = Arc::new(filled(&bench));
        let calls = Arc::new(AtomicUsize::new(0));
        let (writer, counter) = (log.clone(), calls.clone());
        let watched = Watched::new(bench.backend.clone(), move |moment, call, _| {
            assert!(
                matches!(
                    call,
                    Call::Open
                        | Call::Read
                        | Call::Len
                        | Call::List
                        | Call::Stat
                        | Call::ReadFile
                        | Call::SyncFile
                        | Call::SyncDir
                ),
                "{call:?}"
            );
            if moment == Moment::Before && counter.fetch_add(1, Ordering::SeqCst) == nth {
                change(&writer).expect("change");
            }
        });
        let mut follower = Follower::open(&Bench::on(Arc::new(watched), CONFIG));
        follower.drain();
        if calls.load(Ordering::SeqCst) <= nth {
            assert!(nth > 30);
            return;
        }
        println!("call {nth}: {:?}", follower.drain());
        assert!(follower.batches.is_sorted_by(|a, b| a.0 < b.0));
        assert!(batches_of(&log).iter().all(|batch| follower.batches.contains(batch)));
        check(&follower, &log);
    }
}

#[test]
fn concurrent_compaction_loses_nothing_and_does_not_warn() {
    at_every_reader_call(
        |log| append(log, 1011..1014).and_then(|()| compact(log, &[0, 4, 7, 11])),
        |follower, _| assert_eq!(follower.warnings, []),
    );
}

#[test]
fn truncation_is_detected_with_unchanged_names_and_sizes() {
    at_every_reader_call(
        |log| {
            log.truncate_to(at(4))?;
            append(log, 2000..2007)
        },
        |follower, log| assert!(follower.batches == batches_of(log)),
    );
}

#[test]
fn concurrent_retention_reports_exactly_the_skipped_offsets() {
    at_every_reader_call(
        |log| delete_before(log, 9),
        |follower, _| match follower.batches.len() as i64 - 2 {
            9 => assert_eq!(follower.warnings, []),
            // Retention ran before the reader listed the directory.
            0 if follower.warnings.is_empty() => {}
            read => assert_eq!(follower.warnings, [ReadWarning::Deleted(at(read)..at(9))]),
        },
    );
}

#[test]
fn truncation_far_back_in_the_open_segment_is_detected() {
    let bench = Bench::new(CONFIG);
    let log = bench.open();
    let fill = |timestamp| {
        while log.log_end_offset() < at(1500) {
            lead(&log, 1, timestamp, 700);
        }
    };
    fill(1);
    let mut follower = Follower::open(&bench);
    assert!((0..1000).all(|_| follower.step().expect("read")));
    log.truncate_to(at(300)).expect("truncate");
    fill(2);
    let (_, warnings) = follower.drain();
    assert!(
        matches!(warnings[..], [ReadWarning::Truncated { resume_at }] if (200..=300).contains(&resume_at.get()))
    );
    assert!(follower.batches == batches_of(&log));
}

#[test]
fn truncation_is_detected_before_the_first_batch_is_read() {
    let bench = Bench::new(CONFIG);
    let log = filled(&bench);
    let mut follower = Follower::open(&bench);
    follower.reader.seek(at(11)).expect("seek");
    log.truncate_to(at(10)).expect("truncate");
    append(&log, 2000..2002).expect("append");
    assert_eq!(follower.drain(), (vec![10, 11], vec![ReadWarning::Truncated { resume_at: at(10) }]));

    log.truncate_fully_and_start_at(at(50), None).expect("truncate");
    let mut follower = Follower::open(&bench);
    log.truncate_fully_and_start_at(at(1), None).expect("truncate");
    append(&log, 1..2).expect("append");
    assert_eq!(follower.drain(), (vec![1], vec![ReadWarning::Truncated { resume_at: at(1) }]));
}

#[test]
fn a_recreated_topic_with_identical_records_is_read_again() {
    let bench = Bench::new(CONFIG);
    let create = |id: &str| {
        filled(&bench).close().expect("close");
        overwrite(&bench, "partition.metadata", format!("version: 0\ntopic_id: {id}").as_bytes());
    };
    create("MDEyMzQ1Njc4OWFiY2RlZg");
    let mut follower = Follower::open(&bench);
    follower.drain();
    bench.backend.names().remove_dir_all(&bench.dir).expect("remove");
    assert!(matches!(follower.step(), Err(ReadError::Log(Error::NotADirectory { .. }))));
    create("NDEyMzQ1Njc4OWFiY2RlZg");
    assert_eq!(follower.drain(), ((0..11).collect(), vec![ReadWarning::Recreated]));
}

#[test]
fn missing_segments_are_reported_once() {
    let missing =
        |from, until: Option<i64>| ReadWarning::MissingSegment { from: at(from), until: until.map(at) };
    for (base, files, warning) in [
        (0, 1, missing(0, Some(3))),
        (3, 1, missing(3, Some(6))),
        (9, 1, missing(9, None)),
        (0, 3, ReadWarning::UnexplainedGap(at(0)..at(3))),
        // The records have no keys, so compaction cannot have removed the segment.
        (3, 3, missing(3, Some(6))),
        (9, 3, ReadWarning::MissingTail(at(9)..at(11))),
    ] {
        let bench = Bench::new(CONFIG);
        filled(&bench).close().expect("close");
        SEGMENT_FILES[..files].iter().for_each(|kind| remove(&bench, &name(base, kind)));
        let mut follower = Follower::open(&bench);
        follower.drain();
        let rest = (0..11).filter(|offset| !(base..base + 3).contains(offset)).collect();
        assert_eq!(follower.drain(), (rest, vec![warning.clone()]));

        let mut follower = Follower::open(&bench);
        follower.reader.seek_to_timestamp(Timestamp::new(1001 + base)).expect("seek");
        assert_eq!(follower.drain(), ((base + 3..11).collect(), vec![warning]));
    }
}

#[test]
fn the_cleaner_checkpoint_explains_a_gap() {
    let bench = Bench::new(CONFIG);
    compact(&filled(&bench), &[1, 4]).expect("compact");
    write_checkpoint(&bench, "recovery-point-offset-checkpoint", 11);
    assert_eq!(Follower::open(&bench).drain().1, [ReadWarning::UnexplainedGap(at(5)..at(9))]);
    write_checkpoint(&bench, "cleaner-offset-checkpoint", 9);
    assert_eq!(Follower::open(&bench).drain(), (vec![1, 4, 9, 10], vec![]));
}

#[test]
fn seeks_respect_the_log_bounds_and_survive_a_short_time_index() {
    let bench = Bench::new(CONFIG);
    filled(&bench).close().expect("close");
    write_checkpoint(&bench, "log-start-offset-checkpoint", 2);
    overwrite(&bench, &name(3, "timeindex"), &contents(&bench, &name(3, "timeindex"))[..12]);
    for offset in 0..14 {
        let mut follower = Follower::open(&bench);
        follower.reader.seek_to_timestamp(Timestamp::new(1000 + offset)).expect("seek");
        assert_eq!(follower.reader.position(), at(offset.clamp(2, 11)));
        assert_eq!(follower.reader.seek(at(offset)).is_ok(), (2..=11).contains(&offset));
        assert_eq!(follower.drain(), ((offset.max(2)..11).collect(), vec![]));
    }
}

#[test]
fn a_corrupt_base_offset_does_not_skip_later_segments() {
    let bench = Bench::new(CONFIG);
    filled(&bench).close().expect("close");
    let mut bytes = contents(&bench, &name(0, "log"));
    bytes[400 + 7] ^= 0x40;
    overwrite(&bench, &name(0, "log"), &bytes);
    let mut follower = Follower::open(&bench);
    assert!(matches!(follower.try_drain(), Err(ReadError::InvalidSegment { position: 400, .. })));
    follower.reader.seek(at(3)).expect("seek");
    assert_eq!(follower.drain(), ((0..2).chain(3..11).collect(), vec![]));
}

#[test]
fn a_large_batch_is_verified() {
    let bench = Bench::new(CONFIG);
    bench.open().close().expect("close");
    let mut bytes = batch(1, 1, 5 << 20).to_vec();
    overwrite(&bench, &name(0, "log"), &bytes);
    assert_eq!(Follower::open(&bench).drain(), (vec![0], vec![]));
    bytes[4 << 20] ^= 1;
    overwrite(&bench, &name(0, "log"), &bytes);
    assert!(matches!(Follower::open(&bench).step(), Err(ReadError::InvalidBatch { position: 0, .. })));
}

/// Writes six batches of one record. Each value contains a valid batch with the next offset.
fn nested_batches(bench: &Bench) -> Outcome<Vec<u8>> {
    let log = bench.open();
    for offset in 1..=6i64 {
        let inner = [&offset.to_be_bytes(), &batch(1, 1, 100)[8..]].concat();
        let bytes = testing::batch(Default::default(), offset, None, [inner]);
        log.append_as_leader(bytes, LeaderEpoch::new(0), Origin::Client)?;
    }
    log.close()?;
    Ok(contents(bench, &name(0, "log")))
}

#[test]
fn the_reader_verify_and_repair_resume_at_the_same_batch() -> Outcome {
    let size = nested_batches(&Bench::new(CONFIG))?.len() / 6;
    // The bytes that are overwritten, counted from the third batch, their value, and the next intact offset.
    let cases = [
        ("huge length", 8..9, 0x7f, 3),
        ("short length", 11..12, 60, 3),
        ("magic", 16..17, 9, 3),
        ("checksum", 17..21, 0xaa, 3),
        ("zeroed header", 0..61, 0, 3),
        ("garbage header", 0..61, 0xee, 3),
        ("zeros across two batches", 30..size + 30, 0, 4),
        ("garbage across two batches", size - 5..size + 61, 0xee, 4),
    ];
    for (case, range, byte, resumed) in cases {
        let bench = Bench::new(CONFIG);
        let (path, mut bytes) = (bench.dir.join(name(0, "log")), nested_batches(&bench)?);
        bytes[2 * size..][range].fill(byte);
        overwrite(&bench, &name(0, "log"), &bytes);
        let position = Some((resumed * size) as u64);

        let report = Verifier::new(&*bench.backend).file(&path)?;
        let damage = report.findings.iter().filter(|finding| finding.path == path);
        assert_eq!(damage.filter_map(|finding| Some(finding.bytes.clone()?.end)).max(), position, "{case}");

        Repair::new(bench.backend.clone()).plan(&bench.dir)?.apply()?;
        // Repair restores a batch whose only damage is outside the checksum.
        let lost = if case.ends_with("length") || case == "magic" { 0..0 } else { 2..resumed };
        let kept: Vec<_> =
            (0..6).filter(|offset| !lost.contains(offset)).map(|offset| offset as i64).collect();
        let mut follower = Follower::open(&bench);
        follower.drain();
        let whole = follower.batches.iter().filter(|batch| batch.1.len() == size);
        assert_eq!(whole.map(|batch| batch.0).collect::<Vec<_>>(), kept, "{case}");
    }
    Ok(())
}
