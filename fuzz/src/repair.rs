//! The target for verify and repair: damage applied to a valid transactional log in memory.
//!
//! The first input byte selects the log and the mode. Each following group of six bytes describes one damage.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use bytes::BytesMut;
use kseg_format::{
    BatchOptions, Batches, Codec, EndTransactionMarker, LeaderEpoch, Offset, Producer, ProducerEpoch,
    ProducerId, Sequence, Timestamp,
};
use kseg_io_backends::Backend;
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{Isolation, Log, LogConfig, OpenOptions};
use kseg_repair::{Problem, Repair, StepKind, Verifier};

use crate::{Seeds, batches, files};

const DIR: &str = "/data/t-0";
const DAMAGES_MAX: usize = 4;
const DAMAGE_KINDS: u8 = 8;
/// Mode bit: repair truncates at the first damage.
const TRUNCATE: u8 = 0x40;
/// Mode bit: damaged batches get valid checksums. Such damage can be undetectable, so only panics and hangs count.
const FORGE: u8 = 0x80;

/// `x` is plain data. `d1`, `c1` and `a1` are data, a commit and an abort of producer 1. `|` rolls and `+` starts a leader epoch.
const SCRIPTS: [&str; 4] = [
    "d1 a1 d1 c1 x",
    "x d1 d2 a2 + d1 d2 c1 c2 x",
    "x d1 | x a1 + d2 d1 | x a2 | + c1 d2 c2 x",
    "d1 d2 d3 | c2 a3 d2 + d3 a2 c3 a1 |",
];

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The files and committed offsets of each script.
static LOGS: LazyLock<[(Files, BTreeSet<Offset>); 4]> = LazyLock::new(|| SCRIPTS.map(build));

pub(crate) fn run(bytes: &[u8]) {
    let Some((&mode, damages)) = bytes.split_first() else { return };
    let (original, committed_before) = &LOGS[usize::from(mode) % SCRIPTS.len()];
    let mut damaged = original.clone();
    let mut history: Vec<_> =
        damages.as_chunks().0.iter().take(DAMAGES_MAX).map(|&step| damage(&mut damaged, step)).collect();
    if mode & FORGE != 0 {
        damaged.values_mut().for_each(|bytes| files::correct_checksums(bytes));
    }
    let backend = store(&damaged);
    let verify = || Verifier::new(&*backend).deep(true).partition(DIR.as_ref()).unwrap().findings;
    // Damage can turn a transaction index into a valid one of a newer version. The finding advises its removal.
    for finding in verify().iter().filter(|finding| finding.problem == Problem::NewerFormat) {
        if finding.path.extension().is_some_and(|extension| extension == "txnindex") {
            backend.names().remove(&finding.path).unwrap();
            damaged.remove(&finding.path);
        }
    }
    let mut repair = Repair::new(backend.clone());
    repair.truncate = mode & TRUNCATE != 0;
    let plan = repair.plan(DIR.as_ref());
    assert!(load(&*backend) == damaged, "verifying or planning changed a file: {history:#?}");
    let steps = plan.and_then(|mut plan| plan.apply().map(|()| plan.steps().to_vec()));
    let findings = verify();
    if mode & FORGE != 0 {
        return;
    }
    let steps = steps.unwrap_or_else(|error| panic!("repair failed: {error}: {history:#?}"));
    history.extend(steps.iter().map(|step| format!("{:?} {:?}: {}", step.kind, step.offsets, step.message)));
    assert!(findings.is_empty(), "findings after repair: {findings:?}: {history:#?}");
    assert!(repair.plan(DIR.as_ref()).unwrap().is_empty(), "a second repair has work to do: {history:#?}");

    let repaired = load(&*backend);
    // The active segment may end with zeros.
    let kept: BTreeSet<_> = segments(&repaired)
        .flat_map(|(_, bytes)| Batches::new(bytes).map_while(Result::ok))
        .map(|batch| batch.as_bytes())
        .collect();
    let aborted = steps.iter().any(|step| step.kind == StepKind::Aborted);
    for (path, bytes) in segments(original).filter(|_| !repair.truncate) {
        // Matches must not overlap: removing zeros at a boundary leaves two batches that share bytes.
        let mut rest = damaged.get(path).map_or(&[][..], Vec::as_slice);
        for batch in Batches::new(bytes).map(Result::unwrap) {
            let found = rest.windows(batch.size()).position(|window| window == batch.as_bytes());
            let untouched = found.inspect(|at| rest = &rest[at + batch.size()..]).is_some();
            // A reported abort can replace a commit marker.
            let required = untouched && !(aborted && batch.is_control());
            assert!(
                !required || kept.contains(batch.as_bytes()),
                "an untouched batch is missing: last offset {}: {history:#?}",
                batch.last_offset()
            );
        }
    }
    let log =
        open(backend).unwrap_or_else(|error| panic!("cannot open the repaired log: {error}: {history:#?}"));
    let visible = committed(&log);
    assert!(
        visible.is_subset(committed_before),
        "aborted or moved records are visible: {visible:?}: {history:#?}"
    );
}

