//! Copies a closed state over the files of an earlier or a later moment, as a restore or a mirror does.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Loss, PowerLoss};

use super::model::{Record, read};
use super::{Kind, Life, below};
use crate::copy_over::copied_over;

/// The disks that the processes of a seed have left.
#[derive(Default)]
pub(super) struct Moments(Vec<Moment>);

struct Moment {
    /// The files as the process has left them.
    left: PowerLoss,
    /// The same files after an open and a close.
    closed: Arc<PowerLoss>,
}

impl Moments {
    /// Adds the present files of `disk`, and mixes them with an earlier moment in both orders.
    pub(super) fn check(&mut self, disk: &PowerLoss, kind: Kind) {
        let now = Moment { left: disk.after(Loss::Nothing), closed: Arc::new(disk.after(Loss::Nothing)) };
        assert!(Life::open(&now.closed, kind).close(), "no fault explains a failed close");

        if !self.0.is_empty() {
            let earlier = &self.0[below(self.0.len() as u64) as usize];
            println!("copy an earlier state over this one");
            check_copy(earlier, &now, kind);
            println!("copy this state over an earlier one");
            check_copy(&now, earlier, kind);
        }
        self.0.push(now);
    }
}

/// Checks that the copy has the closed state of `top`, also at its second open.
fn check_copy(top: &Moment, other: &Moment, kind: Kind) {
    let expected = contents(&Arc::new(top.closed.after(Loss::Nothing)), kind);
    let other = if below(2) == 0 { &other.left } else { &*other.closed };

    let mixed = copied_over(&top.closed, other, Path::new("/data"));
    for _ in 0..2 {
        assert_eq!(contents(&mixed, kind), expected, "the copy differs from its source");
    }
}

fn contents(disk: &Arc<PowerLoss>, kind: Kind) -> (Range<Offset>, BTreeMap<Offset, Record>) {
    let life = Life::try_open(disk, kind).expect("a whole closed state opens");
    (life.log.log_start_offset()..life.log.log_end_offset(), read(&life.log).unwrap())
}
