//! The copy-on-write list of a log's segments.
//!
//! A segment enters the list before any offset points into it, and the log start moves before a segment leaves.
//!
//! Only the last segment of a loaded log changes, so the list keeps a summary of the others. A roll and a query take
//! the same time for any length. Other changes copy the list.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_segment::Segment;

use crate::error::{Error, Result};
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::versioned::Versioned;

/// Segments in ascending order of their base offsets.
#[derive(Clone, Debug, Default)]
pub(crate) struct Segments {
    list: Vec<Arc<Segment>>,
    /// The base offsets, stored contiguously so that a search dereferences no segment.
    bases: Vec<Offset>,
    /// For each segment, the total size of the earlier ones.
    sizes_before: Vec<u64>,
    /// The indexes of the segments that may have aborted transactions, including the last one.
    with_aborts: Vec<usize>,
    /// The number of segment swaps so far.
    swaps: u64,
}

/// The list that the last roll has replaced because it was in use, with the version of its successor.
///
/// Once its readers are done, a later roll extends it instead of copying the current one.
#[derive(Debug, Default)]
pub(super) struct SpareList(Option<(Arc<Segments>, u64)>);

impl SpareList {
    /// Makes `segment` the active one of the `published` list. The caller holds the writer lock.
    pub(super) fn publish(&mut self, published: &Versioned<Arc<Segments>>, segment: Arc<Segment>) {
        let mut list = published.write();
        // Any other change has made the spare list more than a prefix.
        let mut spare =
            self.0.take().filter(|(_, version)| version + 1 == published.version()).map(|(spare, _)| spare);

        if list.bases.last() >= Some(&segment.base_offset()) {
            *list = Arc::new(list.with(segment));
            return;
        }
        if Arc::get_mut(&mut list).is_none() {
            let mut next = spare.and_then(Arc::into_inner).unwrap_or_else(|| Segments::clone(&list));
            for missing in &list.list[next.list.len()..] {
                next.push(Arc::clone(missing));
            }
            spare = Some(std::mem::replace(&mut *list, Arc::new(next)));
        }

        Arc::get_mut(&mut list).expect("no reader has the list").push(segment);
        self.0 = spare.map(|spare| (spare, published.version()));
    }
}

impl Segments {
    /// Adds a segment after the last one, which is sealed.
    fn push(&mut self, segment: Arc<Segment>) {
        debug_assert!(self.bases.last() < Some(&segment.base_offset()));
        if self.active().is_some_and(|sealed| !sealed.may_have_aborted()) {
            self.with_aborts.pop();
        }

        self.with_aborts.push(self.list.len());
        self.sizes_before.push(self.size());
        self.bases.push(segment.base_offset());
        self.list.push(segment);
    }

    fn of_sorted(list: Vec<Arc<Segment>>, swaps: u64) -> Segments {
        let bases = Vec::from_iter(list.iter().map(|segment| segment.base_offset()));
        debug_assert!(bases.is_sorted_by(|a, b| a < b));

        let mut sizes_before = Vec::with_capacity(list.len());
        let mut with_aborts = Vec::new();
        let mut size = 0;
        for (index, segment) in list.iter().enumerate() {
            sizes_before.push(size);
            size += segment.size();
            if index + 1 == list.len() || segment.may_have_aborted() {
                with_aborts.push(index);
            }
        }
        Segments { list, bases, sizes_before, with_aborts, swaps }
    }

    /// Returns a copy with a new summary, after recovery has changed the segments.
    pub(crate) fn refreshed(&self) -> Segments {
        Segments::of_sorted(self.list.clone(), self.swaps)
    }

    /// Returns a copy with `segment` inserted, replacing any segment with the same base offset.
    pub(crate) fn with(&self, segment: Arc<Segment>) -> Segments {
        let base = segment.base_offset();
        let at = self.bases.partition_point(|&b| b < base);
        let after = at + usize::from(self.bases.get(at) == Some(&base));
        Segments::of_sorted([&self.list[..at], &[segment], &self.list[after..]].concat(), self.swaps)
    }

    /// Returns a copy without the segments that match `gone`.
    pub(crate) fn without(&self, gone: impl Fn(&Segment) -> bool) -> Segments {
        Segments::of_sorted(self.list.iter().filter(|s| !gone(s)).cloned().collect(), self.swaps)
    }

