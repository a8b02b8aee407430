//! `kseg-topics.changes`: the changes since `kseg-topics.json` and `kseg-config.json` were written.
//!
//! ```text
//! 5d1c02aa ["orders",{"id":"Vb0Tcq3IRd2gqDXp4Fh9zA","partitions":3,"config":{}}]
//! 0b7f19c4 ["orders",null]
//! 7a41e6d3 [null,null,{"replicated_topics":{"users":"MDEyMzQ1Njc4OWFiY2RlZg"}}]
//! ```
//!
//! A line has the CRC-32C of its JSON, a topic name, and the new entry or `null` for a deletion. Each line is synced before
//! the next is written, so only the last one can be torn. Applying the lines again to a newer `kseg-topics.json` is harmless.
//!
//! A third element has the entries of `kseg-config.json` that change in the same step. A store's directory gets no such
//! line, because its manifest would not cover it.
//!
//! A fourth element has the `manifest_sequence` of a store, as in `kseg-topics.json`.
//!
//! The log exists only while a directory with many entries is open, or after a crash.
//!
//! The log avoids a rewrite of all topics for each change, which takes quadratic time.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use kseg_io_backends::{Backend, IoError, Op, OpenHow, Verdict, write_all};
use serde::Deserialize;

use super::saved::SavedConfig;
use super::saved_change::SavedChange;
use super::topics_file::{Entry, TOPICS, Topic, Topics, manifest_sequence};
use crate::error::{Error, Result};
use crate::file_limits;
use crate::files::checked_line::{checked, checked_lines, line};
use crate::files::config::topic_lines::TopicLines;
use crate::files::legacy;
use crate::kafka::config::LogConfig;
use crate::own_files;

pub(crate) const TOPIC_CHANGES: &str = own_files::TOPIC_CHANGES;
/// The number of entries up to which every change rewrites its file.
pub(crate) const REWRITE_MAX: usize = 64;
/// The most bytes that a merge adds to its indented files for each byte of a line.
const MERGED_PER_BYTE: u64 = 4;

/// The JSON of a line: the name of a topic, its entry, the changed entries of `kseg-config.json`, and the manifest's sequence number.
#[derive(Deserialize)]
struct Line(Option<String>, Option<Entry>, #[serde(default)] SavedChange, #[serde(default)] Option<u64>);

impl Line {
    /// Parses a line of the journal.
    fn new_topic(json: &[u8], defaults: &LogConfig) -> Result<(String, Topic), String> {
        match serde_json::from_slice(json).map_err(|error| error.to_string())? {
            Line(Some(name), Some(entry), ..) => entry.into_topic(&name, defaults).map(|topic| (name, topic)),
            _ => Err("the name or the entry is missing".to_owned()),
        }
    }

    fn to_json(&self) -> String {
        let json = match self {
            Line(name, entry, saved, Some(sequence)) => {
                serde_json::to_string(&(name, entry, saved, sequence))
            }
            Line(name, entry, saved, None) if saved.is_empty() => serde_json::to_string(&(name, entry)),
            Line(name, entry, saved, None) => serde_json::to_string(&(name, entry, saved)),
        };
        json.expect("strings and numbers are valid JSON")
    }
}

/// Subtracts the growth for the line `json` from the `room` of a file. If that is used up, measures the file's new `contents`.
fn take_room(room: &mut u64, json: &str, contents: impl FnOnce() -> Result<Vec<u8>>) -> Result<()> {
    *room = match room.checked_sub(MERGED_PER_BYTE * json.len() as u64) {
        Some(left) => left,
        None => file_limits::TOPICS.size_max - contents()?.len() as u64,
    };
    Ok(())
}

/// The state of the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeLog {
    /// Whether the file may exist.
    exists: bool,

    /// The base of the journal's latest lines, which must not apply to a later `kseg-topics.json` with the same bytes.
    journal_base: Option<u32>,
    /// The topics that only the journal's [lines](super::topic_lines) have created, before those of the file. Their folders may not be durable.
    pub(crate) created: BTreeSet<String>,
    /// The length and number of its valid lines.
    len: u64,
    lines: usize,
    /// The number of topics in `kseg-topics.json`.
    listed: usize,
    /// Whether `kseg-topics.json` exists. Readers require it next to this file.
    has_topics_file: bool,
    /// The number of entries of `kseg-config.json` in the lines.
    saved_entries: usize,
    /// The number of entries in `kseg-config.json` when the first of those was logged.
    saved_listed: usize,
    /// The CRC-32C of `kseg-topics.json`.
    checksum: u32,
    /// Whether a rewrite has failed or lines are gone, so that the files may differ from the topics in memory.
    pub(crate) in_doubt: bool,
    /// The `manifest_sequence` for the next write.
    pub(crate) manifest_sequence: Option<u64>,
    /// Lower bounds on the bytes by which `kseg-topics.json` and `kseg-config.json` can grow after a merge.
    topics_room: u64,
    saved_room: u64,
}

