//! Reading and writing checkpoint files that map partitions to offsets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::checkpoint::{CheckpointError, parse_offsets, print_offsets};
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Namespace;
use tracing::warn;

use crate::error::{Result, refuse_newer};
use crate::file_limits;

/// Kafka's checkpoints of offsets.
pub const CHECKPOINTS: [&str; 4] = [RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS, CLEANER_OFFSETS];

/// The suffix for the backup of a corrupt checkpoint.
const DAMAGED: &str = ".damaged";

/// A checkpoint file that maps partitions to offsets, such as `recovery-point-offset-checkpoint`.
///
/// A corrupt file is treated as empty, and a warning is logged. Before it is overwritten, it is copied to
/// `<name>.damaged`, or `<name>.damaged.1` and so on if that exists. Kafka ignores these copies.
#[derive(Debug)]
pub struct OffsetCheckpoint {
    /// The file's path.
    pub path: PathBuf,
    /// The parse error from the last read. Cleared by a write.
    damage: Option<CheckpointError>,
}

impl OffsetCheckpoint {
    /// Creates a handle for the file at `path`, which need not exist. This does no I/O.
    pub fn new(path: impl Into<PathBuf>) -> OffsetCheckpoint {
        OffsetCheckpoint { path: path.into(), damage: None }
    }

    /// Returns the parse error from the last read, including its line number. A successful write clears it.
    pub fn damage(&self) -> Option<&CheckpointError> {
        self.damage.as_ref()
    }

    /// Reads the entries. Returns an empty map if the file is missing or corrupt.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if the read fails, or [`Error::Newer`](crate::Error::Newer).
    pub fn read(&mut self, names: &dyn Namespace) -> Result<BTreeMap<TopicPartition, Offset>> {
        let bytes = file_limits::CHECKPOINT.read(names, &self.path)?.unwrap_or_default();
        self.parse(&bytes)
    }

    /// Works like [`read`](Self::read) for a file with these `bytes`.
    pub(crate) fn parse(&mut self, bytes: &[u8]) -> Result<BTreeMap<TopicPartition, Offset>> {
        match parse_offsets(bytes) {
            Ok(offsets) => {
                self.damage = None;
                Ok(offsets)
            }
            Err(error) => {
                refuse_newer(&self.path, bytes)?;
                let error = error.in_file(&self.path);
                if self.damage.as_ref() != Some(&error) {
                    warn!(%error, "treating corrupt checkpoint as empty");
                }
                self.damage = Some(error);
                Ok(BTreeMap::new())
            }
        }
    }

    /// Replaces all entries, atomically and durably. If the last read found the file corrupt, it is backed up
    /// first.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if the write fails. The file keeps its old contents.
    pub fn write<'a>(
        &mut self,
        names: &dyn Namespace,
        offsets: impl IntoIterator<Item = (&'a TopicPartition, Offset)>,
    ) -> Result<()> {
        if self.damage.is_some() {
            keep(names, &self.path)?;
        }
        file_limits::CHECKPOINT.replace(names, &self.path, &print_offsets(offsets))?;
        self.damage = None;
        Ok(())
    }

    /// Sets a partition's offset, or removes its entry if `offset` is `None`. Writes the file only if the
    /// entry changes.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if the read or write fails. The file keeps its old contents.
    pub fn set(
        &mut self,
        names: &dyn Namespace,
        partition: &TopicPartition,
        offset: Option<Offset>,
    ) -> Result<()> {
        let mut offsets = self.read(names)?;
        let before = match offset {
            Some(offset) => offsets.insert(partition.clone(), offset),
            None => offsets.remove(partition),
        };
        if before == offset { Ok(()) } else { self.write(names, offsets.iter().map(|(p, &o)| (p, o))) }
    }

    /// Returns whether [`write`](Self::write) would leave the bytes of the file as they are.
    pub(crate) fn has_exactly(
        &self,
        names: &dyn Namespace,
        offsets: &BTreeMap<TopicPartition, Offset>,
    ) -> Result<bool> {
        let text = print_offsets(offsets.iter().map(|(partition, &offset)| (partition, offset)));
        if self.damage.is_some() || names.stat(&self.path)?.is_none_or(|stat| stat.len != text.len() as u64) {
            return Ok(false);
        }
        Ok(names.read(&self.path, text.len() as u64).is_ok_and(|bytes| bytes == Some(text)))
    }

