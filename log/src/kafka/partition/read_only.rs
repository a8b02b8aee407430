//! Reading a log that another program may be writing.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::Backend;

use crate::inspect::read_only::partition::Partition;
use crate::inspect::read_only::{LogReader, ReadError};
use crate::kafka::partition::Log;

/// # Opening read-only
impl Log {
    /// Opens the log in `dir` for reading, positioned at the log start offset.
    ///
    /// The reader writes nothing, takes no lock and maps no file, so it is safe next to a running broker or another writer.
    ///
    /// It returns only records that survive a power loss. If no checkpoint shows that a batch is durable, it syncs the files first.
    ///
    /// ```
    /// use kseg_log::read::ReadEvent;
    /// use kseg_log::Log;
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let (dir, backend) = (std::path::Path::new("/data/orders-0"), kseg_io_backends::open("memory")?);
    /// # let log = Log::open_replica(dir, kseg_log::OpenOptions::new(backend.clone()))?;
    /// # let (mut builder, mut bytes) = (kseg_format::RecordBatchBuilder::new(Default::default()), bytes::BytesMut::new());
    /// # builder.append(Some(kseg_format::Timestamp::new(1)), None, Some(b"value"), &[])?;
    /// # builder.finish(&mut bytes)?;
    /// # log.append_as_leader(bytes, kseg_format::LeaderEpoch::new(0), kseg_format::Origin::Client)?;
    ///
    /// let mut reader = Log::open_read_only(dir, backend)?;
    /// let mut scratch = Vec::new();
    /// while let Some(event) = reader.next_event()? {
    ///     match event {
    ///         ReadEvent::Batch { batch, from, .. } if !batch.is_control() => {
    ///             for record in batch.records(&mut scratch, 64 << 20)? {
    ///                 let record = record?;
    ///                 if record.offset() >= from {
    ///                     println!("{}: {:?}", record.offset(), record.value());
    ///                 }
    ///             }
    ///         }
    ///         ReadEvent::Warning(warning) => eprintln!("{warning}"),
    ///         _ => {}
    ///     }
    /// }
    /// reader.check_tail()?;
    /// # assert_eq!(reader.position().get(), 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if `dir` cannot be listed or contains no segments, and with [`ReadError::ReplayNeeded`] if a crash has left
    /// records that only a repair can reach. A partition that has a topic id and has never had a segment is an empty log.
    pub fn open_read_only(dir: &Path, backend: Arc<dyn Backend>) -> Result<LogReader, ReadError> {
        LogReader::open(Partition::with_pending(dir, backend)?.checked()?)
    }
}
