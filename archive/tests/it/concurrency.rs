//! Two writers, and readers of an archive that is being written.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use kseg_archive::{Archive, Error};
use kseg_io_backends::PowerLoss;
use kseg_store::{Record, Store, TopicConfig};

use crate::fixture::{Fixture, MIB, assert_records, fill, partition, small_segments, time};
use crate::sample::{size, some};
use crate::scratch::scratch;
use crate::server::Client;
use crate::stores::{CONSUMER, add_segment, copy, open, rolling, try_open, uploaded, view, with_restored};

#[test]
fn of_two_racing_writers_one_commits_and_the_other_removes_nothing() {
    let (disk, base) = uploaded();
    // With two uploads, the rival frees the name of the manifest that the first writer is about to write.
    for uploads in some(1, [1, 2]) {
        for skip in 0.. {
            let first = base.fork();
            let clients = [first.other(), first];
            let stores = clients.each_ref().map(|client| open(&copy(&disk), client));
            let (rival, (sender, rival_result)) = (stores[1].clone(), mpsc::channel());
            fill(&partition(&stores[0], "events"), 5);
            clients[0].interleave(skip, move || {
                let upload = |_| add_segment(&rival, "events").and_then(|_| rival.flush_archive());
                sender.send((0..uploads).try_for_each(upload)).unwrap();
            });
            let result = stores[0].flush_archive();
            if clients[0].state().action.take().is_some() {
                assert!(skip > 4);
                break;
            }
            let results = [result, rival_result.recv().unwrap()];
            assert_ne!(results[0].is_ok(), results[1].is_ok(), "request {skip}: {results:?}");
            let (winner, loser) = if results[0].is_ok() { (0, 1) } else { (1, 0) };
            let error = stores[loser].flush_archive().unwrap_err();
            assert!(error.to_string().contains("another writer"), "{error}");
            assert!(!clients[loser].state().requests.iter().any(|request| request.starts_with("delete")));
            assert_eq!(with_restored(&clients[0].other().archive(), view), view(&stores[winner]));
        }
    }
}

#[test]
fn a_server_that_ignores_conditional_puts_is_refused_every_time() {
    let (disk, used) = uploaded();
    for (disk, client) in [(Arc::new(PowerLoss::new()), Client::default()), (disk, used)] {
        client.state().ignores_conditions = true;
        let names = [0, 1].map(|_| {
            let error = try_open(disk.clone(), &client).unwrap_err();
            assert!(error.to_string().contains("ignores conditional puts"), "{error}");
            client.names()
        });
        assert_eq!(names[0], names[1]);
        assert!(client.archive().contents().is_ok());
    }
}

#[test]
fn a_restore_and_a_check_follow_a_writer_at_any_request() {
    let (disk, base) = uploaded();
    for restores in [true, false] {
        for skip in 0.. {
            let (reader, dir) = (base.fork(), scratch());
            let store = open(&copy(&disk), &reader.other());
            let (previous, writer) = (view(&store), store.clone());
            reader.interleave(skip, move || {
                fill(&partition(&writer, "events"), 5);
                writer.flush_archive().unwrap();
            });
            if restores {
                reader.archive().restore(dir.path()).unwrap();
                let restored = view(&Store::open(dir.path()).unwrap());
                assert!(restored == previous || restored == view(&store), "request {skip}");
            } else {
                let report = reader.archive().verify(|_| {}).unwrap();
                assert!(report.problems.is_empty() && report.objects > 0, "request {skip}: {report:?}");
            }
            if reader.state().action.take().is_some() {
                assert!(skip > 2);
                break;
            }
        }
    }
}

