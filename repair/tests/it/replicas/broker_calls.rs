//! The calls with which a broker follows its controller, and answers queries.

use std::path::PathBuf;

use kseg_format::Uuid;
use kseg_io_backends::{Fault, Faulty, Loss, PowerLoss};
use kseg_log::{Error, LogConfig, LogManager};

use super::*;

const ID: Uuid = Uuid::from_bytes([7; 16]);
const OTHER_ID: Uuid = Uuid::from_bytes([8; 16]);

fn open_manager(backend: Arc<dyn Backend>) -> LogManager {
    LogManager::open_replica(&["/a", "/b"].map(PathBuf::from), &LogDirOptions::new(backend)).unwrap()
}

#[test]
fn a_partition_is_created_alone_with_its_id_in_the_chosen_directory() {
    let disk = Arc::new(PowerLoss::new());
    let replica = TopicPartition::new("t", 3);
    let running = open_manager(disk.clone());
    running.create_partition(&replica, ID, Path::new("/b"), None).unwrap();

    let manager = open_manager(Arc::new(disk.after(Loss::Everything)));
    let log = manager.create_partition(&replica, ID, Path::new("/a"), None).unwrap();

    assert_eq!(log.dir(), Path::new("/b/t-3"));
    assert_eq!(manager.dir_of(&replica).unwrap().unwrap().topic_id(&replica).unwrap(), Some(ID));
    assert_eq!(manager.partitions().unwrap(), [replica]);
}

#[test]
fn a_partition_with_a_conflicting_id_is_not_created() {
    let manager = open_manager(memory());
    let create = |topic, index, id, dir| {
        manager.create_partition(&TopicPartition::new(topic, index), id, Path::new(dir), None).map(drop)
    };
    create("t", 0, ID, "/a").unwrap();

    assert!(matches!(create("t", 0, OTHER_ID, "/a"), Err(Error::TopicId { .. })));
    assert!(matches!(create("t", 1, OTHER_ID, "/b"), Err(Error::TopicId { .. })));
    assert!(matches!(create("u", 0, ID, "/b"), Err(Error::SharedTopicId { .. })));
    assert!(matches!(create("u", 0, Uuid::ZERO, "/b"), Err(Error::InvalidArgument { .. })));
    assert!(matches!(create("u", 0, OTHER_ID, "/c"), Err(Error::InvalidArgument { .. })));
    assert_eq!(manager.partitions().unwrap(), [partition()]);

    assert!(manager.delete(&partition()).unwrap());
    create("t", 0, OTHER_ID, "/a").unwrap();
}

#[test]
fn a_created_partition_keeps_its_retention_after_a_restart_and_a_move() {
    let backend = memory();
    let options = LogDirOptions {
        config: LogConfig::from_pairs([("retention.ms", "1000")]).unwrap(),
        ..LogDirOptions::new(backend)
    };
    let open = |paths: &[&str]| {
        LogManager::open_replica(&Vec::from_iter(paths.iter().map(PathBuf::from)), &options).unwrap()
    };
    let manager = open(&["/a", "/b"]);
    manager.create_partition(&partition(), ID, Path::new("/a"), None).unwrap();
    assert_eq!(manager.move_step(&partition(), Path::new("/b"), 1 << 20).unwrap(), 0);
    manager.shutdown();

    let log = open(&["/b"]).get(&partition()).unwrap().unwrap();

    assert!(log.config().cleanup_policy.delete);
    assert_eq!(log.config().retention_ms, 1000);
}

#[test]
fn a_shutdown_stores_the_broker_epoch_in_every_directory() {
    let backend = memory();
    let manager = open_manager(backend.clone());
    assert_eq!(manager.broker_epoch(), None);

    let reports = manager.shutdown_with_broker_epoch(42);

    assert!(reports.into_iter().all(|(_, report)| report.unwrap().clean));
    assert_eq!(open_manager(backend).broker_epoch(), Some(42));
}

#[test]
fn producers_transactions_and_epochs_are_queried_without_io() {
    let disk = Arc::new(Faulty::new(memory()));
    let node = Node::open(disk.clone());
    node.send_once();
    node.lead(4);
    Client::new(2).write(&node, "older").unwrap();
    Client::new(1).write(&node, "newer").unwrap();

    disk.inject(Fault::on_any().always());
    let ids = Vec::from_iter(node.log.producers().iter().map(|producer| producer.id.get()));
    let open = Vec::from_iter(node.log.open_transactions().iter().map(|producer| producer.transaction_start));
    let epochs = [0, 1, 2].map(|offset| node.log.epoch_for_offset(at(offset)).unwrap().get());

    assert_eq!((ids, open, epochs), (vec![1, 2, 9], vec![Some(at(1)), Some(at(2))], [0, 4, 4]));
    assert_eq!(disk.fired(), 0);
}

#[test]
fn a_broker_epoch_or_an_internal_topic_does_not_stop_the_cleanup() {
    let options = LogDirOptions::new(memory());
    let config =
        LogConfig::from_pairs([("cleanup.policy", "compact,delete"), ("retention.ms", "1000")]).unwrap();
    let dir = LogDir::open_replica(Path::new(ROOT), options.clone()).unwrap();
    dir.create_partition(&partition(), ID, Some(config.clone())).unwrap();
    dir.create_partition(&TopicPartition::new("__consumer_offsets", 0), OTHER_ID, None).unwrap();
    dir.shutdown_with_broker_epoch(41).unwrap();

    for _ in 0..2 {
        let dir = LogDir::open_replica(Path::new(ROOT), options.clone()).unwrap();
        assert_eq!(*dir.get(&partition()).unwrap().unwrap().config(), config);
        assert_eq!((dir.broker_epoch(), dir.warnings()), (Some(41), Vec::new()));
        dir.shutdown().unwrap();
    }
}

#[test]
fn a_folder_that_gets_its_id_later_keeps_its_cleanup() {
    let options = LogDirOptions::new(memory());
    let dir = LogDir::open_replica(Path::new(ROOT), options.clone()).unwrap();
    let config = dir.get_or_create(&partition(), None).unwrap().config();
    dir.create_partition(&partition(), ID, None).unwrap();
    dir.shutdown().unwrap();

    let dir = LogDir::open_replica(Path::new(ROOT), options).unwrap();

    assert_eq!(dir.get(&partition()).unwrap().unwrap().config(), config);
    assert_eq!(dir.warnings(), [""; 0]);
}

#[test]
fn a_move_keeps_the_offset_of_kept_markers_and_the_epochs() {
    let manager = open_manager(memory());
    let log = manager.create_partition(&partition(), ID, Path::new("/a"), None).unwrap();
    log.assign_epoch(LeaderEpoch::new(2), Offset::ZERO).unwrap();
    log.append_as_follower(
        testing::batch(testing::stored(0, 2), 0, None, ["v"]).freeze(),
        LeaderEpoch::new(2),
    )
    .unwrap();
    log.assign_epoch(LeaderEpoch::new(3), at(1)).unwrap();
    log.keep_markers_from(Some(Offset::ZERO)).unwrap();

    assert_eq!(manager.move_step(&partition(), Path::new("/b"), 1 << 20).unwrap(), 0);

    let log = manager.get(&partition()).unwrap().unwrap();
    assert_eq!(
        (log.latest_epoch(), log.markers_kept_from()),
        (Some(LeaderEpoch::new(3)), Some(Offset::ZERO))
    );
}
