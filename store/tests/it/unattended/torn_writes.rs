//! Interrupted work that looks like damage, or meets it.

use kseg_store::Durability;

use super::*;
use crate::sample::points;
use crate::topics::simulated;

/// Returns a killed store with three sparse records. The first has lost a page that had one set bit.
fn without_a_sparse_page(durability: Durability) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    store.topic_with("jobs", TopicConfig::new().durability(durability)).unwrap();
    let mut bitmap = vec![0; 16_384];
    bitmap[6000] = 4;
    for _ in 0..3 {
        first(&store, "jobs").append(Record::new(bitmap.clone())).unwrap().wait().unwrap();
    }

    let disk = killed(&disk);
    edit(&*disk, FIRST_SEGMENT, 0, |batch| batch[4096..8192].fill(0));
    disk
}

#[test]
fn a_torn_batch_that_looks_like_a_flipped_bit_needs_no_repair() {
    simulated(|| {
        let store = open(&without_a_sparse_page(Durability::Buffered));

        assert_eq!(first(&store, "jobs").end_offset(), 0);
        assert!(store.recovery().to_string().contains(".log.cut"));
    });
}

#[test]
fn the_same_bit_in_a_durable_batch_costs_no_later_record() {
    simulated(|| {
        let disk = without_a_sparse_page(Durability::default());

        let error = builder(disk.clone()).open(ROOT).and_then(|store| store.topic("jobs")).unwrap_err();
        assert!(error.to_string().contains("a checkpoint shows that the batch was synced"), "{error}");
        assert_eq!(offsets(&first(&open_repairing(&disk), "jobs")), [1, 2]);
    });
}

#[test]
fn a_restored_topic_takes_transactions_although_its_id_was_lost() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    disk.names().create_dir_all("/data/new-0".as_ref()).unwrap();
    disk.names().write("/data/kseg-topics.json".as_ref(), b"damaged", true).unwrap();

    let store = open_repairing(&disk);
    let mut transaction = store.transaction();
    transaction.append(&first(&store, "new"), Record::new("atomic")).unwrap();
    transaction.append(&first(&store, "jobs"), Record::new("atomic")).unwrap();
    transaction.commit().unwrap().wait().unwrap();

    assert_eq!(offsets(&first(&store, "new")), [0]);
}

#[test]
fn the_folder_of_another_program_is_not_restored_as_a_topic() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    disk.names().create_dir_all("/data/photos-0".as_ref()).unwrap();
    disk.names().write("/data/photos-0/a.jpg".as_ref(), b"photo", true).unwrap();
    disk.names().write("/data/kseg-topics.json".as_ref(), b"damaged", true).unwrap();

    drop(open_repairing(&disk));

    let topics = disk.names().read("/data/kseg-topics.json".as_ref(), 1 << 20).unwrap().unwrap();
    let topics = String::from_utf8(topics).unwrap();
    assert!(topics.contains("jobs") && !topics.contains("photos"), "{topics}");
}

#[test]
fn a_half_created_topic_is_restored_with_all_partitions_or_none() {
    simulated(|| {
        for point in points(0.., 1) {
            let disk = Arc::new(PowerLoss::new());
            let store = open(&disk);
            first(&store, "other");
            disk.cut_at(disk.calls() + point);
            let created = store.topic_with("jobs", TopicConfig::new().partitions(3));

            for loss in [Loss::Nothing, Loss::Bytes, Loss::Random(point)] {
                let disk = Arc::new(disk.after(loss));
                disk.names().write("/data/kseg-topics.json".as_ref(), b"damaged", true).unwrap();

                let store = open_repairing(&disk);
                let topic = store.topic_with("jobs", TopicConfig::new().partitions(3));
                assert!(topic.is_ok(), "{loss:?} at {point}: {topic:?}");
            }
            if created.is_ok() {
                break;
            }
        }
    });
}
