//! Directories with so many topics or partitions that they log their changes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use kseg_format::Uuid;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, MemoryBackend, Metered, PowerLoss};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::internal::store::read_config_file;
use kseg_log::{Error, LogConfig, LogDir, LogDirOptions, Result, TopicPartition};

use crate::sweep::{simulated_disk, sweep_copies};

const DATA: &str = "/data";
const CHANGES: &str = "/data/kseg-topics.changes";
const CONFIG: &str = "/data/kseg-config.json";
/// The topics of a directory whose ids and configurations together exceed the limit for a rewrite.
const MANY: u64 = 34;

fn open(backend: Arc<dyn Backend>) -> LogDir {
    LogDir::open_replica(Path::new(DATA), LogDirOptions::new(backend)).unwrap()
}

fn read(backend: &dyn Backend, path: &str) -> Option<Vec<u8>> {
    backend.names().read(Path::new(path), 1 << 26).unwrap()
}

fn partition(number: u64) -> TopicPartition {
    TopicPartition::new(format!("t{number}"), 0)
}

fn id(number: u64) -> Uuid {
    Uuid::from_bytes(u128::from(number + 100).to_be_bytes())
}

fn limited(bytes: i64) -> Option<LogConfig> {
    Some(LogConfig { retention_bytes: bytes, ..LogConfig::default() })
}

fn create(dir: &LogDir, number: u64) -> Result<()> {
    dir.create_partition(&partition(number), id(number), limited(1000)).map(drop)
}

fn with_replicas(backend: Arc<dyn Backend>, count: u64) -> LogDir {
    let dir = open(backend);
    (0..count).for_each(|number| create(&dir, number).unwrap());
    dir
}

/// Returns the size limit of each partition that has a folder, after checking that none looks like a broker's.
fn limits(backend: &dyn Backend) -> BTreeMap<String, i64> {
    let resolver = ConfigResolver::read(backend, Path::new(DATA), &ConfigSources::default()).unwrap();
    let snapshot = DirSnapshot::load(backend, Path::new(DATA)).unwrap();
    let mut limits = BTreeMap::new();
    for entry in backend.names().list_names(Path::new(DATA)).unwrap() {
        let Some(topic) = entry.name.to_str().unwrap().strip_suffix("-0") else { continue };
        assert!(!resolver.is_broker_topic(topic), "{topic}");
        if snapshot.is_being_deleted(topic) {
            continue;
        }

        let config = resolver.partition(&TopicPartition::new(topic, 0));
        limits.insert(topic.to_owned(), config.effective().retention_bytes);
    }
    limits
}

#[test]
fn bytes_written_grow_in_proportion_to_the_topics() {
    let written = |topics: u64| {
        let disk = Arc::new(Metered::new(Arc::new(MemoryBackend::new())));
        let dir = with_replicas(disk.clone(), topics);
        for number in 0..topics {
            dir.create_topic(&format!("listed{number}"), 1, []).unwrap();
            dir.alter_topic(&format!("t{number}"), [("retention.bytes", "5")], []).unwrap();
        }
        (0..topics).for_each(|number| dir.delete_topic(&format!("t{number}")).unwrap());

        let writes =
            disk.tallies().into_iter().filter(|((call, _), _)| matches!(call, Call::Replace | Call::Write));
        writes.map(|(_, tally)| tally.bytes).sum::<u64>()
    };

    let (small, large) = (written(100), written(500));
    assert!(large <= 6 * small, "100 topics write {small} bytes, and 500 write {large}");
}

#[test]
fn readers_see_logged_changes_and_a_shutdown_merges_them() {
    let disk = Arc::new(PowerLoss::new());
    let dir = with_replicas(disk.clone(), MANY);
    dir.get_or_create(&partition(0), limited(7)).unwrap();
    dir.delete_topic("t1").unwrap();

    let expected = limits(&*disk);
    assert_eq!((expected["t0"], expected["t33"], expected.len()), (7, 1000, 33));
    let copy = read_config_file(&*disk, Path::new(DATA)).unwrap();
    assert_ne!(copy, read(&*disk, CONFIG));

    let crashed = Arc::new(disk.after(Loss::Everything));
    assert_eq!(limits(&*crashed), expected);
    let reopened = open(crashed.clone());
    assert!(reopened.unknown().is_empty());

    dir.shutdown().unwrap();
    for backend in [crashed, disk] {
        assert_eq!(read(&*backend, CHANGES), None);
        assert_eq!(read(&*backend, CONFIG), copy);
        assert_eq!(limits(&*backend), expected);
    }
}

