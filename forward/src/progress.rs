//! The records of a progress topic. Only partition 0 is used, and `docs/on-disk-format.md` has the format.
//!
//! Group offsets cannot hold the progress, because they expire during a long outage.
//!
//! Each source has its own progress topic. An open transaction hides all later records of a partition, so sources that share
//! one wait for each other.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use kseg_format::{Record, Timestamp, crc32c_append};

use crate::source::offset_of;

/// The value of [`Entry::Moved`]. It is an offset that no source reaches.
const MOVED: u64 = i64::MAX.cast_unsigned();

/// The value for one partition of one source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Progress(Progress),
    /// The progress is in the source's own topic, or under the id that the source has received since.
    Moved,
}

/// How far a partition has been forwarded, and the evidence that identifies both of its ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The first offset of the source that is neither sent nor reported as missing.
    pub(crate) next: u64,
    pub(crate) last: Option<Sent>,
    /// The checksum of the record at offset 0, if that was sent.
    pub(crate) origin: Option<u32>,
    pub(crate) newest: Option<Newest>,
    pub(crate) landmark: Option<Landmark>,
    /// The offsets among which skipped records have no other copy.
    pub(crate) kept: Option<Range<u64>>,
    /// Present until a committed reader is known to see the last records.
    pub(crate) undo: Option<Box<Undo>>,
    /// Whether the cluster may have aborted the last records. They count only after they have been read back.
    pub(crate) is_unsure: bool,
}

/// The means to take back the last transaction with records, in case the cluster skips its marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Undo {
    /// The offset in the cluster of its first record, if that is known.
    pub(crate) first: Option<u64>,
    /// The progress before it, without `origin`, `landmark` and `undo`.
    pub(crate) before: Progress,
}

/// The last record that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    /// Its offset in the source.
    pub(crate) offset: u64,
    /// Its [`checksum`], which detects a source that has reused the offset.
    pub(crate) checksum: u32,
    /// The offset after it in the cluster, or 0 if the cluster has not reported that.
    pub(crate) after: u64,
    /// The checksum of its key, if compaction removes it only for a later record with that key.
    pub(crate) key: Option<u32>,
}

/// The largest timestamp of the source's records from offset `since` to the last one sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Newest {
    pub(crate) time_ms: i64,
    pub(crate) since: u64,
}

/// The observation that the cluster's partition has no record below `offset` with a timestamp of `time_ms` or more.
///
/// Appends, retention and compaction keep this true. It stands in for the topic id, which the client does not report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Landmark {
    pub(crate) time_ms: i64,
    pub(crate) offset: u64,
}

/// The forwarder that has claimed a source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) run: String,
    /// Increases with each new owner. An earlier release stores none of the following fields.
    pub(crate) generation: Option<u64>,
    /// The number of the source's entries in the topic. A reader can stop when it has found them all.
    pub(crate) entries: Option<usize>,
    pub(crate) cluster: Option<String>,
    /// The random id in the store's ledger, which differs between devices that were made from one image.
    pub(crate) instance: Option<String>,
    /// Whether some of its partitions differ from what was sent. A forwarder without that doubt does not yield to it.
    pub(crate) is_copy: bool,
    /// Whether too many sources had a topic of their own for this one to get one.
    pub(crate) shares: bool,
    /// The offset in the shared topic of the source's last transaction there, until that is known to have ended.
    pub(crate) shared_offset: Option<u64>,
}

/// Returns the timestamp with which a record is sent. The client would replace 0 with the current time.
pub(crate) fn timestamp(record: &Record<'_>) -> i64 {
    Some(Timestamp::to_raw(record.timestamp())).filter(|&ms| ms != 0).unwrap_or(1)
}

