//! Random uploads among damaged files, old copies, deletions, compaction and lost objects.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::SystemTime;

use fastrand::Rng;
use kseg_archive::{Error, Gap};
use kseg_store::Store;

use crate::fixture::{Fixture, partition};
use crate::records::{
    Records, add_keys, change_store, copy_dir, latest, moment, records, remove_segment, restore,
};
use crate::sample::{points, size};

const TOPICS: [&str; 2] = ["events", "table"];

struct Model {
    fixture: Fixture,
    rng: Rng,
    /// Every record that the store has ever had.
    written: Records,
    /// The time and the records of each upload.
    states: Vec<(SystemTime, Records)>,
    /// The end offsets of the old copy, if there is one.
    copied: Option<[u64; 2]>,
    lost_objects: BTreeSet<PathBuf>,
}

fn is_named(gaps: &[Gap], topic: &str, offset: u64) -> bool {
    gaps.iter().any(|gap| gap.topic == topic && gap.offsets.contains(&offset))
}

fn ends(store: &Store) -> [u64; 2] {
    TOPICS.map(|topic| partition(store, topic).end_offset())
}

impl Model {
    fn append(&mut self) {
        let (rng, written) = (&mut self.rng, &mut self.written);
        self.fixture.change(|store| {
            for _ in 0..rng.usize(1..4) {
                let (topic, count) = (TOPICS[rng.usize(..2)], rng.usize(1..6));
                add_keys(store, topic, (0..count).map(|_| rng.u8(..12)));
            }
            records(store).into_iter().for_each(|(topic, new)| written.entry(topic).or_default().extend(new));
        });
    }

    /// Uploads, after damaging a segment if `damages` is set, and compares the archive with the intact store.
    fn push(&mut self, damages: bool) {
        let (fixture, rng) = (&self.fixture, &mut self.rng);
        let (intact, previous) = (fixture.change(records), self.states.last().map(|state| state.1.clone()));
        let segments = fixture.segments(TOPICS[rng.usize(..2)]);
        let segment = &segments[rng.usize(..segments.len())];
        let saved = ["log", "index", "timeindex"]
            .map(|name| segment.with_extension(name))
            .map(|path| (fs::read(&path).unwrap(), path));
        let mut bytes = saved[0].0.clone();
        if damages && !bytes.is_empty() {
            let position = rng.usize(..bytes.len());
            match rng.u8(..5) {
                0 => bytes.truncate(position),
                1 => bytes[..=position].fill(0),
                // Neither a checksum nor the order of offsets covers the first bytes of every batch.
                2 => *bytes.last_mut().unwrap() ^= 1,
                _ => bytes.clear(),
            }
            fs::write(segment, &bytes).unwrap();
            match rng.u8(..3) {
                0 if bytes.is_empty() => remove_segment(segment),
                1 if bytes.is_empty() => fs::remove_file(segment).unwrap(),
                _ => {}
            }
        }
        let pushed = fixture.archive.pusher(fixture.path("data")).unwrap().push_intact(|_| {});
        saved.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
        println!(
            "push, damaged: {damages}, {segment:?} has {} of {} bytes: {pushed:?}",
            bytes.len(),
            saved[0].0.len()
        );
        let pushed = pushed.unwrap();
        let (archived, report) = restore(fixture.archive.restorer().partial(true)).unwrap();
        assert!(damages || !pushed.has_errors || !self.lost_objects.is_empty());
        assert!(report.is_complete || pushed.has_errors, "{report:?}");
        for (topic, found) in &archived {
            assert!(found.iter().all(|(offset, record)| self.written[topic].get(offset) == Some(record)));
            let is_lacked = |offset: &&u64| !found.contains_key(offset);
            let lacked = Vec::from_iter(intact[topic].keys().filter(is_lacked).copied());
            let unnamed =
                Vec::from_iter(lacked.iter().filter(|&&offset| !is_named(&report.gaps, topic, offset)));
            // The gap rule can only warn about a compacted topic and a first segment, and not even that about a compacted range.
            let is_compacted = topic == "table" && intact[topic].len() < self.written[topic].len();
            assert!(
                unnamed.is_empty() || (damages && (!pushed.warnings.is_empty() || is_compacted)),
                "{topic}: {unnamed:?}"
            );
            let was_archived =
                |offset: &u64| previous.as_ref().is_some_and(|state| state[topic].contains_key(offset));
            assert!(
                !lacked.iter().any(was_archived) || !self.lost_objects.is_empty(),
                "{topic}: {lacked:?} were removed"
            );
            if !damages && self.lost_objects.is_empty() {
                assert_eq!(latest(found), latest(&intact[topic]));
            }
        }
        self.states.push((moment(), archived));
    }

