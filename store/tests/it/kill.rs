//! Kills a process that appends to and tails a store, and checks what it reported.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{self, Command, Stdio};
use std::time::Duration;
use std::{env, fs, io, thread};

use kseg_store::{Partition, Record, Store, StoredRecord, TopicConfig};

use crate::sample::size;
use crate::zeroed::{SEGMENT, is_supported};
use crate::{real_files, real_store};

/// The store's path. Setting it makes the test run as the child process.
pub(crate) const CHILD: &str = "KSEG_KILL_STORE";

/// The number of records in an atomic append. They all have the same value.
const GROUP: usize = 3;
/// A file that makes the child sync its segment for each commit, so that it writes zeros ahead.
const NO_JOURNAL: &str = "no-journal";

fn open(path: &Path) -> Partition {
    let builder = real_store::builder();
    let builder = if path.join(NO_JOURNAL).exists() { builder.journal_size(0) } else { builder };
    builder.open(path).unwrap().topic("events").unwrap().partition(0).unwrap()
}

fn text(record: &StoredRecord) -> String {
    String::from_utf8(record.value().unwrap().to_vec()).unwrap()
}

pub(crate) fn start_child() {
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        process::exit(1);
    }));
    println!("\nopening");
}

fn wait_for_kill() -> ! {
    // Standard input closes if the parent fails.
    io::stdin().read_to_end(&mut Vec::new()).unwrap();
    process::exit(1)
}

/// Prints every record that is acknowledged or read, and every saved position, until the process is killed.
fn child(path: &Path) -> ! {
    start_child();
    let partition = &open(path);
    let start = partition.end_offset();
    thread::scope(|scope| {
        for (writer, atomic) in [false, false, true].into_iter().enumerate() {
            scope.spawn(move || {
                for n in 0_u64.. {
                    let value = format!("{}-{start}-{writer}-{n}", if atomic { "group" } else { "single" });
                    let record = || Record::new(value.as_str());
                    let ack = if atomic {
                        partition.append_all((0..GROUP).map(|_| record()))
                    } else {
                        partition.append(record())
                    };
                    println!("record {} {value}", ack.unwrap().wait().unwrap());
                }
            });
        }
        scope.spawn(|| {
            for record in partition.tail_from(start).unwrap().map(Result::unwrap) {
                println!("record {} {}", record.offset(), text(&record));
                if record.offset() % 16 == 0 {
                    partition.save_position("tail", record.offset() + 1).unwrap();
                    println!("position {}", record.offset() + 1);
                }
            }
        });
        wait_for_kill()
    })
}

/// Starts a child, kills it `delay` after its first `reports` lines, and returns its complete lines.
pub(crate) fn run_and_kill(test: &str, path: &Path, reports: u64, delay: Duration) -> String {
    let mut child = Command::new(env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(CHILD, path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    assert!(stdout.by_ref().lines().any(|line| line.unwrap() == "opening"));
    let mut output = String::new();
    for _ in 0..reports {
        stdout.read_line(&mut output).unwrap();
    }
    thread::sleep(delay);
    child.kill().unwrap();
    stdout.read_to_string(&mut output).unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(9), "the child failed before it was killed");
    output.truncate(output.rfind('\n').unwrap_or(0));
    output
}

#[test]
fn reported_records_survive_sigkill() {
    if let Some(path) = env::var_os(CHILD) {
        child(path.as_ref());
    }
    let dir = tempfile::tempdir().unwrap();
    let (mut reported, mut position) = (BTreeMap::<usize, String>::new(), None);
    let mut zero_tails = 0;
    for round in 0..size(8, 24) {
        // Every fourth child is killed just after it starts to create or recover the store.
        let delay = Duration::from_micros(500 + round * 170);
        match round % 8 {
            2 => fs::write(dir.path().join(NO_JOURNAL), "").unwrap(),
            4 => fs::remove_file(dir.path().join(NO_JOURNAL)).unwrap(),
            _ => {}
        }
        for line in
            run_and_kill("kill::reported_records_survive_sigkill", dir.path(), round % 4 * 40, delay).lines()
        {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["record", offset, value] => {
                    let first = reported.entry(offset.parse().unwrap()).or_insert_with(|| value.to_owned());
                    assert_eq!(first, value, "round {round}: offset {offset} was reused");
                }
                ["position", offset] => position = Some(offset.parse().unwrap()),
                _ => panic!("unexpected output: {line}"),
            }
        }
        zero_tails +=
            u32::from(fs::read(dir.path().join(SEGMENT)).is_ok_and(|bytes| bytes.ends_with(&[0; 64])));
        // Checking shuts the store down cleanly, so most rounds leave recovery to the next child.
        if round % 3 != 2 {
            continue;
        }
        let partition = open(dir.path());
        let values: Vec<String> =
            partition.read_all().unwrap().map(|record| text(&record.unwrap())).collect();
        assert_eq!(partition.end_offset(), values.len() as u64, "round {round}");
        for (offset, value) in &reported {
            assert_eq!(values.get(*offset), Some(value), "round {round}, offset {offset}");
        }
        for run in values.chunk_by(|a, b| a == b) {
            assert_eq!(run.len(), if run[0].starts_with("group") { GROUP } else { 1 }, "{run:?}");
        }
        let saved = partition.position("tail").unwrap();
        assert!(
            (position..=Some(partition.end_offset())).contains(&saved),
            "{saved:?}, reported {position:?}"
        );
    }
    if real_files::spec_or(kseg_store::StoreBuilder::DEFAULT_BACKEND).contains("zeroed=auto") {
        assert_eq!(zero_tails > 0, is_supported(dir.path()));
    }
    assert!(reported.len() > size(100, 500) && position.is_some());
}