impl ChangeLog {
    /// Applies the contents of the file, if it exists, to the topics of the `kseg-topics.json` with these contents.
    ///
    /// Also returns the changes to `kseg-config.json`.
    pub(crate) fn apply(
        bytes: Option<&[u8]>,
        journalled: &TopicLines,
        topics_file: Option<&[u8]>,
        topics: &mut Topics,
        dir: &Path,
        defaults: &LogConfig,
    ) -> Result<(ChangeLog, SavedChange)> {
        let mut log = ChangeLog {
            exists: bytes.is_some(),
            listed: topics.0.len_max(),
            has_topics_file: topics_file.is_some(),
            checksum: crc32c::crc32c(topics_file.unwrap_or_default()),
            manifest_sequence: topics_file.and_then(manifest_sequence),
            ..ChangeLog::default()
        };
        log.journal_base = (!journalled.text.is_empty()).then_some(journalled.base);
        for json in checked_lines(journalled.for_file(topics_file)) {
            let (name, topic) = Line::new_topic(json, defaults).map_err(|what| Error::Topics {
                path: dir.join(TOPICS),
                what: format!("a topic in the journal: {what}"),
            })?;
            log.note_journalled(&name);
            topics.0.insert(name, topic);
        }

        let mut logged = SavedChange::default();
        let mut lines = bytes.unwrap_or_default().split_inclusive(|&byte| byte == b'\n');
        let mut number = 0;
        while let Some(line) = lines.next() {
            number += 1;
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

            log.len += line.len() as u64;
            if legacy::is_seal_line(json) {
                continue;
            }

            let Line(name, entry, saved, _) =
                serde_json::from_slice(json).map_err(|e| refuse(e.to_string()))?;
            match (name, entry) {
                (Some(name), None) => _ = topics.0.remove(&name),
                (Some(name), Some(entry)) => {
                    let topic = entry.into_topic(&name, defaults).map_err(refuse)?;
                    topics.0.insert(name, topic);
                }
                (None, Some(_)) => return Err(refuse("the topic has no name".to_owned())),
                (None, None) => {}
            }

            saved.check().map_err(refuse)?;
            log.saved_entries += saved.len();
            logged.extend(saved);
            log.lines += 1;
        }

        let merged_len = topics_file.map_or(0, <[u8]>::len) as u64
            + MERGED_PER_BYTE * (log.len + journalled.text.len() as u64);
        log.topics_room = file_limits::TOPICS.size_max.saturating_sub(merged_len);
        Ok((log, logged))
    }

    /// Fails if `topics`, in which the topic `name` has changed, no longer fit in their file. A merge would notice too late.
    pub(crate) fn admit_topic(&mut self, dir: &Path, topics: &Topics, name: &str) -> Result<()> {
        let Some(topic) = topics.0.get(name) else { return Ok(()) };
        let json =
            Line(Some(name.to_owned()), Some(Entry::of(topic)), SavedChange::default(), None).to_json();
        take_room(&mut self.topics_room, &json, || topics.to_bytes(dir, Some(u64::MAX)))
    }

    /// Fails if `saved`, to which `change` has led, no longer fits in its file.
    pub(crate) fn admit_saved(&mut self, dir: &Path, saved: &SavedConfig, change: SavedChange) -> Result<()> {
        take_room(&mut self.saved_room, &Line(None, None, change, None).to_json(), || saved.to_bytes(dir))
    }

    /// Notes that `kseg-config.json` changes without [`admit_saved`](Self::admit_saved).
    pub(crate) fn forget_saved_room(&mut self) {
        self.saved_room = 0;
    }