    /// Returns a copy with `old` replaced by `new`.
    pub(crate) fn swapped(&self, old: &[Arc<Segment>], new: Vec<Arc<Segment>>) -> Segments {
        let gone = BTreeSet::from_iter(old.iter().map(|segment| segment.base_offset()));
        let kept = self.list.iter().filter(|segment| !gone.contains(&segment.base_offset()));
        Segments { swaps: self.swaps + 1, ..kept.cloned().chain(new).collect() }
    }

    /// Returns the swap count. Locations cached under a different count may refer to replaced files.
    pub(crate) fn swaps(&self) -> u64 {
        self.swaps
    }

    pub(crate) fn as_slice(&self) -> &[Arc<Segment>] {
        &self.list
    }

    /// Returns the base offset of the first segment.
    pub(crate) fn first_base(&self) -> Option<Offset> {
        self.bases.first().copied()
    }

    /// Closes the files of all segments without a sync.
    pub(super) fn abandon(&self) {
        for segment in &self.list {
            segment.abandon();
        }
    }

    /// Returns the last segment.
    pub(crate) fn active(&self) -> Option<&Arc<Segment>> {
        self.list.last()
    }

    pub(crate) fn get(&self, base: Offset) -> Option<&Arc<Segment>> {
        let at = self.floor_index(base)?;
        (self.bases[at] == base).then(|| &self.list[at])
    }

    /// Returns the index of the segment with the greatest base offset at or below `offset`.
    pub(crate) fn floor_index(&self, offset: Offset) -> Option<usize> {
        self.bases.partition_point(|&base| base <= offset).checked_sub(1)
    }

    /// Returns the segment with the greatest base offset at or below `offset`.
    pub(crate) fn floor(&self, offset: Offset) -> Option<&Arc<Segment>> {
        self.floor_index(offset).map(|index| &self.list[index])
    }

    /// Returns the segments from the [`floor`](Self::floor) of `offset` on, or all if it has none.
    pub(crate) fn starting_at(&self, offset: Offset) -> &[Arc<Segment>] {
        &self.list[self.floor_index(offset).unwrap_or(0)..]
    }

    /// Returns whether the list has this very segment, and not only one with its base offset.
    pub(crate) fn contains(&self, segment: &Arc<Segment>) -> bool {
        self.get(segment.base_offset()).is_some_and(|own| Arc::ptr_eq(own, segment))
    }

    /// Returns the segments whose base offset is above `offset`.
    pub(crate) fn above(&self, offset: Offset) -> &[Arc<Segment>] {
        &self.list[self.floor_index(offset).map_or(0, |index| index + 1)..]
    }

    /// Returns the total size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.sizes_before.last().zip(self.active()).map_or(0, |(sealed, active)| sealed + active.size())
    }

    /// Returns the number of bytes before `end`.
    pub(crate) fn size_before(&self, end: LogPosition) -> u64 {
        let Some(index) = self.floor_index(end.segment) else { return 0 };
        let size = self.list[index].size();
        let own = if self.bases[index] == end.segment { size.min(end.position) } else { size };
        self.sizes_before[index] + own
    }

    /// Returns the segments from the base offset `base` on that may have aborted transactions.
    pub(crate) fn with_aborts_from(&self, base: Offset) -> impl Iterator<Item = &Arc<Segment>> {
        let first = self.with_aborts.partition_point(|&index| self.bases[index] < base);
        let candidates = self.with_aborts[first..].iter().map(|&index| &self.list[index]);
        candidates.filter(|segment| segment.may_have_aborted())
    }

    /// Returns the aborted transactions that overlap `offsets`, searching from the segment at `base`.
    pub(crate) fn aborted(
        &self,
        base: Offset,
        offsets: Range<Offset>,
    ) -> kseg_segment::Result<Vec<AbortedTransaction>> {
        let mut found = Vec::new();
        for segment in self.with_aborts_from(base) {
            if segment.collect_aborted(offsets.start, offsets.end, &mut found)? {
                break;
            }
        }
        Ok(found)
    }

    /// Returns the segments that overlap `[from, to)`.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if `to` is below `from`.
    ///
    /// Source: Kafka `LogSegments.values`.
    pub(crate) fn range(&self, from: Offset, to: Offset) -> Result<&[Arc<Segment>]> {
        if to < from {
            let what = format!("invalid offset range: end {to} is below start {from}");
            return Err(Error::InvalidArgument { what });
        }
        if from == to {
            return Ok(&[]);
        }
        let start = self.floor_index(from).unwrap_or(0);
        let end = self.bases.partition_point(|&base| base < to);
        Ok(self.list.get(start..end).unwrap_or_default())
    }
}

