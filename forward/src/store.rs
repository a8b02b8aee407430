//! The source for a store that this process has open.

use std::collections::BTreeMap;

use kseg_format::Record;
use kseg_store::{Error, ErrorKind, Partition, Reader, Store};

use crate::source::{Fault, Feed, Positions, Source, Topic};

/// The number of records in one read.
const STEP: usize = 16;

pub(crate) struct OpenStore {
    store: Store,
    pub(crate) id: Option<String>,
    unreadable: BTreeMap<String, String>,
}

impl OpenStore {
    pub(crate) fn new(store: &Store) -> kseg_store::Result<OpenStore> {
        Ok(OpenStore { id: store.id()?, store: store.clone(), unreadable: BTreeMap::new() })
    }

    fn find(&self, name: &str) -> Result<Option<kseg_store::Topic>, String> {
        self.store.find_topic(name).map_err(|error| error.to_string())
    }
}

impl Source for OpenStore {
    fn id(&self) -> Option<String> {
        self.id.clone()
    }

    fn topics(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Result<BTreeMap<String, String>, String> {
        // This fails once the store is closed.
        self.store.id().map_err(|error| error.to_string())?;

        self.unreadable.clear();
        let mut topics = BTreeMap::new();
        for name in self.store.topics().into_iter().filter(|name| is_wanted(name)) {
            match self.find(&name) {
                Ok(found) => topics.extend(found.map(|topic| (name, topic.id()))),
                Err(cause) => self.unreadable.extend([(name, cause)]),
            }
        }
        Ok(topics)
    }

    fn open(&mut self, name: &str, id: &str) -> Result<Option<Topic>, String> {
        let Some(topic) = self.find(name)?.filter(|topic| topic.id() == id) else { return Ok(None) };
        let config = topic.kafka_config();
        let codec = config.get("compression.type").map(String::as_str);
        let is_compressed = !matches!(codec, None | Some("producer" | "uncompressed"));

        let feed = |partition: Partition| {
            (partition.index(), Box::new(Open { partition, reader: None, is_compressed }) as _)
        };
        let feeds: BTreeMap<_, _> = topic.partitions().into_iter().map(feed).collect();
        let partitions = feeds.last_key_value().map_or(0, |(last, _)| last + 1);
        Ok(Some(Topic { partitions, config, default_retention_ms: None, feeds, warnings: Vec::new() }))
    }

    fn positions(&mut self) -> Result<Positions, String> {
        self.store.saved_positions().map_err(|error| error.to_string())
    }

    fn unreadable(&self) -> BTreeMap<String, String> {
        self.unreadable.clone()
    }

    fn ledger(&self) -> Result<Option<Vec<u8>>, String> {
        self.store.read_forwarded().map_err(|error| error.to_string())
    }

    fn store(&self) -> Option<&Store> {
        Some(&self.store)
    }
}

#[derive(Debug)]
struct Open {
    partition: Partition,
    reader: Option<Reader>,
    is_compressed: bool,
}

impl Feed for Open {
    fn bounds(&mut self) -> Result<(u64, Option<u64>), Fault> {
        Ok((self.partition.start_offset(), Some(self.partition.end_offset())))
    }

    fn read(&mut self, from: u64, each: &mut dyn FnMut(&Record<'_>)) -> Result<Option<u64>, Fault> {
        let reused = self.reader.take().filter(|reader| reader.next_offset() == from);
        let is_reused = reused.is_some();
        let mut reader = match reused {
            Some(reader) => reader,
            None if from == self.partition.end_offset() => return Ok(None),
            None => self.partition.read_from(from).map_err(fault)?,
        };
        for _ in 0..STEP {
            let read = reader.next_ref().map(|record| record.map(|record| each(record.as_format())));
            let next = reader.next_offset();
            match read {
                Ok(Some(())) => {}
                Err(error) if next == from => return Err(fault(error)),
                // A reader ends where the partition ended when it was created. The next one repeats an error.
                _ => return Ok((next > from || is_reused).then_some(next)),
            }
        }
        Ok(Some(self.reader.insert(reader).next_offset()))
    }

    fn sync(&mut self, offset: u64) -> Result<(), Fault> {
        self.partition.sync_below(offset).map_err(fault)
    }

    fn release(&mut self) {
        self.reader = None;
    }

    fn is_compressed(&self) -> bool {
        self.is_compressed
    }

    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }
}

fn fault(error: Error) -> Fault {
    match (&error, error.kind()) {
        (&Error::OffsetOutOfRange { offset, resume_from, .. }, _) if offset < resume_from => {
            Fault::Deleted { until: resume_from }
        }
        (_, ErrorKind::Corrupt) => Fault::Damaged { until: None, cause: error.to_string() },
        (_, ErrorKind::OffsetOutOfRange | ErrorKind::ReopenRequired) => Fault::Ended(error.to_string()),
        // The next listing finds out whether the topic was deleted or the store was closed.
        _ => Fault::Unavailable(error.to_string()),
    }
}
