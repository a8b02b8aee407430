//! The kind of each error, produced by its real cause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kseg_io_backends::internal::env::simulation::block_on;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Moment, Watched};
use kseg_store::{Error, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use crate::losses::remove_evidence;
use crate::read::{append_segments, memory, open, small_segments};
use crate::topics::{builder, eventually, settle, simulated, with_fixed_schedule};

const SEGMENT: &str = "/data/t-0/00000000000000000000.log";

#[track_caller]
fn kind<T>(result: Result<T>) -> ErrorKind {
    result.map(drop).unwrap_err().kind()
}

fn put(partition: &Partition) -> Result<u64> {
    partition.append(Record::new("value").key("key"))?.wait()
}

fn faulty() -> (Arc<Faulty>, Store, Partition) {
    let backend = Arc::new(Faulty::new(memory()));
    let (store, partition) = open(backend.clone(), small_segments());
    (backend, store, partition)
}

/// Changes one byte of the first segment without replacing the file.
fn damage(backend: &dyn Backend) {
    let file = backend.open(SEGMENT.as_ref(), kseg_io_backends::OpenHow::Write).unwrap();
    let data = bytes::Bytes::from_static(b"!").into();
    let write = kseg_io_backends::Op::Write { at: 70, data, through: kseg_io_backends::Through::No };
    file.submit(write).wait().result.unwrap();
}

#[test]
fn mistakes_of_the_caller_have_their_own_kinds() {
    let backend = memory();
    let (store, partition) = open(backend.clone(), TopicConfig::new());
    assert_eq!(kind(builder(backend).open("/data")), ErrorKind::Locked);
    assert_eq!(kind(store.topic("a b")), ErrorKind::InvalidInput);
    assert_eq!(kind(partition.read_from(1)), ErrorKind::OffsetOutOfRange);
    assert_eq!(kind(partition.append(Record::new(vec![0; 2 << 20]))), ErrorKind::RecordTooLarge);
    store.close().unwrap();
    assert_eq!(kind(put(&partition)), ErrorKind::Closed);
}

#[test]
fn refused_appends_have_their_own_kinds() {
    let (_store, partition) = open(memory(), TopicConfig::new().max_bytes(1000));
    assert_eq!(kind(partition.append_at(1, [Record::new("v")]).unwrap().wait()), ErrorKind::UnexpectedOffset);
    assert_eq!(kind((0..100).try_for_each(|_| put(&partition).map(drop))), ErrorKind::PartitionFull);
}

#[test]
fn a_full_disk_is_recognized_also_in_lost_records() {
    with_fixed_schedule(|| {
        let (backend, store, partition) = faulty();
        put(&partition).unwrap();
        backend.set_space(Some(0));
        assert_eq!(kind(put(&partition)), ErrorKind::DiskFull);
        assert_eq!(kind(store.topic("new")), ErrorKind::DiskFull);
        drop(partition.append(Record::new("value")).unwrap());
        let lost = partition.flush().unwrap_err();
        assert!(matches!(lost, Error::RecordsLost { .. }), "{lost}");
        assert_eq!(lost.kind(), ErrorKind::DiskFull);
    });
}

#[test]
fn a_failed_sync_requires_a_reopen_even_on_a_full_disk() {
    with_fixed_schedule(|| {
        for number in [Fault::EIO, Fault::ENOSPC] {
            let (backend, store, partition) = faulty();
            put(&partition).unwrap();
            settle();
            backend.inject(Fault::on(Call::Flush).error(number));
            assert_eq!([kind(put(&partition)), kind(put(&partition))], [ErrorKind::ReopenRequired; 2]);
            let closed = store.close().unwrap_err();
            assert!(matches!(closed, Error::Multiple(_)), "{closed}");
            assert_eq!(closed.kind(), ErrorKind::ReopenRequired);
            put(&open(backend, small_segments()).1).unwrap();
        }
    });
}

#[test]
fn a_panic_in_the_backend_requires_a_reopen() {
    let armed = Arc::new(AtomicBool::new(false));
    let trigger = armed.clone();
    let backend = Watched::new(memory(), move |moment, call, _| {
        assert!((moment, call) != (Moment::Before, Call::Write) || !trigger.swap(false, Ordering::SeqCst));
    });
    let (_store, partition) = open(Arc::new(backend), TopicConfig::new());
    armed.store(true, Ordering::SeqCst);
    assert_eq!(kind(put(&partition)), ErrorKind::ReopenRequired);
}

#[test]
fn descriptor_and_memory_limits_are_process_limits() {
    with_fixed_schedule(|| {
        for (call, number) in
            [(Call::Open, Fault::EMFILE), (Call::Open, Fault::ENFILE), (Call::Open, Fault::ENOMEM)]
        {
            let (backend, store, _) = faulty();
            // A record of this size goes straight to its segment.
            let attempt = || store.topic("new")?.append(Record::new(vec![0; 64 << 10]))?.wait();
            backend.inject(Fault::on(call).always().error(number));
            assert_eq!(kind(attempt()), ErrorKind::ProcessLimit, "{call:?}");
            backend.clear();
            attempt().unwrap();
        }
    });
}

/// Opens a store in a child process in which no thread can start, because its stack would not fit into memory.
#[test]
fn a_thread_that_cannot_start_is_a_process_limit() {
    const STACK: &str = "70368744177664000";
    if std::env::var("RUST_MIN_STACK").is_ok_and(|size| size == STACK) {
        return assert_eq!(kind(builder(memory()).open("/data")), ErrorKind::ProcessLimit);
    }
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "error_kinds::a_thread_that_cannot_start_is_a_process_limit"])
        .env("RUST_MIN_STACK", STACK)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}

