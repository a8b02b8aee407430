//! A compaction finds few free inodes. It may fail, but must succeed as soon as there are enough.

use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation::{DESCRIPTOR_LIMIT, process};

use super::Run;
use super::full_disk::close;
use super::plan::{Api, KIB, MIB, Topic};
use super::subject::{Failure, Subject, is_disk_full};

const VALUE_BYTES: u64 = 32 * KIB;

pub(super) fn check(run: &Run) -> Result<(), Failure> {
    let free = Rng::with_seed(run.plan.seed).u64(..6);
    run.device.cancel_long_work();
    run.device.disk.set_capacity(None);

    let checked = process(DESCRIPTOR_LIMIT, || compact(run, free));
    run.device.disk.set_inode_limit(None);
    checked.map_err(|error| format!("{error} ({free} free inodes)").into())
}

fn compact(run: &Run, free_inodes: u64) -> Result<(), Failure> {
    let (plan, disk) = (&run.plan, &run.device.disk);
    let table = Topic {
        name: "one-key",
        segment_bytes: if plan.api == Api::Store { MIB } else { 128 * KIB },
        index_bytes: 16 * KIB,
        keys: Some(1),
        dirty_ratio: 0.1,
        burst: 1,
        ..Topic::default()
    };
    let subject = Subject::open(plan, run.device.backend(), std::slice::from_ref(&table))?;

    // The records do not fit in one segment.
    let count = table.segment_bytes / VALUE_BYTES;
    for number in 0..count {
        subject.append(&table, number, &[7; VALUE_BYTES as usize])?;
    }

    let wait_for_round = || {
        env::sleep(2 * plan.interval + plan.transfer_time(4 * MIB) + Duration::from_secs(1));
        if plan.api == Api::Log { subject.compact(&table, None).map(drop) } else { Ok(()) }
    };
    disk.set_inode_limit(Some(disk.used_inodes() + free_inodes));
    if let Err(error) = wait_for_round()
        && !is_disk_full(&error)
    {
        return Err(format!("the round did not report a full disk: {error}").into());
    }

    disk.set_inode_limit(None);
    wait_for_round()?;
    let left = subject.count(&table)?;
    close(&subject)?;

    // One record remains of the sealed segments. The active one, which a store keeps short, is not compacted.
    let left_max = (count / 4).max(2);
    if left > left_max {
        return Err(format!("expected at most {left_max} of {count} records, found {left}").into());
    }
    Ok(())
}
