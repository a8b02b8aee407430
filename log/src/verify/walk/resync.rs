//! The search for the first real batch after damage.
//!
//! A record's value can contain a valid batch, so a checksum is not enough. The search collects runs of adjacent batches
//! and discards those whose offsets conflict with a more credible run. Runs are skipped once found and remembered for the
//! next search, and failed checksums have a budget, so the total work is linear in the file size.

use std::collections::VecDeque;
use std::ops::Range;

use kseg_format::{BatchHeader, HEADER_UP_TO_MAGIC, LOG_OVERHEAD, MIN_SIZE_FIELD, Offset};

use super::{Damage, Item, Walk, span, width};
use crate::verify::problem::Problem;
use crate::verify::window::{Result, field};

/// A run of this many bytes is assumed not to be part of a record. It is 16 times Kafka's default batch size limit.
const ANCHOR_BYTES: u64 = 16 * 1024 * 1024;
/// The number of runs after which a search stops looking for conflicts.
const RUNS_MAX: usize = 4096;
/// The bytes of failed checksums allowed for each class of candidates, as a multiple of the file size.
const FAILURE_BUDGET: u64 = 8;
/// The position in a v2 batch at which the checksummed bytes start.
pub(super) const CHECKSUMMED_FROM: u64 = 21;

/// The state that is kept between searches.
#[derive(Default)]
pub(super) struct Search {
    runs: VecDeque<Run>,
    /// The bytes of failed checksums by class, so that unlikely candidates cannot use up the budget of likely ones.
    failed: [u64; 4],
    /// The end of the last damaged range.
    pub(super) resumed_at: Option<u64>,
}

/// Adjacent batches with increasing offsets.
struct Run {
    bytes: Range<u64>,
    offsets: Range<i64>,
    batches: u64,
    /// Whether the run reaches the end of the data or [`ANCHOR_BYTES`].
    anchored: bool,
}

