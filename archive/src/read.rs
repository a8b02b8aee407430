//! Verified reads of archived segments, with read-ahead and bounded memory.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use kseg_format::{Batches, DecodeError, Offset, Timestamp};
use kseg_log::internal::inspect::DECOMPRESSED_MAX;
use kseg_store::internal::Chunk;

use crate::Result;
use crate::blocks::{self, BATCH_BYTES_MAX, BLOCK_BYTES, Block, crc32c};
use crate::bucket::{Bucket, Pending};
use crate::manifest::{BLOCKS, Object, Segment};
use crate::url::Location;

/// The size of a request of a sequential read, unless one block is larger.
const REQUEST_BYTES: u64 = 4 << 20;
/// The number of concurrent requests for small objects.
const REQUESTS_MAX: usize = 16;
/// The number of cached block tables. That of a segment of 1 GiB takes 96 KiB.
const CACHED_TABLES: usize = 16;

/// Starts to read a range of an object of `size` bytes.
fn fetch<T: Send + 'static>(
    bucket: &Bucket,
    (name, size): (String, u64),
    range: Range<u64>,
    finish: impl FnOnce(&Location, &str, Bytes) -> Result<T> + Send + 'static,
) -> Pending<T> {
    bucket.spawn(|at| async move {
        let len = range.end - range.start;
        let request = at.get(&name, Some(range).filter(|_| len < size), size);
        let (bytes, found) = at.downloads.measure(len, request).await?;
        at.check_size(&name, size, found)?;
        at.check_size(&name, len, bytes.len() as u64)?;
        finish(&at, &name, bytes)
    })
}

/// Reads whole objects in order. Calls `each` with the index of an object and its next bytes, or the reason why it cannot
/// be read, and with whether that was its last part. The last part comes only after the checksum has matched.
pub(crate) fn read_objects(
    bucket: &Bucket,
    objects: &[(String, Object)],
    each: impl FnMut(usize, Result<(Bytes, bool)>) -> Result<()>,
) -> Result<()> {
    resume_objects(bucket, objects, &[], each)
}

/// Works like [`read_objects`], but skips the start of each object that has its size and checksum in `known`.
pub(crate) fn resume_objects(
    bucket: &Bucket,
    objects: &[(String, Object)],
    known: &[Object],
    mut each: impl FnMut(usize, Result<(Bytes, bool)>) -> Result<()>,
) -> Result<()> {
    let known = |index| known.get(index).copied().unwrap_or(Object { size: 0, crc32c: 0 });
    let request = |index: usize, range: &Range<u64>| {
        let (name, object) = &objects[index];
        fetch(bucket, (name.clone(), object.size), range.clone(), |_, _, bytes| Ok(bytes))
    };
    let mut ranges = objects.iter().enumerate().flat_map(|(index, (_, object))| {
        let starts = (known(index).size..object.size.max(1)).step_by(REQUEST_BYTES as usize);
        starts.map(move |start| (index, start..object.size.min(start + REQUEST_BYTES)))
    });
    let (mut pending, mut pending_bytes) = (VecDeque::new(), 0);
    let (mut checksum, mut failed) = (Object::default(), None);
    loop {
        // Small objects need more requests to hide the latency.
        while pending.len() < REQUESTS_MAX
            && pending_bytes < bucket.location.downloads.bytes(REQUEST_BYTES)
            && let Some((index, range)) = ranges.find(|(index, _)| Some(*index) != failed)
        {
            pending_bytes += range.end - range.start;
            pending.push_back((index, Some(request(index, &range)), range));
        }
        let Some((index, mut started, range)) = pending.pop_front() else { return Ok(()) };
        pending_bytes -= range.end - range.start;
        if Some(index) == failed {
            continue;
        }
        let (name, object) = &objects[index];
        if range.start == known(index).size {
            checksum = known(index);
        }
        let reply = bucket.retry(|| bucket.wait(started.take().unwrap_or_else(|| request(index, &range))));
        let part = reply.and_then(|bytes| {
            checksum.add(&bytes);
            let is_last = range.end == object.size;
            if is_last && checksum != *object {
                return Err(bucket.location.damaged(name, "the checksum does not match"));
            }
            Ok((bytes, is_last))
        });
        failed = if part.is_err() { Some(index) } else { failed };
        each(index, part)?;
    }
}

