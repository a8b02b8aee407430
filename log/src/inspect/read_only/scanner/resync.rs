//! The search for the first real batch after damage.
//!
//! A record's value can contain a valid batch, so a checksum is not enough. The search collects runs of adjacent batches
//! and discards those whose offsets conflict with a more credible run. Runs are skipped once found and remembered for the
//! next search, and failed checksums have a budget, so the total work is linear in the file size.

use std::collections::VecDeque;
use std::ops::Range;

use kseg_format::internal::header_positions::{ATTRIBUTES, LENGTH, MAGIC};
use kseg_format::{Batch, BatchHeader, HEADER_UP_TO_MAGIC, LOG_OVERHEAD, MIN_SIZE_FIELD};
use kseg_segment::parse_file_name;

use super::{ScanError, Scanner};
use crate::inspect::read_only::file::{Result, field};

/// A run of this many bytes is assumed not to be part of a record. It is 16 times Kafka's default batch size limit.
const ANCHOR_BYTES: u64 = 16 * 1024 * 1024;
/// The number of runs after which a search stops looking for conflicts.
const RUNS_MAX: usize = 4096;
/// The bytes of failed checksums allowed for each class of candidates, as a multiple of the file size.
const FAILURE_BUDGET: u64 = 8;

/// The state that is kept between searches.
#[derive(Debug, Default)]
pub(super) struct Search {
    runs: VecDeque<Run>,
    /// The bytes of failed checksums by class, so that unlikely candidates cannot use up the budget of likely ones.
    failed: [u64; 4],
    /// Whether nothing shows which offsets the file holds.
    any_offset: bool,
}

/// Adjacent batches with increasing offsets.
#[derive(Debug)]
struct Run {
    bytes: Range<u64>,
    offsets: Range<i64>,
    batches: u64,
    /// Whether the run reaches the end of the data or [`ANCHOR_BYTES`].
    anchored: bool,
}

/// The unverified claims of the invalid batch at a scanner's position.
#[derive(Debug)]
pub struct Claims {
    pub header: Option<BatchHeader>,
    /// The position at which the batch ends according to its length field.
    pub end: u64,
    /// The batch's offsets, if they are possible.
    pub offsets: Option<Range<i64>>,
}

/// Returns the offsets of a batch. The header of a compressed v0 or v1 message has only the last one.
#[inline]
pub fn span(header: &BatchHeader) -> Range<i64> {
    let last = header.last_offset();
    header.base_offset().unwrap_or(last).get()..last.get().saturating_add(1)
}

/// Returns the number of offsets in [`span`].
pub fn width(header: &BatchHeader) -> i64 {
    i64::from(header.last_offset_delta()) + 1
}

impl Scanner {
    /// Returns the position of the first real batch after the invalid one at the current position, without moving the scanner.
    fn next_valid_batch(&mut self) -> Result<Option<u64>> {
        self.file.set_scattered(false);
        let previous = match self.previous {
            Some(at) => self.checked(at)?.map(|header| header.next_offset()),
            None => None,
        };
        let floor = previous.or_else(|| Some(parse_file_name(self.file.path.file_name()?.to_str()?)?.offset));
        (self.floor, self.search.any_offset) = (floor.unwrap_or_default().get().max(0), floor.is_none());
        let start = self.position;
        let found = self.skip_damage();
        self.position = start;
        found
    }

    /// Moves to the first real batch after the invalid one, and returns its position.
    pub(crate) fn skip_damage(&mut self) -> Result<Option<u64>> {
        loop {
            let (_, Some(next)) = self.resume()? else { return Ok(None) };
            self.position = next;
            if self.checked(next)?.is_some() {
                return Ok(Some(next));
            }
        }
    }

    /// Returns the position of a valid batch that proves that the current one is damaged, and not an append in progress.
    ///
    /// After the bytes that the current batch claims, a batch with stale offsets is proof too.
    pub(crate) fn batch_after_tail(&mut self) -> Result<Option<u64>> {
        if let Some(next) = self.next_valid_batch()? {
            return Ok(Some(next));
        }
        (self.floor, self.search.any_offset) = (0, true);
        let rest = self.claims()?.end..self.file.data_end()?;
        Ok(self.find(rest)?.map(|(position, _)| position))
    }

    /// Returns whether `offsets` are after the last valid batch and before the next segment.
    #[inline]
    pub fn fits(&self, offsets: &Range<i64>) -> bool {
        offsets.start >= self.floor
            && !offsets.is_empty()
            && self.next_base.is_none_or(|next| offsets.end <= next)
    }

    /// Returns the header at `at` if its batch is complete and matches its checksum.
    #[inline]
    pub fn checked(&mut self, at: u64) -> Result<Option<BatchHeader>> {
        match Batch::parse(self.file.at_least(at, BatchHeader::MAX_LEN)?) {
            Ok(batch) => Ok(batch.verify().is_ok().then_some(*batch.header())),
            Err(_) => self.checked_in_pieces(at),
        }
    }

