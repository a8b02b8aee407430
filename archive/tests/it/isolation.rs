//! Topics whose problem must not keep the others out of the archive.

use std::sync::Arc;
use std::time::Duration;

use kseg_archive::Error;
use kseg_io_backends::internal::env::{Instant, sleep};
use kseg_io_backends::{Call, Fault, Faulty, PowerLoss};
use kseg_store::Store;

use crate::fixture::{Fixture, PART_BYTES, assert_records, fill, partition, small_segments};
use crate::link::Refusal;
use crate::records::assert_has;
use crate::sample::some;
use crate::scratch::scratch;
use crate::server::Client;
use crate::simulation::simulate;
use crate::stores::{add_segment, assert_exact, rolling, try_open};

/// Returns the end offset of each topic in the archive's newest state.
pub(crate) fn ends(client: &Client) -> Vec<u64> {
    let topics = client.other().archive().contents().unwrap().topics;
    Vec::from_iter(topics.iter().map(|topic| topic.partitions[0].end_offset))
}

pub(crate) fn first_id(client: &Client) -> String {
    client.other().archive().contents().unwrap().topics.remove(0).id
}

#[test]
fn a_topic_whose_requests_keep_failing_is_left_out_and_reported() {
    let methods = ["", "put", "start", "part", "complete"];
    let cases = methods.into_iter().flat_map(|method| [(method, true), (method, false)]);
    for (method, is_denied) in some(3, cases) {
        let partial = simulate(0, move || {
            let (fixture, client) = (Fixture::new(), Client::default());
            let append = |count| {
                fixture.edit(|store| ["bad", "good"].map(|name| fill(&partition(store, name), count)))
            };
            append(1);
            let mut pusher = client.multipart_archive(PART_BYTES).pusher(fixture.path("data")).unwrap();
            pusher.push(|_| {}).unwrap();

            client.state().link.refusal = Some(Refusal { method, object: first_id(&client), is_denied });
            for end in [51, 101] {
                append(50);
                let started = Instant::now();
                let result = pusher.push(|_| {});
                assert!(matches!(result, Err(Error::Request { .. })), "{method}: {result:?}");
                assert!(started.elapsed() < Duration::from_secs(30));
                assert_eq!((ends(&client), client.open_uploads()), (vec![1, end], 0), "{method}");
            }
            let partial = client.fork();

            client.state().link.refusal = None;
            assert_eq!(pusher.push(|_| {}).unwrap().warnings, [""; 0]);
            assert_eq!(ends(&client), [101, 101]);
            assert_exact(&client);
            partial
        });

        let dir = scratch();
        let report = partial.archive().restore(dir.path()).unwrap();
        assert!(!report.is_complete);
        assert!(report.gaps.iter().all(|gap| gap.is_left_out));
        assert_has(report.gaps, "failed to upload");
        assert_records(partition(&Store::open(dir.path()).unwrap(), "good").read_all().unwrap(), 0..101);
    }
}

#[test]
fn a_failure_of_the_only_changed_topic_leaves_a_whole_state() {
    let (fixture, client) = (Fixture::new(), Client::default());
    fixture.edit(|store| ["bad", "good"].map(|name| fill(&partition(store, name), 1)));
    client.archive().push(fixture.path("data")).unwrap();

    client.state().link.refusal = Some(Refusal { method: "", object: first_id(&client), is_denied: true });
    fixture.edit(|store| fill(&partition(store, "bad"), 1));
    assert_has(client.archive().push(fixture.path("data")), "403");
    assert_exact(&client);
}

#[test]
fn the_stored_segments_of_a_failing_partition_are_not_sent_again() {
    for seed in 0..3 {
        simulate(seed, || {
            let (fixture, client) = (Fixture::new(), Client::default());
            fixture.edit(|store| {
                store.topic_with("events", rolling()).unwrap();
                (0..4).for_each(|_| _ = add_segment(store, "events").unwrap());
            });

            // A denial cancels the partition's running puts. On a slow link, the earlier ones have ended by then.
            client.state().link.bytes_per_second = Some(10_000);
            let refusal = Refusal { method: "put", object: format!("{:020}.log", 9), is_denied: true };
            client.state().link.refusal = Some(refusal);
            client.archive().push(fixture.path("data")).unwrap_err();

            assert_eq!(client.other().archive().push(fixture.path("data")).unwrap().uploaded_segments, 1);
            assert_eq!(ends(&client), [12]);
            assert_exact(&client);
        });
    }
}

#[test]
fn a_partition_whose_files_cannot_be_opened_is_left_out_and_reported() {
    simulate(0, || {
        let (client, is_broken) = (Client::default(), Arc::new(std::sync::atomic::AtomicBool::new(false)));
        let flag = is_broken.clone();
        let disk = Faulty::with_rule(Arc::new(PowerLoss::new()), move |call, path, _| {
            let is_hit = call == Call::Open && path.ends_with(format!("bad-0/{:020}.log", 0));
            (is_hit && flag.load(std::sync::atomic::Ordering::Relaxed)).then(Fault::on_any)
        });
        let store = try_open(Arc::new(disk), &client).unwrap();
        store.flush_archive().unwrap();
        for topic in ["bad", "good"] {
            store.topic_with(topic, rolling()).unwrap();
            (0..3).for_each(|_| _ = add_segment(&store, topic).unwrap());
        }
        store.flush_to_segments().unwrap();

        is_broken.store(true, std::sync::atomic::Ordering::Relaxed);
        assert_has(store.flush_archive(), "bad-0 was not uploaded");
        assert_eq!(ends(&client), [0, 9]);

        is_broken.store(false, std::sync::atomic::Ordering::Relaxed);
        store.flush_archive().unwrap();
        assert_eq!(ends(&client), [9, 9]);
        assert_exact(&client);
    });
}

#[test]
fn a_small_topic_is_archived_while_a_large_backlog_drains() {
    let during = simulate(0, || {
        let client = Client::default();
        let archive = client.multipart_archive(PART_BYTES).upload_interval(Duration::from_secs(20));
        let builder = Store::builder().custom_backend(Arc::new(PowerLoss::new()));
        let store = builder.archive(archive).open("/data").unwrap();
        store.topic_with("large", small_segments().set("segment.index.bytes", 12_000)).unwrap();
        let [large, small] = ["large", "small"].map(|name| partition(&store, name));
        store.flush_archive().unwrap();

        // Each segment takes about 50 seconds.
        client.state().link.bytes_per_second = Some(20_000);
        fill(&large, 6000);
        let mut during = client.fork();
        for end in [10, 20] {
            fill(&small, 10);
            sleep(Duration::from_secs(130));
            during = client.fork();
            let (id, archive) = (kseg_format::TopicPartition::new("small", 0), during.archive());
            assert_eq!(kseg_archive::internal::Cursor::open(&archive, id).unwrap().range().end.get(), end);
            assert_eq!(ends(&client), [0, 0], "a restore has the previous upload");
        }

        store.flush_archive().unwrap();
        assert_eq!(ends(&client), [6000, 20]);
        assert!(client.state().link.sent_bytes < 6_700_000);
        assert_exact(&client);
        during
    });

    let (whole, partial) = (scratch(), scratch());
    assert_has(
        during.archive().restore(whole.path()).unwrap().warnings,
        "small-0: offsets 0 to 19 are left out",
    );
    during.archive().restorer().topic("small").partial(true).run(partial.path(), |_| {}).unwrap();
    assert_records(partition(&Store::open(partial.path()).unwrap(), "small").read_all().unwrap(), 0..20);
}
