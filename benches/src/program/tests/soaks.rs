//! Continuous workloads, and the detection of lost writes in them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Moment, Watched, open};

use super::{on_disk, run_row};
use crate::bench::{Bench, Scale};
use crate::contest::Plan;
use crate::scenario::Scenario;
use crate::scenarios::named;
use crate::series::Series;
use crate::test_sample::{size, some};
use crate::workload::Workload;

/// Soaks `scenario` for `ms` milliseconds and returns the series of the backend.
fn soak(backend: Arc<dyn Backend>, scenario: &Scenario, ms: u64, store: bool) -> Result<Series, String> {
    let dir = on_disk();
    let mut bench = Bench::new(vec![backend], dir.path(), Scale::TINY, u64::MAX).unwrap();
    bench.soak = Some(Duration::from_millis(ms));
    bench.uses_store = store;
    let row = run_row(&mut bench, scenario, Plan { rounds: 1, slice: Duration::ZERO });
    assert_eq!(std::fs::read_dir(bench.dir()).unwrap().count(), 0, "a soak removes its files");
    match row.failed.as_ref().or(row.skipped.as_ref()) {
        None => Ok(row.candidates()[0].details.series[0].clone()),
        Some(why) => Err(why.clone()),
    }
}

fn paced(batch_kib: usize, sync: &str, rate: f64) -> Workload {
    Workload {
        batch_bytes: batch_kib << 10,
        sync: sync.parse().unwrap(),
        rate: Some(rate),
        ..Workload::default()
    }
}

#[test]
fn every_sync_policy_soaks_with_several_producers_and_partitions() {
    for (sync, producers, partitions, store) in some(
        1,
        [
            ("never", 1, 3, true),
            ("always", 5, 2, true),
            ("always", 2, 5, false),
            ("3", 2, 2, false),
            ("5ms", 3, 1, true),
        ],
    ) {
        let mut workload = paced(4, sync, 500.0);
        (workload.producers, workload.partitions) = (producers, partitions);
        let series = soak(open("std").unwrap(), &workload.scenario("custom").unwrap(), 100, store).unwrap();
        assert!(series.bytes_per_second > 0.0, "{sync}");
    }
}

#[test]
fn a_slow_read_delays_the_consumers() {
    let delay = Duration::from_millis(size(2, 20));
    let slow = || {
        Arc::new(Watched::new(open("std").unwrap(), move |moment, call, path: &Path| {
            if (moment, call, path.extension()) == (Moment::Done, Call::Read, Some("log".as_ref())) {
                std::thread::sleep(delay);
            }
        }))
    };
    let mixed = soak(slow(), &named("mixed").unwrap()[0], 100, false).unwrap();
    assert!(mixed.delivery_p99_us >= Some(delay.as_secs_f64() * 1e6), "{:?}", mixed.delivery_p99_us);
    // A read returns at most 256 KiB.
    let reader = soak(slow(), &named("catch-up").unwrap()[0], 100, false).unwrap();
    assert!(
        (1.0..280e3 / delay.as_secs_f64()).contains(&reader.bytes_per_second),
        "{}",
        reader.bytes_per_second
    );
}

#[test]
fn a_lost_write_fails_a_soak() {
    for store in [false, true] {
        let faulty = Faulty::new(open("std").unwrap());
        // On a slow machine, a run can end after its first write.
        faulty.inject(Fault::on(Call::Write).role("log").nth(1).lost());
        let scenario = paced(4, "always", 200.0).scenario("custom").unwrap();
        let error = soak(Arc::new(faulty), &scenario, 100, store).unwrap_err();
        // A store notices the loss of its last write itself, when its shutdown takes a resume point.
        assert!(error.contains("offset") || (store && error.contains("the file is shorter")), "{error}");
    }
}

#[test]
fn a_scenario_without_a_continuous_form_is_skipped() {
    let error = soak(open("std").unwrap(), &named("lookup").unwrap()[0], 100, false).unwrap_err();
    assert!(error.contains("cannot run as a soak"), "{error}");
}

#[test]
fn a_lost_write_fails_a_row_whose_store_stays_open() {
    let dir = on_disk();
    let faulty = Faulty::new(open("std").unwrap());
    faulty.inject(Fault::on(Call::Write).role("log").lost());
    let mut bench = Bench::new(vec![Arc::new(faulty)], dir.path(), Scale::TINY, u64::MAX).unwrap();

    let row = run_row(
        &mut bench,
        &named("durable-1").unwrap()[0],
        Plan { rounds: 2, slice: Duration::from_millis(2) },
    );

    assert!(row.failed.is_some(), "{:?}", row.skipped);
}
