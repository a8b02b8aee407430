//! The target for the decoder of `kseg-manifest`, and for the checks that use its claims.
//!
//! The input after its first byte replaces the manifest of a small store. If that byte is odd, the checksums of the frames
//! are corrected.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{BatchOptions, LeaderEpoch, TopicPartition};
use kseg_io_backends::Backend;
use kseg_log::internal::store::StoreDir;
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{LogDir, LogDirOptions};
use kseg_repair::Verifier;

use crate::{Seeds, batches, files};

const ROOT: &str = "/d";
const MANIFEST: &str = "/d/kseg-manifest";
/// A fixed id, so that the seeds describe the store of every run.
const TOPICS: &str =
    r#"{"version":1,"topics":{"t":{"id":"BwcHBwcHBwcHBwcHBwcHBw","partitions":1,"config":{}}}}"#;
const HEADER_LEN: usize = 16;
/// The sequence number and the length of a frame.
const FRAME_HEADER_LEN: usize = 12;

pub(crate) fn run(bytes: &[u8]) {
    let Some((&mode, manifest)) = bytes.split_first() else { return };
    let mut manifest = manifest.to_vec();
    if mode % 2 == 1 {
        correct_checksums(&mut manifest);
    }

    let backend = closed_store();
    files::write(&*backend, MANIFEST, &manifest);

    // A manifest can claim anything, so these calls may fail.
    let _ = Verifier::new(&*backend).directory(Path::new(ROOT));
    if let Ok(dir) = open(&backend) {
        let _ = dir.get(&TopicPartition::new("t", 0));
        let _ = dir.shutdown();
    }
}

fn correct_checksums(file: &mut [u8]) {
    let mut rest = file.get_mut(HEADER_LEN..).unwrap_or_default();
    while let Some(header) = rest.first_chunk::<FRAME_HEADER_LEN>() {
        let len = u32::from_be_bytes(*header.last_chunk().unwrap()) as usize;
        let Some(covered) = rest.split_off_mut(..FRAME_HEADER_LEN + len) else { break };
        let Some(checksum) = rest.split_off_mut(..4) else { break };
        checksum.copy_from_slice(&crc32c::crc32c(covered).to_be_bytes());
    }
}

fn open(backend: &Arc<dyn Backend>) -> kseg_log::Result<LogDir> {
    let scheduler = ManualScheduler::new(Arc::new(ManualClock::new(1000)));
    StoreDir::open(
        Path::new(ROOT),
        LogDirOptions { scheduler, ..LogDirOptions::new(backend.clone()) },
        None,
        None,
    )
    .map(|dir| dir.0)
}

fn closed_store() -> Arc<dyn Backend> {
    let backend = kseg_io_backends::open("memory").unwrap();
    files::write(&*backend, Path::new(ROOT).join(LogDir::TOPICS_FILE), TOPICS.as_bytes());

    let dir = open(&backend).unwrap();
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
    let options = BatchOptions { leader_epoch: Some(LeaderEpoch::new(0)), ..BatchOptions::default() };
    let batch = batches::encode(options, &[b"value"]);
    log.append_as_follower(batch.to_vec().into(), LeaderEpoch::new(0)).unwrap();
    dir.shutdown().unwrap();
    backend
}

pub(crate) fn seeds() -> Seeds {
    let backend = closed_store();
    let read = || backend.names().read(Path::new(MANIFEST), 1 << 20).unwrap().unwrap();
    let closed = read();

    let dir = open(&backend).unwrap();
    dir.create_topic("u", 2, [("retention.ms", "-1")]).unwrap();
    dir.delete_topic("u").unwrap();

    [closed, read()].iter().flat_map(|file| [0, 1].map(|mode| [&[mode], &file[..]].concat())).collect()
}
