//! A broker's load: appends to many logs, and a consumer that follows them through a socket.
//!
//! The sender wakes after an append and visits the partitions in turn, without requests. Each fetch is a header and up to 1 MiB from
//! `Log::read` and `send_to`. The bare loop has the same threads, checks each batch's CRC and preallocates as kseg does. Disk reads are the
//! growth of `read_bytes` in `/proc/self/io`. Those of the lagging consumer include readahead, so their share can exceed 100 %.
//!
//! In the default run, the volume takes the first candidate about 0.25 s. It is at least 48 MiB, which exceeds the default bound on dirty
//! data.
//!
//! In a steady state:
//!
//! - New logs are filled to their retention limit, each to a different point of its segment, so that they roll one after another.
//! - The active segments together hold at least a fifth of the available memory, between 1 and 16 GiB, so they exceed the default
//!   `vm.dirty_background_ratio`. The memory limit of a control group counts.
//! - A background thread flushes each inactive segment, also in the bare loop. Retention runs every 100 ms and deletes only flushed
//!   segments. A soak retains at least 4 GiB. `broker-kafka` retains an eighth of a segment, so that the logs fill quickly.
//! - These sizes are halved until the logs fit in half of the free disk space, and hold at most 1 GiB per second of the slice.
//! - The producer waits while a partition has its share of 128 MiB unsent, so the tailing consumer sustains the measured rate.
//!
//! `broker-kafka` needs Java, Maven and the path of `xtask/kafka/kafka` in `KSEG_BENCH_KAFKA`, which `cargo xtask rivals --broker` sets.
//! The JVM appends from a reused direct buffer. A `KafkaScheduler` with a broker's 10 threads flushes and deletes its segments, and its
//! compiler gets time to finish after each slice.

use std::time::Duration;

use crate::bench::Bench;
use crate::contest::{Entrant, Unit};
use crate::error::BenchError;
use crate::jvm::Jvm;
use crate::scenario::Scenario;
use crate::workload::{BrokerLoad, Job, Workload};

/// The environment variable with the path of `xtask/kafka/kafka`.
const KAFKA_SCRIPT: &str = "KSEG_BENCH_KAFKA";
/// The shortest turn of `broker-kafka`. It includes the ramp, but not the filling of the logs.
const KAFKA_TURN: Duration = Duration::from_secs(6);

pub(super) fn scenarios() -> Vec<Scenario> {
    let mut broker = job();
    broker.has_lagging_consumer = true;

    let about = "broker in a steady state with rolls and retention, compared with Kafka's log classes";
    let mut with_kafka = Scenario::new("broker-kafka", about, Unit::Records, |bench| against_kafka(bench))
        .described_by(|bench| kafka_load(bench).describe())
        .with_disk_bytes(|bench, _| kafka_load(bench).disk_bytes());
    with_kafka.can_soak = true;
    with_kafka.min_slice = KAFKA_TURN;

    vec![broker.comparison("broker").titled("100 partitions"), with_kafka.on_request()]
}

fn job() -> Job {
    Job::new(Workload { partitions: 100, consumers: 1, ..Workload::default() })
}

fn kafka_load(bench: &Bench) -> BrokerLoad {
    BrokerLoad::in_turns(&job(), bench, bench.soak.unwrap_or_default().max(KAFKA_TURN))
}

fn against_kafka(bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
    let Some(script) = std::env::var_os(KAFKA_SCRIPT) else {
        let why = "it needs Kafka; run `cargo xtask rivals --broker` in the repository";
        return Err(BenchError::Unsuited(why.to_owned()));
    };
    kafka_load(bench).against_kafka(bench, Jvm::new(script.into()))
}
