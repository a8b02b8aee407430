//! The manifest as bytes: a header, a frame with a snapshot, and a frame for each later group of changes.
//!
//! A frame with only the accepted losses may precede the snapshot. On a full disk, the file can be truncated to it.
//!
//! A *progress frame* may follow. It repeats the last sequence number, and the next write replaces it. It has the
//! journal's mark, and the records of a close and of a visit.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use kseg_format::{Offset, TopicPartition, Uuid, crc32c_append};
use kseg_journal::Mark;

use super::{
    Accepted, Change, Close, Manifest, Overview, PartitionClaim, SegmentClaim, TopicClaim, Upkeep, Visitor,
};
use crate::files::config::topic_lines::TopicLines;
use crate::files::config::topics_file::Topic;
use crate::files::legacy;
use crate::files::rows::{Field, Rows};
use crate::kafka::topic_name::check_topic_name;

/// The version of all files that kseg adds to a data directory.
pub(super) const FORMAT_VERSION: u32 = 5;
pub(super) const HEADER_LEN: usize = 16;
const MAGIC: &[u8; 8] = b"ksegmnfs";

/// Returns the header, whose layout is the same in every version.
pub(super) fn header(version: u32) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u32(version);
    out.put_u32(crc32c_append(0, &out));
    out
}

/// Returns the format version, if `file` starts with a valid header.
pub(super) fn version(file: &[u8]) -> Option<u32> {
    let version = file.get(MAGIC.len()..)?.try_get_u32().ok()?;
    file.starts_with(&header(version)).then_some(version)
}

/// Returns the frame for `changes`, which [`put_change`] has encoded.
pub(super) fn frame(sequence: u64, changes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(changes.len() + 16);
    out.put_u64(sequence);
    put_bytes(&mut out, changes);
    out.put_u32(crc32c_append(0, &out));
    out
}

/// Returns the progress frame that follows the frame `sequence`, or nothing if it would be empty.
pub(super) fn progress_frame(sequence: u64, manifest: &Manifest) -> Vec<u8> {
    let mut changes = Vec::new();
    if manifest.journal.is_some() {
        put_change(&mut changes, &Change::Journal(manifest.journal));
        put_journalled(&mut changes, &manifest.journalled);
    }
    if let Some(close) = manifest.close {
        put_change(&mut changes, &Change::Close(close));
    }
    // A visit then needs no space in a closed store.
    if manifest.visitor.is_some() || manifest.close.is_some() {
        put_change(&mut changes, &Change::Visitor(manifest.visitor));
    }

    if changes.is_empty() { changes } else { frame(sequence, &changes) }
}

/// Returns a whole file.
pub(super) fn encode(sequence: u64, manifest: &Manifest) -> Vec<u8> {
    [header(FORMAT_VERSION), frame_of(sequence, &manifest.snapshot())].concat()
}

/// Works like [`encode`], and repeats any accepted losses in a first frame, whose number is one lower.
pub(super) fn encode_with_losses(sequence: u64, manifest: &Manifest) -> Vec<u8> {
    if manifest.accepted.is_empty() {
        return encode(sequence, manifest);
    }

    let losses = frame_of(sequence - 1, &manifest.accepted_losses());
    [header(FORMAT_VERSION), losses, frame_of(sequence, &manifest.snapshot())].concat()
}

fn frame_of(sequence: u64, changes: &[Change]) -> Vec<u8> {
    let mut body = Vec::new();
    for change in changes {
        put_change(&mut body, change);
    }
    frame(sequence, &body)
}

/// Returns the accepted losses in the first frame of `file` if it has nothing else, and the length up to its end.
pub(super) fn front_losses(file: &[u8]) -> Option<(Accepted, usize)> {
    let (_, _, frame_len) = read_frame(file.get(HEADER_LEN..)?)?;
    let len = HEADER_LEN + frame_len;
    let first = decode(&file[..len])?.manifest;

    (first.has_only_losses() && first.unresolved.is_empty()).then_some((first.accepted, len))
}

