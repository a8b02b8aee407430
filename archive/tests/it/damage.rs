//! Damages each file of a store, and then opens, backs up, uploads and repairs it in different orders.

mod template;

use std::collections::BTreeSet;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::StdBackend;
use kseg_repair::{Repair, StepKind, Verifier};
use kseg_store::{Reader, Store};

use self::Action::{Backup, Open, Push};
use self::template::{Ending, Records, Template, open, value};
use crate::fixture::{Fixture, partition};
use crate::sample::{points, some};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Remove,
    Empty,
    Halve,
    ChangeBit,
    OlderCopy(usize),
}

const DAMAGES: [Damage; 7] = [
    Damage::Remove,
    Damage::Empty,
    Damage::Halve,
    Damage::ChangeBit,
    Damage::OlderCopy(0),
    Damage::OlderCopy(1),
    Damage::OlderCopy(2),
];

#[derive(Clone, Copy, Debug)]
enum Action {
    Open,
    Backup,
    Push,
    Repair,
}

/// Each action comes first once, and both before and after each other one.
const ORDERS: [[Action; 4]; 4] = [
    [Open, Backup, Push, Action::Repair],
    [Backup, Action::Repair, Open, Push],
    [Push, Open, Action::Repair, Backup],
    [Action::Repair, Push, Backup, Open],
];

/// Returns the positions that are not followed by eight zeros. Most of a journal or an active segment can be unused.
fn used(bytes: &[u8]) -> Vec<usize> {
    const STEP: usize = 512;
    let has_data = |at: usize, len: usize| ![0; STEP + 8].starts_with(&bytes[at..bytes.len().min(at + len)]);

    let steps = (0..bytes.len()).step_by(STEP).filter(|&at| has_data(at, STEP + 8));
    steps.flat_map(|at| at..bytes.len().min(at + STEP)).filter(|&at| has_data(at, 8)).collect()
}

/// Returns the new contents of a file, or `None` if it is removed.
fn damaged(template: &Template, file: &Path, damage: Damage, seed: u64) -> Option<Vec<u8>> {
    let mut bytes = template.tree[file].clone();
    let mut random = fastrand::Rng::with_seed(seed);

    match damage {
        Damage::Remove => return None,
        Damage::Empty => bytes.clear(),
        Damage::Halve => bytes.truncate(used(&bytes).last().unwrap_or(&bytes.len()) / 2),
        Damage::ChangeBit => {
            if let Some(at) = random.choice(used(&bytes)).or(random.choice(0..bytes.len())) {
                bytes[at] ^= 1 << random.u8(..8);
            }
        }
        Damage::OlderCopy(age) => bytes = template.older[age].get(file).cloned().unwrap_or(bytes),
    }
    Some(bytes)
}

/// Reads to the end, and checks that each record has the value of its offset.
fn offsets(reader: kseg_store::Result<Reader>) -> kseg_store::Result<BTreeSet<u64>> {
    let records = reader?.collect::<Result<Vec<_>, _>>()?;
    for record in &records {
        assert_eq!(record.value(), Some(value(record.offset()).as_bytes()), "offset {}", record.offset());
    }
    Ok(records.iter().map(|record| record.offset()).collect())
}

fn read_only(path: &Path, topic: &str) -> kseg_store::Result<BTreeSet<u64>> {
    offsets(Store::open_read_only(path)?.topic(topic)?.partition(0)?.read_all())
}

/// One damaged store.
struct Trial<'t> {
    template: &'t Template,
    fixture: Fixture,
    /// The acknowledged records that have not been reported as lost.
    expected: Records,
    /// All errors and warnings.
    alarms: Vec<String>,
    /// Whether the damage is in the journal, which has the only copy of the last deletion.
    is_journal_damaged: bool,
}

impl<'t> Trial<'t> {
    fn new(template: &'t Template) -> Self {
        let expected = template.acknowledged.clone();
        Trial { template, fixture: template.write(), expected, alarms: Vec::new(), is_journal_damaged: false }
    }

    fn run(&mut self, order: [Action; 4]) {
        for topic in self.template.acknowledged.keys() {
            self.check("read-only", topic, read_only(&self.fixture.path("data"), topic));
        }
        for action in order {
            match action {
                Open => self.open(),
                Backup => self.backup(),
                Push => self.push(),
                Action::Repair => self.repair(),
            }
        }
        self.check_repaired();
    }