    /// Returns the changes to `kseg-config.json` in the file of the directory `dir`. Damage matters only if there are any.
    pub(super) fn parse_saved(file: &[u8], dir: &Path) -> Result<SavedChange> {
        let has_entries =
            |json| serde_json::from_slice(json).is_ok_and(|Line(_, _, saved, _)| !saved.is_empty());
        if !checked_lines(file).any(has_entries) {
            return Ok(SavedChange::default());
        }

        let (_, logged) = Self::apply(
            Some(file),
            &TopicLines::default(),
            None,
            &mut Topics::default(),
            dir,
            &LogConfig::default(),
        )?;
        Ok(logged)
    }

    /// Returns the latest `manifest_sequence` in the file.
    pub(crate) fn parse_sequence(file: &[u8]) -> Option<u64> {
        let Line(.., sequence) = serde_json::from_slice(checked_lines(file).next_back()?).ok()?;
        sequence
    }

    /// Returns the number of valid lines about the topic `name`.
    pub(crate) fn count_changes(file: &[u8], name: &str) -> usize {
        let start = format!("[\"{name}\",");
        checked_lines(file).filter(|json| json.starts_with(start.as_bytes())).count()
    }

    pub(crate) fn has_lines(&self) -> bool {
        self.lines > 0
    }

    pub(crate) fn is_journalled(&self) -> bool {
        !self.created.is_empty()
    }

    /// Returns the journal's line for the new topic `name`, unless it belongs in the files.
    pub(crate) fn journal_line(&self, topics: &Topics, name: &str) -> Option<TopicLines> {
        let entry = Entry::of(topics.0.get(name)?);
        let json = Line(Some(name.to_owned()), Some(entry), SavedChange::default(), None).to_json();
        let is_possible = self.has_topics_file && !self.exists && !self.in_doubt;
        is_possible.then(|| TopicLines { base: self.checksum, text: line(&json).into() })
    }

    /// Notes that the journal has the line of the topic `name`.
    pub(crate) fn note_journalled(&mut self, name: &str) {
        self.journal_base = Some(self.checksum);
        self.created.insert(name.to_owned());
    }

    /// Returns the topics that `lines` have, whichever version of `kseg-topics.json` they add to.
    pub(crate) fn topics_in(lines: &TopicLines) -> Topics {
        let parse = |json| Line::new_topic(json, &LogConfig::default()).ok();
        Topics(checked_lines(&lines.text).filter_map(parse).collect())
    }

    /// Returns the checksum of `kseg-topics.json`.
    pub(crate) fn checksum(&self) -> u32 {
        self.checksum
    }

    pub(crate) fn has_topics_file(&self) -> bool {
        self.has_topics_file
    }

    /// Works like [`rewrite`](Self::rewrite), but leaves the files as they are on a full disk.
    pub(crate) fn rewrite_if_space(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        saved: &SavedConfig,
    ) -> Result<()> {
        match self.rewrite(backend, dir, topics, saved) {
            Err(error) if is_full(&error) && !self.in_doubt => {
                if self.exists {
                    // A killed process may have left the last line unsynced.
                    backend.names().sync_file(&dir.join(TOPIC_CHANGES))?;
                    backend.names().sync_dir(dir)?;
                }
                Ok(())
            }
            rewritten => rewritten,
        }
    }

    /// Durably replaces `kseg-topics.json`.
    fn write_topics(&mut self, backend: &dyn Backend, dir: &Path, topics: &Topics) -> Result<()> {
        let mut bytes = topics.to_bytes(dir, self.manifest_sequence)?;
        if Some(crc32c::crc32c(&bytes)) == self.journal_base {
            // The manifest has reached every lower number too.
            bytes =
                topics.to_bytes(dir, self.manifest_sequence.and_then(|sequence| sequence.checked_sub(1)))?;
        }
        backend.names().replace(&dir.join(TOPICS), &bytes)?;

        self.checksum = crc32c::crc32c(&bytes);
        self.has_topics_file = true;
        Ok(())
    }

    /// Returns whether the file has changes to `kseg-config.json`. They would override a newer version of that file.
    pub(crate) fn has_saved_entries(&self) -> bool {
        self.saved_entries > 0
    }

    /// Returns whether a change to the entries of `saved` belongs in the log.
    pub(crate) fn takes_entries_of(&self, saved: &SavedConfig) -> bool {
        !self.in_doubt && (self.has_saved_entries() || saved.len() > REWRITE_MAX)
    }