    fn checked_in_pieces(&mut self, at: u64) -> Result<Option<BatchHeader>> {
        let Ok(header) = BatchHeader::read(self.file.bytes(at, BatchHeader::MAX_LEN)?) else {
            return Ok(None);
        };
        if at + header.size() as u64 > self.end() || !self.worth_checking(at, &header)? {
            return Ok(None);
        }
        match self.verify_in_pieces(at, &header) {
            Ok(()) => Ok(Some(header)),
            Err(ScanError::Io(error)) => Err(error),
            Err(ScanError::Decode(_)) => {
                let class = self.class(at, &header)?;
                self.search.failed[class] += header.size() as u64;
                Ok(None)
            }
        }
    }

    fn claims(&mut self) -> Result<Claims> {
        let bytes = self.file.bytes(self.position, BatchHeader::MAX_LEN)?;
        let (header, length) = (BatchHeader::read(bytes).ok(), u32::from_be_bytes(field(bytes, LENGTH)));
        let offsets = header
            .filter(|header| header.records_count().is_none_or(|count| i64::from(count) == width(header)))
            .map(|header| span(&header))
            .filter(|offsets| self.is_possible(offsets));
        Ok(Claims { header, end: self.position + LOG_OVERHEAD as u64 + u64::from(length), offsets })
    }

    /// Returns the claims of the invalid batch at the current position, and the position of the next batch.
    pub fn resume(&mut self) -> Result<(Claims, Option<u64>)> {
        let claims = self.claims()?;
        let next = self.find_next(&claims)?;
        Ok((claims, next))
    }

    fn find_next(&mut self, claims: &Claims) -> Result<Option<u64>> {
        let (header, declared) = (claims.header, self.position..claims.end);
        let claimed_end = claims.offsets.as_ref().map(|offsets| offsets.end);
        let follower = self.candidate(declared.end)?.map(|next| span(&next).start);
        if follower.is_some() && follower == claimed_end {
            return Ok(Some(declared.end));
        }
        while self.search.runs.front().is_some_and(|run| run.bytes.start <= declared.start) {
            self.search.runs.pop_front();
        }
        let known = self.search.runs.front().map(|run| run.bytes.start);
        let framed = (follower.is_some() || declared.end == self.end())
            && known.is_none_or(|known| known >= declared.end);
        if !framed && known.is_some() {
            return Ok(known);
        }
        let stop = if framed { declared.end } else { self.file.data_end()? };
        let (mut at, mut summed, mut crc) = (declared.start + 1, declared.start + ATTRIBUTES as u64, 0);
        while let Some((position, first)) = self.find(at..stop)? {
            // If the checksum matches up to here, only the length field is wrong.
            if let Some(header) = header
                && self.search.runs.is_empty()
                && position > summed
            {
                self.file.stream(summed..position, |piece| crc = crc32c::crc32c_append(crc, piece))?;
                summed = position;
                if crc == header.crc() {
                    return Ok(Some(position));
                }
            }
            let run = self.run(position, &first, if framed { stop } else { position + ANCHOR_BYTES })?;
            at = run.bytes.end;
            let mut prefix = [0; 5];
            self.file.peek(position.saturating_sub(prefix.len() as u64), &mut prefix)?;
            if ends_with_length(&prefix, at - position) {
                continue;
            }
            let near = run.offsets.start.abs_diff(self.floor) <= position - declared.start;
            if framed {
                // The length is right unless real batches lead to the same place.
                if at > stop
                    || (at == stop
                        && claimed_end == Some(run.offsets.start)
                        && follower.is_none_or(|next| next >= run.offsets.end))
                {
                    return Ok(Some(position));
                }
                continue;
            }
            let embedded = match claimed_end {
                Some(end) if at <= declared.end && self.search.runs.is_empty() => {
                    let signs = [
                        run.anchored,
                        run.batches > 1,
                        run.offsets.start == end,
                        // An uncompressed batch usually ends with a zero, and a length prefix never does.
                        prefix[4] == 0,
                        prefix[4] == 0 && near,
                        Some(run.offsets.end) == self.next_base,
                    ];
                    // Garbage easily parses as a legacy header, so its offset cannot refute a v2 batch.
                    let credible =
                        first.magic().is_legacy() || header.is_some_and(|header| !header.magic().is_legacy());
                    credible && run.offsets.start < end || signs.into_iter().filter(|sign| *sign).count() < 2
                }
                // No later offset can refute a run at the end of the log, so the gap before it must be explicable.
                _ => {
                    !run.anchored
                        && run.batches == 1
                        && self.next_base.is_none()
                        && !near
                        && claimed_end != Some(run.offsets.start)
                }
            };
            if !embedded && self.search.add(run) {
                break;
            }
        }
        Ok(if framed { follower.map(|_| stop) } else { self.search.runs.front().map(|run| run.bytes.start) })
    }

