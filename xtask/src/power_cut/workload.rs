//! The records that the writer appends, and their verification after a cut.

use std::fs::{self, File};
use std::sync::Arc;

use kseg_io_backends::{Call, Fault, Faulty};
use kseg_store::{Durability, Partition, Record, Store, TopicConfig};

use crate::{ACKS, Result};

const DATA: &str = "mnt/data";
/// Small enough that one round recycles a journal file.
const JOURNAL_BYTES: u64 = 96 << 10;
/// Records at the start of a round that go to the segment one at a time. With direct I/O, the last of these are padded.
const MEDIUM: u64 = 6;
/// Records per round that are synced one at a time. This many small syncs activate `zeroed=auto`.
const SMALL: u64 = 12;
/// Records per round that are appended without waiting. Two rounds overflow a segment.
const LARGE: u64 = 4;
const ROUND: u64 = MEDIUM + SMALL + LARGE;

/// Records that a buffered topic gets before each round, with one flush. This is a run that `zeroed=auto` pads, so that the flush stores
/// zeros and the next round overwrites them.
const STREAM: u64 = 40;

/// The partitions that get a small record together with each record of partition 0 in every other round.
const SIDES: u32 = 2;

/// Returns the value of the record at `offset`. Its length is not aligned to sectors.
fn value(offset: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(offset);
    let repeats = match offset % ROUND {
        ..MEDIUM => 8200..8600,
        index if index < MEDIUM + SMALL => 1..400,
        _ => 23_000..26_000,
    };
    random.u64(..).to_be_bytes().repeat(random.usize(repeats))
}

/// Returns whether the other partitions get a record together with the one at `offset`, which uses the journal.
fn is_shared(offset: u64) -> bool {
    offset / ROUND % 2 == 1
}

fn side_value(partition: &Partition, offset: u64) -> Vec<u8> {
    format!("{}-{offset} ", partition.index()).repeat(100).into_bytes()
}

fn partitions(store: &Store) -> Result<Vec<Partition>> {
    let config = TopicConfig::new().segment_bytes(1800 << 10).set("segment.index.bytes", 1 << 16);
    Ok(store.topic_with("events", config.partitions(1 + SIDES))?.partitions())
}

fn stream(store: &Store) -> Result<Partition> {
    let config = TopicConfig::new().durability(Durability::Buffered).set("segment.index.bytes", 1 << 16);
    Ok(store.topic_with("stream", config.segment_bytes(1200 << 10))?.partition(0)?)
}

fn stream_value(offset: u64) -> Vec<u8> {
    format!("{offset:08} ").repeat(1100).into_bytes()
}

fn write_stream(stream: &Partition) -> Result {
    let first = stream.end_offset();
    for offset in first..first + STREAM {
        stream.append(Record::new(stream_value(offset)))?.wait()?;
    }
    Ok(stream.flush_to_segments()?)
}

/// Verifies the records of the stream, and returns their number.
fn read_stream(stream: &Partition) -> Result<u64> {
    let mut found = 0;
    for record in stream.read_all()? {
        if record?.value() != Some(&stream_value(found)) {
            return Err(format!("the stream has a wrong record at offset {found}").into());
        }
        found += 1;
    }
    Ok(found)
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
        let mut builder = Store::builder().backend(spec).journal_size(JOURNAL_BYTES);
        if remove_syncs {
            let faulty = Faulty::new(kseg_io_backends::open(spec)?);
            faulty.inject(Fault::on(Call::Flush).role("log").nth(3).always().lost());
            builder = builder.custom_backend(Arc::new(faulty));
        }
        let store = builder.open(DATA)?;
        let partitions = partitions(&store)?;
        let stream = stream(&store)?;
        let append = |offset| {
            let sides = partitions[1..].iter().filter(|_| is_shared(offset));
            let mut acks: Vec<_> =
                sides.map(|side| side.append(Record::new(side_value(side, offset)))).collect();
            acks.push(partitions[0].append(Record::new(value(offset))));
            acks
        };
        while segments()? <= rolls {
            write_stream(&stream)?;
            for count in [1; (MEDIUM + SMALL) as usize].into_iter().chain([LARGE]) {
                let appended: Vec<_> = (next..next + count).map(append).collect();
                if count == LARGE && next / ROUND % 4 == 1 {
                    // The acknowledgements then rest on syncs that run together.
                    store.flush_to_segments()?;
                }
                for pending in appended {
                    pending.into_iter().try_for_each(|ack| ack?.wait().map(drop))?;
                    next += 1;
                    acks.set_len(next)?;
                }
            }
        }
        store.close()?;
    }
    Ok(())
}

/// Reopens the store, verifies every record and appends another. Returns the number of records in partition 0
/// whose companions in the other partitions were found too.
pub(crate) fn recover(spec: &str) -> Result<u64> {
    let store = Store::builder().backend(spec).open(DATA)?;
    let partitions = partitions(&store)?;
    let partition = &partitions[0];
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
    for side in &partitions[1..] {
        let mut offsets = (0..).filter(|&offset| is_shared(offset));
        for (record, offset) in side.read_all()?.zip(&mut offsets) {
            if record?.value() != Some(&side_value(side, offset)) {
                return Err(
                    format!("partition {} has a wrong record for offset {offset}", side.index()).into()
                );
            }
        }
        found = offsets.next().map_or(found, |missing| missing.min(found));
    }
    let streamed_rounds = read_stream(&stream(&store)?)? / STREAM;
    store.close()?;
    Ok(found.min(streamed_rounds * ROUND))
}
