//! Deciding which earlier states to keep, and which objects they need.
//!
//! Three limits apply in turn: the grace period, the number of points and their size. For each topic, the point before its
//! largest deletion is pinned. Pins are kept first, so the routine deletions of a busy topic do not push out a mistake.
//!
//! While uploads leave out a partition, the last complete state neither expires nor is thinned out. At the size limit, it
//! comes after the pins and before the newest states.

use std::collections::{BTreeMap, BTreeSet};

use crate::bucket::Bucket;
use crate::manifest::{
    ArchiveManifest, History, POINTS_MAX, Partition, Pin, Point, Segment, Stored, Topic, UploadId, overlaps,
    topic_of,
};
use crate::{Error, Result};

/// The amount by which the default size limit exceeds the largest state.
const SPARE_BYTES: u64 = 32 << 20;
/// The factor by which a pinned point counts more when points are thinned out.
const PIN_WEIGHT: f64 = 16.0;

/// The objects that only earlier states need, by name.
#[derive(Clone, Default)]
pub(crate) struct Ledger(BTreeMap<String, Retired>);

#[derive(Clone)]
struct Retired {
    size: u64,
    /// Bounds for the sequence numbers of the manifests that list the object.
    first: u64,
    last: u64,
}

impl Retired {
    fn is_in(&self, point: &Point) -> bool {
        (self.first..=self.last).contains(&point.sequence)
    }
}

fn total(sizes: impl Iterator<Item = u64>) -> u64 {
    sizes.fold(0, u64::saturating_add)
}

impl Ledger {
    /// Reads the manifests of the points of `current`. Also returns the error for each one that is lost.
    pub(crate) fn read(bucket: &Bucket, current: &ArchiveManifest) -> Result<(Ledger, BTreeMap<u64, Error>)> {
        Ledger::default().follow(bucket, None, current)
    }

    /// Works like [`read`](Self::read) for the ledger of `previous`, and reads only the points since then.
    pub(crate) fn follow(
        self,
        bucket: &Bucket,
        previous: Option<&ArchiveManifest>,
        current: &ArchiveManifest,
    ) -> Result<(Ledger, BTreeMap<u64, Error>)> {
        let (mut ledger, mut lost, live) = (self, BTreeMap::new(), current.referenced());
        previous.into_iter().for_each(|previous| ledger.retire(previous, &live));
        let known = previous.map_or(0, |previous| previous.sequence);
        for point in current.history.points.iter().filter(|point| point.sequence > known) {
            match Stored::read(bucket, point.sequence) {
                Ok(stored) => ledger.retire(&stored.manifest, &live),
                Err(error) if error.lost_object().is_some() => drop(lost.insert(point.sequence, error)),
                Err(error) => return Err(error),
            }
        }
        // A point also lists the objects that it has given up.
        ledger.settle(&mut current.history.clone());
        Ok((ledger, lost))
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the names and sizes of the objects that `point` keeps.
    pub(crate) fn objects_of<'l>(
        &'l self,
        history: &'l History,
        point: &'l Point,
    ) -> impl Iterator<Item = (&'l str, u64)> {
        let kept = self
            .0
            .iter()
            .filter(|(name, object)| object.is_in(point) && history.holds(point, topic_of(name)));
        kept.map(|(name, object)| (name.as_str(), object.size))
    }

    fn retire(&mut self, manifest: &ArchiveManifest, live: &BTreeSet<String>) {
        for (name, object) in manifest.objects().into_iter().filter(|(name, _)| !live.contains(name)) {
            let first = UploadId::of_path(&name).map_or(0, |upload| upload.0).min(manifest.sequence);
            self.0.insert(name, Retired { size: object.size, first, last: manifest.sequence });
        }
    }

