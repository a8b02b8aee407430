//! The facts that a reader needs when it finds that offsets are missing.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_format::{Offset, Uuid};
use kseg_io_backends::{Backend, IoError};
use kseg_segment::{FileKind, parse_file_name};

use super::files::FileSource;
use crate::error::Result;
use crate::files::config::topics_file::Topics;
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::inspect::gap::{Gap, GapStatus, Marks};
use crate::inspect::read_only::cache::{ReadCache, settled_stamps};
use crate::inspect::read_only::journal::locate;
use crate::inspect::read_only::new_topics::read_topic_lines;
use crate::inspect::read_only::snapshot::Stamp;
use crate::kafka::record_reader::LogSource;
use crate::own_files::MANIFEST;
use crate::own_files::{TOPIC_CHANGES, TOPICS};

impl LogSource {
    /// Fails unless compaction may have removed the offsets in `gap`.
    pub fn check_gap(&self, gap: Range<Offset>) -> Result<()> {
        if self.log.config().cleanup_policy.compact {
            return Ok(());
        }
        check_gap(&*self.log.backend, &self.log.dir, gap, None)
    }

    /// Returns an offset that compaction has not read beyond.
    pub fn compaction_bound(&self) -> Option<Offset> {
        Some(self.log.segments().active()?.base_offset().min(self.readable_end()))
    }
}

impl FileSource {
    /// Fails unless compaction may have removed the offsets in `gap`.
    pub fn check_gap(&self, gap: Range<Offset>) -> Result<()> {
        check_gap(&*self.backend, self.reader.dir(), gap, Some(self.reader.cache()))
    }

    /// Returns an offset that compaction has not read beyond.
    pub fn compaction_bound(&self) -> Result<Option<Offset>> {
        let dir = self.reader.dir();
        let folder = Stamp::settled(&*self.backend, dir).filter(Stamp::exists);

        self.reader.cache().compaction_bound.get_or_load(folder, || {
            let entries = self.backend.names().list(dir)?;
            let files = entries.iter().filter_map(|entry| parse_file_name(entry.name.to_str()?));
            Ok(files.filter(|file| file.kind == FileKind::Log).map(|file| file.offset).max())
        })
    }
}

/// Returns whether a record reader takes `gap` for a loss.
pub fn is_loss(backend: &dyn Backend, dir: &Path, gap: Range<Offset>) -> bool {
    matches!(check_gap(backend, dir, gap, None), Err(crate::Error::Io(error)) if error.kind() == ErrorKind::InvalidData)
}

/// Fails if the offsets are lost. A record reader cannot warn, so it accepts a topic that may once have been compacted.
fn check_gap(backend: &dyn Backend, dir: &Path, gap: Range<Offset>, cache: Option<&ReadCache>) -> Result<()> {
    let Some((parent, partition)) = locate(dir) else { return Ok(()) };
    let read_policy = || -> Result<bool> {
        let topics = Topics::read(backend, &parent, &read_topic_lines(backend, &parent)?)?;
        let topic = topics.0.get(&partition.topic);
        // A store keeps the key after compaction is switched off.
        Ok(topic.is_some_and(|topic| topic.id != Uuid::ZERO && !topic.config.contains_key("cleanup.policy")))
    };
    let never_compacted = match cache {
        Some(cache) => {
            let stamps = settled_stamps(backend, &parent, &[MANIFEST, TOPIC_CHANGES, TOPICS]);
            cache.never_compacted.get_or_load(stamps, read_policy)?
        }
        None => read_policy()?,
    };

    let mut checkpoint = OffsetCheckpoint::new(parent.join(CLEANER_OFFSETS));
    let cleaned = if never_compacted { checkpoint.read(backend.names())?.remove(&partition) } else { None };
    let evidence = Gap { offsets: gap.clone(), segment: Some(gap.start), cleaned, ..Gap::default() };
    let GapStatus::Lost(_) = evidence.judge(|| Marks::None, || never_compacted) else { return Ok(()) };
    let message = format!(
        "offsets {} to {} are missing from a topic that was never compacted: a segment file is lost or damaged",
        gap.start,
        gap.end.get() - 1
    );
    Err(IoError::new("read", dir, std::io::Error::new(ErrorKind::InvalidData, message)).into())
}
