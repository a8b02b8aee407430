//! The expected contents of the store and of its restores.

use std::collections::BTreeMap;
use std::time::Duration;

use kseg_store::Store;

use crate::fixture::{assert_records, partition};
use crate::scratch::scratch;
use crate::server::Client;
use crate::stores::{CONSUMER, View, view, with_restored};

/// The number of keys in the compacted topic `table`.
pub(super) const KEYS: u64 = 3;

/// A point in the workload. It determines all records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    /// The offsets of the topic `events`.
    pub(super) start: u64,
    pub(super) end: u64,
    /// Each transaction appends one record to `output` and to `table`, and saves a position.
    pub(super) transactions: u64,
}

impl Point {
    /// Checks that `store` has all records and whole transactions, and returns its point.
    pub(super) fn read(store: &Store) -> Point {
        let [events, output, table] = ["events", "output", "table"].map(|name| partition(store, name));
        let start = events.start_offset();
        let end = events.end_offset();
        assert_records(events.read_all().unwrap(), start..end);

        let transactions = output.position(CONSUMER).unwrap().map_or(0, |position| position + 1);
        assert_eq!([output.end_offset(), table.end_offset()], [transactions; 2], "a transaction is torn");
        assert_records(output.read_all().unwrap(), 0..transactions);

        let latest = transactions.saturating_sub(KEYS);
        assert_records(table.read_from(latest).unwrap(), latest..transactions);
        Point { start, end, transactions }
    }

    #[track_caller]
    pub(super) fn assert_between(self, low: Point, high: Point) {
        let is_between = (low.start..=high.start).contains(&self.start)
            && (low.end..=high.end).contains(&self.end)
            && (low.transactions..=high.transactions).contains(&self.transactions);
        assert!(is_between, "expected {low:?} to {high:?}, found {self:?}");
    }
}

/// A copy of the archive at one moment. A restore writes real files, so it runs after the simulation.
pub(super) struct Snapshot {
    pub(super) client: Client,
    /// The point of the last successful flush.
    pub(super) archived: Option<Point>,
    pub(super) attempted: Point,
    /// The restore must equal one of these, unless there are none.
    pub(super) views: Vec<BTreeMap<String, View>>,
    /// Whether a compaction may have ended without its checkpoint. The archive then keeps the replaced values of `table`.
    pub(super) has_disturbed_compaction: bool,
    /// Whether the disk has had a fault since the last successful flush, so that an upload may have left out a partition.
    pub(super) may_lack_partition: bool,
}

impl Snapshot {
    fn is_match(&self, found: &BTreeMap<String, View>, expected: &BTreeMap<String, View>) -> bool {
        let is_equal = |(name, view): (&String, &View)| {
            let may_lag = self.has_disturbed_compaction && name == "table";
            *view == expected[name] || (may_lag && view.is_less_compacted_than(&expected[name]))
        };
        found.keys().eq(expected.keys()) && found.iter().all(is_equal)
    }

    pub(super) fn check(&self) {
        let archive = self.client.archive();
        if self.archived.is_none() && !archive.contents().is_ok_and(|contents| contents.warnings.is_empty()) {
            // The first upload has not finished.
            return;
        }

        let report = archive.verify(|_| {}).unwrap();
        let left_out = report.gaps.iter().filter(|gap| gap.is_left_out).count();
        if self.may_lack_partition && left_out > 0 {
            assert_eq!(report.problems.len(), left_out, "{report:?}");
            return self.check_partial_restore();
        }
        assert!(report.problems.is_empty(), "{report:?}");

        with_restored(&archive, |store| {
            let found = view(store);
            assert!(
                self.views.is_empty() || self.views.iter().any(|expected| self.is_match(&found, expected)),
                "expected one of {:?}, found {found:?}",
                self.views
            );
            Point::read(store).assert_between(self.archived.unwrap_or_default(), self.attempted);
        });
        self.check_lost_manifest();
    }

    /// Checks that a restore reports the partition that was left out, and still has the records of the last successful flush.
    fn check_partial_restore(&self) {
        let dir = scratch();
        let report = self.client.archive().restorer().partial(true).run(dir.path(), |_| {}).unwrap();
        assert!(!report.is_complete, "{report:?}");

        let store = Store::builder().maintenance_interval(Duration::MAX).open(dir.path()).unwrap();
        let Point { end, transactions, .. } = self.archived.unwrap_or_default();
        for (topic, end_min) in [("events", end), ("output", transactions), ("table", transactions)] {
            let restored = partition(&store, topic);
            let end = restored.end_offset();
            assert!(end >= end_min, "{topic} ends at {end} instead of {end_min}");

            let first = if topic == "table" { end.saturating_sub(KEYS) } else { restored.start_offset() };
            assert_records(restored.read_from(first).unwrap(), first..end);
        }
    }

    /// Checks that no earlier manifest passes for the newest one, once that was stored twice.
    fn check_lost_manifest(&self) {
        let client = self.client.fork();
        let count = client.names().len();
        client.lose_newest_manifest();

        if client.names().len() == count - 2 {
            let result = client.archive().restore(scratch().path());
            assert!(result.is_err(), "{result:?}");
        }
    }
}
