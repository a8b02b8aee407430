//! `kseg verify` and `kseg repair` on generated damage. `KSEG_DAMAGE_SEEDS=FIRST..END` selects the seeds.

mod checks;
mod generator;
mod oracle;

mod gaps;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::BytesMut;
use fastrand::Rng;
use kseg_format::{
    BatchOptions, EndTransactionMarker, LeaderEpoch, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    RecordBatchBuilder, Sequence, Timestamp,
};
use kseg_io_backends::StdBackend;
use kseg_log::{Log, LogConfig, OpenOptions};
use serde_json::Value;

use crate::fixture::Fixture;
use crate::run::{all, kseg_in};
use crate::sample::some;
use generator::{CONFIG, RECORDS, Step, Target};
use oracle::Role;

const CHECKPOINTS: [&str; 4] = [
    "recovery-point-offset-checkpoint",
    "replication-offset-checkpoint",
    "log-start-offset-checkpoint",
    "cleaner-offset-checkpoint",
];
const TOPIC_ID: &str = "version: 0\ntopic_id: kseg-damaged-topic-idA";

fn seeds() -> Range<u64> {
    let seeds = std::env::var("KSEG_DAMAGE_SEEDS").unwrap_or_else(|_| "0..1".to_owned());
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    first.parse().expect("a seed")..end.parse().expect("a seed")
}

/// Runs the workload over several leader epochs and returns the log end offset.
fn write_partition(folder: &Path) -> Result<i64, Box<dyn std::error::Error>> {
    let config = LogConfig::from_pairs(CONFIG)?;
    let log =
        Log::open_replica(folder, OpenOptions { config, ..OpenOptions::new(Arc::new(StdBackend::new())) })?;
    let mut sequences = [0; 3];
    for (n, step) in (0..).zip(generator::workload()) {
        let (Step::Send(producer, _) | Step::End(producer, _)) = step;
        let (id, epoch) = (ProducerId::new(producer as i64), ProducerEpoch::new(0));
        let (time, mut batch) = (Timestamp::new(1_700_000_000_000 + i64::from(n)), BytesMut::new());
        let origin = match step {
            Step::Send(_, size) => {
                let base_sequence = Some(Sequence::new(sequences[producer]));
                let mut builder = RecordBatchBuilder::new(BatchOptions {
                    producer: Some(Producer { id, epoch, base_sequence }),
                    transactional: producer > 0,
                    ..BatchOptions::default()
                });
                for _ in 0..RECORDS {
                    builder.append(Some(time), None, Some(format!("{n:size$}").as_bytes()), &[])?;
                    sequences[producer] += 1;
                }
                builder.finish(&mut batch)?;
                Origin::Client
            }
            Step::End(_, role) => {
                let marker = EndTransactionMarker { committed: role == Role::Commit, coordinator_epoch: 0 };
                marker.encode_batch(Offset::ZERO, time, None, (id, epoch), &mut batch)?;
                Origin::Coordinator
            }
        };
        log.append_as_leader(batch, LeaderEpoch::new(n / 10), origin)?;
        log.advance_high_watermark(log.log_end_offset());
    }
    let end = log.log_end_offset().get();
    log.close()?;
    fs::write(folder.join("partition.metadata"), TOPIC_ID)?;
    Ok(end)
}

/// Creates a healthy directory of identical partitions.
fn directory(partitions: usize) -> (Fixture, Vec<PathBuf>) {
    let fixture = Fixture::new();
    let folders: Vec<_> = (0..partitions).map(|n| fixture.path(&format!("d/t-{n}"))).collect();
    folders.iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
    let end = write_partition(&folders[0]).unwrap();
    assert_eq!(oracle::files(&folders[0], "log").len(), 3);
    for file in fs::read_dir(&folders[0]).unwrap().map(Result::unwrap) {
        for folder in &folders[1..] {
            fs::copy(file.path(), folder.join(file.file_name())).unwrap();
        }
    }
    for (name, offset) in CHECKPOINTS.iter().zip([end, end, 0, 0]) {
        let entries: String = (0..partitions).map(|n| format!("t {n} {offset}\n")).collect();
        fixture.write(&format!("d/{name}"), &format!("0\n{partitions}\n{entries}"));
    }
    fixture.mark_as_broker();
    assert_healthy(&fixture);
    (fixture, folders)
}