impl FromIterator<Arc<Segment>> for Segments {
    /// Sorts the segments. If several have the same base offset, keeps the last.
    fn from_iter<I: IntoIterator<Item = Arc<Segment>>>(segments: I) -> Self {
        let mut list = Vec::from_iter(segments);
        list.sort_by_key(|segment| segment.base_offset());
        list.dedup_by(|later, kept| {
            let same = later.base_offset() == kept.base_offset();
            if same {
                std::mem::swap(later, kept);
            }
            same
        });
        Segments::of_sorted(list, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kseg_segment::SegmentConfig;

    fn list(bases: &[i64]) -> Segments {
        let backend = kseg_io_backends::open("memory").expect("memory is always there");
        let dir = std::path::Path::new("/t-0");
        backend.names().create_dir_all(dir).expect("a directory in memory");
        bases.iter().fold(Segments::default(), |list, &base| {
            let segment =
                Segment::open(backend.clone(), dir, Offset::new(base), SegmentConfig::default(), 0, 0);
            list.with(Arc::new(segment.expect("nothing is opened")))
        })
    }

    fn bases(list: &[Arc<Segment>]) -> Vec<i64> {
        list.iter().map(|s| s.base_offset().get()).collect()
    }

    fn range(list: &Segments, from: i64, to: i64) -> Option<Vec<i64>> {
        list.range(Offset::new(from), Offset::new(to)).ok().map(bases)
    }

    #[test]
    fn range_includes_the_segment_containing_its_start() {
        let list = list(&[0, 100, 200]);
        assert_eq!(range(&list, 50, 150), Some(vec![0, 100]));
        assert_eq!(range(&list, 0, 100), Some(vec![0]));
        assert_eq!(range(&list, 100, 100), Some(vec![]));
        assert_eq!(range(&list, 150, 150), Some(vec![]));
        assert_eq!(range(&list, 250, 300), Some(vec![200]));
        assert_eq!(range(&list, 0, 201), Some(vec![0, 100, 200]));
        assert_eq!(range(&list, 150, 50), None);
    }

    #[test]
    fn rolls_next_to_a_reader_use_two_lists() {
        let all = list(&Vec::from_iter(0..40));
        let published = Versioned::new(Arc::new(Segments::default()));
        let mut spare = SpareList::default();
        let mut copies = 0;

        for (count, segment) in all.as_slice().iter().enumerate() {
            let reader = Arc::clone(&published.read());
            let owners = all.as_slice().first().map(Arc::strong_count);
            let had_spare = spare.0.is_some();
            spare.publish(&published, Arc::clone(segment));

            copies += usize::from(!had_spare);
            assert!(count < 2 || owners == all.as_slice().first().map(Arc::strong_count));
            assert_eq!(reader.as_slice().len(), count);
            assert_eq!(bases(published.read().as_slice()), bases(&all.as_slice()[..=count]));
        }
        assert_eq!(copies, 1);

        // A deletion makes the spare list useless.
        let rest = published.read().without(|segment| segment.base_offset().get() < 39);
        *published.write() = Arc::new(rest);
        let _reader = Arc::clone(&published.read());
        spare.publish(&published, Arc::clone(&list(&[50]).as_slice()[0]));
        assert_eq!(bases(published.read().as_slice()), [39, 50]);
    }

    #[test]
    fn segment_replaces_one_with_the_same_base() {
        let first = list(&[40, 80]);
        let again = list(&[40]);
        let replaced = first.with(again.as_slice()[0].clone());
        assert_eq!(bases(replaced.as_slice()), [40, 80]);
        assert!(Arc::ptr_eq(&replaced.as_slice()[0], &again.as_slice()[0]));
        assert_eq!(bases(replaced.without(|s| s.base_offset().get() == 80).as_slice()), [40]);
    }

    #[test]
    fn list_is_sorted_for_any_input_order() {
        let (few, again) = (list(&[9, 40, 80]), list(&[40]));
        let mixed = [&few.as_slice()[2], &few.as_slice()[1], &again.as_slice()[0], &few.as_slice()[0]];
        let made: Segments = mixed.into_iter().cloned().collect();
        assert_eq!(bases(made.as_slice()), [9, 40, 80]);
        assert!(Arc::ptr_eq(&made.as_slice()[1], &again.as_slice()[0]), "the last of two counts");
        let fewer = made.swapped(&made.as_slice()[1..], list(&[50]).as_slice().to_vec());
        assert_eq!((bases(fewer.as_slice()), fewer.swaps()), (vec![9, 50], 1));
        for (list, searched) in [(&made, [9, 40, 80].as_slice()), (&fewer, &[9, 50])] {
            for offset in 0..100 {
                let floor = searched.iter().rposition(|&base| base <= offset);
                assert_eq!(list.floor_index(Offset::new(offset)), floor, "{searched:?} {offset}");
                let got = list.get(Offset::new(offset)).map(|s| s.base_offset().get());
                assert_eq!(got, searched.contains(&offset).then_some(offset));
            }
        }
    }

    #[test]
    fn range_excludes_its_end_offset() {
        let four = list(&[1, 2, 3, 4]);
        assert_eq!(range(&four, 1, 1), Some(vec![]));
        assert_eq!(range(&four, 2, 1), None);
        assert_eq!(range(&four, 1, 3), Some(vec![1, 2]));
        assert_eq!(range(&four, 2, 4), Some(vec![2, 3]));
        assert_eq!(range(&four, 4, 5), Some(vec![4]));
        let three = list(&[0, 10, 20]);
        assert_eq!(range(&three, 1, 5), Some(vec![0]));
        assert_eq!(range(&three, 13, 17), Some(vec![10]));
        assert_eq!(range(&three, 13, 21), Some(vec![10, 20]));
        assert_eq!(range(&three, 0, 21), Some(vec![0, 10, 20]));
    }

    #[test]
    fn above_returns_segments_with_a_greater_base() {
        let above = |list: &Segments, offset| bases(list.above(Offset::new(offset)));
        let odd = list(&[1, 3, 5, 7, 9]);
        assert_eq!(above(&odd, 0), [1, 3, 5, 7, 9]);
        assert_eq!((above(&odd, 1), above(&odd, 8), above(&odd, 9)), (vec![3, 5, 7, 9], vec![9], vec![]));
    }

    #[test]
    fn range_up_to_the_active_base_returns_sealed_segments() {
        // The sealed segments from an offset onwards.
        let sealed = |list: &Segments, from: i64| {
            let active = list.active().expect("a segment").base_offset();
            list.range(Offset::new(from), active.max(Offset::new(from))).map(bases).expect("a range")
        };
        let four = list(&[1, 2, 3, 4]);
        assert_eq!((sealed(&four, 2), sealed(&four, 4)), (vec![2, 3], vec![]));
        assert_eq!(sealed(&list(&[0, 1, 2, 3, 4, 5]), 6), [0_i64; 0]);
    }

    #[test]
    fn total_size_can_exceed_i32() {
        let backend = kseg_io_backends::open("memory").expect("memory is always there");
        let full = |base| {
            let (dir, base) = (std::path::Path::new("/t-0"), Offset::new(base));
            let config = SegmentConfig::default();
            Segment::open(backend.clone(), dir, base, config, 0, i32::MAX as u64).expect("just fits")
        };
        let list = Segments::default().with(Arc::new(full(0))).with(Arc::new(full(1)));
        assert_eq!(list.size(), 4_294_967_294);
    }

    #[test]
    fn floor_finds_the_nearest_base_at_or_below() {
        let list = list(&[1, 3, 5, 7]);
        let floor = |o| list.floor_index(Offset::new(o)).map(|i| list.as_slice()[i].base_offset().get());
        assert_eq!((floor(0), floor(2), floor(3), floor(9)), (None, Some(1), Some(3), Some(7)));
        let (lower, higher) =
            (|o: i64| floor(o - 1), |o: i64| bases(list.above(Offset::new(o))).first().copied());
        assert_eq!((lower(3), lower(4), higher(4), higher(5)), (Some(1), Some(3), Some(5), Some(7)));
        assert!(list.get(Offset::new(3)).is_some() && list.get(Offset::new(4)).is_none());
    }

    #[test]
    fn only_a_swap_changes_the_swap_count() {
        let first = list(&[0, 10]);
        let twice = first.swapped(&[], Vec::new()).swapped(&[], Vec::new());
        let edited = twice.without(|_| true).with(first.as_slice()[0].clone());
        assert_eq!((first.swaps(), twice.swaps(), edited.swaps()), (0, 2, 2));
    }
}