/// Reads one small object.
pub(crate) fn read_object(bucket: &Bucket, name: String, object: Object) -> Result<Vec<u8>> {
    let mut contents = Vec::new();
    read_objects(bucket, &[(name, object)], |_, part| {
        part.map(|(bytes, _)| contents.extend_from_slice(&bytes))
    })?;
    Ok(contents)
}

/// Reads a block table, unless it is among the latest ones. A search by time and the read that follows share it.
fn read_table(bucket: &Bucket, name: &str, table: Object) -> Result<Bytes> {
    if let Some((_, bytes)) = bucket.tables.lock().iter().find(|(cached, _)| cached == name) {
        return Ok(bytes.clone());
    }
    let bytes = Bytes::from(read_object(bucket, name.to_owned(), table)?);
    let mut tables = bucket.tables.lock();
    tables.push_front((name.to_owned(), bytes.clone()));
    tables.truncate(CACHED_TABLES);
    Ok(bytes)
}

/// Returns the blocks of a segment. This takes one request if it has more than one.
pub(crate) fn read_blocks(bucket: &Bucket, folder: &str, segment: &Segment) -> Result<Vec<Block>> {
    let (name, size) = (segment.name(folder, BLOCKS), segment.log.size);
    let blocks = match segment.indexes.get(BLOCKS) {
        Some(&table) if table.size < size => blocks::parse(&read_table(bucket, &name, table)?, size),
        Some(_) => None,
        None => Some(Vec::from_iter((size > 0).then(|| Block::whole(segment)))),
    };
    let is_bounded = |block: &Block| (1..BLOCK_BYTES + BATCH_BYTES_MAX).contains(&block.contents.size);
    blocks
        .filter(|blocks| blocks.iter().all(is_bounded))
        .ok_or_else(|| bucket.location.damaged(&name, "the blocks do not make up the segment"))
}

/// Reads and verifies one block of the object `name`, even if the size of the object has changed.
pub(crate) fn read_block(bucket: &Bucket, name: &str, block: Block) -> Result<Bytes> {
    let name = name.to_owned();
    bucket.call(|at| async move {
        let bytes = match at.size(&name).await? >= block.end_position() {
            true => at.get(&name, Some(block.position..block.end_position()), u64::MAX).await?.0,
            false => Bytes::new(),
        };
        block.check(&at, &name, &bytes).map(|()| bytes)
    })
}

impl Block {
    fn check(&self, at: &Location, name: &str, contents: &[u8]) -> Result<()> {
        if (contents.len() as u64, crc32c(contents)) == (self.contents.size, self.contents.crc32c) {
            return Ok(());
        }
        let (from, to) = (self.position, self.end_position() - 1);
        Err(at.damaged(name, format_args!("the checksum of bytes {from} to {to} does not match")))
    }
}

type BlockFilter = dyn Fn(&Block) -> bool + Send + Sync;

/// Consecutive blocks of one object, which one request reads.
#[derive(Clone)]
struct BlockRun {
    /// The name and the size of the object.
    object: (String, u64),
    blocks: Vec<Block>,
}

impl BlockRun {
    fn fetch(&self, bucket: &Bucket) -> Pending<Chunk> {
        let BlockRun { object, blocks } = self.clone();
        let position = blocks[0].position;
        let range = position..blocks[blocks.len() - 1].end_position();

        fetch(bucket, object, range, move |at, name, bytes| {
            for block in blocks {
                let contents = &bytes[(block.position - position) as usize..][..block.contents.size as usize];
                block.check(at, name, contents)?;
            }
            Ok(Chunk { path: at.url_of(name).into(), position, bytes })
        })
    }
}

/// A sequential read of consecutive segments.
///
/// It starts with a single block and then a single request, so that a short read makes no request for nothing.
pub(crate) struct Scan {
    bucket: Bucket,
    folder: String,
    /// The segments that are not completely requested.
    segments: VecDeque<Segment>,
    /// The blocks of the first segment that are not requested, once its table is read.
    blocks: Option<VecDeque<Block>>,
    /// Returns `true` for the blocks before the first one to read.
    skip: Option<Box<BlockFilter>>,
    pending: VecDeque<(Pending<Chunk>, BlockRun)>,
    requests: usize,
}

impl Scan {
    /// Creates a scan that starts at the first block for which `skip` returns `false`. Makes no request.
    pub(crate) fn new(
        bucket: &Bucket,
        folder: &str,
        segments: &[Segment],
        skip: impl Fn(&Block) -> bool + Send + Sync + 'static,
    ) -> Scan {
        let segments = segments.iter().skip_while(|segment| skip(&Block::whole(segment))).cloned().collect();
        let (bucket, folder, skip) = (bucket.clone(), folder.to_owned(), Some(Box::new(skip) as _));
        Scan { bucket, folder, segments, blocks: None, skip, pending: VecDeque::new(), requests: 0 }
    }

