//! The interface to the sources of records. The `kseg` tool implements it for directories and archives.
//!
//! Not part of the stable API.

use std::collections::BTreeMap;

use kseg_format::Record;
use kseg_store::{Partition, Store};

/// A set of topics. Errors are messages that name the place.
pub trait Source {
    /// Returns the identity, if the source has one.
    fn id(&self) -> Option<String>;

    /// Returns the id of each wanted topic by its name. Leaves out internal topics.
    fn topics(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Result<BTreeMap<String, String>, String>;

    /// Opens a topic of the last listing. Returns `None` if it no longer has the id `id`.
    fn open(&mut self, name: &str, id: &str) -> Result<Option<Topic>, String>;

    /// Returns the saved consumer positions by topic and partition.
    fn positions(&mut self) -> Result<Positions, String>;

    /// Returns the cause for each wanted topic that the last listing has left out because it is unreadable.
    fn unreadable(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Returns a number that grows when a topic of the last listing gets another partition.
    fn partition_count(&self, _name: &str) -> u32 {
        0
    }

    /// Returns whether another source with the same id can be ahead of this one, as for a broker or an archive.
    fn is_replica(&self) -> bool {
        false
    }

    /// Returns the contents of a store's `kseg-forwarded` file.
    fn ledger(&self) -> Result<Option<Vec<u8>>, String> {
        Ok(None)
    }

    /// Returns the store if this process has it open for writing.
    fn store(&self) -> Option<&Store> {
        None
    }
}

/// The name and position of each consumer, by topic and partition.
pub type Positions = BTreeMap<(String, u32), Vec<(String, u64)>>;

/// A topic of a source.
#[derive(Debug)]
pub struct Topic {
    /// The number of partitions.
    pub partitions: u32,
    /// The settings that are known and are not Kafka's defaults.
    pub config: BTreeMap<String, String>,
    /// The default of `retention.ms`, if it is known to apply. A new topic does not get it.
    pub default_retention_ms: Option<u64>,
    /// The partitions that the source has.
    pub feeds: BTreeMap<u32, Box<dyn Feed>>,
    /// Messages for the user.
    pub warnings: Vec<String>,
}

/// The committed records of one partition.
pub trait Feed: std::fmt::Debug {
    /// Returns the start offset, and the end offset unless the end is unreadable.
    fn bounds(&mut self) -> Result<(u64, Option<u64>), Fault>;

    /// Returns whether the bounds may have changed since the last call. It is called once after each listing.
    fn poll_change(&mut self) -> bool {
        true
    }

    /// Passes a few records from offset `from` on to `each`. Returns the offset after them, or `None` at the end.
    /// `each` is not called before an error, unless the error is at a later offset than those records.
    fn read(&mut self, from: u64, each: &mut dyn FnMut(&Record<'_>)) -> Result<Option<u64>, Fault>;

    /// Makes the records below `offset` durable, so that the source cannot reuse their offsets after a power loss.
    fn sync(&mut self, offset: u64) -> Result<(), Fault>;

    /// Frees the buffers and files of the last read.
    fn release(&mut self);

    /// Returns whether the records of the last read are stored in compressed form.
    fn is_compressed(&self) -> bool {
        false
    }

    /// Returns the partition if this process has it open for writing.
    fn partition(&self) -> Option<&Partition> {
        None
    }
}

/// The reason why a read returned no records.
#[derive(Debug)]
pub enum Fault {
    /// The start offset has moved past the position.
    Deleted {
        /// The start offset.
        until: u64,
    },
    /// The next records are damaged or missing.
    Damaged {
        /// The offset at which the partition continues, if it is known.
        until: Option<u64>,
        /// A description.
        cause: String,
    },
    /// The next batch belongs to a transaction that has not ended.
    Undecided {
        /// The offset after the batch.
        until: u64,
    },
    /// The read may succeed later.
    Unavailable(String),
    /// The partition cannot continue at any offset.
    Ended(String),
}

impl Fault {
    pub(crate) fn describe(self) -> String {
        match self {
            Fault::Deleted { until } => format!("the records below offset {until} have been deleted"),
            Fault::Undecided { .. } => "the transaction was neither committed nor aborted".to_owned(),
            Fault::Damaged { cause, .. } | Fault::Unavailable(cause) | Fault::Ended(cause) => cause,
        }
    }
}

/// Applies `map` to the first record at or after `from`.
pub(crate) fn first_record<T>(
    feed: &mut dyn Feed,
    from: u64,
    map: impl Fn(&Record<'_>) -> T,
) -> Result<Option<T>, Fault> {
    let mut found = None;
    let mut next = Some(from);
    while let (Some(from), None) = (next, &found) {
        next = feed.read(from, &mut |record| {
            found.get_or_insert_with(|| map(record));
        })?;
    }
    Ok(found)
}

pub(crate) fn offset_of(record: &Record<'_>) -> u64 {
    record.offset().get().cast_unsigned()
}
