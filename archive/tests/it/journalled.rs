//! Uploads from another process of records that the store holds only in its journal.

use std::time::Duration;

use kseg_store::{Codec, Record, Store, TopicConfig};

use crate::fixture::{Fixture, partition, wait_for_clock};
use crate::records::records;
use crate::sample::some;

fn append(store: &Store, count: u64) {
    let table = partition(store, "table");
    for offset in (table.end_offset()..).take(count as usize) {
        let record = || Record::new(offset.to_string().repeat(40)).key((offset % 7).to_string());
        table.append_all([record(), record().key("last")]).unwrap().wait().unwrap();
    }
}

#[track_caller]
fn push_and_compare(fixture: &Fixture, store: &Store) {
    let report = fixture.push();
    assert!(report.warnings.is_empty() && !report.has_errors, "{report:?}");
    assert_eq!(fixture.archived(), records(store));
}

#[test]
fn a_push_continues_when_uploaded_records_are_combined_with_later_ones() {
    for config in some(1, [TopicConfig::new(), TopicConfig::new().codec(Codec::Zstd)]) {
        let fixture = Fixture::new();
        let store = Store::builder().maintenance_interval(Duration::MAX).open(fixture.path("data")).unwrap();
        store.topic_with("table", config).unwrap();
        for round in 0..9 {
            append(&store, 3);
            push_and_compare(&fixture, &store);
            append(&store, round % 2);
            if round % 3 == 1 {
                partition(&store, "table").flush_to_segments().unwrap();
            }
        }
        store.close().unwrap();
        fixture.change(|store| append(store, 1));
        assert!(fixture.push().warnings.is_empty());
        assert!(fixture.objects("log").len() == 1, "the pieces are replaced: {:?}", fixture.objects("log"));
        assert_eq!(fixture.archived(), fixture.change(records));
    }
}

#[test]
fn uploaded_records_of_the_journal_follow_deletion_and_compaction() {
    let removals: [fn(&Store); 2] = [
        |store| partition(store, "table").delete_before(partition(store, "table").end_offset() - 9).unwrap(),
        |store| {
            store
                .topic_with("table", TopicConfig::new().compacted(true).set("max.compaction.lag.ms", 1))
                .unwrap();
            wait_for_clock(Duration::from_millis(3));
            store.run_maintenance().unwrap();
        },
    ];
    for remove in removals {
        let fixture = Fixture::new();
        let store = Store::builder().maintenance_interval(Duration::MAX).open(fixture.path("data")).unwrap();
        for _ in 0..4 {
            append(&store, 5);
            push_and_compare(&fixture, &store);
            append(&store, 3);
            remove(&store);
        }
        push_and_compare(&fixture, &store);
    }
}