/// Opens four partitions that roll often, with a journal that is recycled often.
fn open_several(path: &Path) -> (Store, Vec<Partition>) {
    let store = real_store::builder().journal_size(128 << 10).open(path).unwrap();
    let config =
        TopicConfig::new().partitions(4).set("segment.index.bytes", 48).set("index.interval.bytes", 1024);
    let partitions = store.topic_with("events", config).unwrap().partitions();
    (store, partitions)
}

/// Appends to all partitions at once and prints the acknowledged records, until the process is killed.
fn group_child(path: &Path) -> ! {
    start_child();
    let (_store, partitions) = &open_several(path);
    thread::scope(|scope| {
        for writer in 0..2 {
            scope.spawn(move || {
                for n in 0_u64.. {
                    let value = format!("{}-{writer}-{n}", process::id());
                    let append = |partition: &Partition| partition.append(Record::new(&value)).unwrap();
                    for ack in partitions.iter().map(append).collect::<Vec<_>>() {
                        let (partition, offset) = (ack.partition(), ack.wait().unwrap());
                        println!("{partition} {offset} {value}");
                    }
                }
            });
        }
        wait_for_kill()
    })
}

#[test]
fn records_on_several_partitions_survive_sigkill() {
    if let Some(path) = env::var_os(CHILD) {
        group_child(path.as_ref());
    }
    let (dir, test) = (tempfile::tempdir().unwrap(), "kill::records_on_several_partitions_survive_sigkill");
    let (mut reported, mut journals) = (BTreeMap::<(usize, usize), String>::new(), 0);
    for round in 0..size(6, 18) {
        // Every fourth child is killed while it creates the store or replays the journal.
        let delay = Duration::from_micros(500 + round * 400);
        for line in run_and_kill(test, dir.path(), round % 4 * 60, delay).lines() {
            let [partition, offset, value] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let key = (partition.parse().unwrap(), offset.parse().unwrap());
            assert_eq!(reported.insert(key, value.to_owned()), None, "round {round}: {key:?} was reused");
        }
        journals += u32::from(dir.path().join("kseg-journal.0").exists());
        if round % 3 != 2 {
            continue;
        }
        let (store, partitions) = open_several(dir.path());
        assert!(!store.recovery().to_string().contains("journal"), "{}", store.recovery());
        let read = |partition: &Partition| -> Vec<String> {
            partition.read_all().unwrap().map(|record| text(&record.unwrap())).collect()
        };
        let values: Vec<_> = partitions.iter().map(read).collect();
        for (&(partition, offset), value) in &reported {
            assert_eq!(values[partition].get(offset), Some(value), "round {round}, {partition} at {offset}");
        }
        for values in values {
            assert_eq!(
                values.iter().collect::<BTreeSet<_>>().len(),
                values.len(),
                "round {round}: duplicates"
            );
        }
    }
    assert!(
        reported.len() > size(250, 1000) && journals > size(1, 6),
        "{} records, {journals} journals",
        reported.len()
    );
}
