//! Many sources that share a cluster.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use kseg_store::{Record, Store};
use serde_json::json;

use super::{Broker, Link, Oracle, build, ensure, request, temp_dir, text};
use crate::replay::{base64, decode_base64};
use crate::{Outcome, shell};

const DEVICES: usize = 8;
/// The number of other sources in the small fleet. In each fleet, every tenth has an open transaction.
const FEW_SOURCES: usize = 10;
/// The number of runs from which a median is taken.
const ROUNDS: usize = 3;

/// Checks a rolling restart, and that connecting costs no more next to `sources` other sources than next to a few.
pub(crate) fn run(sources: usize) -> Outcome {
    let folder = temp_dir()?;
    let kseg = build(folder.path())?;
    rolling_restart(&kseg, folder.path())?;

    let [few, many] = connection_costs(&kseg, folder.path(), sources)?;
    println!(
        "forward: connecting downloads {few} bytes next to {FEW_SOURCES} sources, and {many} next to {sources}"
    );
    ensure(many < few + few / 2, "the cost of connecting grows with the fleet")
}

fn forward(kseg: &Path, source: &Path, address: impl ToString) -> Command {
    let mut command = shell::command(kseg);
    command.arg("forward").arg(source).args(["--bootstrap-server", &address.to_string()]);
    command
}

fn append(store: &Store, topic: &str, values: impl Iterator<Item = String>) -> Outcome {
    let partition = store.topic(topic).and_then(|topic| topic.partition(0)).map_err(text)?;
    partition.append_all(values.map(Record::new)).and_then(|ack| ack.wait()).map(drop).map_err(text)
}

/// Kills its processes when it is dropped.
struct Followers(Vec<Child>);

impl Drop for Followers {
    fn drop(&mut self) {
        for child in &mut self.0 {
            child.kill().and_then(|()| child.wait()).ok();
        }
    }
}

/// The devices feed one topic through slow links, while each of three brokers is stopped or killed in turn.
fn rolling_restart(kseg: &Path, folder: &Path) -> Outcome {
    let links = [Link::open()?, Link::open()?, Link::open()?];
    links.iter().for_each(|link| link.shape(2000, 100));
    let mut brokers = Broker::behind_links(&folder.join("three"), &Vec::from_iter(links.chunks(1)))?;
    scope(|scope| {
        let starts = Vec::from_iter(brokers.iter_mut().map(|broker| scope.spawn(|| broker.start())));
        starts.into_iter().try_for_each(|start| start.join().expect("starting does not panic"))
    })?;

    let bootstrap = Vec::from_iter(links.iter().map(|link| link.address.to_string())).join(",");
    let paths = Vec::from_iter((0..DEVICES).map(|device| folder.join(format!("device-{device}"))));
    let stores = paths.iter().map(Store::open).collect::<Result<Vec<_>, _>>().map_err(text)?;
    let mut followers = Followers(Vec::new());
    for (store, path) in stores.iter().zip(&paths) {
        store.topic("fleet").map_err(text)?;
        followers.0.push(
            forward(kseg, path, &bootstrap).arg("--follow").stdout(Stdio::null()).spawn().map_err(text)?,
        );
    }

    let mut count = 0;
    scope(|scope| {
        let restarts = scope.spawn(|| restart_in_turn(&mut brokers));
        while !restarts.is_finished() {
            for (device, store) in stores.iter().enumerate() {
                append(store, "fleet", (count..count + 5).map(|number| format!("{device} {number}")))?;
            }
            count += 5;
            sleep(Duration::from_millis(200));
        }
        restarts.join().expect("restarting does not panic")
    })?;

    let mut java = brokers[0].client()?;
    let started = Instant::now();
    while numbers_by_device(&mut java)?.iter().any(|numbers| (numbers.len() as u64) < count) {
        ensure(started.elapsed() < Duration::from_secs(300), "the fleet has not caught up")?;
        sleep(Duration::from_secs(1));
    }
    for (device, numbers) in numbers_by_device(&mut java)?.into_iter().enumerate() {
        ensure(
            numbers.into_iter().eq(0..count),
            format!("the records of device {device} have not arrived once and in order"),
        )?;
    }

    println!("forward: {count} records from each of {DEVICES} devices after a rolling restart of 3 brokers");
    Ok(())
}

