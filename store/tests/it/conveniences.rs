//! Small calls on records, topics, transactions and errors.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use kseg_store::{Record, StoredRecord, TopicConfig};

use crate::topics::{builder, first, memory, open};

#[test]
fn a_record_can_be_made_and_taken_apart_without_a_store() {
    let record =
        StoredRecord::new(7, Record::new(Bytes::from("value")).header("try", "1").header("try", "2"));
    assert_eq!((record.offset(), record.header("try"), record.header("other")), (7, Some(&b"2"[..]), None));
    assert_eq!(record.into_value().unwrap(), "value");
}

#[test]
fn a_copy_with_a_new_timestamp_is_found_as_a_recent_record() {
    let store = open(memory());
    let topic = store.topic_with("dead", TopicConfig::new().partitions(2)).unwrap();
    let old = StoredRecord::new(0, Record::new("mail").key("key").timestamp(UNIX_EPOCH));
    for record in [Record::from(&old), Record::from(&old).reset_timestamp()] {
        topic.append(record).unwrap().wait().unwrap();
    }

    let recent =
        Vec::from_iter(topic.read_since(UNIX_EPOCH + Duration::from_secs(1)).unwrap().map(Result::unwrap));
    assert_eq!(recent, [topic.tail_from([]).unwrap().nth(1).unwrap().unwrap()]);
}

#[test]
fn a_transaction_that_is_filled_while_records_fit_commits() {
    let disk = memory();
    let store = open(disk.clone());
    let output = first(&store, "output", TopicConfig::new());
    let mut transaction = store.transaction();
    let record = Record::new(vec![7; 10_000]);
    while transaction.fits(&record) {
        transaction.append(&output, record.clone()).unwrap();
    }
    (0..100).for_each(|name| transaction.save_position(&output, &format!("{name:255}"), 0).unwrap());
    transaction.commit().unwrap().wait().unwrap();

    assert!((400..420).contains(&output.end_offset()));
    let files = builder(disk).open_read_only("/data").unwrap();
    assert_eq!(files.positions(output.topic(), &format!("{:255}", 5)).unwrap(), [(0, 0)].into());
}

#[test]
fn an_error_converts_to_one_of_std() {
    let error = std::io::Error::from(open(memory()).topic("no spaces").unwrap_err());
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);
    assert!(error.get_ref().unwrap().is::<kseg_store::Error>());
}