/// Applies one damage and returns its description.
fn damage(files: &mut Files, [file, kind, high, low, len, value]: [u8; 6]) -> String {
    let path = files.keys().nth(usize::from(file) % files.len()).unwrap().clone();
    let bytes = files.get_mut(&path).unwrap();
    let start = usize::from(u16::from_be_bytes([high, low])) % bytes.len().max(1);
    let range = start..bytes.len().min(start + usize::from(len) + 1);
    let (name, ()) = match kind % DAMAGE_KINDS {
        0 => ("xor first byte", bytes.iter_mut().skip(start).take(1).for_each(|byte| *byte ^= value)),
        1 => ("fill", bytes[range.clone()].fill(value)),
        2 => ("zero", bytes[range.clone()].fill(0)),
        3 => ("truncate", bytes.truncate(start)),
        4 => ("extend", bytes.resize(bytes.len() + usize::from(len), value)),
        5 => ("remove range", drop(bytes.drain(range.clone()))),
        6 => ("append copy", bytes.extend_from_within(range.clone())),
        _ => ("delete file", drop(files.remove(&path))),
    };
    format!("{}: {name}, bytes {range:?}, value {value:#x}", path.display())
}

/// Returns one damage of each kind for every file.
pub(crate) fn seeds() -> Seeds {
    let files = LOGS
        .iter()
        .zip(0..)
        .flat_map(|((files, _), log)| (0..files.len() as u8).map(move |file| (log, file)));
    files
        .flat_map(|(log, file)| (0..DAMAGE_KINDS).map(move |kind| vec![log, file, kind, 0, 110, 40, 1]))
        .collect()
}

/// Returns valid indexes, snapshots and checkpoints.
pub(crate) fn side_files() -> Seeds {
    LOGS[2].0.iter().filter(|(path, _)| !is_segment(path)).map(|(_, bytes)| bytes.clone()).collect()
}

pub(crate) fn undamaged() -> Arc<dyn Backend> {
    store(&LOGS[2].0)
}

pub(crate) fn open(backend: Arc<dyn Backend>) -> kseg_log::Result<Log> {
    let config =
        LogConfig::from_pairs([("index.interval.bytes", "100"), ("segment.index.bytes", "1024")]).unwrap();
    let clock = Arc::new(ManualClock::new(1000));
    let scheduler = ManualScheduler::new(clock.clone());
    Log::open_replica(Path::new(DIR), OpenOptions { config, clock, scheduler, ..OpenOptions::new(backend) })
}

fn build(script: &str) -> (Files, BTreeSet<Offset>) {
    let backend = kseg_io_backends::open("memory").unwrap();
    let (log, mut leader) = (open(backend.clone()).unwrap(), 0);
    for word in script.split(' ') {
        let (base_offset, leader_epoch) = (log.log_end_offset(), Some(LeaderEpoch::new(leader)));
        let (id, epoch) = (ProducerId::new(word[1..].parse().unwrap_or(0)), ProducerEpoch::new(0));
        let (options, mut bytes) =
            (BatchOptions { base_offset, leader_epoch, ..BatchOptions::default() }, BytesMut::new());
        match &word[..1] {
            "|" => log.roll(None).map(drop).unwrap(),
            "+" => leader += 1,
            "x" => bytes = batches::encode(BatchOptions { codec: Codec::Snappy, ..options }, &[b"plain"]),
            "d" => {
                let producer =
                    Some(Producer { id, epoch, base_sequence: Sequence::from_raw(base_offset.get() as i32) });
                bytes = batches::encode(
                    BatchOptions { producer, transactional: true, ..options },
                    &[b"one", b"two"],
                );
            }
            kind => {
                let marker = EndTransactionMarker { committed: kind == "c", coordinator_epoch: 0 };
                marker
                    .encode_batch(
                        base_offset,
                        Timestamp::new(base_offset.get()),
                        leader_epoch,
                        (id, epoch),
                        &mut bytes,
                    )
                    .unwrap();
            }
        }
        if !bytes.is_empty() {
            log.append_as_follower(bytes.freeze(), LeaderEpoch::new(leader)).unwrap();
        }
    }
    let offsets = committed(&log);
    log.close().unwrap();
    (load(&*backend), offsets)
}

fn committed(log: &Log) -> BTreeSet<Offset> {
    log.advance_high_watermark(log.log_end_offset());
    let mut reader = log.records(log.log_start_offset(), Isolation::Committed).unwrap();
    std::iter::from_fn(|| reader.next_ref().unwrap().map(|record| record.offset())).collect()
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

fn segments(files: &Files) -> impl Iterator<Item = (&PathBuf, &Vec<u8>)> {
    files.iter().filter(|(path, _)| is_segment(path))
}

fn store(files: &Files) -> Arc<dyn Backend> {
    let backend = kseg_io_backends::open("memory").unwrap();
    files.iter().for_each(|(path, bytes)| files::write(&*backend, path, bytes));
    backend
}

fn load(backend: &dyn Backend) -> Files {
    let entries =
        backend.names().list(Path::new(DIR)).unwrap().into_iter().filter(|entry| entry.name != ".lock");
    let read =
        |path: PathBuf| (path.clone(), backend.names().read(&path, 1 << 26).unwrap().unwrap().to_vec());
    entries.map(|entry| read(Path::new(DIR).join(entry.name))).collect()
}
