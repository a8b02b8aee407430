//! A broker's load: appends to many logs, and a consumer that follows them through a socket.

use crate::bench::Bench;
use crate::contest::Entrant;
use crate::error::BenchError;
use crate::jvm::Jvm;
use crate::scenario::{Category, Scenario};
use crate::workload::{Job, Workload};

/// The environment variable with the path of `xtask/kafka/kafka`.
const KAFKA_SCRIPT: &str = "KSEG_BENCH_KAFKA";

pub(super) fn scenarios() -> Vec<Scenario> {
    let job = Job::new(Workload { partitions: 100, consumers: 1, ..Workload::default() });
    let mut with_kafka = job.clone();
    with_kafka.has_serial_reference = true;

    vec![
        job.comparison("broker").titled("100 partitions"),
        with_kafka.scenario("broker-kafka", against_kafka).in_category(Category::Other).on_request(),
    ]
}

fn against_kafka(job: &Job, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
    let Some(script) = std::env::var_os(KAFKA_SCRIPT) else {
        let why = "it needs Kafka; run `cargo xtask rivals --broker` in the repository";
        return Err(BenchError::Unsuited(why.to_owned()));
    };
    job.candidates_with_kafka(bench, Jvm::new(script.into()))
}
