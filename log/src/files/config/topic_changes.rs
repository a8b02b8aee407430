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
//! The log exists only while a directory is open, or after a crash. Only a directory with many entries logs its changes, but
//! every store keeps the seal of its manifest here. The line after it has the identity of the directory, which reveals a copy.
//! Both are [encoded as deletions](super::hidden_encodings).
//!
//! If the seal does not fit on the disk, the file stays empty until a clean shutdown. Its absence would suggest that another
//! writer has opened the directory.
//!
//! The log avoids a rewrite of all topics for each change, which takes quadratic time.

use std::io;
use std::path::Path;

use bytes::Bytes;
use kseg_io_backends::{Backend, IoError, Op, OpenHow, Verdict, write_all};
use serde::{Deserialize, Serialize};

use super::hidden_encodings::{IDENTITY, SEAL, number_json, parse_number};
use super::saved::SavedConfig;
use super::saved_change::SavedChange;
use super::topics_file::{Entry, Topics};
use crate::error::{Error, Result};
use crate::file_limits;
use crate::kafka::config::LogConfig;
use crate::own_files;

pub(crate) const TOPIC_CHANGES: &str = own_files::TOPIC_CHANGES;
/// The number of entries up to which every change rewrites its file.
pub(crate) const REWRITE_MAX: usize = 64;
/// The most bytes that a merge adds to its indented files for each byte of a line.
const MERGED_PER_BYTE: u64 = 4;

/// The JSON of a line: the name of a topic, its entry, and the changed entries of `kseg-config.json`.
#[derive(Serialize, Deserialize)]
struct Line(
    Option<String>,
    Option<Entry>,
    #[serde(default, skip_serializing_if = "SavedChange::is_empty")] SavedChange,
);

impl Line {
    fn to_json(&self) -> String {
        serde_json::to_string(self).expect("strings and numbers are valid JSON")
    }
}

/// Subtracts the growth for the line `json` from the `room` of a file. If that is used up, measures the file's new `contents`.
fn take_room(room: &mut u64, json: &str, contents: impl FnOnce() -> Result<Vec<u8>>) -> Result<()> {
    *room = match room.checked_sub(MERGED_PER_BYTE * json.len() as u64) {
        Some(left) => left,
        None => file_limits::TOPICS.size_max() - contents()?.len() as u64,
    };
    Ok(())
}

/// The state of the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeLog {
    /// Whether the file may exist.
    exists: bool,
    /// The length and number of its valid lines. Those with an identity are not counted.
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
    /// Whether the directory is being opened, which syncs it before any topic can change.
    pub(crate) is_opening: bool,
    /// Whether a merge removes the file, so that a concurrent reader keeps all of its lines. A store must keep the file.
    pub(crate) is_removable: bool,
    /// The latest seal in the file.
    seal: Option<u64>,
    /// The latest identity in the file.
    identity: Option<u64>,
    /// Lower bounds on the bytes by which `kseg-topics.json` and `kseg-config.json` can grow after a merge.
    topics_room: u64,
    saved_room: u64,
}

impl ChangeLog {
    /// Applies the contents of the file, if it exists, to the topics of the `kseg-topics.json` with these contents.
    ///
    /// Also returns the changes to `kseg-config.json`.
    pub(super) fn apply(
        bytes: Option<&[u8]>,
        topics_file: Option<&[u8]>,
        topics: &mut Topics,
        dir: &Path,
        defaults: &LogConfig,
    ) -> Result<(ChangeLog, SavedChange)> {
        let mut log = ChangeLog {
            exists: bytes.is_some(),
            listed: topics.0.len(),
            has_topics_file: topics_file.is_some(),
            checksum: crc32c::crc32c(topics_file.unwrap_or_default()),
            ..ChangeLog::default()
        };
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

            let Line(name, entry, saved) = serde_json::from_slice(json).map_err(|e| refuse(e.to_string()))?;
            match (name, entry) {
                (Some(name), None) => {
                    log.seal = parse_number(json, SEAL).or(log.seal);
                    topics.0.remove(&name);
                }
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

            let identity = parse_number(json, IDENTITY);
            log.identity = identity.or(log.identity);
            log.lines += usize::from(identity.is_none());
            log.len += line.len() as u64;
        }

        let merged_len = topics_file.map_or(0, <[u8]>::len) as u64 + MERGED_PER_BYTE * log.len;
        log.topics_room = file_limits::TOPICS.size_max().saturating_sub(merged_len);
        Ok((log, logged))
    }

