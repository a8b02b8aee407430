//! Damage to a killed store loses only the damaged batch or frame, and the loss is reported exactly.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Batches;
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_repair::{Plan, Problem, Repair, StepKind, Verifier};
use kseg_store::{Partition, Record, Result, Store, StoreBuilder, TopicConfig};

use crate::losses::remove_evidence;
use crate::sample::points;
use crate::topics::{builder, with_fixed_schedule};

const SEGMENT: &str = "t-0/00000000000000000000.log";
const JOURNAL: &str = "kseg-journal.0";
const FRAME: usize = 4096;

/// One commit of one record.
#[derive(Clone, Copy)]
enum Commit {
    Journalled,
    /// Too large for the journal. Most of the record is zeros, like unwritten space.
    Flushed,
}

use Commit::{Flushed, Journalled};

/// The files of a killed store with the topic `t`.
struct Killed {
    disk: Arc<PowerLoss>,
    root: PathBuf,
    end: u64,
}

fn value(offset: u64) -> Vec<u8> {
    format!("record-{offset}.").into_bytes()
}

fn lost_offsets(plan: &Plan) -> BTreeSet<u64> {
    let lost = plan.steps().iter().filter(|step| step.kind == StepKind::Lost);
    lost.filter_map(|step| step.offsets.clone())
        .inspect(|range| assert!(range.end.get() < 1000, "never written: {range:?} in {:?}", plan.steps()))
        .flat_map(|range| range.start.get() as u64..range.end.get() as u64)
        .collect()
}

impl Killed {
    fn after(commits: &[Commit]) -> Killed {
        let live =
            Killed { disk: Arc::new(PowerLoss::new()), root: "/data".into(), end: commits.len() as u64 };
        let (_store, partition) = live.open().unwrap();
        for (offset, commit) in (0..).zip(commits) {
            let mut bytes = value(offset);
            if let Flushed = commit {
                bytes.resize(70_000, 0);
            }
            partition.append(Record::new(bytes)).unwrap().wait().unwrap();
        }

        let killed = Killed { disk: Arc::new(live.disk.after(Loss::Nothing)), ..live };
        let generation = killed.read(JOURNAL).get(19).copied().unwrap_or(0);
        assert_eq!(generation, 0, "a checkpoint came before the kill");
        killed
    }

    fn read(&self, name: &str) -> Vec<u8> {
        self.disk.names().read(&self.root.join(name), u64::MAX).unwrap().unwrap_or_default()
    }

    fn edit(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.read(name);
        change(&mut bytes);
        self.disk.names().write(&self.root.join(name), &bytes, true).unwrap();
    }

    /// Removes a file, or a folder with its files.
    fn remove(&self, name: &str) {
        self.disk.names().rename(&self.root.join(name), Path::new("/lost")).unwrap();
    }

    /// Returns the name of the file in which journalled records wait for a lost segment.
    fn pending(&self) -> String {
        let entries = self.disk.names().list(&self.root).unwrap();
        let mut names = entries.into_iter().map(|entry| entry.name.into_string().unwrap());
        names.find(|name| name.starts_with("kseg-journal-pending")).unwrap()
    }

    /// Returns the position of the batch with `offset`.
    fn position(&self, offset: i64) -> usize {
        let bytes = self.read(SEGMENT);
        let earlier = Batches::new(&bytes).flatten().take_while(|batch| batch.last_offset().get() < offset);
        earlier.map(|batch| batch.size()).sum()
    }

    fn open(&self) -> Result<(Store, Partition)> {
        self.open_with(builder(self.disk.clone()))
    }

    fn open_with(&self, builder: StoreBuilder) -> Result<(Store, Partition)> {
        let store = builder.open(&self.root)?;
        let partition = store.topic_with("t", TopicConfig::new().segment_bytes(1 << 20))?.partition(0)?;
        Ok((store, partition))
    }

    /// Repairs the store, checks that exactly the reported offsets are lost, and returns them.
    #[track_caller]
    fn repair(&self) -> Vec<u64> {
        let mut repair = Repair::new(self.disk.clone());
        repair.dry_run = true;
        let predicted = lost_offsets(&repair.plan(&self.root).unwrap());

        repair.dry_run = false;
        let mut lost = BTreeSet::new();
        loop {
            let mut plan = repair.plan(&self.root).unwrap();
            plan.apply().unwrap();
            lost.extend(lost_offsets(&plan));
            if !plan.needs_second_pass() {
                break;
            }
        }

        let report = Verifier::new(&*self.disk).directory(&self.root).unwrap();
        assert!(report.is_healthy(), "{report:?}");
        assert_eq!(predicted, lost);
        let lost = Vec::from_iter(lost);
        assert_eq!(self.missing(&self.open().unwrap().1), lost);
        lost
    }