impl Walk<'_> {
    /// Moves past the invalid bytes at the current position and describes them.
    #[cold]
    pub(super) fn skip_invalid(&mut self) -> Result<Item> {
        let (start, size) = (self.position, self.file.size);
        let parsed = BatchHeader::read(self.file.bytes(start, BatchHeader::MAX_LEN)?);
        let data_end = self.file.data_end()?;
        if start >= data_end {
            self.position = size;
            return Ok(Item::Zeros(start..size));
        }
        let header = parsed.as_ref().ok().copied();
        let length = u32::from_be_bytes(field(self.file.bytes(start, LOG_OVERHEAD)?, 8));
        let declared = start + LOG_OVERHEAD as u64 + u64::from(length);
        let claimed = header
            .filter(|header| header.records_count().is_none_or(|count| i64::from(count) == width(header)))
            .map(|header| span(&header))
            .filter(|offsets| self.fits(offsets) && offsets.start - self.floor <= i64::from(i32::MAX));
        let found = self.resume(start..declared, header, claimed.as_ref().map(|offsets| offsets.end))?;
        let reframed = self.reframe(start, found)?;
        let found = found.or(reframed.map(|header| start + header.size() as u64));
        let claimed = reframed.map(|header| span(&header)).filter(|offsets| self.fits(offsets)).or(claimed);
        let (header, intact) = (reframed.or(header), reframed.is_some());
        let end = found.unwrap_or(if (data_end..=size).contains(&declared) { declared } else { size });
        // A complete batch usually ends with zeros: its header count, an empty value, or the value of a marker.
        let usual_zeros =
            if declared == size || header.is_some_and(|header| header.is_control()) { 8 } else { 2 };
        let unwritten = self.next_base.is_none() && data_end + usual_zeros < declared;
        let torn = found.is_none() && (declared > size || unwritten);
        let (problem, message) = match parsed {
            _ if intact => (
                Problem::Framing,
                "the batch has a wrong length or magic, but its records are intact".to_owned(),
            ),
            Ok(header) if torn => (
                Problem::TornTail,
                format!(
                    "incomplete batch: expected {} bytes, found {}",
                    header.size(),
                    if declared > size { size } else { data_end } - start
                ),
            ),
            Ok(header) if declared > end => (
                Problem::Framing,
                format!(
                    "the batch claims {} bytes, but the next one starts after {}",
                    header.size(),
                    end - start
                ),
            ),
            Ok(header) => {
                (Problem::Checksum, format!("the batch does not match its checksum {:#010x}", header.crc()))
            }
            Err(_) if found.is_none() && data_end - start < BatchHeader::MAX_LEN as u64 => {
                (Problem::TornTail, "incomplete batch header".to_owned())
            }
            Err(error) => (Problem::Framing, error.to_string()),
        };
        let until = self.offset_at(end)?.or(claimed.map(|offsets| offsets.end)).unwrap_or(self.floor);
        (self.position, self.search.resumed_at) = (end, Some(end));
        let offsets = Offset::new(self.floor)..Offset::new(until);
        Ok(Item::Damage(Damage { problem, bytes: start..end, offsets, header, intact, message }))
    }

    /// Returns the position of the next batch. The damaged batch claims the bytes `declared` and offsets up to `claimed_end`.
    fn resume(
        &mut self,
        declared: Range<u64>,
        header: Option<BatchHeader>,
        claimed_end: Option<i64>,
    ) -> Result<Option<u64>> {
        let follower = self.candidate(declared.end)?.map(|next| span(&next).start);
        if follower.is_some() && follower == claimed_end {
            return Ok(Some(declared.end));
        }
        while self.search.runs.front().is_some_and(|run| run.bytes.start <= declared.start) {
            self.search.runs.pop_front();
        }
        let known = self.search.runs.front().map(|run| run.bytes.start);
        let framed = (follower.is_some() || declared.end == self.file.size)
            && known.is_none_or(|known| known >= declared.end);
        if !framed && known.is_some() {
            return Ok(known);
        }
        let stop = if framed { declared.end } else { self.file.data_end()? };
        let (mut at, mut summed, mut crc) = (declared.start + 1, declared.start + CHECKSUMMED_FROM, 0);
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
        Ok(self.file.header(at)?.filter(|header| {
            let offsets = span(header);
            at + header.size() as u64 <= self.file.size
                && self.fits(&offsets)
                && offsets.start - self.floor <= i64::from(i32::MAX)
        }))
    }

    /// Returns the first batch that starts in `range` and has possible offsets and a valid checksum.
    pub(super) fn find(&mut self, mut range: Range<u64>) -> Result<Option<(u64, BatchHeader)>> {
        let offsets = self.floor..=self.floor.saturating_add(i32::MAX.into());
        while !range.is_empty() {
            let prefixes = self.file.at_least(range.start, HEADER_UP_TO_MAGIC)?.windows(HEADER_UP_TO_MAGIC);
            let count = (range.end - range.start).min(prefixes.len() as u64);
            let skip = prefixes.take(count as usize).position(|prefix| {
                prefix[HEADER_UP_TO_MAGIC - 1] <= 2
                    && i32::from_be_bytes(field(prefix, 8)) >= MIN_SIZE_FIELD as i32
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
            if end < self.file.size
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
        let chained = end == self.file.size
            || self.candidate(end)?.is_some_and(|next| span(&next).start >= span(header).end);
        Ok(usize::from(chained) + 2 * usize::from(header.magic().is_legacy()))
    }

    /// Returns whether the budget allows computing the checksum of a batch.
    pub(super) fn worth_checking(&mut self, at: u64, header: &BatchHeader) -> Result<bool> {
        let budget = self.file.size.saturating_mul(FAILURE_BUDGET).max(ANCHOR_BYTES);
        // A batch of ordinary size that directly follows another one is always checked.
        if self.search.failed.iter().all(|failed| *failed < budget)
            || (at == self.position && header.size() as u64 <= ANCHOR_BYTES)
        {
            return Ok(true);
        }
        let class = self.class(at, header)?;
        Ok(self.search.failed[class] < budget)
    }

    pub(super) fn note_failure(&mut self, at: u64, header: &BatchHeader) -> Result<()> {
        let class = self.class(at, header)?;
        self.search.failed[class] += header.size() as u64;
        Ok(())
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
