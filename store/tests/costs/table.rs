//! Runs a table of calls at each size and in each state, and compares their costs.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Backend, Metered, OpenHow, PowerLoss};
use kseg_store::StoreBuilder;

use crate::cost::{Cost, Count};

const FACTOR: u64 = 10;
pub(crate) const BASE: Size = Size {
    segments: 8,
    partitions: 4,
    consumers: 40,
    batches: 1000,
    producers: 100,
    open_transactions: 100,
    unreplicated: 100,
    aborts: 250,
    epochs: 40,
};

/// A way in which the data grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dimension {
    Segments,
    Partitions,
    Consumers,
    SegmentBytes,
    Producers,
    OpenTransactions,
    Unreplicated,
    Aborts,
    Epochs,
}

/// The amount of data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    /// The small segments of the main partition, which follow two large ones.
    pub(crate) segments: u64,
    /// The other partitions, which are compacted.
    pub(crate) partitions: u64,
    pub(crate) consumers: u64,
    /// The batches of a large segment. The timestamps ascend in the first segment, and descend in the second.
    pub(crate) batches: u64,
    /// The producers without a transaction.
    pub(crate) producers: u64,
    pub(crate) open_transactions: u64,
    /// The committed transactions above the high watermark.
    pub(crate) unreplicated: u64,
    /// The aborted transactions. Half of them fill one read of the transaction index.
    pub(crate) aborts: u64,
    /// The leader epochs.
    pub(crate) epochs: u64,
}

impl Size {
    pub(crate) fn grown(mut self, dimension: Dimension) -> Size {
        *match dimension {
            Dimension::Segments => &mut self.segments,
            Dimension::Partitions => &mut self.partitions,
            Dimension::Consumers => &mut self.consumers,
            Dimension::SegmentBytes => &mut self.batches,
            Dimension::Producers => &mut self.producers,
            Dimension::OpenTransactions => &mut self.open_transactions,
            Dimension::Unreplicated => &mut self.unreplicated,
            Dimension::Aborts => &mut self.aborts,
            Dimension::Epochs => &mut self.epochs,
        } *= FACTOR;
        self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Restarted,
    Warm,
    Idle,
}

/// An open directory on which the calls run.
pub(crate) trait Subject: Sized + 'static {
    const DIMENSIONS: &[Dimension];

    fn open(disk: Arc<Metered>, size: Size) -> Self;
    fn fill(&mut self);
    /// Lets the subject release its idle files and caches.
    fn idle(&mut self);
    fn close(self);
}

/// A call and its allowed cost.
pub(crate) struct Row<S> {
    pub(crate) name: &'static str,
    pub(crate) prepare: fn(&mut S),
    pub(crate) call: fn(&mut S),
    linear_in: &'static [Dimension],
    first_linear_in: &'static [Dimension],
    pinned: &'static [(Count, u64)],
    syncs_max: Option<u64>,
}

impl<S> Row<S> {
    /// Creates the row of a call whose cost grows with nothing.
    pub(crate) const fn new(name: &'static str, call: fn(&mut S)) -> Self {
        Row {
            name,
            prepare: |_| {},
            call,
            linear_in: &[],
            first_linear_in: &[],
            pinned: &[],
            syncs_max: None,
        }
    }

    /// Sets a step that precedes each call, and is not counted.
    pub(crate) const fn after(self, prepare: fn(&mut S)) -> Self {
        Row { prepare, ..self }
    }

    /// Lets the cost grow in proportion to these dimensions.
    pub(crate) const fn linear_in(self, linear_in: &'static [Dimension]) -> Self {
        Row { linear_in, ..self }
    }

    /// Lets the cost of the first call after a restart grow in proportion to these dimensions.
    pub(crate) const fn first_linear_in(self, first_linear_in: &'static [Dimension]) -> Self {
        Row { first_linear_in, ..self }
    }

    /// Sets the exact counts of a warm call.
    pub(crate) const fn pinned(self, pinned: &'static [(Count, u64)]) -> Self {
        Row { pinned, ..self }
    }

    /// Checks only a limit on the syncs, for concurrent calls whose work depends on the order of the threads.
    pub(crate) const fn sharing_syncs(self, most: u64) -> Self {
        Row { syncs_max: Some(most), ..self }
    }

    pub(crate) fn allowed_factor(&self, dimension: Dimension, state: State) -> u64 {
        let is_first = state == State::Restarted && self.first_linear_in.contains(&dimension);
        if is_first || self.linear_in.contains(&dimension) { FACTOR } else { 1 }
    }
}

struct Sample<S: 'static> {
    row: &'static Row<S>,
    state: State,
    cost: Cost,
}

/// Fails with all counts that differ from their pins, or grow more than their rows allow.
pub(crate) fn check<S: Subject>(rows: &'static [Row<S>]) {
    let mut failures = Vec::new();
    let small = run(rows, BASE);

    for Sample { row, state, cost } in &small {
        println!("{}, {state:?}: {cost:?}", row.name);
        for &(count, expected) in row.pinned {
            let found = cost.get(count);
            if *state == State::Warm && found != expected {
                failures.push(format!("{}: expected {expected} {count:?}, found {found}", row.name));
            }
        }
    }

    for &dimension in S::DIMENSIONS {
        for (small, Sample { row, state, cost }) in small.iter().zip(run(rows, BASE.grown(dimension))) {
            for count in Count::ALL {
                let before = small.cost.get(count);
                let after = cost.get(count);
                let allowed = match row.syncs_max {
                    Some(most) if count == Count::Syncs => most,
                    Some(_) => continue,
                    None => row.allowed_factor(dimension, state) * (before + before / 8) + count.slack(),
                };
                if after > allowed {
                    let name = row.name;
                    failures.push(format!(
                        "{name}, {state:?}: {count:?} grow from {before} to {after} with {dimension:?}"
                    ));
                }
            }
        }
    }

    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Returns a disk like the default backend. A simulation would pad these small appends, and a real file does not.
fn default_disk() -> PowerLoss {
    let imitation = PowerLoss::imitating(StoreBuilder::DEFAULT_BACKEND.parse().unwrap(), 0);
    let mut plan = imitation.open("/file".as_ref(), OpenHow::Create).unwrap().caps().plan;
    plan.pads_streams = false;
    PowerLoss::with_plan(plan)
}

fn run<S: Subject>(rows: &'static [Row<S>], size: Size) -> Vec<Sample<S>> {
    simulation::run(0, move || {
        let disk = Arc::new(Metered::new(Arc::new(default_disk())));
        let mut subject = S::open(disk.clone(), size);
        subject.fill();
        subject.close();

        let mut samples = Vec::new();
        for row in rows {
            let mut subject = S::open(disk.clone(), size);
            samples.push(Sample { row, state: State::Restarted, cost: measure(&disk, row, &mut subject) });

            measure(&disk, row, &mut subject);
            samples.push(Sample { row, state: State::Warm, cost: measure(&disk, row, &mut subject) });

            subject.idle();
            samples.push(Sample { row, state: State::Idle, cost: measure(&disk, row, &mut subject) });
            subject.close();
        }
        samples
    })
}

/// Counts a call together with the background work that it starts at once.
fn measure<S>(disk: &Metered, row: &Row<S>, subject: &mut S) -> Cost {
    // Simulated time passes only when all threads wait.
    let finish_background = || env::sleep(Duration::from_millis(5));

    (row.prepare)(subject);
    finish_background();
    simulation::reseed(0);

    Cost::measure(disk, || {
        (row.call)(subject);
        finish_background();
    })
}
