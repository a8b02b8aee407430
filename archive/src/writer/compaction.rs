//! Replacing archived segments with their compacted versions.
//!
//! A lost or shortened file looks like one that compaction has emptied. Either takes the last records of an object, and a
//! repair leaves an empty batch. From that place on, each archived key must have a later record. Otherwise the object is
//! retained. A normal compaction leaves few records to check.
//!
//! A tombstone can be written and compacted away between two uploads, so the archive never sees it. Missing keys
//! therefore count as deleted, with a warning, if both of these conditions hold:
//!
//! - Enough offsets were never uploaded to have held a tombstone for each missing key.
//! - `delete.retention.ms` has passed, or at most ten keys are missing.
//!
//! If a crash or a full disk kept the cleaner from saving its checkpoint, the segments are replaced after the next compaction.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::ops::{ControlFlow, Range};

use kseg_format::{Batch, Batches, DecodeError, ProducerId, Record};
use kseg_log::internal::inspect::DECOMPRESSED_MAX;

use super::local::Local;
use super::outcome::Severity;
use super::segment::Holes;
use super::settings::Settings;
use super::{Stop, Upload};
use crate::Error;
use crate::blocks::{Block, crc32c};
use crate::manifest::{Object, Partition, Segment};
use crate::read::Scan;

/// The number of keys that are held in memory before they are looked up.
const KEYS_MAX: usize = 800_000;
/// The number of keys that a tool may have erased, together with their tombstones, between two uploads.
const ERASED_MAX: usize = 10;

/// What the directory has in place of an object.
struct Survey {
    contents: Object,
    /// The offset from which the archived records must be checked.
    doubtful_from: i64,
    is_damaged: bool,
}