    /// Returns the value, or notes the error.
    fn ok<T>(&mut self, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|error| self.alarms.push(error.to_string())).ok()
    }

    /// Checks that a read has failed, or has returned the expected records.
    fn check(&mut self, place: &str, topic: &str, found: kseg_store::Result<BTreeSet<u64>>) {
        let Some(found) = self.ok(found) else { return };
        let missing: Vec<_> = self.expected[topic].difference(&found).collect();
        assert!(missing.is_empty(), "{place}: {topic} silently lacks {missing:?}; {:?}", self.alarms);
    }

    /// Accepts the loss that a warning of a recovery names, if it names one.
    fn accept_warning(&mut self, warning: &str) {
        let Some((topic, range)) = warning.split_once("-0: the records at offsets ") else { return };
        let (first, last) = range.trim_end_matches(" are lost").split_once(" to ").unwrap();
        let lost = first.parse::<u64>().unwrap()..=last.parse().unwrap();

        if let Some(offsets) = self.expected.get_mut(topic) {
            offsets.retain(|offset| !lost.contains(offset));
        }
    }

    fn open(&mut self) {
        let Some(store) = self.ok(open(&self.fixture.path("data"))) else { return };
        self.alarms.extend_from_slice(&store.recovery().warnings);
        for warning in &store.recovery().warnings {
            self.accept_warning(warning);
        }
        // The trial's files are a copy, which opens if it lacks only its newest records.
        for loss in store.losses() {
            if let Some(offsets) = self.expected.get_mut(loss.topic.as_str()) {
                offsets.retain(|offset| !loss.offsets.contains(offset));
            }
        }

        for topic in self.template.acknowledged.keys() {
            self.check(
                "open",
                topic,
                offsets(store.topic(topic).and_then(|topic| topic.partition(0)?.read_all())),
            );
        }
        self.ok(store.run_maintenance());
        self.ok(store.close());
    }

    fn backup(&mut self) {
        let target = self.fixture.path("backup");
        let result = Store::open_read_only(self.fixture.path("data"))
            .and_then(|store| store.backup(&target, |_, _| {}));
        let is_complete = self.ok(result).is_some();
        self.check_copy(&target, is_complete);
    }

    fn push(&mut self) {
        let report = self.ok(self.fixture.archive.push(self.fixture.path("data")));
        let is_complete = report.as_ref().is_some_and(|report| !report.has_errors);
        self.alarms.extend(report.into_iter().flat_map(|report| report.warnings));

        let target = self.fixture.path("restored");
        self.fixture.archive.restorer().partial(true).run(&target, |_| {}).unwrap();
        self.check_copy(&target, is_complete);
    }

    /// Checks that a copy has kept its records, and has all others if its update has succeeded.
    fn check_copy(&mut self, copy: &Path, is_complete: bool) {
        for (topic, earlier) in &self.template.copied {
            let found = read_only(copy, topic).unwrap();
            assert!(found.is_superset(earlier), "{}: {topic} has shrunk to {found:?}", copy.display());
        }
        for topic in self.template.acknowledged.keys().filter(|_| is_complete) {
            self.check(&copy.to_string_lossy(), topic, Ok(read_only(copy, topic).unwrap()));
        }
    }

    fn repair(&mut self) {
        let data = self.fixture.path("data");
        let mut steps = Vec::new();
        for _ in 0..2 {
            let mut plan = Repair::new(Arc::new(StdBackend::new())).plan(&data).unwrap();
            plan.apply().unwrap();
            steps.extend_from_slice(plan.steps());
            if !plan.needs_second_pass() {
                break;
            }
        }

        for step in steps {
            assert_ne!(step.kind, StepKind::Refused, "{step:?}");
            if step.kind != StepKind::Lost {
                continue;
            }
            self.alarms.push(format!("{step:?}"));
            let name = step.path.strip_prefix(&data).unwrap().to_str().unwrap();
            let topic = name.split_once("-0").and_then(|(topic, _)| self.expected.get_mut(topic));
            if let Some((offsets, lost)) = topic.zip(step.offsets) {
                offsets.retain(|&offset| !(lost.start.get()..lost.end.get()).contains(&offset.cast_signed()));
            }
        }
    }

    /// Checks that the store works again, and continues at its old offsets.
    fn check_repaired(&mut self) {
        let data = self.fixture.path("data");
        let store = open(&data).unwrap();
        let mut warnings = store.recovery().warnings.clone();
        if store.losses().iter().any(|loss| loss.topic == kseg_log::internal::own_files::POSITIONS_TOPIC) {
            warnings.retain(|warning| !warning.contains("but later saves may be lost"));
        }
        assert_eq!(warnings, [""; 0]);
        assert_eq!(store.topics(), Vec::from_iter(self.expected.keys().cloned()));

        for (topic, acknowledged) in &self.template.acknowledged {
            let partition = partition(&store, topic);
            self.check("repaired", topic, Ok(offsets(partition.read_all()).unwrap()));

            assert!(Some(&partition.end_offset()) > acknowledged.last(), "{topic} reuses offsets");

            let may_lose_deletion = topic == "queue" && self.is_journal_damaged && !self.alarms.is_empty();
            let start = if may_lose_deletion { Some(&12) } else { acknowledged.first() };
            assert!(Some(&partition.start_offset()) >= start, "{topic} has deleted records");
        }
        store.close().unwrap();

        let report = Verifier::new(&StdBackend::new()).directory(&data).unwrap();
        assert!(report.is_healthy(), "{:?}", report.findings);
    }
}