    /// Fails if `topics`, in which the topic `name` has changed, no longer fit in their file. A merge would notice too late.
    pub(crate) fn admit_topic(&mut self, dir: &Path, topics: &Topics, name: &str) -> Result<()> {
        let Some(topic) = topics.0.get(name) else { return Ok(()) };
        let json = Line(Some(name.to_owned()), Some(Entry::of(topic)), SavedChange::default()).to_json();
        take_room(&mut self.topics_room, &json, || topics.to_bytes(dir))
    }

    /// Fails if `saved`, to which `change` has led, no longer fits in its file.
    pub(crate) fn admit_saved(&mut self, dir: &Path, saved: &SavedConfig, change: SavedChange) -> Result<()> {
        take_room(&mut self.saved_room, &Line(None, None, change).to_json(), || saved.to_bytes(dir))
    }

    /// Notes that `kseg-config.json` changes without [`admit_saved`](Self::admit_saved).
    pub(crate) fn forget_saved_room(&mut self) {
        self.saved_room = 0;
    }

    /// Returns the changes to `kseg-config.json` in the file of the directory `dir`. Damage matters only if there are any.
    pub(super) fn parse_saved(file: &[u8], dir: &Path) -> Result<SavedChange> {
        let mut lines = file.split_inclusive(|&byte| byte == b'\n').filter_map(checked);
        if !lines.any(|json| serde_json::from_slice(json).is_ok_and(|Line(.., saved)| !saved.is_empty())) {
            return Ok(SavedChange::default());
        }

        let (_, logged) = Self::apply(Some(file), None, &mut Topics::default(), dir, &LogConfig::default())?;
        Ok(logged)
    }

    /// Returns the latest seal in the file.
    pub(crate) fn parse_seal(file: &[u8]) -> Option<u64> {
        latest_number(file, SEAL)
    }

    /// Returns the identity of the directory in which the file was last sealed.
    pub(crate) fn parse_identity(file: &[u8]) -> Option<u64> {
        latest_number(file, IDENTITY)
    }

    /// Returns the number of valid lines about the topic `name`.
    pub(crate) fn count_changes(file: &[u8], name: &str) -> usize {
        let start = format!("[\"{name}\",");
        let lines = file.split_inclusive(|&byte| byte == b'\n').filter_map(checked);
        lines.filter(|json| json.starts_with(start.as_bytes())).count()
    }

    pub(crate) fn seal_line(sequence: u64) -> Vec<u8> {
        number_line(SEAL, sequence).into()
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.seal.is_some()
    }

    pub(crate) fn exists(&self) -> bool {
        self.exists
    }

    /// Returns whether the file exists without a valid line, in place of a seal.
    fn is_placeholder(&self) -> bool {
        self.exists && self.len == 0 && self.has_topics_file && !self.in_doubt
    }

    /// Durably creates an empty file if there is none, unless the disk refuses that or there is no `kseg-topics.json`.
    pub(crate) fn ensure_exists(&mut self, backend: &dyn Backend, dir: &Path) -> Result<()> {
        if self.exists || !self.has_topics_file {
            return Ok(());
        }

        match write_empty(backend, dir) {
            Err(error) if is_full(&error) => return Ok(()),
            written => written?,
        }
        self.exists = true;
        Ok(())
    }

    /// Durably notes the identity of a sealed directory, if the file has none or that of another one.
    pub(crate) fn note_identity(&mut self, backend: &dyn Backend, dir: &Path) -> Result<()> {
        if self.is_sealed() { self.append_with_identity(backend, dir, None) } else { Ok(()) }
    }

