//! A tiered partition keeps its log start, its earlier leader epochs and its local segments.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{LeaderEpoch, Offset, Origin, Uuid, testing};
use kseg_io_backends::Backend;
use kseg_log::cleanup::PolicyReason;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::{Error, Log, LogConfig, LogDir, LogDirOptions, LogManager, OpenOptions, TopicPartition};
use kseg_repair::{Repair, StepKind, Trim, Verifier};

use crate::real_files;
use crate::sample::some;
use crate::support::{Draft, bases, config};

const EPOCHS: &str = "t-0/leader-epoch-checkpoint";
const STARTS: &str = "log-start-offset-checkpoint";
const HISTORY: [&str; 2] = ["0\n3\n0 5\n1 10\n2 20\n", "0\n1\nt 0 5\n"];
/// The value of `remote.storage.enable` in the metadata log, or `None` if there is no metadata log.
const TIERED_SETTINGS: [Option<&str>; 2] = [Some("true"), None];

/// A broker's directory. The log starts at offset 5, and its expired local segments are at 20, 30 and 40.
struct Broker {
    root: tempfile::TempDir,
    sources: ConfigSources,
}

fn backend() -> Arc<dyn Backend> {
    real_files::backend()
}

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

fn append(log: &Log, records: usize, epoch: i32) -> kseg_log::Result<()> {
    log.append_as_leader(Draft::new(records).bytes(), LeaderEpoch::new(epoch), Origin::Client).map(drop)
}

fn metadata_log(tiered: &str) -> BytesMut {
    let text = |text: &str| [&[text.len() as u8 + 1], text.as_bytes()].concat();
    let topic = [vec![1, 2, 0], text("t"), vec![7; 16], vec![0]].concat();
    let setting =
        [vec![1, 4, 0, 2], text("t"), text("remote.storage.enable"), text(tiered), vec![0]].concat();
    testing::batch(Default::default(), -1, None, [topic, setting])
}

impl Broker {
    fn new(setting: Option<&str>) -> Broker {
        let mut broker = Broker { root: tempfile::tempdir().unwrap(), sources: ConfigSources::default() };
        let dir = broker.open();
        let log = dir.get_or_create(&partition(), None).unwrap();
        log.truncate_fully_and_start_at(Offset::new(20), None).unwrap();
        for segment in 0..3 {
            if segment > 0 {
                log.roll(None).unwrap();
            }
            append(&log, 10, 2).unwrap();
        }
        log.update_high_watermark(log.log_end_offset());
        dir.shutdown().unwrap();
        broker.write(EPOCHS, HISTORY[0]);
        broker.write(STARTS, HISTORY[1]);
        broker.write("t-0/partition.metadata", PartitionMetadata::new(Uuid::from_bytes([7; 16])).to_bytes());
        broker.write("meta.properties", "version=1\ncluster.id=a\nnode.id=1\n");
        if let Some(setting) = setting {
            broker.write("../meta/__cluster_metadata-0/00000000000000000000.log", metadata_log(setting));
            broker.write("../server.properties", "node.id=1\n");
            broker.sources.metadata_dir = Some(broker.root.path().join("meta"));
            broker.sources.server_properties = Some(broker.root.path().join("server.properties"));
        } else {
            for (key, value) in [("cleanup.policy", "delete"), ("retention.ms", "1")] {
                broker.sources.overrides.insert(key.into(), value.into());
            }
        }
        broker
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("data").join(name)
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), bytes).unwrap();
    }

    fn remove(&self, offset: i64, ending: &str) {
        fs::remove_file(self.path(&format!("t-0/{offset:020}.{ending}"))).unwrap();
    }

    fn open(&self) -> LogDir {
        LogDir::open_replica(
            self.path(""),
            LogDirOptions { sources: self.sources.clone(), ..LogDirOptions::new(backend()) },
        )
        .unwrap()
    }

    fn history(&self) -> [String; 2] {
        [EPOCHS, STARTS].map(|name| fs::read_to_string(self.path(name)).unwrap())
    }

    /// Returns the contents and modification time of each file in the partition.
    fn files(&self) -> BTreeMap<String, (Vec<u8>, std::time::SystemTime)> {
        let entries = fs::read_dir(self.path("t-0")).unwrap().map(Result::unwrap);
        let file =
            |e: &fs::DirEntry| (fs::read(e.path()).unwrap(), e.metadata().unwrap().modified().unwrap());
        entries.map(|entry| (entry.file_name().into_string().unwrap(), file(&entry))).collect()
    }

    /// Repairs the directory and returns whether a step was refused.
    fn repair(&self, truncate: bool) -> bool {
        let mut repair = Repair::new(backend());
        (repair.sources, repair.truncate) = (self.sources.clone(), truncate);
        let mut plan = repair.plan(&self.path("")).unwrap();
        let refused = plan.steps().iter().any(|step| step.kind == StepKind::Refused);
        let applied = plan.apply();
        assert_eq!(applied.is_err(), refused, "{applied:?}");
        refused
    }

    fn is_healthy(&self) -> bool {
        Verifier::new(&*backend()).partition(&self.path("t-0")).unwrap().findings.is_empty()
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: kseg_log::Result<T>) {
    assert!(matches!(result, Err(Error::Policy { reason: PolicyReason::Tiered, .. })), "{result:?}");
}

