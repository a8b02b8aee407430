//! The rules in which the ways to open a log differ.

use std::sync::Arc;

use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_log::{Error, Log, LogDir, LogDirOptions, Result};

use crate::support::*;

#[derive(Clone, Copy, Debug)]
enum Open {
    Log,
    ReplicaLog,
    Dir,
    ReplicaDir,
    ProtectedReplicaDir,
}

const OPENS: [Open; 5] =
    [Open::Log, Open::ReplicaLog, Open::Dir, Open::ReplicaDir, Open::ProtectedReplicaDir];

struct Opened {
    log: Arc<Log>,
    dir: Option<LogDir>,
}

impl Open {
    fn on(self, bench: &Bench) -> Result<Opened> {
        let lone = |log| Opened { log: Arc::new(log), dir: None };
        let dir = match self {
            Open::Log => return Log::open_unreplicated(DIR, bench.options()).map(lone),
            Open::ReplicaLog => return Log::open_replica(DIR, bench.options()).map(lone),
            Open::Dir => LogDir::open_unreplicated("/data", options(bench))?,
            Open::ReplicaDir => LogDir::open_replica("/data", options(bench))?,
            Open::ProtectedReplicaDir => LogDir::open_replica(
                "/data",
                LogDirOptions { protect_durable_records: true, ..options(bench) },
            )?,
        };
        if dir.topics()?.is_empty() {
            dir.create_topic("t", 1, [("retention.ms", "-1")])?;
        }
        Ok(Opened { log: dir.get_or_create(&p(0), None)?, dir: Some(dir) })
    }
}

/// Returns the result of `rule` for each of [`OPENS`], on a new log with two unsynced batches of ten records.
fn for_each_open<T>(rule: impl Fn(Open, &Bench, Opened) -> T) -> [T; 5] {
    OPENS.map(|open| {
        let bench = Bench::new(&[]);
        let opened = open.on(&bench).unwrap();
        lead(&opened.log, 10, 1, 300);
        lead(&opened.log, 10, 1, 300);
        rule(open, &bench, opened)
    })
}

/// Returns the high watermark after `call`.
fn committed_after(call: impl Fn(&Opened)) -> [i64; 5] {
    for_each_open(|_, _, opened| {
        call(&opened);
        opened.log.high_watermark().get()
    })
}

#[test]
fn without_replicas_every_durable_call_commits() {
    let commit = |Opened { log, dir }: &Opened| match dir {
        Some(dir) => dir.commit(&[log]).remove(0).unwrap(),
        None => log.sync().unwrap(),
    };

    assert_eq!(committed_after(|_| ()), [0; 5]);
    assert_eq!(committed_after(|opened| opened.log.sync().unwrap()), [20, 0, 20, 0, 0]);
    assert_eq!(committed_after(|opened| opened.log.flush(false).unwrap()), [20, 0, 20, 0, 0]);
    assert_eq!(committed_after(|opened| opened.log.durability().unwrap().wait().unwrap()), [20, 0, 20, 0, 0]);
    assert_eq!(committed_after(commit), [20, 0, 20, 0, 0]);
}

#[test]
fn without_replicas_a_truncation_keeps_the_earlier_records() {
    let last_stored = for_each_open(|_, _, opened| {
        opened.log.truncate_to(Offset::new(12)).unwrap();
        spans(&opened.log, 0).last().unwrap().1
    });

    assert_eq!(last_stored, [11, 9, 11, 9, 9]);
}

#[test]
fn only_a_replica_accepts_a_gap() {
    let is_accepted = for_each_open(|_, _, opened| follow(&opened.log, 25, 26).is_ok());

    assert_eq!(is_accepted, [false, true, false, true, true]);
}

#[test]
fn only_an_unprotected_replica_truncates_durable_records() {
    let ends = for_each_open(|open, bench, opened| {
        opened.log.sync().unwrap();
        match &opened.dir {
            Some(dir) => dir.checkpoint().unwrap(),
            None => opened.log.close().unwrap(),
        }
        drop(opened);

        let mut bytes = contents(bench, &name(0, "log"));
        bytes[100] ^= 1;
        // The extra byte makes a closed log look as if it had crashed.
        bytes.push(0);
        overwrite(bench, &name(0, "log"), &bytes);
        open.on(bench).ok().map(|opened| opened.log.log_end_offset().get())
    });

    assert_eq!(ends, [None, Some(0), None, Some(0), None]);
}

#[test]
fn only_a_replica_opens_without_a_segment() {
    let is_opened = for_each_open(|open, bench, opened| {
        for _ in 0..2 {
            opened.log.roll(None).unwrap();
            lead(&opened.log, 10, 1, 300);
        }
        match &opened.dir {
            Some(dir) => drop(dir.shutdown().unwrap()),
            None => opened.log.close().unwrap(),
        }
        drop(opened);

        remove(bench, &name(20, "log"));
        open.on(bench).is_ok()
    });

    assert_eq!(is_opened, [false, true, false, true, true]);
}

#[test]
fn without_replicas_an_append_stores_its_new_epoch_first() {
    let is_stored = OPENS.map(|open| {
        let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
        let opened = open.on(&Bench::on(faulty.clone(), &[])).unwrap();
        lead(&opened.log, 1, 1, 100);

        faulty.inject(Fault::on(Call::Replace).error(Fault::ENOSPC));
        opened.log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(1), Origin::Client).is_err()
    });

    assert_eq!(is_stored, [true, false, true, false, false]);
}

#[test]
fn without_replicas_invalid_epochs_are_damage() {
    let is_damage = for_each_open(|open, bench, opened| {
        opened.log.sync().unwrap();
        drop(opened);

        overwrite(bench, "leader-epoch-checkpoint", b"0\n1\n-5 0\n");
        !matches!(open.on(bench).err().unwrap(), Error::InvalidArgument { .. })
    });

    assert_eq!(is_damage, [true, false, true, false, false]);
}

#[test]
fn without_replicas_an_index_grows_with_its_entries() {
    let grows = for_each_open(|_, bench, _opened| bench.size_of(&name(0, "index")) == Some(0));

    assert_eq!(grows, [true, false, true, false, false]);
}

#[test]
fn without_replicas_an_empty_log_keeps_its_first_epoch() {
    let kept = OPENS.map(|open| {
        let bench = Bench::new(&[]);
        drop(open.on(&bench).unwrap());
        overwrite(&bench, "leader-epoch-checkpoint", b"0\n1\n0 0\n");
        epochs(&open.on(&bench).unwrap().log).len()
    });

    assert_eq!(kept, [1, 0, 1, 0, 0]);
}