    /// Updates the history of `draft`, which replaces `previous` and needs the objects in `live`. Returns the names of the
    /// objects that no state needs any longer.
    pub(super) fn advance(
        &mut self,
        previous: &Stored,
        draft: &mut ArchiveManifest,
        live: &BTreeSet<String>,
        is_new_state: bool,
        now_ms: i64,
    ) -> Vec<String> {
        let old = &*previous.manifest;
        let size = |manifest: &ArchiveManifest| total(manifest.objects().values().map(|object| object.size));
        self.retire(old, live);
        if is_new_state || drops_ahead(old, draft) {
            let (sequence, manifest_bytes) = (old.sequence, previous.bytes.len() as u64);
            let point = Point {
                sequence,
                from_ms: old.written_ms,
                until_ms: now_ms,
                bytes: size(old),
                manifest_bytes,
                partial: false,
                incomplete: !old.is_complete(),
            };
            draft.history.points.extend(Some(point).filter(|_| !old.unfinished));
            for (key, topic) in &old.topics {
                let deleted = deleted_bytes(topic, draft.topics.get(key));
                if deleted > 0 && draft.history.pins.get(key).is_none_or(|pin| deleted >= pin.1 / 2) {
                    draft.history.pins.insert(key.clone(), Pin(sequence, deleted));
                }
            }
        }
        let current_bytes = size(draft);
        let last_complete = last_complete(draft);
        let history = &mut draft.history;
        history.points.retain(|point| {
            now_ms.saturating_sub(point.until_ms).max(0) < history.grace_ms
                || Some(point.sequence) == last_complete
        });
        while history.points.len() > POINTS_MAX {
            thin(history, last_complete, now_ms);
        }
        let mut unused = self.settle(history);
        let sizes = history.points.iter().map(|point| point.bytes.saturating_add(point.manifest_bytes));
        history.limit =
            history.max_bytes.unwrap_or(sizes.fold(current_bytes, u64::max).saturating_add(SPARE_BYTES));
        if history.bytes > history.limit {
            self.shrink(history, last_complete);
            unused.extend(self.settle(history));
        }
        unused
    }

    /// Removes what refers to no point, and updates the size. Returns the names of the objects.
    fn settle(&mut self, history: &mut History) -> Vec<String> {
        let pinned: BTreeSet<_> = history.pins.values().map(|pin| pin.0).collect();
        history.points.retain(|point| !point.partial || pinned.contains(&point.sequence));
        let History { points, pins, expired, .. } = history;
        expired.retain(|_, &mut sequence| points.first().is_some_and(|first| first.sequence <= sequence));
        pins.retain(|key, pin| {
            points.iter().any(|point| point.sequence == pin.0)
                && expired.get(key).is_none_or(|&expired| pin.0 > expired)
        });
        let mut unused = Vec::new();
        self.0.retain(|name, object| {
            let points =
                &history.points[history.points.partition_point(|point| point.sequence < object.first)..];
            let mut listing = points.iter().take_while(|point| object.is_in(point));
            let is_needed = listing.any(|point| history.holds(point, topic_of(name)));
            unused.extend((!is_needed).then(|| name.clone()));
            is_needed
        });
        let manifests = history.points.iter().map(|point| point.manifest_bytes);
        history.bytes = total(self.0.values().map(|object| object.size).chain(manifests));
        unused
    }

    /// Keeps what fits in the limit: each topic at its pin, then `last_complete`, the pinned points, and the newest ones.
    fn shrink(&self, history: &mut History, last_complete: Option<u64>) {
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        self.0.iter().for_each(|(name, object)| {
            by_topic.entry(topic_of(name)).or_default().push((name.as_str(), object))
        });
        let (mut room, mut kept, mut points) = (history.limit, BTreeSet::new(), BTreeMap::new());
        let mut keep = |point: &Point, topic: Option<&str>| {
            let chosen = match topic {
                Some(_) => vec![None, topic],
                None => by_topic.keys().copied().filter(|&key| history.holds(point, key)).collect(),
            };
            let objects = chosen.iter().filter_map(|key| by_topic.get(key)).flatten();
            let added: Vec<_> =
                objects.filter(|(name, object)| object.is_in(point) && !kept.contains(name)).collect();
            let manifest = (!points.contains_key(&point.sequence)).then_some(point.manifest_bytes);
            let Some(left) =
                room.checked_sub(total(added.iter().map(|(_, object)| object.size).chain(manifest)))
            else {
                return false;
            };
            room = left;
            kept.extend(added.iter().map(|(name, _)| *name));
            points.insert(point.sequence, Point { partial: point.partial || topic.is_some(), ..*point });
            true
        };
        let mut pins = Vec::from_iter(history.pins.clone());
        pins.sort_by_key(|(_, pin)| pin.1);
        pins.retain(|(key, pin)| {
            history.points.iter().any(|point| point.sequence == pin.0 && keep(point, Some(key)))
        });
        let mut others: Vec<_> = history.points.iter().filter(|point| !point.partial).collect();
        others.sort_by_key(|point| {
            let is_pinned = pins.iter().any(|(_, pin)| pin.0 == point.sequence);
            (Some(point.sequence) == last_complete, is_pinned, point.sequence)
        });
        others.into_iter().rev().for_each(|point| _ = keep(point, None));
        (history.pins, history.points) = (pins.into_iter().collect(), points.into_values().collect());
    }
}