    /// Lets the old copy grow past the archive and lose the evidence, and checks that it is refused.
    fn push_old_copy(&mut self) {
        let (fixture, old) = (&self.fixture, self.fixture.path("old"));
        let Some(copied) = self.copied.take() else {
            copy_dir(&fixture.path("data"), &old);
            self.copied = Some(fixture.change(ends));
            return;
        };
        let last = |topic| self.states.last().and_then(|state| state.1[topic].keys().next_back().copied());
        if TOPICS.into_iter().zip(copied).any(|(topic, end)| last(topic) >= Some(end)) {
            let target = fixture.change(ends);
            change_store(&old, |store| {
                for (topic, end) in TOPICS.into_iter().zip(target) {
                    (0..3).for_each(|_| add_keys(store, topic, (0..end / 2 + 12).map(|key| key % 12)));
                }
                partition(store, "events").delete_before(self.rng.u64(..=ends(store)[0])).unwrap();
                store.run_maintenance().unwrap();
            });
            let result = fixture.archive.push(&old);
            assert!(matches!(result, Err(Error::Refused { .. })), "{result:?}");
        }
        fs::remove_dir_all(old).unwrap();
    }

    fn step(&mut self) {
        let choice = self.rng.u8(..20);
        println!("step {choice}");
        match choice {
            0..5 => self.append(),
            5..9 => self.push(false),
            9..12 => self.push(true),
            12..14 => self.fixture.change(|store| store.run_maintenance().unwrap()),
            14..16 => self.fixture.change(|store| {
                let events = partition(store, "events");
                events.delete_before(self.rng.u64(events.start_offset()..=events.end_offset())).unwrap();
            }),
            16..19 => self.push_old_copy(),
            _ if self.states.len() > 3 => {
                let object = self.rng.choice(self.fixture.objects("log"));
                self.lost_objects.extend(object.inspect(|object| fs::remove_file(object).unwrap()));
            }
            _ => {}
        }
    }

    /// Checks that each state restores exactly, or names the offsets of its own lost objects.
    fn check_states(&self) {
        for (time, expected) in &self.states {
            let options = || self.fixture.archive.restorer().as_of(*time);
            let (found, report) = restore(options().partial(true)).unwrap();
            let mut expected = expected.clone();
            expected.iter_mut().for_each(|(topic, records)| {
                records.retain(|&offset, _| !is_named(&report.gaps, topic, offset))
            });
            assert_eq!(found, expected, "{report:?}");
            let mut lost = report.gaps.iter().filter(|gap| gap.cause.starts_with("are lost")).peekable();
            assert_eq!(
                options().run(crate::scratch::scratch().path(), |_| {}).is_err(),
                lost.peek().is_some()
            );
            assert!(lost.all(|gap| {
                self.lost_objects.iter().any(|object| gap.cause.contains(object.to_str().unwrap()))
            }));
        }
    }
}

#[test]
fn every_state_restores_exactly_and_nothing_is_left_out_in_silence() {
    for seed in points(0..48, 12) {
        println!("seed {seed}");
        let (written, states, copied, lost_objects) = Default::default();
        let mut model = Model {
            fixture: Fixture::with_history(),
            rng: Rng::with_seed(seed),
            written,
            states,
            copied,
            lost_objects,
        };
        model.append();
        (0..size(10, 36)).for_each(|_| model.step());
        model.push(false);
        model.check_states();
    }
}