    /// Durably saves `topics`, in which only the topic `name` has changed. The amortized cost is constant.
    ///
    /// `saved` is the durable configuration.
    pub(crate) fn save(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        saved: &SavedConfig,
        name: &str,
    ) -> Result<()> {
        if (self.listed <= REWRITE_MAX && !self.has_saved_entries()) || self.in_doubt {
            return self.rewrite(backend, dir, topics, saved);
        }
        match self.append(backend, dir, topics, Some(name), SavedChange::default()) {
            Err(_) if self.in_doubt => return self.rewrite(backend, dir, topics, saved),
            appended => appended?,
        }
        if self.is_long() { self.rewrite_if_space(backend, dir, topics, saved) } else { Ok(()) }
    }

    /// Durably and atomically logs the entry of the topic `name`, if any, and a `change` that has led to `saved`.
    ///
    /// After a failure that leaves the log [in doubt](Self::in_doubt), the caller rewrites the files.
    pub(crate) fn append_saved(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        saved: &SavedConfig,
        name: Option<&str>,
        change: SavedChange,
    ) -> Result<()> {
        if !self.has_topics_file {
            self.write_topics(backend, dir, &Topics::default())?;
        }
        if !self.has_saved_entries() {
            self.saved_listed = saved.len();
        }

        self.append(backend, dir, topics, name, change)
    }

    /// Returns whether the log is as long as the files that a merge writes.
    pub(crate) fn is_long(&self) -> bool {
        self.lines.max(self.saved_entries) >= self.listed + self.saved_listed
            || self.len >= file_limits::TOPICS.size_max / 2
    }

    /// Durably saves `topics` to `kseg-topics.json` alone. `saved` replaces the logged changes to `kseg-config.json`, if any.
    pub(crate) fn rewrite(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        saved: &SavedConfig,
    ) -> Result<()> {
        if self.has_saved_entries() {
            saved.write(backend, dir)?;
        }

        let in_doubt = std::mem::replace(&mut self.in_doubt, true);
        // After a full disk the old file is still in place.
        let written = self.write_topics(backend, dir, topics);
        written.inspect_err(|error| self.in_doubt = in_doubt || !is_full(error))?;

        if self.exists {
            backend.names().remove(&dir.join(TOPIC_CHANGES))?;
            backend.names().sync_dir(dir)?;
        }
        *self = ChangeLog {
            exists: false,

            created: BTreeSet::new(),
            len: 0,
            lines: 0,
            listed: topics.0.len(),
            saved_entries: 0,
            saved_listed: 0,
            in_doubt: false,
            ..*self
        };
        Ok(())
    }

    /// Returns whether a rewrite has changes to move to `kseg-topics.json` and `kseg-config.json`.
    pub(crate) fn needs_merge(&self) -> bool {
        self.exists || self.is_journalled()
    }

    fn append(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        name: Option<&str>,
        change: SavedChange,
    ) -> Result<()> {
        let saved_entries = change.len();
        let entry = name.and_then(|name| topics.0.get(name)).map(Entry::of);
        let json = Line(name.map(str::to_owned), entry, change, self.manifest_sequence).to_json();
        let line = line(&json);

        let path = dir.join(TOPIC_CHANGES);
        let end = self.len + line.len() as u64;
        file_limits::TOPICS.check(&path, end)?;

        // An appender may preallocate, which on a full disk would use up a store's reserve.
        let file = backend.open(&path, OpenHow::Create)?;
        let found = file.len()?;
        if found < self.len {
            // Another program has removed lines. A rewrite restores them from memory.
            self.in_doubt = true;
            let why = format!("the file has {found} bytes, expected {}", self.len);
            return Err(
                IoError::new("append", path, io::Error::new(io::ErrorKind::UnexpectedEof, why)).into()
            );
        }
        self.exists = true;
        if self.lines == 0 {
            backend.names().sync_dir(dir)?;
        }

        let remove_torn_line = || file.submit(Op::SetLen { len: self.len }).wait().result;
        if found > self.len {
            remove_torn_line()?;
        }
        write_all(&*file, self.len, line.into()).inspect_err(|_| drop(remove_torn_line()))?;

        // A sync that fails for lack of space has lost its writes like any other. The next open must not find them in the cache.
        let synced = file.submit(Op::Flush { metadata: true }).wait().result;
        if synced.is_err() {
            drop(remove_torn_line());
        }
        synced.map_err(|error| error.with_verdict(Verdict::Damaged))?;

        self.len = end;
        self.lines += 1;
        self.saved_entries += saved_entries;
        Ok(())
    }
}

fn is_full(error: &Error) -> bool {
    matches!(error, Error::Io(error) if error.verdict() == Verdict::NoSpace)
}