    /// Returns the offsets without a record. Checks the other records, and that no offset is reused.
    #[track_caller]
    fn missing(&self, partition: &Partition) -> Vec<u64> {
        assert_eq!(partition.append(Record::new(value(self.end))).unwrap().wait().unwrap(), self.end);

        let mut missing = BTreeSet::from_iter(0..=self.end);
        for record in partition.read_all().unwrap().map(Result::unwrap) {
            assert!(record.value().unwrap().starts_with(&value(record.offset())));
            assert!(missing.remove(&record.offset()));
        }
        Vec::from_iter(missing)
    }
}

/// Changes each byte of the batch header at `offset`. An open must keep all records or fail, and a repair follows.
fn change_batch(commits: &[Commit], offset: i64, may_lose: Range<u64>) {
    for point in points(0..2 * 70, 15) {
        let (byte, opens_first) = (point as usize / 2, point % 2 == 1);
        println!("byte {byte}, opened first: {opens_first}");
        let killed = Killed::after(commits);
        killed.edit(SEGMENT, |bytes| bytes[killed.position(offset) + byte] ^= 1 << (byte % 5));

        if opens_first && let Ok((_store, partition)) = killed.open() {
            assert_eq!(killed.missing(&partition), [0; 0]);
            continue;
        }

        let lost = killed.repair();
        assert!(lost.iter().all(|offset| may_lose.contains(offset)), "lost {lost:?}");
    }
}

#[test]
fn a_damaged_batch_before_flushed_ones_is_restored_from_the_journal() {
    with_fixed_schedule(|| {
        change_batch(&[Journalled, Journalled, Flushed, Flushed], 0, 0..0);
        change_batch(&[Flushed, Journalled, Flushed, Journalled], 1, 0..0);
    });
}

#[test]
fn flushed_batches_after_a_damaged_one_are_kept() {
    with_fixed_schedule(|| {
        change_batch(&[Flushed, Flushed, Flushed], 1, 1..2);
    });
}

#[test]
fn journalled_records_after_a_damaged_batch_keep_their_offsets() {
    with_fixed_schedule(|| {
        change_batch(&[Flushed, Flushed, Journalled, Journalled], 1, 1..2);
        change_batch(&[Journalled, Flushed, Flushed, Journalled], 1, 1..2);
    });
}

#[test]
fn a_replay_keeps_a_cut_file_with_offsets_that_it_did_not_restore() {
    with_fixed_schedule(|| {
        // Without its final zeros, the segment is smaller than the journalled batches. The damage looks like a power loss.
        let killed = Killed::after(&[[Journalled; 60].as_slice(), &[Flushed]].concat());
        killed.edit(SEGMENT, |bytes| bytes[..512].fill(0));
        let damaged = killed.read(SEGMENT);
        remove_evidence(&*killed.disk, "/data");

        let (store, partition) = killed.open().unwrap();
        assert_eq!(partition.end_offset(), 60);
        assert!(store.recovery().to_string().contains(".log.cut"), "{}", store.recovery());
        assert!(killed.read(&format!("{SEGMENT}.cut")) == damaged);
    });
}

#[test]
fn journalled_records_wait_until_a_lost_segment_is_back() {
    with_fixed_schedule(|| {
        let killed = Killed::after(&[Journalled, Flushed, Journalled, Journalled]);
        let segment = killed.read(SEGMENT);
        killed.remove(SEGMENT);

        for _ in 0..2 {
            assert!(killed.open().unwrap_err().to_string().contains("kseg repair"));
            assert!(!killed.read(&killed.pending()).is_empty());
        }

        killed.edit(SEGMENT, |bytes| *bytes = segment);
        assert_eq!(killed.missing(&killed.open().unwrap().1), [0; 0]);
    });
}

#[test]
fn repair_keeps_the_journalled_records_of_a_lost_segment_or_folder() {
    with_fixed_schedule(|| {
        for (name, opens_first) in [(SEGMENT, false), (SEGMENT, true), ("t-0", false), ("t-0", true)] {
            let killed = Killed::after(&[Flushed, Journalled, Flushed, Journalled]);
            killed.remove(name);

            if opens_first {
                killed.open().unwrap_err();
            }
            assert_eq!(killed.repair(), [0, 2], "{name}");
        }
    });
}

/// Returns a store with segments at offsets 0, 15 and 30. The journal has the second record of each.
fn three_segments() -> Killed {
    Killed::after(&Vec::from_iter((0..32).map(|offset| if offset % 15 == 1 { Journalled } else { Flushed })))
}

#[test]
fn repair_keeps_the_journalled_records_of_any_of_several_segments() {
    with_fixed_schedule(|| {
        for (base, opens_first) in [(0, false), (15, false), (15, true), (30, false), (30, true)] {
            let killed = three_segments();
            killed.remove(&format!("t-0/{base:020}.log"));

            if opens_first {
                killed.open().unwrap_err();
            }
            let flushed = (base..killed.end.min(base + 15)).filter(|offset| offset % 15 != 1);
            assert_eq!(killed.repair(), Vec::from_iter(flushed), "opened first: {opens_first}");
        }
    });
}

