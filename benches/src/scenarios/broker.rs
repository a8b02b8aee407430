//! A broker's load: appends to many logs, and a consumer that follows them through a socket.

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