    /// Returns the checksum of `kseg-topics.json` if that file lacks changes that only this one has.
    pub(crate) fn outdated_checksum(&self) -> Option<u32> {
        (self.lines > 0 && !self.has_only_seal()).then_some(self.checksum)
    }

    /// Returns whether the file is missing, although the `kseg-topics.json` with the `outdated` checksum is still there.
    pub(crate) fn is_lost(&self, outdated: u32) -> bool {
        !self.exists && self.checksum == outdated
    }

    /// Returns whether the file has a seal and no other line.
    pub(crate) fn has_only_seal(&self) -> bool {
        self.seal.is_some() && self.lines == 1
    }

    pub(crate) fn has_topics_file(&self) -> bool {
        self.has_topics_file
    }

    /// Durably creates `kseg-topics.json`, which a seal needs, unless the disk is full.
    pub(crate) fn create_topics_file(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
    ) -> Result<()> {
        debug_assert!(!self.has_topics_file, "the file would lack the logged changes");
        match topics.write(backend, dir) {
            Err(error) if is_full(&error) => return Ok(()),
            written => self.checksum = written?,
        }
        self.has_topics_file = true;
        Ok(())
    }

    /// Durably adds a seal, unless the disk is full or there is no `kseg-topics.json`.
    pub(crate) fn seal(&mut self, backend: &dyn Backend, dir: &Path, sequence: u64) -> Result<()> {
        self.append_with_identity(backend, dir, Some(sequence))
    }

    fn append_with_identity(&mut self, backend: &dyn Backend, dir: &Path, seal: Option<u64>) -> Result<()> {
        if !self.has_topics_file || self.in_doubt {
            return Ok(());
        }

        // Both lines fit in the first sector of a new file. Later, one of them could be torn before a valid one.
        let identity = backend.names().stat(dir)?.and_then(|stat| stat.identity);
        let identity = identity.filter(|_| identity != self.identity && (self.len == 0 || seal.is_none()));
        let lines = [seal.map(|seal| number_line(SEAL, seal)), identity.map(|id| number_line(IDENTITY, id))];
        let lines = lines.map(Option::unwrap_or_default).concat();
        if lines.is_empty() {
            return Ok(());
        }

        match self.append_lines(backend, dir, lines.into()) {
            Err(error) if is_full(&error) || self.in_doubt => return Ok(()),
            appended => appended?,
        }
        self.lines += usize::from(seal.is_some());
        self.seal = seal.or(self.seal);
        self.identity = identity.or(self.identity);
        Ok(())
    }

    /// Removes the file if it has at most the seal. The caller syncs the directory.
    pub(crate) fn remove_seal(&mut self, backend: &dyn Backend, dir: &Path) -> Result<()> {
        if self.has_only_seal() || self.is_placeholder() {
            backend.names().remove(&dir.join(TOPIC_CHANGES))?;
            *self = ChangeLog { exists: false, len: 0, lines: 0, seal: None, identity: None, ..*self };
        }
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
        self.merge_if_long(backend, dir, topics, saved)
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
            self.checksum = Topics::default().write(backend, dir)?;
            self.has_topics_file = true;
        }
        if !self.has_saved_entries() {
            self.saved_listed = saved.len();
        }