#[test]
fn a_damaged_batch_is_corruption_for_readers_and_the_cleaner() {
    let backend = memory();
    let (store, partition) = open(backend.clone(), small_segments().compacted(true));
    append_segments(&partition, 3);
    damage(&*backend);
    assert_eq!(kind(partition.get(0)), ErrorKind::Corrupt);
    assert_eq!(kind(partition.read_all().unwrap().next().unwrap()), ErrorKind::Corrupt);
    assert_eq!(kind(store.backup("/backup")), ErrorKind::Corrupt);
    assert_eq!(kind(store.run_maintenance()), ErrorKind::Corrupt);
    let files = builder(backend).open_read_only("/data").unwrap().topic("t").unwrap().partition(0).unwrap();
    assert_eq!(kind(files.get(0)), ErrorKind::Corrupt);
}

#[test]
fn damaged_or_missing_files_are_corruption() {
    let backend = memory();
    let (store, partition) = open(backend.clone(), small_segments());
    append_segments(&partition, 3);
    store.close().unwrap();
    backend.names().remove("/data/t-0/00000000000000000001.log".as_ref()).unwrap();
    assert_eq!(kind(builder(backend.clone()).open("/data").unwrap().topic("t")), ErrorKind::Corrupt);
    remove_evidence(&*backend, "/data");
    let (store, partition) = open(backend.clone(), small_segments());
    assert_eq!(kind(partition.read_all().unwrap().collect::<Result<Vec<_>>>()), ErrorKind::Corrupt);
    store.close().unwrap();
    backend.names().write("/data/kseg-topics.json".as_ref(), b"{", true).unwrap();
    assert_eq!(kind(builder(backend).open("/data")), ErrorKind::Corrupt);
}

#[test]
fn background_errors_keep_the_kind_of_their_cause() {
    simulated(|| {
        let causes = [
            (Fault::ENOSPC, ErrorKind::DiskFull),
            (Fault::EMFILE, ErrorKind::ProcessLimit),
            (Fault::EACCES, ErrorKind::Other),
        ];
        for (number, expected) in causes {
            let (backend, store, partition) = faulty();
            append_segments(&partition, 3);
            store.topic_with("t", TopicConfig::new().retention_bytes(1)).unwrap();
            backend.inject(Fault::on(Call::Remove).role("deleted").always().error(number));
            store.run_maintenance().unwrap();
            let mut errors = Vec::new();
            eventually(|| {
                errors = store.take_background_errors();
                !errors.is_empty()
            });
            assert_eq!(errors[0].kind(), expected, "{errors:?}");
        }
    });
}

#[test]
fn the_text_of_an_error_does_not_select_its_kind() {
    let full = std::io::Error::from_raw_os_error(Fault::ENOSPC);
    let text: Box<dyn std::error::Error + Send + Sync> = format!("no topic is named {full}").into();

    assert_eq!(Error::Storage(text.into()).kind(), ErrorKind::Other);
    assert_eq!(Error::Storage(Arc::new(full)).kind(), ErrorKind::DiskFull);
}

#[test]
fn an_awaited_flush_keeps_the_kind_of_its_cause() {
    simulated(|| {
        let (backend, store, partition) = faulty();
        store.topic_with("t", TopicConfig::new().durability(kseg_store::Durability::Buffered)).unwrap();
        let append_and_save = || {
            let offset = partition.append(Record::new([1; 4000])).unwrap().wait().unwrap();
            block_on(partition.save_position_async("reader", offset + 1))
        };

        // The first flush after a roll opens the producer snapshot.
        backend.inject(Fault::on(Call::SyncFile).role("snapshot").always().error(Fault::EMFILE));
        assert_eq!(kind((0..300).try_for_each(|_| append_and_save())), ErrorKind::ProcessLimit);

        backend.clear();
        append_and_save().unwrap();
    });
}
