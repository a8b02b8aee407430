//! Targets for configuration and state files.

use std::path::Path;

use bytes::BytesMut;
use kseg_format::kraft::Message;
use kseg_format::metadata_files::parse_properties;
use kseg_format::{BatchOptions, Batches, Offset, Timestamp};
use kseg_io_backends::Backend;
use kseg_log::config::{ConfigResolver, ConfigSources};

use crate::internal_topics::CONFIG_RECORDS;
use crate::{Seeds, batches, repair};

const STATE_FILES: [&str; 5] = [
    "/data/t-0/kseg-state",
    "/data/kseg-config.json",
    "/data/kseg-topics.json",
    "/data/__cluster_metadata-0/00000000000000000000.log",
    "/data/__cluster_metadata-0/00000000000000000009-0000000001.checkpoint",
];

/// Checks that properties survive escaping and parsing again, and reads them as a broker's configuration.
pub(crate) fn properties(bytes: &[u8]) {
    let parsed = parse_properties(bytes);
    let escape = |text: &str| text.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect::<String>();
    let printed: String =
        parsed.iter().map(|(key, value)| format!("{}={}\n", escape(key), escape(value))).collect();
    assert_eq!(parse_properties(printed.as_bytes()), parsed);
    let (backend, mut sources) = (kseg_io_backends::open("memory").unwrap(), ConfigSources::default());
    write(&*backend, "/data/server.properties", bytes);
    sources.server_properties = Some("/data/server.properties".into());
    resolve(&*backend, &sources);
}

pub(crate) fn properties_seeds() -> Seeds {
    let keys = "retention.hours retention.minutes retention.ms retention.bytes roll.hours roll.jitter.hours segment.bytes \
                flush.interval.ms cleaner.min.cleanable.ratio cleaner.min.compaction.lag.ms index.size.max.bytes";
    let syntax = "# a\n! b\r\nnode.id : 1\rprocess.roles broker\nlog.cleanup.policy=compact,\\\n  delete\nk\\ \\u00e9=\\t";
    keys.split(' ').map(|key| format!("log.{key}=2147483647\n").into()).chain([syntax.into()]).collect()
}

/// Loads the input as the file that its first byte selects. Checksums are corrected to reach the code after them.
pub(crate) fn state(bytes: &[u8]) {
    let Some((&selector, contents)) = bytes.split_first() else { return };
    let (index, mut contents) = (usize::from(selector) % STATE_FILES.len(), contents.to_vec());
    if index == 0 {
        let backend = repair::undamaged();
        contents.extend(format!("crc {:08x}\n", crc32c::crc32c(&contents)).bytes());
        write(&*backend, STATE_FILES[0], &contents);
        if let Ok(log) = repair::open(backend) {
            assert!(
                log.log_start_offset() <= log.high_watermark()
                    && log.high_watermark() <= log.log_end_offset()
            );
        }
        return;
    }
    let backend = kseg_io_backends::open("memory").unwrap();
    if index > 2 || selector >= 128 {
        write(
            &*backend,
            "/data/meta.properties",
            b"version=1\nnode.id=1\ncluster.id=MDEyMzQ1Njc4OWFiY2RlZg\n",
        );
    }
    correct_checksums(&mut contents);
    write(&*backend, STATE_FILES[index], &contents);
    resolve(&*backend, &ConfigSources::default());
}

pub(crate) fn state_seeds() -> Seeds {
    let state =
        b"version 1\nlog-start 1\nrecovery-point 5\nhigh-watermark 3\nclosed-segment 0\nclosed-size 70\n";
    let config = br#"{"version":1,"defaults":{"retention.ms":"-1"},"local_topics":{"u":"x"},
        "broker_topics":{"t":{"config":{"cleanup.policy":"compact"},"broker":{"topic_id":null,"config":{}}}},
        "partitions":{"t-0":{"config":{"segment.ms":"5"},"inherited":["retention.ms"]}}}"#;
    let topics = br#"{"version":1,"topics":{"t":{"id":"MDEyMzQ1Njc4OWFiY2RlZg","partitions":1,"config":{"retention.ms":"5"}}}}"#;
    let records = |base| {
        batches::encode(
            BatchOptions { base_offset: Offset::new(base), ..BatchOptions::default() },
            &CONFIG_RECORDS,
        )
    };
    let (mut snapshot, time) = (BytesMut::new(), Timestamp::new(0));
    let header = Message::SnapshotHeader { version: 0, last_contained_log_timestamp: time };
    header.encode_batch(Offset::ZERO, time, None, &mut snapshot).unwrap();
    snapshot.extend(records(1));
    Message::SnapshotFooter { version: 0 }.encode_batch(Offset::new(9), time, None, &mut snapshot).unwrap();
    let files: [&[u8]; 5] = [state, config, topics, &records(0), &snapshot];
    files.into_iter().zip(0u8..).map(|(file, selector)| [&[selector], file].concat()).collect()
}

/// Recomputes the checksums of the leading magic 2 batches.
pub(crate) fn correct_checksums(mut bytes: &mut [u8]) {
    while let Some(size) = Batches::new(bytes)
        .next()
        .and_then(Result::ok)
        .filter(|batch| !batch.magic().is_legacy())
        .map(|batch| batch.size())
    {
        let crc = crc32c::crc32c(&bytes[21..size]);
        bytes[17..21].copy_from_slice(&crc.to_be_bytes());
        bytes = &mut bytes[size..];
    }
}

pub(crate) fn write(backend: &dyn Backend, path: impl AsRef<Path>, bytes: &[u8]) {
    backend.names().create_dir_all(path.as_ref().parent().unwrap()).unwrap();
    backend.names().write(path.as_ref(), bytes, false).unwrap();
}

fn resolve(backend: &dyn Backend, sources: &ConfigSources) {
    if let Ok(resolver) =
        ConfigResolver::read(backend, "/data".as_ref(), sources).map_err(|error| error.to_string())
    {
        resolver.partition(&kseg_format::TopicPartition::new("t", 0));
    }
}
