//! The interface to the sources of records. The `kseg` tool implements it for directories and archives.
//!
//! Not part of the stable API.

use std::collections::BTreeMap;

use kseg_format::Record;
use kseg_store::Partition;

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
    /// The partitions that the source has.
    pub feeds: BTreeMap<u32, Box<dyn Feed>>,
    /// Messages for the user.
    pub warnings: Vec<String>,
}

/// The committed records of one partition.
pub trait Feed: std::fmt::Debug {
    /// Returns the start offset, and the end offset unless the end is unreadable.
    fn bounds(&mut self) -> Result<(u64, Option<u64>), Fault>;

    /// Passes a few records from offset `from` on to `each`. Returns the offset after them, or `None` at the end.
    /// `each` is not called before an error, unless the error is at a later offset than those records.
    fn read(&mut self, from: u64, each: &mut dyn FnMut(&Record<'_>)) -> Result<Option<u64>, Fault>;

    /// Makes the records below `offset` durable, so that the source cannot reuse their offsets after a power loss.
    fn sync(&mut self, offset: u64) -> Result<(), Fault>;

    /// Frees the buffers and files of the last read.
    fn release(&mut self);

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