#[test]
fn logged_changes_survive_power_loss_at_every_call() {
    let base = Arc::new(simulated_disk());
    with_replicas(base.clone(), MANY).shutdown().unwrap();

    sweep_copies(&base, 3, |disk, call| {
        let dir = open(disk.clone());
        // The log becomes long enough for a merge during the steps.
        (0..64).for_each(|bytes| drop(dir.get_or_create(&partition(2), limited(bytes)).unwrap()));

        disk.cut_at(disk.calls() + call);
        let steps: [&dyn Fn() -> Result<()>; 8] = [
            &|| create(&dir, MANY),
            &|| dir.get_or_create(&partition(0), limited(7)).map(drop),
            &|| dir.alter_topic("t1", [("retention.bytes", "8")], []).map(drop),
            &|| dir.create_topic("new", 1, [("retention.bytes", "9")]).map(drop),
            &|| dir.delete_topic("t3"),
            &|| dir.get_or_create(&partition(0), limited(6)).map(drop),
            &|| dir.clear_saved_config(),
            &|| dir.shutdown().map(drop),
        ];
        let done = steps.iter().take_while(|step| step().is_ok()).count();

        let after = Arc::new(disk.after(Loss::Random(call)));
        let found = limits(&*after);
        let is_cleared = found["t4"] == -1;
        let applied = [
            found.get("t34") == Some(&if is_cleared { -1 } else { 1000 }),
            found["t0"] != 1000,
            found["t1"] == 8,
            found.get("new") == Some(&9),
            !found.contains_key("t3"),
            found["t0"] == if is_cleared { -1 } else { 6 },
            is_cleared,
        ];
        for (step, applied) in applied.into_iter().enumerate().filter(|&(step, _)| step != done) {
            assert_eq!(applied, step < done, "step {step} at call {call}");
        }
        assert!([8, 1000].contains(&found["t1"]), "call {call}");
        assert_eq!([found["t2"], found["t33"]], if is_cleared { [-1, -1] } else { [63, 1000] });

        drop(open(after.clone()));
        assert_eq!(limits(&*after), found, "call {call}");
        assert!(disk.is_off() || done == steps.len());
        disk.is_off()
    });
}

#[test]
fn a_change_that_cannot_be_logged_is_undone() {
    let disk = Arc::new(Faulty::new(Arc::new(MemoryBackend::new())));
    let dir = with_replicas(disk.clone(), MANY);
    let before = limits(&*disk);

    disk.inject(Fault::on(Call::Write).under(CHANGES).always().error(Fault::ENOSPC));
    dir.alter_topic("t1", [("retention.bytes", "8")], []).unwrap_err();
    assert_eq!(dir.resolver().partition(&partition(1)).effective().retention_bytes, 1000);

    dir.shutdown().unwrap();
    assert_eq!(limits(&*disk), before);
}

#[test]
fn a_large_directory_knows_its_ids_and_folders() {
    let dir = with_replicas(Arc::new(MemoryBackend::new()), 70);
    let listed = dir.create_topic("a.b", 3, []).unwrap();
    let other = TopicPartition::new("other", 0);
    for taken in [id(5), listed.id] {
        assert!(matches!(dir.create_partition(&other, taken, None), Err(Error::SharedTopicId { .. })));
    }

    dir.get_or_create(&TopicPartition::new("c.d", 4), None).unwrap();
    for name in ["t5", "a_b", "c_d", "c.d"] {
        assert!(matches!(dir.create_topic(name, 1, []), Err(Error::Topic { .. })), "{name}");
    }

    ["t5", "a.b", "c.d"].into_iter().for_each(|name| dir.delete_topic(name).unwrap());
    assert_eq!(dir.partitions().unwrap().len(), 69);
    dir.create_partition(&other, id(5), None).unwrap();
    dir.create_partition(&TopicPartition::new("another", 0), listed.id, None).unwrap();
}