        self.append(backend, dir, topics, name, change)
    }

    /// Merges the log once it is as long as the files that a merge writes.
    pub(crate) fn merge_if_long(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        saved: &SavedConfig,
    ) -> Result<()> {
        let is_long = self.lines.max(self.saved_entries) >= self.listed + self.saved_listed;
        if is_long || self.len >= file_limits::TOPICS.size_max() / 2 {
            self.merge(backend, dir, topics, saved)
        } else {
            Ok(())
        }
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
        self.checksum =
            topics.write(backend, dir).inspect_err(|error| self.in_doubt = in_doubt || !is_full(error))?;
        self.has_topics_file = true;
        if self.has_only_seal() && !in_doubt {
            self.listed = topics.0.len();
            self.in_doubt = false;
            return Ok(());
        }

        let seal = self.seal;
        let empty = ChangeLog {
            listed: topics.0.len(),
            has_topics_file: true,
            is_removable: self.is_removable,
            checksum: self.checksum,
            topics_room: self.topics_room,
            saved_room: self.saved_room,
            ..ChangeLog::default()
        };
        if let (Some(sequence), Some(identity)) = (seal, self.identity) {
            // A copy of the running store must find the identity at any moment.
            let lines = [number_line(SEAL, sequence), number_line(IDENTITY, identity)].concat();
            match backend.names().replace(&dir.join(TOPIC_CHANGES), &lines) {
                Err(error) if error.verdict() == Verdict::NoSpace => {}
                replaced => {
                    replaced?;
                    let len = lines.len() as u64;
                    *self =
                        ChangeLog { exists: true, len, lines: 1, seal, identity: Some(identity), ..empty };
                    return Ok(());
                }
            }
        }

        let keeps_file = self.exists && !self.is_removable;
        if keeps_file {
            write_empty(backend, dir)?;
        } else if self.exists {
            backend.names().remove(&dir.join(TOPIC_CHANGES))?;
            backend.names().sync_dir(dir)?;
        }
        *self = ChangeLog { exists: keeps_file, ..empty };
        seal.map_or(Ok(()), |sequence| self.seal(backend, dir, sequence))
    }

    /// Moves the changes to `kseg-topics.json` and `kseg-config.json`. On a full disk they stay in the log.
    pub(crate) fn merge(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        topics: &Topics,
        saved: &SavedConfig,
    ) -> Result<()> {
        if !self.exists || self.has_only_seal() || self.is_placeholder() {
            return Ok(());
        }
        match self.rewrite(backend, dir, topics, saved) {
            Err(error) if is_full(&error) && !self.in_doubt => {
                // A killed process may have left the last line unsynced.
                backend.names().sync_file(&dir.join(TOPIC_CHANGES))?;
                Ok(backend.names().sync_dir(dir)?)
            }
            rewritten => rewritten,
        }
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
        let json = Line(name.map(str::to_owned), entry, change).to_json();

        self.append_lines(backend, dir, line(&json))?;
        self.lines += 1;
        self.saved_entries += saved_entries;
        Ok(())
    }

    fn append_lines(&mut self, backend: &dyn Backend, dir: &Path, line: Bytes) -> Result<()> {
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
        if self.lines == 0 && !self.is_opening {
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
        Ok(())
    }
}

/// Durably creates or empties the file in `dir`, which needs no data block.
fn write_empty(backend: &dyn Backend, dir: &Path) -> Result<()> {
    let file = backend.open(&dir.join(TOPIC_CHANGES), OpenHow::Create)?;
    file.submit(Op::SetLen { len: 0 }).wait().result?;

    let synced = file.submit(Op::Flush { metadata: true }).wait().result;
    synced.map_err(|error| error.with_verdict(Verdict::Damaged))?;
    drop(file);

    Ok(backend.names().sync_dir(dir)?)
}

/// Returns the JSON of a complete line with the right checksum.
fn checked(line: &[u8]) -> Option<&[u8]> {
    let (prefix, json) = line.strip_suffix(b"\n")?.split_at_checked(9)?;
    (prefix == format!("{:08x} ", crc32c::crc32c(json)).as_bytes()).then_some(json)
}

fn line(json: &str) -> Bytes {
    Bytes::from(format!("{:08x} {json}\n", crc32c::crc32c(json.as_bytes())))
}

fn number_line(prefix: &str, number: u64) -> Bytes {
    line(&number_json(prefix, number))
}

fn latest_number(file: &[u8], prefix: &str) -> Option<u64> {
    file.split_inclusive(|&byte| byte == b'\n').rev().find_map(|line| parse_number(checked(line)?, prefix))
}

fn is_full(error: &Error) -> bool {
    matches!(error, Error::Io(error) if error.verdict() == Verdict::NoSpace)
}