impl Survey {
    fn of(local: &Local<'_>, segment: &Segment) -> Result<Survey, Stop> {
        let (mut contents, mut doubtful_from, mut has_filler) = (Object::default(), segment.base, false);
        let damage = local.read(segment.offsets(), |bytes, headers| {
            contents.add(bytes);
            for header in headers {
                let is_empty = header.records_count() == Some(0);
                has_filler |= is_empty && header.producer_id().is_none();
                if !has_filler && !is_empty {
                    doubtful_from = header.next_offset().get();
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok(Survey { contents, doubtful_from, is_damaged: damage.is_some() })
    }
}

/// Returns a hash of the files that stand for `offsets`.
fn files_id(local: &Local<'_>, offsets: Range<i64>) -> Result<u32, Stop> {
    let files = local.divide(offsets).map(|(index, _)| {
        let (base, path) = &local.segments[index];
        let stat = local.source.backend().names().stat(path)?;
        Ok((base.get(), stat.map(|stat| (stat.len, stat.modified))))
    });
    Ok(crc32c(format!("{:?}", files.collect::<Result<Vec<_>, Stop>>()?).as_bytes()))
}

impl Upload<'_> {
    pub(super) fn replace_compacted(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &mut Partition,
    ) -> Result<(), Stop> {
        let mut surveys = BTreeMap::new();
        for index in self.find_outdated(local, archived)? {
            surveys.insert(index, Survey::of(local, &archived.segments[index])?);
        }
        let mut retained =
            BTreeSet::from_iter(surveys.iter().filter(|(_, one)| one.is_damaged).map(|(&index, _)| index));
        let doubtful = surveys.iter().map(|(&index, survey)| (index, survey.doubtful_from, survey.contents));
        let doubtful = doubtful.filter(|&(index, from, contents)| {
            let segment = &archived.segments[index];
            !retained.contains(&index)
                && contents != segment.log
                && from < segment.batches_end()
                && !self.writer.force
        });
        let doubtful = Vec::from_iter(doubtful.map(|(index, from, _)| (index, from.max(archived.start))));
        if !doubtful.is_empty() {
            self.confirm()?;
            retained.append(&mut self.find_lost(local, settings, archived, &doubtful)?);
        }

        // A file that has lost records is no evidence that a compaction has emptied another one of its objects.
        let files_of = |index: usize| local.divide(archived.segments[index].offsets()).map(|(file, _)| file);
        let damaged_files = BTreeSet::from_iter(retained.iter().flat_map(|&index| files_of(index)));
        for &(index, _) in &doubtful {
            if surveys[&index].contents.size == 0 && files_of(index).any(|file| damaged_files.contains(&file))
            {
                retained.insert(index);
            }
        }

        for &index in surveys.keys() {
            let segment = &mut archived.segments[index];
            segment.retained =
                retained.contains(&index).then(|| files_id(local, segment.offsets())).transpose()?;
        }
        let replaced = Vec::from_iter(surveys.keys().copied().filter(|index| !retained.contains(index)));
        let runs =
            replaced.chunk_by(|&a, &b| a + 1 == b && archived.segments[a].end == archived.segments[b].base);
        for run in Vec::from_iter(runs).into_iter().rev() {
            let (first, last) = (run[0], run[run.len() - 1]);
            let shares =
                Vec::from_iter(local.divide(archived.segments[first].base..archived.segments[last].end));
            if let ([_], [(file, _)]) = (run, &shares[..])
                && surveys[&first].contents == archived.segments[first].log
            {
                archived.segments[first].sealed_size = Some(local.size_of(*file)?);
                continue;
            }
            let (mut segments, known) = (Vec::new(), self.found.len());
            for (file, share) in shares {
                segments.extend(self.upload_range(local, file, share, Holes::Explained)?);
            }
            if self.found.len() > known {
                return Err(local.changed());
            }
            archived.segments.splice(first..=last, segments);
        }
        archived.delete_before(archived.start);
        Ok(())
    }

    /// Returns those of the `shortened` objects whose missing records an unfinished compaction does not explain.
    ///
    /// The cleaner replaces segments before it writes its checkpoint, and can be stopped or killed in between.
    pub(super) fn unless_compacted(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &Partition,
        shortened: &[usize],
    ) -> Result<BTreeSet<usize>, Stop> {
        let mut lost = BTreeSet::new();
        let mut doubtful = Vec::new();
        for &index in shortened {
            let survey = Survey::of(local, &archived.segments[index])?;
            if survey.is_damaged {
                lost.insert(index);
            } else {
                doubtful.push((index, survey.doubtful_from.max(archived.start)));
            }
        }

        if !doubtful.is_empty() {
            self.confirm()?;
            lost.append(&mut self.find_lost(local, settings, archived, &doubtful)?);
        }
        Ok(lost)
    }

    /// Returns the indexes of the objects that differ from the segments below the cleaner's checkpoint.
    fn find_outdated(&self, local: &Local<'_>, archived: &Partition) -> Result<BTreeSet<usize>, Stop> {
        let sealed = (0..local.segments.len()).take_while(|&index| local.is_sealed(index));
        let sealed_end = sealed.clone().last().map_or(0, |last| local.offsets_of(last).end);
        // An object that reaches beyond the sealed segments stays, because its other records may not be on disk.
        let is_local =
            |one: &Segment| one.base.max(archived.start) >= local.first_base() && one.end <= sealed_end;
        let mut outdated = BTreeSet::new();
        for file in sealed.take_while(|&index| local.offsets_of(index).end <= local.cleaned) {
            let (offsets, size) = (local.offsets_of(file), local.size_of(file)?);
            let indexes = archived.overlapping(&offsets).filter(|&index| is_local(&archived.segments[index]));
            let (retained, others): (Vec<_>, Vec<_>) =
                indexes.partition(|&index| archived.segments[index].retained.is_some());
            let objects = || others.iter().map(|&index| &archived.segments[index]);
            let is_file = |one: &Segment| {
                one.sealed_size == Some(size) && one.base >= offsets.start && one.end <= offsets.end
            };
            if !objects().all(is_file) || objects().map(|one| one.log.size).sum::<u64>() > size {
                outdated.extend(&others);
            }
            for index in retained {
                let segment = &archived.segments[index];
                if self.writer.force || segment.retained != Some(files_id(local, segment.offsets())?) {
                    outdated.insert(index);
                }
            }
        }
        Ok(outdated)
    }

    /// Returns the objects with a key that has no later record. `doubtful` has the index and the first offset to check.
    fn find_lost(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &Partition,
        doubtful: &[(usize, i64)],
    ) -> Result<BTreeSet<usize>, Stop> {
        let mut keys = Keys { cleaned: local.cleaned, ..Keys::default() };
        let mut lost = BTreeSet::new();
        let owner = |&offset: &i64| archived.overlapping(&(offset..offset + 1)).start;
        for &(index, from) in doubtful {
            self.scan(&local.folder, &archived.segments[index], from, |bytes| {
                for batch in Batches::new(bytes).flatten() {
                    if !keys.insert(&batch, from) {
                        lost.insert(index);
                    }
                }
                if keys.offsets.len() > KEYS_MAX {
                    keys.remove_local(local)?;
                }
                if keys.offsets.len() > KEYS_MAX {
                    lost.extend(std::mem::take(&mut keys.offsets).values().map(owner));
                }
                Ok(!lost.contains(&index))
            })?;
        }
        keys.remove_local(local)?;
        // Compaction may also have removed a tombstone that the archive has.
        let from = keys.offsets.values().copied().min().unwrap_or(i64::MAX);
        for segment in &archived.segments[archived.overlapping(&(from..local.cleaned))] {
            self.scan(&local.folder, segment, from, |bytes| Ok(keys.remove(bytes, 1).is_continue()))?;
        }
        if keys.offsets.is_empty() && lost.is_empty() {
            return Ok(lost);
        }
        if local.has_sealed_more()? {
            return Err(local.changed());
        }
        let count = keys.offsets.len();
        let is_cleaned = keys.offsets.values().all(|&offset| offset < local.cleaned);
        if lost.is_empty() && is_cleaned && self.may_be_erased(local, settings, count)? {
            let message = format!(
                "{}: {count} of the archived keys count as deleted by tombstones that were removed before an upload",
                local.partition
            );
            self.outcome.add(Severity::Warning, message);
            return Ok(lost);
        }
        lost.extend(keys.offsets.values().map(owner));
        Ok(lost)
    }

    /// Returns whether `count` tombstones can have been written and removed since the last upload.
    fn may_be_erased(&self, local: &Local<'_>, settings: &Settings<'_>, count: usize) -> Result<bool, Stop> {
        let Some(previous) = self.writer.head.manifest() else { return Ok(false) };
        let has_expired = self.now_ms.saturating_sub(previous.written_ms)
            >= settings.config(local.partition)?.delete_retention_ms;
        let unseen = previous.partition(&local.key, local.partition.partition).map_or(0, Partition::end)
            ..local.cleaned;
        let mut removed = unseen.end - unseen.start;
        local.read(unseen, |_, headers| {
            removed -=
                headers.iter().map(|header| i64::from(header.records_count().unwrap_or(1))).sum::<i64>();
            ControlFlow::Continue(())
        })?;
        Ok((has_expired || count <= ERASED_MAX) && count as i64 <= removed)
    }

    /// Passes the archived batches from about `from` on to `each` while it returns `true`. A lost object has none.
    pub(super) fn scan(
        &mut self,
        folder: &str,
        segment: &Segment,
        from: i64,
        mut each: impl FnMut(&[u8]) -> Result<bool, Stop>,
    ) -> Result<(), Stop> {
        // The objects of a partition that has failed may not be stored.
        if let Some(error) = self.transfers.failed.get(folder) {
            return Err(error.clone().into());
        }

        let (mut scan, mut position) = (None, 0);
        loop {
            let next = self.read(Some(folder), |bucket| {
                // A scan ends with its first error.
                let skip = move |block: &Block| block.end <= from || block.end_position() <= position;
                let mut current = scan
                    .take()
                    .unwrap_or_else(|| Scan::new(bucket, folder, std::slice::from_ref(segment), skip));
                let chunk = current.next()?;
                scan = Some(current);
                Ok(chunk)
            })?;

            match next {
                Ok(Some(chunk)) if each(&chunk.bytes)? => {
                    position = chunk.position + chunk.bytes.len() as u64
                }
                Err(error @ Error::Request { .. }) => {
                    self.transfers.fail(folder, error.clone());
                    return Err(error.into());
                }
                Err(error) if error.lost_object().is_none() => return Err(error.into()),
                _ => return Ok(()),
            }
        }
    }
}

/// Visits the records of `batch` up to the first error.
fn each_record(
    batch: &Batch<'_>,
    scratch: &mut Vec<u8>,
    mut visit: impl FnMut(Record<'_>),
) -> Result<(), DecodeError> {
    let mut records = batch.scan_records(scratch, DECOMPRESSED_MAX)?;
    while let Some(record) = records.next() {
        visit(record?);
    }
    Ok(())
}

/// The keys that need a later record.
#[derive(Default)]
struct Keys {
    /// The last offset of each key, by its hash.
    offsets: HashMap<u64, i64>,
    /// The hash, the offset and the presence of a value for the records of each open transaction. It may still abort.
    uncommitted: HashMap<Option<ProducerId>, Vec<(u64, i64, bool)>>,
    /// The cleaner's checkpoint. Compaction removes a tombstone without a later record only below it.
    cleaned: i64,
    hasher: RandomState,
    scratch: Vec<u8>,
}

impl Keys {
    /// Adds the records of `batch` from the offset `from` on. Returns `false` if a limit has hidden some.
    fn insert(&mut self, batch: &Batch<'_>, from: i64) -> bool {
        let pending = self.uncommitted.entry(batch.producer_id()).or_default();
        let mut is_commit = None;
        let read = each_record(batch, &mut self.scratch, |record| {
            let offset = record.offset().get();
            if offset < from {
                return;
            }

            if batch.is_control() {
                // The type of a commit marker is 1.
                is_commit.get_or_insert(matches!(record.key(), Some([_, _, 0, 1, ..])));
            } else if let Some(key) = record.key()
                && pending.len() < KEYS_MAX
            {
                pending.push((self.hasher.hash_one(key), offset, record.value().is_some()));
            }
        });

        if batch.is_control() && is_commit != Some(true) {
            pending.clear();
        }
        if batch.is_control() || !batch.is_transactional() {
            for (hash, offset, has_value) in self.uncommitted.remove(&batch.producer_id()).unwrap_or_default()
            {
                if has_value || offset >= self.cleaned {
                    self.offsets.insert(hash, offset)
                } else {
                    self.offsets.remove(&hash)
                };
            }
        }
        !read.is_err_and(|error| error.is_limit())
    }

    /// Removes the keys that have a record in `bytes` at least `distance` after their own. Breaks once none is left.
    fn remove(&mut self, bytes: &[u8], distance: i64) -> ControlFlow<()> {
        for batch in Batches::new(bytes).flatten().filter(|batch| !batch.is_control()) {
            // An unreadable record supersedes nothing.
            let _ = each_record(&batch, &mut self.scratch, |record| {
                let Some(hash) = record.key().map(|key| self.hasher.hash_one(key)) else { return };
                if self.offsets.get(&hash).is_some_and(|&offset| offset <= record.offset().get() - distance) {
                    self.offsets.remove(&hash);
                }
            });
        }
        if self.offsets.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Removes the keys that the directory has at the same or a later offset.
    fn remove_local(&mut self, local: &Local<'_>) -> Result<(), Stop> {
        let Some(from) = self.offsets.values().copied().min() else { return Ok(()) };
        // A read starts with a whole batch.
        let file =
            local.divide(from..from + 1).next().map_or(from, |(index, _)| local.offsets_of(index).start);
        local.read(file..i64::MAX, |bytes, _| self.remove(bytes, 0)).map(drop)
    }
}
