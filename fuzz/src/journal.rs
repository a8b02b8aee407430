//! The target for the journal's frame and chunk parsers, and for reading and replaying what they accept.
//!
//! | First input byte, modulo 4 | The rest is |
//! |---|---|
//! | 0 | An entry, which is committed with a valid checksum |
//! | 1 | A partition's pending file |
//! | 2 | Edits to a valid journal file: a block, a position and a value each |
//! | 3 | The same, with corrected frame checksums |

use std::path::Path;
use std::sync::Arc;

use bytes::BufMut;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{BatchOptions, Offset, Timestamp, TopicPartition, Uuid};
use kseg_io_backends::{Backend, IoError};
use kseg_journal::{Event, Journal};
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{Log, LogConfig, LogDir, LogDirOptions};
use kseg_repair::{Repair, Verifier};

use crate::{Seeds, batches, files};

const TOPIC_ID: [u8; 16] = [7; 16];
const BLOCK: usize = 4096;
const FRAMES: i64 = 3;

pub(crate) fn run(bytes: &[u8]) {
    let Some((&mode, rest)) = bytes.split_first() else { return };
    let (backend, root, folder) =
        (kseg_io_backends::open("memory").unwrap(), Path::new("/d"), Path::new("/d/t-0"));
    let metadata = PartitionMetadata::new(Uuid::from_bytes(TOPIC_ID)).to_bytes();
    files::write(&*backend, &folder.join(PartitionMetadata::FILE_NAME), &metadata);
    open(&backend).unwrap().get(&TopicPartition::new("t", 0)).unwrap();
    let commit = |entries: &[Vec<u8>]| {
        let journal = Journal::create(backend.clone(), root, 16 * BLOCK as u64).unwrap();
        entries.iter().for_each(|entry| journal.commit(entry).unwrap());
    };
    match mode % 4 {
        0 => commit(&[chunk(0), rest.to_vec(), chunk(2)]),
        1 => files::write(&*backend, &folder.join("kseg-journal-pending"), rest),
        mode => {
            let entries: Vec<_> = (0..FRAMES).map(chunk).collect();
            commit(&entries);
            edit(&*backend, &root.join(kseg_journal::internal::FILE_NAMES[0]), rest, mode == 3);
            let mut left = entries.iter();
            let replayed = kseg_journal::replay(&*backend, root, |event| {
                if let (Event::Entry(entry), 2) = (event, mode) {
                    assert!(left.any(|committed| committed == entry), "an entry was changed or reordered");
                }
                Ok::<_, IoError>(())
            });
            replayed.unwrap();
        }
    }
    if let Ok(mut reader) = Log::open_read_only(folder, backend.clone()) {
        let _ = reader.log_end_offset();
        while let Ok(Some(_)) = reader.next_event() {}
        let _ = reader.seek_to_timestamp(Timestamp::new(1));
    }
    Verifier::new(&*backend).directory(root).unwrap();
    if mode & 4 != 0 {
        let _ = open(&backend).map(|dir| dir.get(&TopicPartition::new("t", 0)));
    }
    // Whatever the journal holds, a repair makes the directory usable.
    for _pass in 0..2 {
        Repair::new(backend.clone()).plan(root).unwrap().apply().unwrap();
    }
    open(&backend).unwrap().get(&TopicPartition::new("t", 0)).unwrap().unwrap();
}

fn open(backend: &Arc<dyn Backend>) -> kseg_log::Result<LogDir> {
    let config = LogConfig::from_pairs([("segment.index.bytes", "1024")]).unwrap();
    let scheduler = ManualScheduler::new(Arc::new(ManualClock::new(1000)));
    LogDir::open_replica(
        Path::new("/d"),
        LogDirOptions { config, scheduler, ..LogDirOptions::new(backend.clone()) },
    )
}

fn edit(backend: &dyn Backend, path: &Path, edits: &[u8], forge: bool) {
    let mut file = backend.names().read(path, 1 << 20).unwrap().unwrap();
    for &[block, position, value] in edits.as_chunks().0 {
        let at = usize::from(block) * BLOCK / 2 + usize::from(position);
        match file.get_mut(at) {
            Some(byte) => *byte ^= value,
            None => file.truncate(usize::from(position) * 128 + usize::from(value)),
        }
    }
    for start in (BLOCK..file.len()).step_by(BLOCK).filter(|_| forge) {
        let Some((header, rest)) = file[start..].split_first_chunk_mut::<32>() else { break };
        if let Some(payload) = rest.get(..u32::from_be_bytes(header[24..28].try_into().unwrap()) as usize) {
            let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..28]), payload);
            header[28..].copy_from_slice(&crc.to_be_bytes());
        }
    }
    files::write(backend, path, &file);
}

/// Returns a chunk with one record at `offset`. Above offset 0, it is marked as part of a tail.
fn chunk(offset: i64) -> Vec<u8> {
    let options = BatchOptions { base_offset: Offset::new(offset), ..BatchOptions::default() };
    let (batch, mut chunk) = (batches::encode(options, &[b"value"]), TOPIC_ID.to_vec());
    chunk.put_i32(0);
    chunk.put_i64(offset);
    chunk.put_i64(offset + 1);
    chunk.put_u32(batch.len() as u32 | u32::from(offset > 0) << 31);
    chunk.put_slice(&batch);
    chunk
}

pub(crate) fn seeds() -> Seeds {
    let with = |mode: u8| match mode % 4 {
        0 => [vec![mode], chunk(1)].concat(),
        1 => [vec![mode], chunk(0), chunk(1)].concat(),
        _ => vec![mode, 4, 40, 1],
    };
    (0..8).map(with).collect()
}