/// Tries every call that would change the history of `log`.
fn assert_protected(log: &Log) {
    log.update_high_watermark(log.log_end_offset());
    log.update_config(config(&[("cleanup.policy", "compact,delete"), ("retention.bytes", "1")])).unwrap();
    assert!(log.config().remote_storage_enable && !log.config().cleanup_policy.compact);
    log.update_config((*log.config()).clone()).unwrap();
    assert_eq!(log.delete_old_segments().unwrap().deleted, 0);
    assert_refused(log.delete_records_before(None));
    assert_refused(log.increment_log_start_offset(Offset::new(30)));
    assert_refused(log.truncate_to(Offset::new(19)));
    assert_refused(log.truncate_fully_and_start_at(Offset::new(60), None));
    assert_refused(log.assign_epoch(LeaderEpoch::new(1), log.log_end_offset()));
    assert_refused(append(log, 1, 0));
    assert_refused(log.begin_rewrite().unwrap().begin_replacement(Offset::new(20)).map(drop));
    append(log, 1, 2).unwrap();
    assert_eq!((bases(log)[..3].to_vec(), log.log_start_offset()), (vec![20, 30, 40], Offset::new(20)));
}

#[test]
fn a_data_directory_keeps_the_history() {
    for setting in TIERED_SETTINGS {
        let broker = Broker::new(setting);
        assert!(broker.is_healthy());
        for crashed in [false, true] {
            if crashed {
                fs::remove_file(broker.path(".kafka_cleanshutdown")).unwrap();
                fs::remove_file(broker.path("recovery-point-offset-checkpoint")).unwrap();
            }
            let dir = broker.open();
            let log = dir.get_or_create(&partition(), Some(config(&[("retention.ms", "2")]))).unwrap();
            dir.get_or_create(&partition(), Some((*log.config()).clone())).unwrap();
            assert_protected(&log);
            assert!(dir.warnings().iter().any(|warning| warning.contains("left to the broker")));
            dir.shutdown().unwrap();
            assert_eq!(broker.history(), HISTORY);
        }
    }
}

#[test]
fn a_log_opened_on_its_own_keeps_the_history() {
    let broker = Broker::new(None);
    for caller_stores_offsets in [true, false, false] {
        let options = OpenOptions { caller_stores_offsets, ..OpenOptions::new(backend()) };
        let log = Log::open_replica(broker.path("t-0"), options).unwrap();
        assert_protected(&log);
        log.close().unwrap();
        assert_eq!(broker.history(), HISTORY);
    }
    let dir = broker.open();
    assert_protected(&dir.get(&partition()).unwrap().unwrap());
    dir.shutdown().unwrap();
    assert_eq!(broker.history(), HISTORY);
}

#[test]
fn a_manager_does_not_move_a_tiered_partition() {
    for setting in TIERED_SETTINGS {
        let broker = Broker::new(setting);
        let paths = [broker.path(""), broker.root.path().join("other")];
        let logs = LogManager::open_replica(
            &paths,
            &LogDirOptions { sources: broker.sources.clone(), ..LogDirOptions::new(backend()) },
        )
        .unwrap();
        assert_protected(&logs.get(&partition()).unwrap().unwrap());
        assert_refused(logs.move_step(&partition(), &paths[1], usize::MAX));
        assert!(logs.shutdown().iter().all(|(_, report)| report.is_ok()));
        assert_eq!(broker.history(), HISTORY);
    }
}

#[test]
fn files_are_evidence_only_while_the_configuration_is_unknown() {
    let (local_epochs, no_start) = ("0\n1\n2 20\n", "0\n0\n");
    for (setting, [epochs, starts], tiered) in [
        (None, [HISTORY[0], no_start], true),
        (None, [local_epochs, "0\n1\nt 0 20\n"], true),
        (None, [local_epochs, no_start], false),
        (None, ["0\n1\n2 25\n", "0\n1\nt 0 25\n"], false),
        (Some("true"), [local_epochs, no_start], true),
        (Some("false"), HISTORY, false),
    ] {
        let mut broker = Broker::new(setting);
        broker.write(EPOCHS, epochs);
        broker.write(STARTS, starts);
        let dir = broker.open();
        let deleted = dir.get(&partition()).unwrap().unwrap().delete_old_segments().unwrap().deleted;
        assert_eq!(deleted, if tiered { 0 } else { 3 }, "{setting:?} {epochs:?} {starts:?}");
        broker.sources.overrides.insert("remote.storage.enable".into(), "false".into());
        let resolver = ConfigResolver::read(&*backend(), &broker.path(""), &broker.sources).unwrap();
        assert_eq!(resolver.topic("t").effective().remote_storage_enable, setting == Some("true"));
    }
}