/// Returns the checksum of a record's timestamp, key and value, as they are sent.
pub(crate) fn checksum(timestamp: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> u32 {
    let len = |part: Option<&[u8]>| part.map_or(-1, |bytes| bytes.len() as i64);
    let head = [timestamp, len(key), len(value)].map(i64::to_be_bytes);
    [Some(head.as_flattened()), key, value].into_iter().flatten().fold(0, crc32c_append)
}

pub(crate) fn checksum_of(record: &Record<'_>) -> u32 {
    checksum(timestamp(record), record.key(), record.value())
}

pub(crate) fn key_checksum(record: &Record<'_>) -> Option<u32> {
    record.key().map(|key| crc32c_append(0, key))
}

impl Progress {
    pub(crate) fn at(next: u64) -> Progress {
        Progress { next, ..Progress::default() }
    }

    /// Moves past a record that has been queued.
    pub(crate) fn advance(&mut self, record: &Record<'_>) {
        let offset = offset_of(record);
        debug_assert!(offset >= self.next, "a record is sent twice");

        let checksum = checksum_of(record);
        let key = record.value().and(key_checksum(record));
        self.next = offset + 1;
        self.last = Some(Sent { offset, checksum, after: 0, key });
        if offset == 0 {
            self.origin = Some(checksum);
        }

        let time_ms = timestamp(record);
        let newest = self.newest.get_or_insert(Newest { time_ms, since: offset });
        newest.time_ms = newest.time_ms.max(time_ms);
    }

    /// Returns the progress from before the last transaction with records, if that can be undone.
    pub(crate) fn undone(&self) -> Option<Progress> {
        let before = self.undo.as_ref()?.before.clone();
        Some(Progress { origin: before.last.and(self.origin), landmark: self.landmark, ..before })
    }

    /// Returns the offset after the last sent record in the cluster, or 0 if that is unknown.
    pub(crate) fn after(&self) -> u64 {
        self.last.map_or(0, |last| last.after)
    }
}

/// Parses `A:B`.
fn pair<A: FromStr, B: FromStr>(text: &str) -> Option<(A, B)> {
    let (first, second) = text.split_once(':')?;
    Some((first.parse().ok()?, second.parse().ok()?))
}

impl Undo {
    pub(crate) fn new(first: Option<u64>, before: &Progress) -> Box<Undo> {
        Box::new(Undo {
            first,
            before: Progress { origin: None, landmark: None, undo: None, ..before.clone() },
        })
    }

    /// Parses `FIRST:BEFORE`, where `FIRST` can be empty, and the words of `BEFORE` are separated by commas.
    fn parse(text: &str) -> Option<Undo> {
        let (first, before) = text.split_once(':')?;
        let first = if first.is_empty() { None } else { Some(first.parse().ok()?) };
        match Entry::parse(before.replace(',', " ").as_bytes())? {
            Entry::Progress(before) => Some(Undo { first, before }),
            Entry::Moved => None,
        }
    }
}

impl fmt::Display for Undo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        debug_assert!(self.before.undo.is_none());
        let before = Entry::Progress(self.before.clone()).to_string();
        let first = self.first.map_or(String::new(), |first| first.to_string());
        write!(f, "{first}:{}", before.replace(' ', ","))
    }
}

impl Entry {
    /// Parses a value. Ignores the fields of later releases.
    pub(crate) fn parse(value: &[u8]) -> Option<Entry> {
        let mut words = str::from_utf8(value).ok()?.split(' ').peekable();
        let mut progress = match words.next()?.parse().ok()? {
            MOVED => return Some(Entry::Moved),
            next if next < MOVED => Progress::at(next),
            _ => return None,
        };

        if let Some(offset) = words.next_if(|word| !word.contains('=')) {
            let offset = offset.parse().ok().filter(|&offset| offset < progress.next)?;
            let checksum = words.next()?.parse().ok()?;
            let after = words.next()?.parse().ok()?;
            progress.last = Some(Sent { offset, checksum, after, key: None });
        }

        for word in words {
            match word.split_once('=')? {
                ("key", text) => progress.last.as_mut()?.key = Some(text.parse().ok()?),
                ("origin", text) => progress.origin = Some(text.parse().ok()?),
                ("newest", text) => {
                    progress.newest = Some(pair(text).map(|(time_ms, since)| Newest { time_ms, since })?)
                }
                ("landmark", text) => {
                    progress.landmark =
                        Some(pair(text).map(|(time_ms, offset)| Landmark { time_ms, offset })?)
                }
                ("kept", text) => progress.kept = Some(pair(text).map(|(start, end)| start..end)?),
                ("unsure", text) => progress.is_unsure = text.parse().ok()?,
                ("undo", text) if !text.contains("undo=") => {
                    let undo = Undo::parse(text).filter(|undo| undo.before.next < progress.next)?;
                    progress.undo = Some(Box::new(undo));
                }
                ("undo", _) => return None,
                _ => {}
            }
        }
        Some(Entry::Progress(progress))
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Entry::Progress(progress) = self else { return write!(f, "{MOVED}") };
        write!(f, "{}", progress.next)?;
        if let Some(Sent { offset, checksum, after, key }) = progress.last {
            write!(f, " {offset} {checksum} {after}")?;
            field(f, "key", key)?;
        }

        field(f, "origin", progress.origin)?;
        field(f, "newest", progress.newest.map(|newest| format!("{}:{}", newest.time_ms, newest.since)))?;
        field(f, "landmark", progress.landmark.map(|mark| format!("{}:{}", mark.time_ms, mark.offset)))?;
        field(f, "kept", progress.kept.as_ref().map(|kept| format!("{}:{}", kept.start, kept.end)))?;
        field(f, "unsure", progress.is_unsure.then_some(true))?;
        field(f, "undo", progress.undo.as_ref())
    }
}

