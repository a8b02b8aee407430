//! Copies a closed store over the files of an earlier or a later moment, as a restore or a mirror does.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use fastrand::Rng;
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Loss, PowerLoss};
use kseg_store::{Error, StoredRecord};

use crate::copy_over::copied_over;
use crate::coverage::RarePath;
use crate::expected::Symptom;
use crate::oracle::Tick;
use crate::plan::Choose;
use crate::run::{Checked, ROOT, Rule, Run, Violation, require};
use crate::tools::builder;

/// The disk after the end of a process.
pub(crate) struct Moment {
    disk: PowerLoss,
    is_closed: bool,
    /// The time at which the store last recovered from damage.
    healthy_since: Tick,
}

/// The settings and the partitions of each topic.
type Contents = BTreeMap<String, (BTreeMap<String, String>, Vec<PartitionContents>)>;

#[derive(PartialEq)]
struct PartitionContents {
    offsets: Range<u64>,
    records: Vec<StoredRecord>,
    positions: BTreeMap<String, u64>,
}

impl Run {
    /// Mixes the present files with those of the `earlier` moment in both orders, and may replace that moment.
    pub(crate) fn mix_moments(&self, earlier: &mut Option<Moment>, is_closed: bool, rng: &mut Rng) {
        if self.is_damaged() || self.has_failed() || !rng.one_in(3) {
            return;
        }
        let healthy_since = self.oracle.get().healthy_since;
        let now = Moment { disk: self.disk().after(Loss::Nothing), is_closed, healthy_since };

        // A store takes back the segments that it has lost.
        earlier.take_if(|earlier| earlier.healthy_since != healthy_since);
        if let Some(earlier) = earlier {
            let orders = [(&*earlier, &now, RarePath::RestoreOverStore), (&now, &*earlier, RarePath::Mirror)];
            for (top, below, path) in orders.into_iter().filter(|(top, ..)| top.is_closed) {
                self.note(format_args!("check {path:?}"));
                self.reach(path);
                if let Err(found) = check_copy(&top.disk, &below.disk) {
                    self.fail_with(Violation { message: format!("{path:?}: {}", found.message), ..found });
                }
            }
        }

        if earlier.is_none() || rng.bool() {
            *earlier = Some(now);
        }
    }
}

/// Checks that the `closed` store has the same contents after a copy over `below`, also at the second open.
fn check_copy(closed: &PowerLoss, below: &PowerLoss) -> Checked {
    let (expected, losses) = match contents(&Arc::new(closed.after(Loss::Nothing))) {
        Ok(contents) => contents,
        Err(error) => return Rule::Opens.broken(format_args!("the closed store: {error}")),
    };

    let mixed = copied_over(closed, below, Path::new(ROOT));
    for _ in 0..2 {
        let mut found = match contents(&mixed) {
            Ok((contents, _)) => contents,
            Err(error) => return Rule::Opens.broken(error),
        };
        let (is_equal, description) = (found == expected, describe(&found));

        skip_lost_offsets(&mut found, &expected, &losses);
        let symptom = (found == expected).then_some(Symptom::StartPrecedesAcceptedLoss);
        require!(Records => symptom, is_equal, "{description} instead of {}", describe(&expected));
    }
    Ok(())
}

/// Raises the start of each partition in `found` to the `expected` one, if that is the end of one of the `losses`.
fn skip_lost_offsets(found: &mut Contents, expected: &Contents, losses: &[kseg_store::Loss]) {
    for loss in losses {
        let index = loss.partition as usize;
        // The topic of the positions is not listed.
        let Some((_, partitions)) = expected.get(&loss.topic) else { continue };
        let start = partitions[index].offsets.start;

        let partition = found.get_mut(&loss.topic).and_then(|(_, partitions)| partitions.get_mut(index));
        if let Some(partition) = partition
            && start == loss.offsets.end
        {
            partition.offsets.start = partition.offsets.start.max(start);
        }
    }
}

fn contents(disk: &Arc<PowerLoss>) -> Result<(Contents, Vec<kseg_store::Loss>), Error> {
    simulation::process(simulation::DESCRIPTOR_LIMIT, || {
        let store = builder(disk.clone()).open(ROOT)?;
        let mut found = Contents::new();

        for name in store.topics() {
            let topic = store.topic(&name)?;
            let mut partitions = Vec::new();
            for partition in topic.partitions() {
                let records = partition.read_all()?.collect::<Result<_, _>>()?;
                let offsets = partition.start_offset()..partition.end_offset();
                partitions.push(PartitionContents { offsets, records, positions: partition.positions()? });
            }
            found.insert(name, (topic.kafka_config(), partitions));
        }
        let losses = store.losses();
        store.close().map(|()| (found, losses))
    })
}

fn describe(contents: &Contents) -> String {
    let mut parts = Vec::new();
    for (name, (_, partitions)) in contents {
        for (index, PartitionContents { offsets, records, positions }) in partitions.iter().enumerate() {
            parts.push(format!("{name}-{index}: {} in {offsets:?} at {positions:?}", records.len()));
        }
    }
    format!("[{}]", parts.join(", "))
}