fn restart_in_turn(brokers: &mut [Broker]) -> Outcome {
    for (index, broker) in brokers.iter_mut().enumerate() {
        sleep(Duration::from_secs(20));
        if index == 1 { broker.kill() } else { broker.stop() }?;
        sleep(Duration::from_secs(5));
        broker.start()?;
    }
    Ok(())
}

fn numbers_by_device(java: &mut Oracle) -> Result<Vec<Vec<u64>>, String> {
    let records = request(java, json!({"op": "fetch", "topic": "fleet", "isolation": "read_committed"}))?;
    let mut numbers = vec![Vec::new(); DEVICES];
    for record in records.as_array().into_iter().flatten() {
        let value = String::from_utf8(decode_base64(&record["value"]).map_err(|error| error.message)?)
            .map_err(text)?;
        let (device, number) = value.split_once(' ').ok_or("a record is not from a device")?;
        numbers[device.parse::<usize>().map_err(text)?].push(number.parse().map_err(text)?);
    }
    Ok(numbers)
}

/// Returns the bytes that a source downloads if it has connected before, in the small fleet and in one of `sources`.
fn connection_costs(kseg: &Path, folder: &Path, sources: usize) -> Result<[u64; 2], String> {
    let link = Link::open()?;
    link.shape(2000, 100);
    let mut broker = Broker::behind_links(&folder.join("one"), &[std::slice::from_ref(&link)])?.remove(0);
    broker.start()?;
    let mut java = broker.client()?;

    let (others, own) = (folder.join("others"), folder.join("own"));
    append(&Store::open(&others).map_err(text)?, "others", ["value".to_owned()].into_iter())?;
    let store = Store::open(&own).map_err(text)?;
    append(&store, "own", ["value".to_owned()].into_iter())?;
    shell::output(&mut forward(kseg, &own, link.address))?;

    let mut cost_after_adding = |numbers: std::ops::Range<usize>| {
        add_sources(kseg, &others, broker.port, numbers.clone())?;
        for number in numbers.clone().step_by(10) {
            open_transaction(&mut java, number)?;
        }

        // The open transactions must not block a new source.
        shell::output(
            forward(kseg, &others, link.address).args(["--source-id", &format!("new-{}", numbers.end)]),
        )?;

        let mut downloads = [0; ROUNDS];
        for download in &mut downloads {
            append(&store, "own", ["value".to_owned()].into_iter())?;
            link.take_traffic();
            shell::output(&mut forward(kseg, &own, link.address))?;
            *download = link.take_traffic().downloaded;
        }
        downloads.sort_unstable();
        Ok::<_, String>(downloads[ROUNDS / 2])
    };
    Ok([cost_after_adding(0..FEW_SOURCES)?, cost_after_adding(FEW_SOURCES..sources)?])
}

/// Runs the command once for each of the sources.
fn add_sources(kseg: &Path, store: &Path, port: u16, numbers: std::ops::Range<usize>) -> Outcome {
    let add = |number| {
        let mut command = forward(kseg, store, format!("127.0.0.1:{port}"));
        shell::output(command.args(["--source-id", &format!("source-{number}")])).map(drop)
    };

    scope(|scope| {
        let run = |first| numbers.clone().skip(first).step_by(DEVICES).try_for_each(add);
        let threads = Vec::from_iter((0..DEVICES).map(|first| scope.spawn(move || run(first))));
        threads.into_iter().try_for_each(|thread| thread.join().expect("a command does not panic"))
    })
}

/// Leaves the state of a source whose link has failed before a commit, in its own and in the shared progress topic.
fn open_transaction(java: &mut Oracle, number: usize) -> Outcome {
    let name = format!("source-{number}");
    let config =
        json!({"transactional.id": format!("kseg-forward-{name}"), "transaction.timeout.ms": "900000"});
    request(java, json!({"op": "producer", "name": name, "config": config}))?;
    request(java, json!({"op": "begin", "name": name}))?;

    let records = [json!({"key": base64(format!("{name}/later/id/0").as_bytes()), "value": base64(b"0")})];
    for topic in [format!("kseg-forward-progress-{name}"), "kseg-forward-progress".to_owned()] {
        request(java, json!({"op": "send", "name": name, "topic": topic, "records": records}))?;
    }
    Ok(())
}