/// The valid start of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decoded {
    pub(super) manifest: Manifest,
    /// The sequence number of the last frame.
    pub(super) sequence: u64,
    /// The length without the progress frame.
    pub(super) len: usize,
}

/// Applies the frames up to the first invalid one. Returns `None` if the header or the snapshot is invalid.
pub(super) fn decode(file: &[u8]) -> Option<Decoded> {
    let mut rest = &file[HEADER_LEN.min(file.len())..];
    if ![FORMAT_VERSION, legacy::MANIFEST_VERSION].contains(&version(file)?) {
        return None;
    }

    let mut manifest = Manifest::default();
    let mut last = None::<u64>;
    let mut has_snapshot = false;

    while let Some((sequence, changes, len)) = read_frame(rest)
        && last.is_none_or(|last| last.checked_add(1) == Some(sequence))
    {
        has_snapshot |= !matches!(changes.first(), Some(Change::Accept(..)));
        for change in changes {
            manifest.apply(change);
        }
        last = Some(sequence);
        rest = &rest[len..];
    }
    if !has_snapshot && !rest.is_empty() {
        return None;
    }

    if let Some((sequence, progress, _)) = read_frame(rest)
        && Some(sequence) == last
    {
        for change in progress {
            manifest.apply(change);
        }
    }
    Some(Decoded { manifest, sequence: last?, len: file.len() - rest.len() })
}

/// Returns the sequence number, the changes and the length of the frame at the start of `bytes`.
pub(super) fn read_frame(bytes: &[u8]) -> Option<(u64, Vec<Change>, usize)> {
    let mut frame = Decoder(bytes);
    let sequence = frame.u64()?;
    let mut body = Decoder(frame.bytes()?);
    let covered = bytes.len() - frame.0.len();
    if frame.u32()? != crc32c_append(0, &bytes[..covered]) {
        return None;
    }

    let mut changes = Vec::new();
    while !body.0.is_empty() {
        changes.push(body.change()?);
    }
    Some((sequence, changes, bytes.len() - frame.0.len()))
}

pub(super) fn put_change(out: &mut Vec<u8>, change: &Change) {
    match change {
        Change::MarkStore => out.put_u8(b'K'),
        Change::Claims(topics, partitions) => {
            out.put_u8(b'G');
            put_rows(out, topics, |out, name| put_bytes(out, name.as_bytes()), put_topic);
            put_rows(out, partitions, put_partition, put_claim);
        }
        Change::Topic(name, claim) => {
            out.put_u8(if claim.exact().is_some() { b'T' } else { b'U' });
            put_bytes(out, name.as_bytes());
            put_topic(out, claim);
        }
        Change::DeleteTopic(name) => {
            out.put_u8(b't');
            put_bytes(out, name.as_bytes());
        }
        Change::OutdatedTopics(Some(checksum)) => {
            out.put_u8(b'C');
            out.put_u32(*checksum);
        }
        Change::OutdatedTopics(None) => out.put_u8(b'c'),
        Change::TopicLines(lines) => {
            out.put_u8(b'N');
            out.put_u32(lines.base);
            put_bytes(out, &lines.text);
        }
        Change::Partition(partition, claim) => {
            out.put_u8(b'P');
            put_partition(out, partition);
            put_claim(out, claim);
        }
        Change::Splice(partition, bases, claim) => {
            out.put_u8(b'S');
            put_partition(out, partition);
            put_offsets(out, bases);
            put_claim(out, claim);
        }
        Change::DeletePartition(partition) => {
            out.put_u8(b'p');
            put_partition(out, partition);
        }
        Change::Journal(Some(mark)) => {
            out.put_u8(b'J');
            out.put_slice(&mark.to_bytes());
        }
        Change::Unresolved(partition, end) => {
            out.put_u8(b'L');
            put_partition(out, partition);
            out.put_i64(end.get());
        }
        Change::Journal(None) => out.put_u8(b'j'),
        Change::Journalled(ends) => put_journalled(out, ends),
        Change::Accept(partition, offsets) => {
            out.put_u8(b'A');
            put_partition(out, partition);
            put_offsets(out, offsets);
        }
        Change::Deleted(count, ids) => {
            out.put_u8(b'D');
            out.put_u64(*count);
            out.put_u32(ids.len() as u32);
            for id in ids {
                out.put_slice(&id.to_bytes());
            }
        }
        Change::ResumePoints(rows) => {
            out.put_u8(b'Q');
            put_rows(out, rows, put_key, |out, row| out.put_slice(row));
        }
        Change::ResumePoint(key, row) => {
            out.put_u8(b'q');
            put_key(out, key);
            put_bytes(out, row);
        }
        Change::Identity(identity) => {
            out.put_u8(b'I');
            put_optional(out, *identity);
        }
        Change::Visitor(visitor) => out.put_slice(&[b'V', visitor.map_or(0, |visitor| visitor as u8)]),
        Change::Watermarks(has_watermarks) => out.put_slice(&[b'W', u8::from(*has_watermarks)]),
        Change::Close(close) => {
            out.put_slice(&[b'X', close.is_journal_spent.into()]);
            put_optional(out, close.broker_epoch.map(i64::cast_unsigned));
            put_optional(out, close.topics_modified);
            put_optional(out, close.overview.map(|overview| overview.checksum));
            if let Some(Overview { upkeep, .. }) = close.overview {
                out.put_u32(upkeep.partitions_with_spares);
                put_optional(out, upkeep.period_ms.map(i64::cast_unsigned));
            }
        }
    }
}

