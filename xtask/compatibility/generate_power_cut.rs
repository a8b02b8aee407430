//! Writes the logs and the stores that `src/released_data/power_cut.rs` opens: closed, killed, and after two power losses.
//!
//! Copy this file to `store/examples/` in a checkout of the release. Run it with an output directory, and then
//! `tar --format=posix --sort=name --owner=0 --group=0 --numeric-owner -czf ARCHIVE -C DIR .`.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{Backend, Kind, Loss, PowerLoss};
use kseg_log::bytes::BytesMut;
use kseg_log::kseg_format::{
    BatchOptions, LeaderEpoch, Origin, Producer, ProducerEpoch, ProducerId, RecordBatchBuilder, Sequence,
    Timestamp,
};
use kseg_log::{Log, LogConfig, Offset, OpenOptions};
use kseg_store::{Record, Store, StoreBuilder, TopicConfig};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The first timestamp. It is in the future, so that no producer expires.
const START_MS: i64 = 4_000_000_000_000;

fn main() -> Result {
    let root = PathBuf::from(std::env::args_os().nth(1).ok_or("missing output directory")?);
    let files = || kseg_io_backends::open(StoreBuilder::DEFAULT_BACKEND);
    write(files()?, &root.join("closed"), true)?;

    let disk = Arc::new(PowerLoss::new());
    let _powered_off = write(disk.clone(), "/data".as_ref(), false)?;
    export(&disk.after(Loss::Everything), "/data".as_ref(), &root.join("power-cut"))?;
    export(&disk.after(Loss::Random(1)), "/data".as_ref(), &root.join("torn"))?;

    let _killed = write(files()?, &root.join("killed"), false)?;
    std::process::exit(0)
}

fn write(backend: Arc<dyn Backend>, root: &Path, closes: bool) -> Result<Box<dyn Any>> {
    let plain = write_log(&backend, &root.join("plain-0"), None)?;
    let producer = write_log(&backend, &root.join("producer-0"), Some(ProducerId::new(7)))?;
    plain.delete_records_before(Some(Offset::new(30)))?;
    plain.delete_old_segments()?;

    let small = write_store(&backend, &root.join("small"), 0)?;
    let wide = write_store(&backend, &root.join("wide"), 70)?;

    if closes {
        [&plain, &producer].into_iter().try_for_each(Log::close)?;
        [&small, &wide].into_iter().try_for_each(Store::close)?;
    }
    Ok(Box::new((plain, producer, small, wide)))
}

/// Writes the offsets 0 to 99 in segments of 20, one millisecond apart. The first 10 are from the producer.
fn write_log(backend: &Arc<dyn Backend>, path: &Path, id: Option<ProducerId>) -> Result<Log> {
    let config = LogConfig::from_pairs([
        ("segment.index.bytes", "1024"),
        ("index.interval.bytes", "200"),
        ("retention.ms", "-1"),
        ("message.timestamp.after.max.ms", "9223372036854775807"),
        ("file.delete.delay.ms", "0"),
    ])?;
    let log = Log::open_unreplicated(path, OpenOptions { config, ..OpenOptions::new(backend.clone()) })?;

    for n in 0..100 {
        if n > 0 && n % 20 == 0 {
            log.roll(None)?;
        }

        let base_sequence = Sequence::from_raw(n);
        let producer = id.filter(|_| n < 10).map(|id| Producer { id, epoch: ProducerEpoch::new(0), base_sequence });
        let mut builder = RecordBatchBuilder::new(BatchOptions { producer, ..BatchOptions::default() });
        let timestamp = Timestamp::new(START_MS + i64::from(n));
        builder.append(Some(timestamp), None, Some(format!("value {n}").as_bytes()), &[])?;

        let mut batch = BytesMut::new();
        builder.finish(&mut batch)?;
        log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client)?;
    }
    log.sync()?;
    Ok(log)
}

/// Writes the offsets 0 to 99 of `events`, and one record to each of the `other` topics.
///
/// The last 10 records, the deletion of the first 30 and the position are only in the journal.
fn write_store(backend: &Arc<dyn Backend>, path: &Path, other: u32) -> Result<Store> {
    let builder = Store::builder().custom_backend(backend.clone()).maintenance_interval(Duration::MAX);
    let store = builder.recovery_size(1 << 20).open(path)?;
    let events = store.topic_with("events", TopicConfig::new().set("index.interval.bytes", 200))?.partition(0)?;
    for n in 0..other {
        store.topic(&format!("t{n}"))?.append(Record::new("value 0"))?.wait()?;
    }

    for n in 0..100 {
        if n == 90 {
            store.flush_to_segments()?;
        }
        let mut transaction = store.transaction();
        transaction.append(&events, Record::new(format!("value {n}")))?;
        transaction.commit()?.wait()?;
    }

    let mut transaction = store.transaction();
    transaction.delete_before(&events, 30)?;
    transaction.save_position(&events, "mailer", 42)?;
    transaction.commit()?.wait()?;
    Ok(store)
}

/// Copies a directory from a simulated disk.
fn export(disk: &dyn Backend, from: &Path, to: &Path) -> Result {
    std::fs::create_dir(to)?;
    for entry in disk.names().list(from)? {
        let (from, to) = (from.join(&entry.name), to.join(&entry.name));
        if entry.kind == Kind::Dir {
            export(disk, &from, &to)?;
        } else {
            std::fs::write(to, disk.names().read(&from, u64::MAX)?.ok_or("missing file")?)?;
        }
    }
    Ok(())
}
