//! The evidence of what a log holds survives a change of its owner: a standalone log, a directory, a store or the tool.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::internal::store::{StoreDir, open_for_tool};
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, OpenOptions, Result};
use kseg_repair::Repair;

const ROOT: &str = "/data";
const FOLDER: &str = "/data/t-0";
/// The size of each batch. Its record is mostly zeros, so that any damage can look like a torn write.
const BATCH: usize = 1100;

type Damage = fn(&PowerLoss);

#[derive(Clone, Copy, Debug)]
enum Owner {
    Log,
    Dir,
    Store,
    Tool,
}

const OWNERS: [Owner; 4] = [Owner::Log, Owner::Dir, Owner::Store, Owner::Tool];

struct Opened {
    log: Arc<Log>,
    dir: Option<LogDir>,
}

impl Opened {
    /// Opens the log without creating its topic.
    fn by(owner: Owner, disk: &Arc<PowerLoss>) -> Result<Opened> {
        let (root, options) = (Path::new(ROOT), LogDirOptions::new(disk.clone()));
        let dir = match owner {
            Owner::Log => {
                let log = Log::open_unreplicated(FOLDER, OpenOptions::new(disk.clone()))?;
                return Ok(Opened { log: Arc::new(log), dir: None });
            }
            Owner::Dir => LogDir::open_unreplicated(root, options)?,
            Owner::Store => StoreDir::open(root, options, None, None)?.0,
            Owner::Tool => open_for_tool(root, options)?,
        };
        let log = dir.get_or_create(&TopicPartition::new("t", 0), None)?;
        Ok(Opened { log, dir: Some(dir) })
    }

    /// Appends and syncs nine records, in segments at 0, 3 and 6.
    fn fill(&self) {
        for offset in 0..9 {
            if offset == 3 || offset == 6 {
                self.log.roll(None).unwrap();
            }
            self.log.append_record(Some(b"k"), Some(&[0; BATCH - 71])).unwrap();
            self.log.flush(false).unwrap();
        }
    }

    fn close(self) {
        match self.dir {
            Some(dir) => drop(dir.shutdown().unwrap()),
            None => self.log.close().unwrap(),
        }
    }
}

/// Returns a disk on which `owner` can create the log so that all others open it. A directory leaves a standalone log alone.
fn disk_for(owner: Owner) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    if matches!(owner, Owner::Log) {
        Opened::by(Owner::Dir, &disk).unwrap().close();
    }
    disk
}

fn count(owner: Owner, disk: &Arc<PowerLoss>) -> Result<usize> {
    let opened = Opened::by(owner, disk)?;
    let records = opened.log.records(opened.log.log_start_offset(), Isolation::LogEnd)?;
    Ok(records.collect::<Result<Vec<_>>>()?.len())
}

fn edit(disk: &PowerLoss, base: i64, change: impl FnOnce(&mut Vec<u8>)) {
    let path = Path::new(FOLDER).join(format!("{base:020}.log"));
    let mut bytes = disk.names().read(&path, u64::MAX).unwrap().unwrap();
    change(&mut bytes);
    disk.names().remove(&path).unwrap();
    disk.names().write(&path, &bytes, true).unwrap();
}

fn lose_segment(disk: &PowerLoss, base: i64) {
    for extension in ["log", "index", "timeindex", "snapshot"] {
        disk.names().remove(&Path::new(FOLDER).join(format!("{base:020}.{extension}"))).unwrap();
    }
}

#[test]
fn each_owner_notices_what_the_previous_one_has_lost() {
    let cases: [(&str, Damage); 5] = [
        ("a zeroed sector", |disk| edit(disk, 6, |bytes| bytes[1024..1536].fill(0))),
        ("two lost batches", |disk| edit(disk, 6, |bytes| bytes.truncate(BATCH))),
        ("the first segment", |disk| lose_segment(disk, 0)),
        ("a middle segment", |disk| lose_segment(disk, 3)),
        ("the last segment", |disk| lose_segment(disk, 6)),
    ];

    // A store creates its topics, which this test does not.
    for (writer, is_killed) in
        [Owner::Log, Owner::Dir, Owner::Tool].map(|owner| [(owner, true), (owner, false)]).concat()
    {
        let disk = disk_for(writer);
        let opened = Opened::by(writer, &disk).unwrap();
        opened.fill();
        let killed = disk.after(Loss::Nothing);
        opened.close();
        let copy = || Arc::new(if is_killed { &killed } else { &disk }.after(Loss::Nothing));

        for reader in OWNERS {
            let owners = format!("from {writer:?} to {reader:?}, killed: {is_killed}");
            assert_eq!(count(reader, &copy()).expect(&owners), 9, "{owners}");

            for (case, damage) in cases {
                let disk = copy();
                damage(&disk);
                for attempt in 1..=2 {
                    let found = count(reader, &disk);
                    assert!(found.is_err(), "{case} {owners}: attempt {attempt} has {found:?}");
                }
            }
        }
    }
}

#[test]
fn a_truncation_by_the_next_owner_is_no_loss() {
    for (first, second) in OWNERS.map(|first| OWNERS.map(|second| (first, second))).concat() {
        let disk = disk_for(first);
        let opened = Opened::by(first, &disk).unwrap();
        opened.fill();
        opened.close();

        let opened = Opened::by(second, &disk).unwrap();
        match &opened.dir {
            Some(dir) => drop(dir.truncate_to(opened.log.partition(), Offset::new(4)).unwrap()),
            None => drop(opened.log.truncate_to(Offset::new(4)).unwrap()),
        }
        opened.close();

        let plan = Repair::new(disk.clone()).plan(Path::new(ROOT)).unwrap();
        let losses = Vec::from_iter(plan.steps().iter().filter(|step| step.offsets.is_some()));
        assert!(losses.is_empty(), "from {first:?} to {second:?}: {losses:?}");
        drop(plan);
        assert_eq!(count(first, &disk).unwrap(), 4, "from {first:?} to {second:?}");
    }
}

#[test]
fn a_kill_during_the_shutdown_leaves_the_manifest_in_force() {
    let disk = Arc::new(PowerLoss::new());
    let opened = Opened::by(Owner::Dir, &disk).unwrap();
    opened.fill();

    let killed = Arc::new(disk.after(Loss::Nothing));
    killed.names().write(&Path::new(ROOT).join(".kafka_cleanshutdown"), &[], true).unwrap();
    edit(&killed, 6, |bytes| bytes.truncate(BATCH));
    assert!(matches!(count(Owner::Dir, &killed), Err(kseg_log::Error::Lost { .. })));
}

#[test]
fn bytes_after_the_end_of_a_closed_log_hide_no_loss() {
    let disk = Arc::new(PowerLoss::new());
    let opened = Opened::by(Owner::Log, &disk).unwrap();
    opened.fill();
    opened.close();

    edit(&disk, 6, |bytes| bytes.extend([0; 100]));
    lose_segment(&disk, 0);
    assert!(matches!(count(Owner::Log, &disk), Err(kseg_log::Error::Lost { .. })));
}