#[test]
fn a_reader_of_offloaded_records_follows_a_deletion_at_any_request() {
    let (disk, base) = (Arc::new(PowerLoss::new()), Client::default());
    let store = open(&disk, &base);
    store.topic_with("events", rolling().local_retention(Duration::from_secs(60))).unwrap();
    for _ in 0..4 {
        add_segment(&store, "events").unwrap();
    }
    store.close().unwrap();
    for skip in 0..3 {
        let client = base.fork();
        let store = open(&copy(&disk), &client);
        let (writer, events) = (store.clone(), partition(&store, "events"));
        client.interleave(skip, move || {
            partition(&writer, "events").delete_before(7).unwrap();
            writer.flush_archive().unwrap();
        });
        let mut records: Vec<_> = events.read_all().map_or_else(|error| vec![Err(error)], Iterator::collect);
        // Read-ahead may already hold the deleted records.
        if let Some(last) = records.pop_if(|last| last.is_err()) {
            assert!(
                matches!(last, Err(kseg_store::Error::OffsetOutOfRange { resume_from: 7, .. })),
                "{last:?}"
            );
            let count = records.len() as u64;
            assert_records(records, 0..count);
        } else {
            assert_records(records, 0..12);
        }
        crate::fixture::wait_until(|| events.start_offset() == 7);
        assert_records(events.read_all().unwrap(), 7..12);
    }
}

#[test]
fn a_read_at_an_offset_or_a_time_takes_at_most_three_requests() {
    let (client, dir) = (Client::default(), scratch());
    let store = Store::builder().archive(client.archive()).open(dir.path()).unwrap();
    store.topic_with("events", small_segments()).unwrap();
    let events = partition(&store, "events");
    fill(&events, 6000);
    store.topic_with("events", TopicConfig::new().local_retention_bytes(MIB)).unwrap();
    store.flush_archive().unwrap();
    let reads = || client.state().requests.iter().filter(|one| one.starts_with("get")).count();
    for offset in (0..3900).step_by(97) {
        for by_time in [false, true] {
            let before = reads();
            let reader = if by_time { events.read_since(time(offset)) } else { events.read_from(offset) };
            assert_records(reader.unwrap().take(1), [offset]);
            assert!(
                (1..=3).contains(&(reads() - before)),
                "{} requests, by time: {by_time}",
                reads() - before
            );
        }
    }
}

/// Moves records from `input` to `output` and a compacted `table` in transactions, and deletes the consumed ones.
fn process(store: &Store, stop: &AtomicBool) {
    let [input, output, table] = ["input", "output", "table"].map(|name| partition(store, name));
    for offset in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let record = || Record::new(offset.to_string()).timestamp(time(offset * 100));
        input.append(record()).unwrap().wait().unwrap();
        let mut transaction = store.transaction();
        transaction.append(&output, record()).unwrap();
        transaction.append(&table, record().key((offset % 3).to_string())).unwrap();
        transaction.save_position(&input, CONSUMER, offset + 1).unwrap();
        transaction.commit().unwrap().wait().unwrap();
        input.delete_before(offset + 1).unwrap();
        std::thread::sleep(Duration::from_millis(3));
    }
}

/// Checks that a restored store is at one point of [`process`], and returns the number of its transactions.
fn assert_whole(store: &Store) -> u64 {
    let [input, output, table] = ["input", "output", "table"].map(|name| partition(store, name));
    let done = input.position(CONSUMER).unwrap().unwrap_or(0);
    assert_eq!((output.end_offset(), table.end_offset()), (done, done));
    assert!((input.start_offset()..=input.end_offset()).contains(&done), "{done}: {:?}", store.stats());
    let offsets = |log: &kseg_store::Partition| {
        Vec::from_iter(log.read_all().unwrap().map(|record| record.unwrap().offset()))
    };
    assert_eq!(offsets(&output), Vec::from_iter(output.start_offset()..done));
    assert!(offsets(&table).ends_with(&Vec::from_iter(done.saturating_sub(3)..done)), "a key is lost");
    done
}