fn field(f: &mut fmt::Formatter<'_>, name: &str, value: Option<impl fmt::Display>) -> fmt::Result {
    value.map_or(Ok(()), |value| write!(f, " {name}={value}"))
}

impl Owner {
    pub(crate) fn parse(value: &[u8]) -> Owner {
        let text = String::from_utf8_lossy(value);
        let mut words = text.split(' ');
        let mut owner = Owner { run: words.next().unwrap_or_default().to_owned(), ..Owner::default() };

        for (name, value) in words.filter_map(|word| word.split_once('=')) {
            match name {
                "generation" => owner.generation = value.parse().ok(),
                "entries" => owner.entries = value.parse().ok(),
                "cluster" => owner.cluster = Some(value.to_owned()),
                "instance" => owner.instance = Some(value.to_owned()),
                "copy" => owner.is_copy = value == "true",
                "shares" => owner.shares = value == "true",
                "shared" => owner.shared_offset = value.parse().ok(),
                _ => {}
            }
        }
        owner
    }

    /// Returns whether this forwarder must end because `other` has claimed the source.
    pub(crate) fn yields_to(&self, other: &Owner) -> bool {
        other.run != self.run && !other.precedes(self) && (self.is_copy || !other.is_copy)
    }

    /// Returns whether this claim is the older one, wherever its record is. Without transactions, both owners can write.
    pub(crate) fn precedes(&self, other: &Owner) -> bool {
        self.generation.is_some() && self.generation < other.generation
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.run)?;
        field(f, "generation", self.generation)?;
        field(f, "entries", self.entries)?;
        field(f, "cluster", self.cluster.as_ref())?;
        field(f, "instance", self.instance.as_ref())?;
        field(f, "copy", self.is_copy.then_some(true))?;
        field(f, "shares", self.shares.then_some(true))?;
        field(f, "shared", self.shared_offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_this_and_the_earlier_format_are_written_as_they_are_read() {
        let full = "10 9 77 12 key=5 origin=6 newest=-1:3 landmark=1700:12 kept=2:4";
        let undoable = "10 9 77 12 unsure=true undo=7:5,4,33,6,newest=1:0";
        for text in
            ["0", "10 9 77 12", "3 kept=0:3", full, undoable, "10 9 77 12 undo=:0", "9223372036854775807"]
        {
            assert_eq!(Entry::parse(text.as_bytes()).unwrap().to_string(), text);
        }
        for text in ["run", "run generation=2 entries=3 cluster=c instance=i copy=true shares=true shared=4"]
        {
            assert_eq!(Owner::parse(text.as_bytes()).to_string(), text);
        }
        assert_eq!(Entry::parse(b"10 9 77 12 later=x").unwrap().to_string(), "10 9 77 12");
    }

    #[test]
    fn invalid_values_are_rejected() {
        for text in [
            "",
            "-1",
            "9223372036854775808",
            "10 10 1 1",
            "10 9 1",
            "10 key=1",
            "10 9 1 1 kept=1",
            "10 9 1 1 x",
            "10 9 1 1 undo=0:10",
            "10 9 1 1 undo=0:5,undo=0:1",
        ] {
            assert_eq!(Entry::parse(text.as_bytes()), None, "{text}");
        }
    }
}