#[test]
fn tiered_storage_cannot_be_enabled_for_another_topic() {
    let dir = Broker::new(Some("true"));
    let tiered = LogConfig { remote_storage_enable: true, ..LogConfig::default() };
    let created = dir.open().get_or_create(&TopicPartition::new("u", 0), Some(tiered));
    assert!(matches!(created, Err(Error::Config(_))), "{created:?}");
}

#[test]
fn repair_starts_a_log_that_is_not_tiered_at_its_first_segment() {
    let broker = Broker::new(Some("false"));
    assert!(!broker.repair(false) && broker.is_healthy());
    assert_eq!(broker.history()[0], "0\n1\n2 20\n");
}

#[test]
fn repair_changes_only_the_file_with_a_finding() {
    for setting in TIERED_SETTINGS {
        for ending in ["index", "timeindex"] {
            let broker = Broker::new(setting);
            broker.remove(30, ending);
            let before = broker.files();
            assert!(!broker.repair(false) && broker.is_healthy());
            let mut after = broker.files();
            after.remove(&format!("{:020}.{ending}", 30)).unwrap();
            assert!(after == before, "{setting:?} {ending}");
            assert_eq!(broker.history(), HISTORY);
        }
    }
}

#[test]
fn repair_of_records_epochs_or_checkpoints_keeps_the_history() {
    let damages: [fn(&Broker); 5] = [
        |broker| broker.write(&format!("t-0/{:020}.log", 20), [9; 200]),
        |broker| broker.remove(20, "log"),
        |broker| broker.write(EPOCHS, "0\n3\n0 5\n1 10\n2 30\n"),
        |broker| broker.write(STARTS, "0\n1\nt 0"),
        |broker| broker.write(STARTS, "0\n1\nt 0 99\n"),
    ];
    for setting in some(1, TIERED_SETTINGS) {
        for (n, damage) in damages.iter().enumerate() {
            for truncate in [false, true] {
                let broker = Broker::new(setting);
                damage(&broker);
                assert!(!broker.repair(truncate) && broker.is_healthy(), "{setting:?} {n}");
                assert_eq!(broker.history(), HISTORY, "{setting:?} {n}");
            }
        }
    }
}

#[test]
fn repair_does_not_guess_lost_remote_epochs() {
    for setting in TIERED_SETTINGS {
        for epochs in ["0\n3\n0 5\n1", "0\n0\n", "0\n1\n7 5\n"] {
            let broker = Broker::new(setting);
            broker.write(EPOCHS, epochs);
            assert!(broker.repair(false), "{epochs:?}");
            assert_eq!(broker.history(), [epochs, HISTORY[1]]);
        }
    }
}

#[test]
fn a_partition_without_local_segments_is_not_restarted_at_its_log_start() {
    for setting in TIERED_SETTINGS {
        let broker = Broker::new(setting);
        for file in broker.files().keys().filter(|file| file.starts_with('0')) {
            fs::remove_file(broker.path("t-0").join(file)).unwrap();
        }
        assert!(broker.repair(false));
        assert!(matches!(broker.open().get(&partition()), Err(Error::Metadata { .. })));
        assert_eq!(broker.history(), HISTORY);
    }
}

#[test]
fn recovery_does_not_empty_a_log_that_ends_below_its_start() {
    for setting in TIERED_SETTINGS {
        let broker = Broker::new(setting);
        broker.write(STARTS, "0\n1\nt 0 99\n");
        assert!(matches!(broker.open().get(&partition()), Err(Error::Metadata { .. })));
        assert!(!broker.repair(false));
        assert_protected(&broker.open().get(&partition()).unwrap().unwrap());
        assert_eq!(broker.history(), HISTORY);
    }
}

#[test]
fn trim_needs_force_and_deletes_only_local_segments() {
    for setting in TIERED_SETTINGS {
        let broker = Broker::new(setting);
        for force in [false, true] {
            let mut trim = Trim::new(backend());
            (trim.sources, trim.force, trim.max_bytes) = (broker.sources.clone(), force, Some(0));
            let applied = trim.plan(&broker.path("t-0")).unwrap().apply();
            assert_eq!(applied.is_ok(), force, "{applied:?}");
            assert_eq!(broker.files().contains_key(&format!("{:020}.log", 30)), !force);
            assert_eq!(broker.history(), HISTORY);
        }
    }
}