/// Writes each key with the length of its value, so that a reader can skip the values.
fn put_rows<K: Field + Ord, V: Field>(
    out: &mut Vec<u8>,
    rows: &Rows<K, V>,
    put_key: fn(&mut Vec<u8>, &K),
    put_value: fn(&mut Vec<u8>, &V),
) {
    out.put_u32(rows.len() as u32);
    let mut bytes = Vec::new();
    for (key, value) in rows {
        bytes.clear();
        put_value(&mut bytes, value);
        put_key(out, key);
        put_bytes(out, &bytes);
    }
}

fn put_topic(out: &mut Vec<u8>, claim: &TopicClaim) {
    out.put_slice(&claim.id().to_bytes());

    let Some(topic) = claim.exact() else { return };
    out.put_i32(topic.partitions);
    out.put_u32(topic.config.len() as u32);
    for (key, value) in &topic.config {
        put_bytes(out, key.as_bytes());
        put_bytes(out, value.as_bytes());
    }
}

fn put_key(out: &mut Vec<u8>, (id, index): &(Uuid, i32)) {
    out.put_slice(&id.to_bytes());
    out.put_i32(*index);
}

fn put_optional(out: &mut Vec<u8>, number: Option<u64>) {
    out.put_u8(number.is_some().into());
    out.put_u64(number.unwrap_or(0));
}