/// Returns the sequence number of the newest complete point, if `manifest` is incomplete and keeps a history.
fn last_complete(manifest: &ArchiveManifest) -> Option<u64> {
    if manifest.is_complete() || manifest.history.grace_ms == 0 {
        return None;
    }
    manifest.history.points.iter().rfind(|point| !point.incomplete).map(|point| point.sequence)
}

/// Returns whether a restored store gives up the segments that its predecessor had uploaded ahead of the state.
fn drops_ahead(old: &ArchiveManifest, new: &ArchiveManifest) -> bool {
    let is_dropped = |key, index| new.partition(key, index).is_none_or(|log| log.ahead.is_empty());
    old.partitions().any(|(key, _, index, log)| !log.ahead.is_empty() && is_dropped(key, index))
}

/// Removes the point that leaves the shortest distance between its neighbours, relative to its age.
fn thin(history: &mut History, last_complete: Option<u64>, now_ms: i64) {
    let pinned: BTreeSet<_> = history.pins.values().map(|pin| pin.0).collect();
    let worth = |three: &[Point]| {
        if Some(three[1].sequence) == last_complete {
            return f64::INFINITY;
        }
        let [distance, age] = [(three[2].from_ms, three[0].from_ms), (now_ms, three[1].from_ms)]
            .map(|(later, earlier)| later.saturating_sub(earlier).max(1) as f64);
        distance / age * if pinned.contains(&three[1].sequence) { PIN_WEIGHT } else { 1.0 }
    };
    let least = history.points.windows(3).map(worth).enumerate().min_by(|a, b| a.1.total_cmp(&b.1));
    let index = least.map_or(0, |(before, _)| before);
    let (before, removed) = (history.points[index], history.points.remove(index + 1));
    for pin in history.pins.values_mut().filter(|pin| pin.0 == removed.sequence && !before.partial) {
        pin.0 = before.sequence;
    }
}

/// Estimates the bytes of the records of `old` that `new` lacks.
fn deleted_bytes(old: &Topic, new: Option<&Topic>) -> u64 {
    let deleted = |old: &Partition, new: &Partition| {
        let sizes = old.segments.iter().map(|segment| {
            let (offsets, successors) =
                (segment.offsets(), &new.segments[new.overlapping(&segment.offsets())]);
            let is_other = |next: &Segment| {
                next.upload != segment.upload && (next.sparse || new.deleted_ms != old.deleted_ms)
            };
            if segment.end > new.start && (successors.is_empty() || successors.iter().any(is_other)) {
                return segment.log.size;
            }
            let gone = old.start.max(offsets.start)..new.start.min(offsets.end);
            let share = (gone.end - gone.start) as f64 / (offsets.end - offsets.start) as f64;
            if overlaps(&gone, &offsets) { (segment.log.size as f64 * share).ceil() as u64 } else { 0 }
        });
        total(sizes)
    };
    let logs = old.logs.iter().map(|(index, log)| match new.and_then(|new| new.logs.get(index)) {
        Some(next) => deleted(log, next),
        None => log.size().max(1),
    });
    total(logs)
}
