//! `kseg-topics.changes`: the changes to the topics since `kseg-topics.json` was written.
//!
//! ```text
//! 5d1c02aa ["orders",{"id":"Vb0Tcq3IRd2gqDXp4Fh9zA","partitions":3,"config":{}}]
//! 0b7f19c4 ["orders",null]
//! ```
//!
//! A line has the CRC-32C of its JSON, a topic name, and the new entry or `null` for a deletion. Each line is synced before
//! the next is written, so only the last one can be torn. Applying the lines again to a newer `kseg-topics.json` is harmless.
//!
//! The log exists only while a directory with many topics is open, or after a crash.

use std::path::Path;

use bytes::Bytes;
use kseg_io_backends::{Backend, OpenHow, Verdict, appender};

use super::LogConfig;
use super::topics_file::{Entry, SIZE_MAX, Topic, Topics};
use crate::error::{Error, Result};

pub(crate) const TOPIC_CHANGES: &str = "kseg-topics.changes";
/// The number of topics up to which every change rewrites `kseg-topics.json`.
const REWRITE_MAX: usize = 64;

/// The state of the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeLog {
    /// Whether the file may exist.
    exists: bool,
    /// The length and number of its valid lines.
    len: u64,
    lines: usize,
    /// The number of topics in `kseg-topics.json`.
    listed: usize,
    /// Whether a rewrite has failed, after which the files may differ from the topics in memory.
    in_doubt: bool,
}

impl ChangeLog {
    /// Applies the contents of the file, if it exists, to the topics of `kseg-topics.json`.
    pub(super) fn apply(
        bytes: Option<&[u8]>,
        topics: &mut Topics,
        dir: &Path,
        defaults: &LogConfig,
    ) -> Result<ChangeLog> {
        let mut log = ChangeLog { exists: bytes.is_some(), listed: topics.0.len(), ..ChangeLog::default() };
        let mut lines = bytes.unwrap_or_default().split_inclusive(|&byte| byte == b'\n');
        while let Some(line) = lines.next() {
            let number = log.lines + 1;
            let refuse = |what| Error::Topics {
                path: dir.join(TOPIC_CHANGES),
                what: format!("line {number}: {what}"),
            };
            let Some(json) = checked(line) else {
                if lines.any(|later| checked(later).is_some()) {
                    return Err(refuse("the checksum does not match".to_owned()));
                }
                break;
            };
            match serde_json::from_slice::<(String, Option<Entry>)>(json)
                .map_err(|e| refuse(e.to_string()))?
            {
                (name, None) => topics.0.remove(&name),
                (name, Some(entry)) => {
                    let topic = entry.into_topic(&name, defaults).map_err(refuse)?;
                    topics.0.insert(name, topic)
                }
            };
            (log.len, log.lines) = (log.len + line.len() as u64, number);
        }
        Ok(log)
    }

    /// Durably saves `topics`, in which only the topic `name` has changed. The amortized cost is constant.
    pub(crate) fn save(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        name: &str,
    ) -> Result<()> {
        if self.listed <= REWRITE_MAX || self.in_doubt {
            return self.rewrite(backend, dir, topics);
        }
        self.append(backend, dir, name, topics.0.get(name))?;
        if self.lines >= self.listed || self.len >= SIZE_MAX / 2 {
            self.merge(backend, dir, topics)?;
        }
        Ok(())
    }

    /// Durably saves `topics` to `kseg-topics.json` alone.
    pub(crate) fn rewrite(&mut self, backend: &dyn Backend, dir: &Path, topics: &Topics) -> Result<()> {
        let in_doubt = std::mem::replace(&mut self.in_doubt, true);
        // After a full disk the old file is still in place.
        topics.write(backend, dir).inspect_err(|error| self.in_doubt = in_doubt || !is_full(error))?;
        if self.exists {
            backend.names().remove(&dir.join(TOPIC_CHANGES))?;
            backend.names().sync_dir(dir)?;
        }
        *self = ChangeLog { listed: topics.0.len(), ..ChangeLog::default() };
        Ok(())
    }

    /// Moves the changes to `kseg-topics.json`. On a full disk they stay in the log.
    pub(crate) fn merge(&mut self, backend: &dyn Backend, dir: &Path, topics: &Topics) -> Result<()> {
        if !self.exists {
            return Ok(());
        }
        match self.rewrite(backend, dir, topics) {
            Err(error) if is_full(&error) && !self.in_doubt => {
                // A killed process may have left the last line unsynced.
                backend.names().sync_file(&dir.join(TOPIC_CHANGES))?;
                Ok(backend.names().sync_dir(dir)?)
            }
            rewritten => rewritten,
        }
    }

    fn append(&mut self, backend: &dyn Backend, dir: &Path, name: &str, topic: Option<&Topic>) -> Result<()> {
        let path = dir.join(TOPIC_CHANGES);
        let json = serde_json::to_string(&(name, topic.map(Entry::of)))
            .map_err(|error| Error::Topics { path: path.clone(), what: error.to_string() })?;
        let line = Bytes::from(format!("{:08x} {json}\n", crc32c::crc32c(json.as_bytes())));
        let file = appender(backend.open(&path, OpenHow::Create)?, self.len)?;
        self.exists = true;
        if self.lines == 0 {
            backend.names().sync_dir(dir)?;
        }
        // Removes a torn line.
        file.truncate(self.len)?;
        let end = file.append(line.into())?.end;
        file.seal()?;
        file.flush()?;
        (self.len, self.lines) = (end, self.lines + 1);
        Ok(())
    }
}

/// Returns the JSON of a complete line with the right checksum.
fn checked(line: &[u8]) -> Option<&[u8]> {
    let (prefix, json) = line.strip_suffix(b"\n")?.split_at_checked(9)?;
    (prefix == format!("{:08x} ", crc32c::crc32c(json)).as_bytes()).then_some(json)
}

fn is_full(error: &Error) -> bool {
    matches!(error, Error::Io(error) if error.verdict() == Verdict::NoSpace)
}