    /// Returns the header at `at` if its size and offsets are possible.
    fn candidate(&mut self, at: u64) -> Result<Option<BatchHeader>> {
        let header = self.file.header(at)?;
        Ok(header.filter(|header| at + header.size() as u64 <= self.end() && self.is_possible(&span(header))))
    }

    fn is_possible(&self, offsets: &Range<i64>) -> bool {
        self.fits(offsets) && offsets.start <= self.ceiling()
    }

    /// Returns the highest offset at which the next batch can start.
    fn ceiling(&self) -> i64 {
        if self.search.any_offset { i64::MAX } else { self.floor.saturating_add(i32::MAX.into()) }
    }

    /// Returns the first batch that starts in `range` and has possible offsets and a valid checksum.
    pub fn find(&mut self, mut range: Range<u64>) -> Result<Option<(u64, BatchHeader)>> {
        let offsets = self.floor..=self.ceiling();
        while !range.is_empty() {
            let prefixes = self.file.at_least(range.start, HEADER_UP_TO_MAGIC)?.windows(HEADER_UP_TO_MAGIC);
            let count = (range.end - range.start).min(prefixes.len() as u64);
            let skip = prefixes.take(count as usize).position(|prefix| {
                prefix[MAGIC] <= 2
                    && i32::from_be_bytes(field(prefix, LENGTH)) >= MIN_SIZE_FIELD as i32
                    && offsets.contains(&i64::from_be_bytes(field(prefix, 0)))
            });
            let Some(skip) = skip else {
                range.start = if count == 0 { range.end } else { range.start + count };
                continue;
            };
            let at = range.start + skip as u64;
            if self.candidate(at)?.is_some()
                && let Some(header) = self.checked_in_pieces(at)?
            {
                return Ok(Some((at, header)));
            }
            range.start = at + 1;
        }
        Ok(None)
    }

    /// Follows the headers after the batch at `start`, up to position `stop`.
    fn run(&mut self, start: u64, first: &BatchHeader, stop: u64) -> Result<Run> {
        let (mut end, mut offsets, mut batches) = (start + first.size() as u64, span(first), 1);
        let mut floor = offsets.end;
        while end < stop
            && let Some(next) = self.candidate(end)?
            && span(&next).start >= floor
        {
            // A header is unverified, so its offsets count only if a neighbour confirms them.
            if span(&next).start == floor {
                offsets.end = floor + next.records_count().map_or(1, i64::from).clamp(1, width(&next).max(1));
            }
            (end, floor, batches) = (end + next.size() as u64, span(&next).end, batches + 1);
            // An unverified length must not hide the batches that it covers.
            if end < self.end()
                && self.candidate(end)?.is_none()
                && self.checked_in_pieces(end - next.size() as u64)?.is_none()
            {
                end -= next.size() as u64;
                break;
            }
        }
        Ok(Run { bytes: start..end, offsets, batches, anchored: end >= stop.min(self.file.data_end()?) })
    }

    /// Returns the budget that a batch is charged to.
    fn class(&mut self, at: u64, header: &BatchHeader) -> Result<usize> {
        let end = at + header.size() as u64;
        let chained = end == self.end()
            || self.candidate(end)?.is_some_and(|next| span(&next).start >= span(header).end);
        Ok(usize::from(chained) + 2 * usize::from(header.magic().is_legacy()))
    }

    /// Returns whether the budget allows computing the checksum of a batch.
    fn worth_checking(&mut self, at: u64, header: &BatchHeader) -> Result<bool> {
        let budget = self.end().saturating_mul(FAILURE_BUDGET).max(ANCHOR_BYTES);
        // A batch of ordinary size that directly follows another one is always checked.
        if self.search.failed.iter().all(|failed| *failed < budget)
            || (at == self.position && header.size() as u64 <= ANCHOR_BYTES)
        {
            return Ok(true);
        }
        let class = self.class(at, header)?;
        Ok(self.search.failed[class] < budget)
    }
}

/// Returns whether `prefix` ends with the varint that precedes a key or value of `len` bytes.
fn ends_with_length(prefix: &[u8], len: u64) -> bool {
    let groups = std::iter::successors(Some(len << 1), |rest| Some(rest >> 7).filter(|rest| *rest > 0));
    prefix.ends_with(&groups.map(|rest| rest as u8 | u8::from(rest > 0x7f) << 7).collect::<Vec<_>>())
}

impl Search {
    /// Adds a run unless a more credible one conflicts with it. Returns whether the search is complete.
    fn add(&mut self, run: Run) -> bool {
        let anchored = run.anchored;
        while let Some(last) = self.runs.back()
            && last.offsets.end > run.offsets.start
        {
            if last.batches > run.batches && (!anchored || last.offsets.start < run.offsets.start) {
                return anchored && self.push(run);
            }
            self.runs.pop_back();
        }
        self.push(run)
    }

    fn push(&mut self, run: Run) -> bool {
        let complete = run.anchored || self.runs.len() >= RUNS_MAX;
        self.runs.push_back(run);
        complete
    }
}
