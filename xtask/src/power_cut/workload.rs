//! The records that the writer appends, and their verification after a cut.

use std::fs::{self, File};
use std::sync::Arc;

use kseg_io_backends::{Call, Fault, Faulty};
use kseg_store::{Partition, Record, Store, TopicConfig};

use crate::{ACKS, Result};

const DATA: &str = "mnt/data";
/// Records per round that are synced one at a time. This many small syncs activate `zeroed=auto`.
const SMALL: u64 = 12;
/// Records per round that are appended without waiting. Two rounds overflow a segment.
const LARGE: u64 = 4;

/// Returns the value of the record at `offset`. Its length is not aligned to sectors.
fn value(offset: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(offset);
    let repeats = if offset % (SMALL + LARGE) < SMALL { 1..400 } else { 23_000..26_000 };
    random.u64(..).to_be_bytes().repeat(random.usize(repeats))
}

fn partition(store: &Store) -> Result<Partition> {
    let config = TopicConfig::new().segment_bytes(1 << 20).set("segment.index.bytes", 1 << 16);
    Ok(store.topic_with("events", config)?.partition(0)?)
}

fn segments() -> Result<usize> {
    let entries = fs::read_dir(format!("{DATA}/events-0"))?.collect::<std::io::Result<Vec<_>>>()?;
    Ok(entries.iter().filter(|entry| entry.path().extension().is_some_and(|name| name == "log")).count())
}

/// Appends until the log has rolled `rolls` times, with one clean restart halfway.
pub(crate) fn write(spec: &str, rolls: usize, remove_syncs: bool) -> Result {
    let acks = File::options().write(true).open(ACKS)?;
    let mut next = 0;
    for rolls in [rolls / 2, rolls] {
        let mut builder = Store::builder().backend(spec);
        if remove_syncs {
            let faulty = Faulty::new(kseg_io_backends::open(spec)?);
            faulty.inject(Fault::on(Call::Flush).role("log").nth(3).always().lost());
            builder = builder.custom_backend(Arc::new(faulty));
        }
        let store = builder.open(DATA)?;
        let partition = partition(&store)?;
        while segments()? <= rolls {
            for count in [1; SMALL as usize].into_iter().chain([LARGE]) {
                let pending: Vec<_> =
                    (next..next + count).map(|offset| partition.append(Record::new(value(offset)))).collect();
                for ack in pending {
                    ack?.wait()?;
                    next += 1;
                    acks.set_len(next)?;
                }
            }
        }
        store.close()?;
    }
    Ok(())
}

/// Reopens the store, verifies every record and appends another. Returns the number of records found.
pub(crate) fn recover(spec: &str) -> Result<u64> {
    let store = Store::builder().backend(spec).open(DATA)?;
    let partition = partition(&store)?;
    let mut found = 0;
    for record in partition.read_all()? {
        let record = record?;
        if record.offset() != found || record.value().is_none_or(|bytes| *bytes != *value(found)) {
            return Err(format!("the record at offset {found} is missing or has the wrong value").into());
        }
        found += 1;
    }
    let appended = partition.append(Record::new("after the cut"))?.wait()?;
    if appended != found {
        return Err(format!("expected the next append at offset {found}, found {appended}").into());
    }
    store.close()?;
    Ok(found)
}