    /// Returns whether reading the file already yields `offsets`. A missing entry is equivalent to offset 0.
    pub(crate) fn holds(
        &mut self,
        names: &dyn Namespace,
        offsets: &BTreeMap<TopicPartition, Offset>,
    ) -> Result<bool> {
        let nonzero = |(_, offset): &(&TopicPartition, &Offset)| **offset != Offset::ZERO;
        Ok(self.read(names)?.iter().filter(nonzero).eq(offsets.iter().filter(nonzero)))
    }

    /// Returns whether `file` is a backup that [`write`](Self::write) made of the checkpoint `name`.
    pub(crate) fn is_backup_name(file: &str, name: &str) -> bool {
        let suffix = file.strip_prefix(name).and_then(|rest| rest.strip_prefix(DAMAGED));
        suffix.is_some_and(|number| {
            number.is_empty() || number.strip_prefix('.').is_some_and(|n| n.parse::<u64>().is_ok())
        })
    }
}

/// Makes a durable backup of the file, unless an identical backup exists.
fn keep(names: &dyn Namespace, path: &Path) -> Result<()> {
    let Some(bytes) = names.read(path, file_limits::CHECKPOINT.size_max)? else { return Ok(()) };
    let mut number: u64 = 0;
    loop {
        let mut name = path.as_os_str().to_os_string();
        name.push(if number == 0 { DAMAGED.to_owned() } else { format!("{DAMAGED}.{number}") });
        let kept = PathBuf::from(name);
        // An interrupted write may have left a backup already.
        match names.stat(&kept)? {
            None => {
                names.write(&kept, &bytes, true)?;
            }
            Some(there)
                if there.len == bytes.len() as u64
                    && names.read(&kept, file_limits::CHECKPOINT.size_max)?.as_deref() == Some(&bytes) => {}
            Some(_) => {
                number += 1;
                continue;
            }
        }
        if let Some(dir) = path.parent() {
            names.sync_dir(dir)?;
        }
        warn!(file = %path.display(), kept = %kept.display(), "backed up corrupt checkpoint before overwriting it");
        return Ok(());
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn corrupt_file_is_backed_up_once() {
        let backend = kseg_io_backends::open("memory").expect("memory is always there");
        let names = backend.names();
        let text = |name: &str| {
            let bytes = names.read(Path::new(name), 1000).expect("read");
            bytes.map(|bytes| String::from_utf8(bytes).expect("text"))
        };
        let partition = TopicPartition::new("t", 0);
        let mut file = OffsetCheckpoint::new("/points");
        for (n, damage) in ["0\n1\nt 0 1x1\n", "0\n1\nt 0 1x1\n", "1\n", "\u{fffd}"].into_iter().enumerate() {
            names.write(Path::new("/points"), damage.as_bytes(), true).expect("written");
            assert!(file.read(names).expect("read").is_empty());
            let message = file.damage().expect("damage").to_string();
            assert!(message.contains("/points") && message.contains("line"), "{message}");
            file.write(names, [(&partition, Offset::new(n as i64))]).expect("written");
            assert!(file.damage().is_none());
            assert_eq!(text("/points"), Some(format!("0\n1\nt 0 {n}\n")));
            assert_eq!(file.read(names).expect("read")[&partition].get(), n as i64);
        }
        // A valid file is not backed up, and identical corrupt files are backed up once.
        file.write(names, []).expect("written");
        let kept = ["/points.damaged", "/points.damaged.1", "/points.damaged.2", "/points.damaged.3"];
        let kept: Vec<_> = kept.into_iter().map(text).collect();
        let expected = [Some("0\n1\nt 0 1x1\n"), Some("1\n"), Some("\u{fffd}"), None];
        assert_eq!(kept, expected.map(|text| text.map(str::to_owned)));
    }

    #[test]
    fn backup_names_are_recognized() {
        for (name, kept) in [
            ("points.damaged", true),
            ("points.damaged.12", true),
            ("points", false),
            ("points.damaged.", false),
            ("points.damaged.x", false),
            ("point.damaged", false),
            ("points.damaged1", false),
        ] {
            assert_eq!(OffsetCheckpoint::is_backup_name(name, "points"), kept, "{name}");
        }
    }
}