/// Runs the selected trials for the files that `selects` accepts.
fn sweep_files(ending: Ending, idle_partitions: u32, stride: u64, selects: impl Fn(&Path) -> bool) {
    let template = Template::new(ending, idle_partitions);
    let mut cases = Vec::new();
    for file in template.store_files().into_iter().filter(|file| selects(file)) {
        for damage in DAMAGES {
            if damaged(&template, file, damage, 0).as_ref() != template.tree.get(file) {
                cases.extend(ORDERS.map(|order| (file, damage, order)));
            }
        }
    }
    assert!(cases.len() > 200, "{} cases", cases.len());

    let mut failed = Vec::new();
    for point in points(0..cases.len() as u64, stride) {
        let (file, damage, order) = cases[point as usize];
        let mut trial = Trial::new(&template);
        trial.is_journal_damaged = file.to_str().unwrap().contains("kseg-journal");
        let path = trial.fixture.temp.path().join(file);
        match damaged(&template, file, damage, point) {
            Some(bytes) => fs::write(path, bytes).unwrap(),
            None => fs::remove_file(path).unwrap(),
        }

        if catch_unwind(AssertUnwindSafe(|| trial.run(order))).is_err() {
            eprintln!("in trial {point}: {damage:?} of {}, then {order:?}", file.display());
            failed.push(point);
        }
    }
    assert!(failed.is_empty(), "of {} trials, these failed: {failed:?}", cases.len());
}

/// Returns whether `file` is in the root or belongs to the dormant topic. Other sweeps cover the rest.
fn concerns_dormant(file: &Path) -> bool {
    file.parent() == Some("data".as_ref()) || file.to_str().unwrap().contains("dormant")
}

#[test]
fn no_damaged_file_of_a_closed_store_loses_records_in_silence() {
    sweep_files(Ending::Closed, 1, 80, |_| true);
}

#[test]
fn no_damaged_file_of_a_killed_store_loses_records_in_silence() {
    sweep_files(Ending::Killed, 1, 80, |_| true);
}

#[test]
fn no_damaged_file_of_a_dormant_topic_loses_records_in_silence() {
    for ending in some(1, [Ending::Closed, Ending::Killed]) {
        sweep_files(ending, 65, 160, concerns_dormant);
    }
}

#[test]
fn an_undamaged_store_raises_no_alarm() {
    for (ending, idle_partitions) in
        some(1, [Ending::Closed, Ending::Killed].into_iter().flat_map(|one| [(one, 1), (one, 65)]))
    {
        let template = Template::new(ending, idle_partitions);
        for order in points(0..4, 2).map(|index| ORDERS[index as usize]) {
            let mut trial = Trial::new(&template);
            trial.run(order);
            assert_eq!(trial.alarms, [""; 0], "{ending:?}, {order:?}");
        }
    }
}

#[test]
fn a_damaged_last_batch_after_the_checkpoint_is_not_a_torn_write() {
    let template = Template::new(Ending::Killed, 1);
    let file = Path::new("data/late-0/00000000000000000000.log");
    let (in_base_offset, in_records) = (5, 100);

    for position in [in_base_offset, in_records] {
        for order in some(1, ORDERS) {
            let mut trial = Trial::new(&template);
            let mut bytes = template.tree[file].clone();
            bytes[position] ^= 1;
            fs::write(trial.fixture.temp.path().join(file), bytes).unwrap();

            trial.run(order);

            assert!(!trial.alarms.is_empty(), "position {position}, {order:?}");
        }
    }
}