/// Restores after each call of `upload` while a store runs [`process`], compaction and retention.
fn restore_during_transactions(store: &Store, archive: &Archive, mut upload: impl FnMut()) {
    store.topic_with("input", rolling().local_retention_bytes(1)).unwrap();
    store.topic_with("output", rolling().retention_bytes(4000).local_retention_bytes(1000)).unwrap();
    store.topic_with("table", rolling().compacted(true)).unwrap();
    struct Stop<'s>(&'s AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (writer, _stop) = (scope.spawn(|| process(store, &stop)), Stop(&stop));
        let (mut rounds, mut is_cleaned) = (0, false);
        while (rounds < crate::sample::share(20, 3) || !is_cleaned) && !writer.is_finished() {
            upload();
            is_cleaned = with_restored(archive, |restored| {
                let (done, view) = (assert_whole(restored), view(restored));
                let is_compacted = (partition(restored, "table").read_all().unwrap().count() as u64) < done;
                is_compacted && view["output"].offsets.start > 0
            });
            rounds += 1;
            assert!(rounds < 2000, "compaction or retention did not reach the archive");
        }
    });
}

#[test]
fn transactions_are_whole_in_every_restore_of_an_attached_store() {
    let (archive, dir) = (Client::default().archive().upload_interval(Duration::from_millis(30)), scratch());
    let builder = Store::builder().maintenance_interval(Duration::from_millis(50));
    let store = builder.archive(archive.clone()).open(dir.path()).unwrap();
    restore_during_transactions(&store, &archive, || store.flush_archive().unwrap());
}

#[test]
fn transactions_are_whole_in_every_restore_of_a_pushed_store() {
    let (fixture, archive) = (Fixture::new(), Client::default().archive());
    let builder = Store::builder().maintenance_interval(Duration::from_millis(50));
    let store = builder.open(fixture.path("data")).unwrap();
    let mut pusher = archive.pusher(fixture.path("data")).unwrap();
    restore_during_transactions(&store, &archive, || drop(pusher.push(|_| {}).unwrap()));
}

#[test]
fn a_deletion_during_an_upload_waits_for_the_position_that_allowed_it() {
    let (fixture, archive) = (Fixture::new(), Client::default().archive());
    let store = fixture.plain();
    let [first, input] = ["first", "input"].map(|name| partition(&store, name));
    fill(&first, 1);
    fill(&input, 10);
    input.save_position(CONSUMER, 2).unwrap();
    let pushed: Result<_, Error> = archive.pusher(fixture.path("data")).unwrap().push(|_| {
        input.save_position(CONSUMER, 8).unwrap();
        input.delete_before(8).unwrap();
    });
    pushed.unwrap();
    with_restored(&archive, |restored| {
        let input = partition(restored, "input");
        let position = input.position(CONSUMER).unwrap().unwrap();
        assert_records(input.read_from(position).unwrap(), position..10);
    });
}

#[test]
fn a_compaction_beyond_the_cut_costs_the_archive_no_key() {
    for skip in (0..).step_by(size(6, 1)) {
        let (fixture, client) = (Fixture::new(), Client::default());
        let store = Store::builder().maintenance_interval(Duration::MAX).open(fixture.path("data")).unwrap();
        let table = store.topic_with("table", TopicConfig::new().compacted(true)).unwrap();
        let write =
            move || table.append(Record::new("value").key("key").timestamp(time(0))).unwrap().wait().unwrap();

        // The requests for the other topics come between the cut and the read of the table.
        for topic in 0..20 {
            add_segment(&store, &format!("other{topic}")).unwrap();
        }
        write();
        store.flush_to_segments().unwrap();

        let archive = client.archive();
        let mut pusher = archive.pusher(fixture.path("data")).unwrap();
        let writer = store.clone();
        client.interleave(4 * skip, move || {
            write();
            writer.run_maintenance().unwrap();
        });
        pusher.push(|_| {}).unwrap();

        let has_ended = client.state().action.take().is_some();
        let count =
            with_restored(&archive, |restored| partition(restored, "table").read_all().unwrap().count());
        assert_eq!(count, 1, "request {}", 4 * skip);
        if has_ended {
            return assert!(skip > 2);
        }
    }
}