#[test]
fn segments_after_a_damaged_batch_are_kept() {
    with_fixed_schedule(|| {
        let killed = three_segments();
        killed.edit(SEGMENT, |bytes| bytes[killed.position(14) + 100] ^= 1);

        remove_evidence(&*killed.disk, "/data");
        killed.open().unwrap_err();
        assert_eq!(killed.repair(), [14]);
    });
}

#[test]
fn repair_loses_only_the_damaged_batch_of_a_pending_file() {
    with_fixed_schedule(|| {
        let killed = Killed::after(&[Flushed, Journalled, Journalled, Journalled]);
        killed.remove(SEGMENT);
        killed.open().unwrap_err();

        killed.edit(&killed.pending(), |bytes| bytes[40 + 70] ^= 1);
        assert_eq!(killed.repair(), [0, 1]);
    });
}

#[test]
fn repair_loses_only_the_damaged_frame() {
    with_fixed_schedule(|| {
        for (frame, byte) in (0..3).flat_map(|frame| [3, 26, 40, 78, 102].map(|byte| (frame, byte))) {
            let killed = Killed::after(&[Journalled; 3]);
            killed.edit(JOURNAL, |bytes| bytes[(frame + 1) * FRAME + byte] ^= 1);

            let report = Verifier::new(&*killed.disk).directory(&killed.root).unwrap();
            assert!(report.findings.iter().any(|finding| finding.problem == Problem::JournalDamage));
            assert_eq!(killed.repair(), [frame as u64], "byte {byte}");
        }
    });
}

#[test]
fn self_repair_skips_a_destroyed_frame() {
    with_fixed_schedule(|| {
        let killed = Killed::after(&[Journalled; 3]);
        killed.edit(JOURNAL, |bytes| bytes[2 * FRAME..3 * FRAME].fill(0));
        let damaged = killed.read(JOURNAL);
        killed.open().unwrap_err();

        let (store, partition) = killed.open_with(builder(killed.disk.clone()).self_repair(true)).unwrap();
        let report = store.recovery().to_string();
        assert!(
            report.contains("damaged at position 8192") && report.contains("lost offsets 1 to 1"),
            "{report}"
        );
        assert_eq!(killed.missing(&partition), [1]);
        assert!(killed.read("kseg-journal.0.cut") == damaged);
    });
}

#[test]
fn an_open_that_accepts_a_damaged_last_frame_reports_and_saves_it() {
    with_fixed_schedule(|| {
        assert_eq!(Killed::after(&[Journalled; 3]).open().unwrap().0.recovery().to_string(), "");

        for byte in [0, 15, 16, 24, 27, 28, 35, 40, 63, 75, 78, 90, 102] {
            let killed = Killed::after(&[Journalled; 3]);
            killed.edit(JOURNAL, |bytes| bytes[3 * FRAME + byte] ^= 1);
            let damaged = killed.read(JOURNAL);

            killed.open().unwrap_err();
            let accepting = builder(killed.disk.clone()).self_repair(true);
            let (store, partition) = killed.open_with(accepting).unwrap();
            assert!(store.recovery().to_string().contains("lost offsets 2 to 2"), "{}", store.recovery());
            assert_eq!(killed.missing(&partition), [2]);

            let files = killed.disk.names().list(&killed.root).unwrap();
            let mut names = files.iter().filter_map(|file| file.name.to_str());
            let saved = killed.read(names.find(|name| name.ends_with(".cut")).unwrap());
            assert!(saved == damaged[3 * FRAME..4 * FRAME] || saved == damaged, "byte {byte}");
        }
    });
}

#[test]
fn an_open_reuses_no_offset_of_a_last_frame_that_it_cannot_decode() {
    with_fixed_schedule(|| {
        let killed = Killed::after(&[Journalled; 3]);
        killed.edit(JOURNAL, |bytes| bytes[3 * FRAME + 40..][..80].fill(0xff));

        killed.open().unwrap_err();
        let (store, partition) = killed.open_with(builder(killed.disk.clone()).self_repair(true)).unwrap();
        assert!(store.recovery().to_string().contains("lost offsets 2 to 2"), "{}", store.recovery());
        assert_eq!(killed.missing(&partition), [2]);
    });
}

#[test]
fn a_journal_that_lacks_its_last_frames_is_reported_with_their_offsets() {
    with_fixed_schedule(|| {
        for kept in 1..4 {
            let killed = Killed::after(&[Journalled; 4]);
            killed.edit(JOURNAL, |bytes| bytes[(kept + 1) * FRAME..].fill(0));

            assert!(killed.open().unwrap_err().to_string().contains("kseg repair"));
            assert_eq!(killed.repair(), Vec::from_iter(kept as u64..4));
        }
    });
}

#[test]
fn the_offsets_of_a_lost_journal_are_reported_and_not_reused() {
    with_fixed_schedule(|| {
        for files in [&[JOURNAL][..], &[JOURNAL, "kseg-journal.1"]] {
            let killed = Killed::after(&[Journalled, Flushed, Journalled, Journalled]);
            for file in files {
                killed.remove(file);
            }

            killed.open().unwrap_err();
            assert_eq!(killed.repair(), [2, 3]);
        }
    });
}