fn put_journalled(out: &mut Vec<u8>, ends: &BTreeMap<TopicPartition, Offset>) {
    out.put_u8(b'E');
    out.put_u32(ends.len() as u32);
    for (partition, end) in ends {
        put_partition(out, partition);
        out.put_i64(end.get());
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn put_partition(out: &mut Vec<u8>, partition: &TopicPartition) {
    put_bytes(out, partition.topic.as_bytes());
    out.put_i32(partition.partition);
}

fn put_offsets(out: &mut Vec<u8>, offsets: &Range<Offset>) {
    out.put_i64(offsets.start.get());
    out.put_i64(offsets.end.get());
}

fn put_claim(out: &mut Vec<u8>, claim: &PartitionClaim) {
    put_offsets(out, &claim.offsets);
    out.put_u8(claim.segments.is_some().into());

    let Some(segments) = &claim.segments else { return };
    out.put_u32(segments.len() as u32);
    for segment in segments {
        put_offsets(out, &segment.offsets);
        out.put_u64(segment.size);
    }
}

/// The unread bytes of a frame. Each method returns `None` if they are too short or invalid.
struct Decoder<'b>(&'b [u8]);

impl<'b> Decoder<'b> {
    fn change(&mut self) -> Option<Change> {
        Some(match self.0.try_get_u8().ok()? {
            b'K' => Change::MarkStore,
            b'G' => Change::Claims(
                self.rows(Self::name, |row| Decoder(row).topic_claim())?,
                self.rows(Self::partition, |row| Decoder(row).claim())?,
            ),
            b'T' => Change::Topic(self.name()?, TopicClaim::Exact(self.topic()?)),
            b'U' => Change::Topic(self.name()?, TopicClaim::Unknown(self.id()?)),
            b't' => Change::DeleteTopic(self.name()?),
            b'C' => Change::OutdatedTopics(Some(self.u32()?)),
            b'c' => Change::OutdatedTopics(None),
            b'N' => Change::TopicLines(TopicLines { base: self.u32()?, text: self.bytes()?.to_vec() }),
            b'P' => Change::Partition(self.partition()?, self.claim()?),
            b'S' => Change::Splice(self.partition()?, self.offsets()?, self.claim()?),
            b'p' => Change::DeletePartition(self.partition()?),
            b'J' => Change::Journal(Some(Mark::from_bytes(&self.array()?))),
            b'L' => Change::Unresolved(self.partition()?, self.offset()?),
            b'j' => Change::Journal(None),
            b'E' => {
                let ends = self.list(|one| Some((one.partition()?, one.offset()?)))?;
                Change::Journalled(BTreeMap::from_iter(ends))
            }
            b'A' => Change::Accept(self.partition()?, self.offsets()?),
            b'D' => Change::Deleted(self.u64()?, self.list(Self::id)?),
            b'R' => Change::ResumePoints(legacy::resume_rows(self.bytes()?).into()),
            b'Q' => Change::ResumePoints(self.rows(Self::key, |row| Some(Bytes::copy_from_slice(row)))?),
            b'q' => Change::ResumePoint(self.key()?, Bytes::copy_from_slice(self.bytes()?)),
            b'I' => Change::Identity(self.optional()?),
            b'V' => Change::Visitor(match self.array()? {
                [0] => None,
                [1] => Some(Visitor::Log),
                [_] => Some(Visitor::Other),
            }),
            b'W' => Change::Watermarks(self.flag()?),
            b'X' => Change::Close(Close {
                is_journal_spent: self.flag()?,
                broker_epoch: self.optional()?.map(u64::cast_signed),
                topics_modified: self.optional()?,
                overview: match self.optional()? {
                    Some(checksum) => Some(Overview { checksum, upkeep: self.upkeep()? }),
                    None => None,
                },
            }),
            _ => return None,
        })
    }

    /// Reads the keys of a table. `parse` later gets the bytes of each value that is used.
    fn rows<K: Field + Ord, V: Field>(
        &mut self,
        key: impl Fn(&mut Self) -> Option<K>,
        parse: fn(&[u8]) -> Option<V>,
    ) -> Option<Rows<K, V>> {
        let table = self.0;
        let rows = self.list(|row| {
            let (key, len) = (key(row)?, row.bytes()?.len());
            let end = table.len() - row.0.len();
            Some((key, end - len..end))
        })?;
        let table = table[..table.len() - self.0.len()].to_vec();

        let (keys, values): (Vec<K>, Vec<_>) = rows.into_iter().unzip();
        let is_sorted = keys.is_sorted_by(|earlier, later| earlier < later);
        is_sorted.then(|| Rows::lazy(keys.into(), move |index| parse(&table[values[index].clone()])))
    }

    fn key(&mut self) -> Option<(Uuid, i32)> {
        Some((self.id()?, self.u32()?.cast_signed()))
    }

    fn upkeep(&mut self) -> Option<Upkeep> {
        let partitions_with_spares = self.u32()?;
        let period_ms = self.optional()?.map(|ms| ms.cast_signed().max(1));
        Some(Upkeep { partitions_with_spares, period_ms })
    }

    /// Reads all remaining bytes. Those of a topic with an unknown entry have only its id.
    fn topic_claim(&mut self) -> Option<TopicClaim> {
        match self.0.try_into() {
            Ok(id) => Some(TopicClaim::Unknown(Uuid::from_bytes(id))),
            Err(_) => self.topic().map(TopicClaim::Exact),
        }
    }

    fn optional(&mut self) -> Option<Option<u64>> {
        Some(self.flag()?.then_some(self.u64()?))
    }

    fn flag(&mut self) -> Option<bool> {
        self.array().map(|[byte]| byte != 0)
    }

    fn topic(&mut self) -> Option<Topic> {
        let id = self.id()?;
        let partitions = self.u32()?.try_into().ok()?;
        let config = self.list(|pair| Some((pair.text()?, pair.text()?)))?;
        Some(Topic { id, partitions, config: config.into_iter().collect() })
    }

    fn claim(&mut self) -> Option<PartitionClaim> {
        let offsets = self.offsets()?;
        let segments = match self.array()? {
            [0] => None,
            [_] => Some(self.list(|one| Some(SegmentClaim { offsets: one.offsets()?, size: one.u64()? }))?),
        };
        Some(PartitionClaim { offsets, segments })
    }

    fn partition(&mut self) -> Option<TopicPartition> {
        Some(TopicPartition::new(self.name()?, self.u32()?.try_into().ok()?))
    }

    /// Reads a topic name. It is checked because it becomes part of a path.
    fn name(&mut self) -> Option<String> {
        self.text().filter(|name| check_topic_name(name).is_ok())
    }

    fn offsets(&mut self) -> Option<Range<Offset>> {
        Some(self.offset()?..self.offset()?)
    }

    fn offset(&mut self) -> Option<Offset> {
        self.u64()?.try_into().ok().map(Offset::new)
    }

    /// Reads a count and that many items. The list grows with the items, so a wrong count allocates nothing.
    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        for _ in 0..self.u32()? {
            items.push(item(self)?);
        }
        Some(items)
    }

    fn text(&mut self) -> Option<String> {
        Some(str::from_utf8(self.bytes()?).ok()?.to_owned())
    }

    fn bytes(&mut self) -> Option<&'b [u8]> {
        let len = self.u32()? as usize;
        self.0.split_off(..len)
    }

    fn id(&mut self) -> Option<Uuid> {
        self.array().map(Uuid::from_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn offsets(start: i64, end: i64) -> Range<Offset> {
        Offset::new(start)..Offset::new(end)
    }

    fn claim(start: i64, bounds: &[i64]) -> PartitionClaim {
        let segments =
            bounds.windows(2).map(|pair| SegmentClaim { offsets: offsets(pair[0], pair[1]), size: 9 });
        PartitionClaim {
            offsets: offsets(start, bounds[bounds.len() - 1]),
            segments: Some(segments.collect()),
        }
    }

    /// Returns a file with a frame for each kind of change, and its state after each frame.
    fn history() -> (Vec<u8>, Vec<Decoded>) {
        let [first, second] = [0, 1].map(|index| TopicPartition::new("t", index));
        let topic = Topic::new("t", 2, [("retention.ms", "-1")]).expect("a topic");
        let changes = [
            Change::MarkStore,
            Change::Deleted(3, vec![Uuid::from_bytes([1; 16])]),
            Change::Topic("t".to_owned(), TopicClaim::Exact(topic)),
            Change::Topic("u".to_owned(), TopicClaim::Unknown(Uuid::from_bytes([2; 16]))),
            Change::DeleteTopic("u".to_owned()),
            Change::OutdatedTopics(Some(1)),
            Change::OutdatedTopics(None),
            Change::OutdatedTopics(Some(2)),
            Change::Partition(first.clone(), claim(0, &[0, 10, 20, 25])),
            Change::Partition(second.clone(), PartitionClaim { offsets: offsets(0, 4), segments: None }),
            Change::DeletePartition(second),
            Change::Unresolved(first.clone(), Offset::new(40)),
            Change::Accept(first.clone(), offsets(12, 14)),
            Change::Journalled([(first.clone(), Offset::new(35))].into()),
            Change::Splice(first, offsets(20, i64::MAX), claim(10, &[20, 30, 31])),
            Change::Journal(Some(Mark::from_bytes(&[5; Mark::LEN]))),
            Change::ResumePoints(Rows::from_iter([((Uuid::ZERO, 0), Bytes::from_static(b"point"))])),
            Change::ResumePoint((Uuid::ZERO, 1), Bytes::from_static(b"other")),
            Change::ResumePoint((Uuid::ZERO, 0), Bytes::new()),
            Change::Identity(Some(9)),
            Change::Visitor(Some(Visitor::Log)),
            Change::Watermarks(true),
        ];

        let mut manifest = Manifest::default();
        let mut file = encode(7, &manifest);
        let mut states = vec![Decoded { manifest: manifest.clone(), sequence: 7, len: file.len() }];
        for (sequence, change) in (8..).zip(changes) {
            let mut body = Vec::new();
            put_change(&mut body, &change);
            file.extend(frame(sequence, &body));
            assert!(manifest.apply(change));
            states.push(Decoded { manifest: manifest.clone(), sequence, len: file.len() });
        }
        (file, states)
    }

    #[test]
    fn a_snapshot_equals_the_changes_that_it_replaces() {
        let manifest = decode(&history().0).expect("a manifest").manifest;

        assert_eq!(Vec::from_iter(manifest.partitions.values()), [&claim(10, &[10, 20, 30, 31])]);
        assert_eq!((manifest.deletions, manifest.deleted.len()), (4, 2));
        assert_eq!(decode(&encode(1, &manifest)).expect("a manifest").manifest, manifest);
    }

    #[test]
    fn a_file_can_be_truncated_to_its_accepted_losses() {
        let manifest = decode(&history().0).expect("a manifest").manifest;
        let file = encode_with_losses(9, &manifest);
        let (front, len) = front_losses(&file).expect("a first frame");

        let truncated = decode(&file[..len]).expect("a manifest").manifest;
        assert!(truncated.has_only_losses() && truncated.accepted == manifest.accepted);
        assert_eq!(front, manifest.accepted);
        assert_eq!(front_losses(&encode(9, &manifest)), None);

        // A damaged snapshot must not pass as that truncation.
        assert!((len + 1..file.len()).all(|end| decode(&file[..end]).is_none()));
        assert_eq!(decode(&file), Some(Decoded { manifest, sequence: 9, len: file.len() }));
    }

    #[test]
    fn a_progress_frame_applies_only_after_its_own_frame() {
        let (file, mut states) = history();
        let last = states.pop().expect("a state");
        let mut manifest = last.manifest.clone();
        manifest.journal = Some(Mark::from_bytes(&[6; Mark::LEN]));
        manifest.note_journalled(&TopicPartition::new("t", 0), Offset::new(36));
        let upkeep = Upkeep { partitions_with_spares: 2, period_ms: Some(3) };
        let overview = Some(Overview { checksum: 1, upkeep });
        manifest.close =
            Some(Close { is_journal_spent: true, broker_epoch: Some(-1), topics_modified: None, overview });
        let with_progress = |sequence| decode(&[file.clone(), progress_frame(sequence, &manifest)].concat());

        assert_eq!(with_progress(last.sequence - 1).as_ref(), Some(&last));
        assert_eq!(with_progress(last.sequence), Some(Decoded { manifest, ..last }));
    }

    #[test]
    fn damage_and_truncation_leave_the_earlier_frames() {
        let (file, states) = history();
        for at in 0..file.len() {
            let expected = states.iter().rfind(|state| state.len <= at);
            let mut damaged = file.clone();
            damaged[at] ^= 1;

            assert_eq!(decode(&damaged).as_ref(), expected, "byte {at}");
            assert_eq!(decode(&file[..at]).as_ref(), expected, "length {at}");
            assert_eq!(version(&damaged), (at >= HEADER_LEN).then_some(FORMAT_VERSION));
        }
    }
}
