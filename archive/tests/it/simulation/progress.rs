//! Progress under a recurring fault that leaves most of the link usable.
//!
//! A store has a backlog, and its appends continue. The backlog must drain, and at most twice its bytes may be sent.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::PowerLoss;
use kseg_io_backends::internal::env;
use kseg_store::{Store, TopicConfig};

use crate::fixture::{PART_BYTES, VALUE_BYTES, assert_records, fill, partition};
use crate::link::{Link, Outages, Refusal, Trigger};
use crate::scratch::scratch;
use crate::server::Client;

/// The number of kinds of faults. Consecutive seeds take them in turn.
pub(super) const KINDS: u64 = 5;

const BYTES_PER_SECOND: u64 = 100_000;
const INTERVAL: Duration = Duration::from_secs(5);
/// The time between appends.
const STEP: Duration = Duration::from_secs(2);
/// The limit for the time to drain. The undisturbed link takes at most 20 seconds.
const DRAIN_TIME: Duration = Duration::from_secs(180);
const TOPICS: [&str; 3] = ["large", "other", "small"];

pub(super) struct Outcome {
    client: Client,
    /// The topics that must have drained, with their end offsets at that time.
    ends: Vec<(&'static str, u64)>,
}

/// Adds the fault `kind` to `link`. Returns whether the topic `other`, whose id is `other_id`, keeps failing.
fn disturb(link: &mut Link, kind: u64, other_id: String, rng: &mut Rng) -> bool {
    let mut outages = |trigger| {
        let mut outages = Outages::new(trigger, Duration::from_millis(rng.u64(500..3000)));
        outages.spares_reads = rng.bool();
        Some(outages)
    };
    let amount = 10 + env::random() as usize % 20;

    match kind {
        0 => link.outages = outages(Trigger::Bytes(amount * PART_BYTES)),
        1 => link.outages = outages(Trigger::Requests(amount + 5)),
        2 => link.lost_reply_period = Some(amount - 3),
        3 => {
            let method = ["", "put", "start", "part", "complete"][rng.usize(..5)];
            link.refusal = Some(Refusal { method, object: other_id, is_denied: rng.bool() });
        }
        _ => link.listing_lag = Duration::from_millis(rng.u64(100..20_000)),
    }
    link.key_pause = Duration::from_secs(1);
    println!("{link:?}");
    link.refusal.is_some()
}

fn archived_end(store: &Store, topic: &str) -> u64 {
    let partitions = store.stats().partitions;
    partitions.iter().find(|partition| partition.topic == topic).unwrap().archived_offset.unwrap_or(0)
}

pub(super) fn run(seed: u64) -> Outcome {
    let mut rng = Rng::with_seed(env::random());
    let (disk, client) = (Arc::new(PowerLoss::new()), Client::default());
    let builder = || Store::builder().custom_backend(disk.clone()).journal_size(1 << 20);
    let archive = client.multipart_archive(PART_BYTES).upload_interval(INTERVAL);

    let store = builder().archive(archive.clone()).open("/data").unwrap();
    let config = TopicConfig::new()
        .segment_bytes([1 << 20, 8 << 20][rng.usize(..2)])
        .set("segment.index.bytes", 12_000);
    TOPICS.iter().for_each(|topic| drop(store.topic_with(topic, config.clone()).unwrap()));
    store.close().unwrap();
    let other_id =
        archive.contents().unwrap().topics.into_iter().find(|topic| topic.name == "other").unwrap().id;

    let store = builder().open("/data").unwrap();
    // No segment fills up during the run. It would replace its pieces, which sends them again without any fault.
    let backlog = [rng.u64(1100..1500), rng.u64(20..80), rng.u64(1..10)];
    for (topic, count) in TOPICS.into_iter().zip(backlog) {
        let log = partition(&store, topic);
        (0..count).step_by(50).for_each(|first| fill(&log, (count - first).min(50)));
    }
    store.close().unwrap();

    client.state().link.bytes_per_second = Some(BYTES_PER_SECOND);
    let has_failing_topic = disturb(&mut client.state().link, seed % KINDS, other_id, &mut rng);
    let healthy = Vec::from_iter(TOPICS.into_iter().filter(|&topic| !has_failing_topic || topic != "other"));
    let store = builder().archive(archive).open("/data").unwrap();

    // The second round shows that the records which were appended during the first one arrive too.
    let (started, mut ends) = (env::Instant::now(), Vec::new());
    for _ in 0..2 {
        ends = Vec::from_iter(healthy.iter().map(|&topic| (topic, partition(&store, topic).end_offset())));
        while ends.iter().any(|&(topic, end)| archived_end(&store, topic) < end) {
            assert!(
                started.elapsed() < DRAIN_TIME,
                "the backlog has not drained: {:?}",
                store.stats().archive
            );
            fill(&partition(&store, TOPICS[rng.usize(..TOPICS.len())]), rng.u64(1..4));
            env::sleep(STEP);

            let error = store.stats().archive.unwrap().error.unwrap_or_default();
            assert!(!error.contains("another writer"), "{error}");
        }
    }

    let records: u64 = TOPICS.iter().map(|topic| partition(&store, topic).end_offset()).sum();
    let (bytes, sent_bytes) = (records * VALUE_BYTES as u64, client.state().link.sent_bytes);
    println!("sent {sent_bytes} bytes for {bytes} in {:?}", started.elapsed());
    assert!(sent_bytes <= 2 * bytes, "sent {sent_bytes} bytes for {bytes}");
    assert!(client.state().link.faults > 0 || seed % KINDS == KINDS - 1, "the fault has not occurred");
    let early_puts = client.state().link.early_puts.clone();
    assert!(early_puts.iter().all(|put| !put.ends_with("/probe")), "{early_puts:?}");
    if has_failing_topic {
        assert!(store.flush_archive().is_err() || archived_end(&store, "other") >= backlog[1]);
    }

    client.state().link = Link::default();
    let outcome = Outcome { client: client.fork(), ends };
    store.flush_archive().unwrap();
    assert!(TOPICS.iter().all(|topic| archived_end(&store, topic) == partition(&store, topic).end_offset()));
    store.close().unwrap();
    outcome
}

impl Outcome {
    /// Checks that a restore has the drained records. It writes real files, so it runs after the simulation.
    pub(super) fn check(self) {
        let dir = scratch();
        self.client.archive().restore(dir.path()).unwrap();
        let store = Store::open(dir.path()).unwrap();
        for (topic, end) in self.ends {
            assert_records(partition(&store, topic).read_all().unwrap().take(end as usize), 0..end);
        }
    }
}