fn verify(fixture: &Fixture, flags: &[&str]) -> Vec<Value> {
    checks::verify(Path::new(env!("CARGO_BIN_EXE_kseg")), &fixture.path("d"), flags).unwrap()
}

#[track_caller]
fn assert_healthy(fixture: &Fixture) {
    assert_eq!(verify(fixture, &["--deep"]), [Value::Null; 0]);
}

#[test]
fn partition_damage_is_found_and_repaired() {
    let mut failures = Vec::new();
    for seed in seeds() {
        let mut fail = |failure: String| failures.push(format!("seed {seed}: {failure}"));
        let cases = some(12, generator::cases());
        let mut rng = Rng::with_seed(seed);
        let (fixture, folders) = directory(cases.len() + 1);
        let healthy = &folders[cases.len()];
        let untouched = all(healthy);
        let damages: Vec<_> = folders
            .iter()
            .zip(cases)
            .map(|(folder, case)| generator::apply(folder, case, &mut rng))
            .collect();

        let findings = verify(&fixture, &[]);
        damages.iter().filter_map(|damage| damage.check_found(&findings).err()).for_each(&mut fail);

        let repair = kseg_in(&fixture.path(""), &["repair", "d", "--write"], b"");
        if !repair.status.success() {
            fail(format!("repair: {}: {}", repair.status, String::from_utf8_lossy(&repair.stderr)));
        }
        let findings = verify(&fixture, &["--deep"]);
        damages.iter().filter_map(|damage| damage.check_repaired(&findings).err()).for_each(&mut fail);
        if let Some(error) = findings.iter().find(|finding| finding["level"] == "error") {
            fail(format!("after repair: {error}"));
        }
        // A broker deletes a partition that has no topic id.
        for file in folders.iter().map(|folder| folder.join("partition.metadata")) {
            if fs::read_to_string(&file).unwrap_or_default().trim_end() != TOPIC_ID {
                fail(format!("{}: the topic id was not restored", file.display()));
            }
        }
        assert!(all(healthy) == untouched, "repair changed a healthy partition");
    }
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn checkpoint_damage_is_found_and_repaired() {
    for seed in seeds() {
        let mut rng = Rng::with_seed(seed);
        for (_, fault) in Target::Text("").cases() {
            let (fixture, folders) = directory(2);
            let (data, untouched) = (fixture.path("d"), all(&folders[0]));
            let damages =
                CHECKPOINTS.map(|name| generator::apply(&data, (Target::Text(name), fault), &mut rng));
            let findings = verify(&fixture, &[]);
            damages
                .iter()
                .for_each(|damage| assert_eq!(damage.check_found(&findings), Ok(()), "seed {seed}"));
            fixture.ok("repair d --write");
            assert_healthy(&fixture);
            assert!(all(&folders[0]) == untouched, "seed {seed}: repair changed a healthy partition");
        }
    }
}

#[test]
fn a_stopped_broker_is_healthy() {
    assert_healthy(&Fixture::from_kafka());
}

#[test]
fn the_oracle_rejects_a_repair_that_drops_an_abort_marker() {
    let (_fixture, folders) = directory(1);
    let log = oracle::batches(&folders[0]).unwrap();
    let marker = log.iter().find(|batch| batch.role == Role::Abort).unwrap();
    let case = (Target::Snapshot, generator::Fault::Delete);
    let mut damage = generator::apply(&folders[0], case, &mut Rng::with_seed(0));
    assert_eq!(damage.check_repaired(&[]), Ok(()));

    for (file, range) in
        [(marker.file.clone(), marker.span.clone()), (marker.file.with_extension("txnindex"), 0..34)]
    {
        let mut bytes = fs::read(&file).unwrap();
        bytes.drain(range);
        fs::write(file, bytes).unwrap();
    }
    damage.damaged.push(marker.offsets.start);
    assert!(damage.check_repaired(&[]).unwrap_err().ends_with("the aborted offsets 3..6 are visible"));
}
