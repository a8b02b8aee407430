//! Seeded histories in which other clients use the forwarder's partition.
//!
//! They leave transactions open, delete records and erase keys, while the forwarder is killed and markers are skipped.
//! A seed fixes the actions, but not their timing. Several histories share a broker and its restarts.

mod history;
mod hole;
mod markers;

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use self::history::{History, Tally};
use super::{Broker, Oracle, build, ensure, request, temp_dir, text};
use crate::Outcome;

/// The histories that share a broker, the number of its restarts, and the actions of each history between them.
const GROUP: usize = 10;
const RESTARTS: usize = 3;
const ACTIONS: usize = 12;
/// The time that most forwarders get for their repairs. A stop for lack of a marker leaves little to check.
const HEAD_START: Duration = Duration::from_secs(8);

const PROPERTIES: &str = "controller.quorum.election.timeout.ms=200\nauto.create.topics.enable=false\n\
                          log.initial.task.delay.ms=100\nlog.retention.check.interval.ms=200\nlog.cleaner.backoff.ms=200\n\
                          log.cleaner.dedupe.buffer.size=2097152\nlog.index.size.max.bytes=4096\nlog.segment.delete.delay.ms=100\n";

/// Checks for each seed that a committed consumer gets no record twice, and misses only those that others have removed.
pub(crate) fn run(seeds: Range<u64>) -> Outcome {
    let folder = temp_dir()?;
    let kseg = build(folder.path())?;
    hole::check(&kseg, &folder.path().join("hole"))?;
    let started = Instant::now();

    let mut tally = Tally::default();
    let mut problems = String::new();
    for group in Vec::from_iter(seeds.clone()).chunks(GROUP) {
        let folder = folder.path().join(group[0].to_string());
        problems += &run_group(&kseg, &folder, group, &mut tally)?;
    }

    println!("forward: seeds {seeds:?} in {} s: {tally}", started.elapsed().as_secs());
    ensure(problems.is_empty(), format!("next to other producers:{problems}"))
}

/// Returns the problems of the histories.
fn run_group(kseg: &Path, folder: &Path, seeds: &[u64], tally: &mut Tally) -> Result<String, String> {
    let home = folder.join("broker");
    fs::create_dir_all(&home)
        .and_then(|()| fs::write(home.join("extra.properties"), PROPERTIES))
        .map_err(text)?;
    let mut broker = Broker::new(&home)?;
    broker.start()?;

    let mut java = connect(&broker)?;
    let new = |&seed: &u64| History::new(seed, kseg, folder, broker.port, &mut java);
    let mut histories = seeds.iter().map(new).collect::<Result<Vec<_>, _>>()?;

    for _ in 0..RESTARTS {
        act(&mut histories, &mut java)?;
        histories.iter_mut().try_for_each(|history| history.start_last_transaction(&mut java))?;
        histories.iter_mut().try_for_each(|history| history.interrupt(&mut java))?;

        drop(java);
        broker.stop()?;
        markers::force_recovery(&home.join("data"))?;
        histories.iter_mut().try_for_each(|history| history.skip_markers(&home.join("data")))?;
        broker.start()?;
        java = connect(&broker)?;

        histories.iter_mut().try_for_each(History::resume)?;
        sleep(HEAD_START);
    }
    act(&mut histories, &mut java)?;

    histories.iter_mut().try_for_each(|history| history.start_last_run(&mut java))?;
    let mut problems = String::new();
    for history in &mut histories {
        if let Err(problem) = history.check(&mut java) {
            problems += &history.report(&problem);
        }
        history.count(tally);
    }
    Ok(problems)
}

/// Starts Kafka's client, with a producer that has no transactions.
fn connect(broker: &Broker) -> Result<Oracle, String> {
    let mut java = broker.client()?;
    request(&mut java, json!({"op": "producer", "name": "plain", "config": {"enable.idempotence": false}}))?;
    Ok(java)
}

fn act(histories: &mut [History], java: &mut Oracle) -> Outcome {
    for _ in 0..ACTIONS {
        for history in &mut *histories {
            history.act(java).map_err(|problem| history.report(&problem))?;
        }
        // The forwarders and the cleaner need time to run into each state.
        sleep(Duration::from_millis(700));
    }
    Ok(())
}