    /// Returns the next batches, or `None` at the end. Do not call it again after an error.
    pub(crate) fn next(&mut self) -> Result<Option<Chunk>> {
        let (depth, bytes) = match self.requests {
            0 => (1, 0),
            1 => (1, REQUEST_BYTES / 4),
            _ => (
                (self.bucket.location.downloads.bytes(REQUEST_BYTES) / REQUEST_BYTES) as usize,
                REQUEST_BYTES,
            ),
        };
        while self.pending.len() < depth {
            match self.request(bytes) {
                Ok(true) => self.requests += 1,
                Err(error) if self.pending.is_empty() => return Err(error),
                // The intact records come before the error, which the next call meets again.
                Ok(false) | Err(_) => break,
            }
        }

        let Some((started, run)) = self.pending.pop_front() else { return Ok(None) };
        let bucket = &self.bucket;
        let mut started = Some(started);
        bucket.retry_throttled(|| bucket.wait(started.take().unwrap_or_else(|| run.fetch(bucket)))).map(Some)
    }

    /// Requests the next block and those that fit in `bytes` with it. Returns `false` at the end.
    fn request(&mut self, bytes: u64) -> Result<bool> {
        while let Some(segment) = self.segments.front() {
            let blocks = match &mut self.blocks {
                Some(blocks) => blocks,
                unread if self.skip.is_none() && (1..=bytes).contains(&segment.log.size) => {
                    unread.insert([Block::whole(segment)].into())
                }
                unread => unread.insert(read_blocks(&self.bucket, &self.folder, segment)?.into()),
            };
            while self.skip.as_ref().zip(blocks.front()).is_some_and(|(skip, block)| skip(block)) {
                blocks.pop_front();
            }
            let Some(position) = blocks.front().map(|first| first.position) else {
                (_, self.blocks) = (self.segments.pop_front(), None);
                continue;
            };
            let count = blocks.partition_point(|block| block.end_position() - position <= bytes).max(1);
            let object = (segment.name(&self.folder, "log"), segment.log.size);
            let run = BlockRun { object, blocks: blocks.drain(..count).collect() };
            self.pending.push_back((run.fetch(&self.bucket), run));
            self.skip = None;
            return Ok(true);
        }
        Ok(false)
    }

    /// Returns the offset of the first record at or after both `from` and `time`.
    pub(crate) fn find_time(
        bucket: &Bucket,
        folder: &str,
        segments: &[Segment],
        mut from: Offset,
        time: Timestamp,
    ) -> Result<Option<Offset>> {
        let mut scratch = Vec::new();
        // A second scan is needed only if the matches in a block are all before `from`.
        loop {
            let is_before = move |block: &Block| block.end <= from.get() || block.time_ms < time.get();
            let Some(chunk) = Scan::new(bucket, folder, segments, is_before).next()? else { return Ok(None) };
            let damaged = |cause: &dyn fmt::Display| crate::Error::Damaged {
                object: chunk.path.display().to_string(),
                cause: format!("the block at position {}: {cause}", chunk.position),
            };
            let undecoded = |error: DecodeError| {
                if error.is_limit() {
                    crate::Error::local(format!(
                        "{}: the block at position {}: {error}; the records were not checked",
                        chunk.path.display(),
                        chunk.position
                    ))
                } else {
                    damaged(&error)
                }
            };
            let searched = from;
            for batch in Batches::new(&chunk.bytes) {
                let batch = batch.map_err(|error| damaged(&error))?;
                if batch.max_timestamp() >= Some(time) && !batch.is_control() {
                    let mut records =
                        batch.scan_records(&mut scratch, DECOMPRESSED_MAX).map_err(undecoded)?;
                    while let Some(record) = records.next() {
                        let record = record.map_err(undecoded)?;
                        if record.offset() >= from && record.timestamp() >= Some(time) {
                            return Ok(Some(record.offset()));
                        }
                    }
                }
                from = from.max(batch.next_offset());
            }
            if from == searched {
                // A compacted segment can end with a gap.
                let next = segments.iter().map(|segment| segment.end).find(|&end| end > from.get());
                let Some(next) = next else { return Ok(None) };
                from = Offset::new(next);
            }
        }
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("folder", &self.folder).finish_non_exhaustive()
    }
}
