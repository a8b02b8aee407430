//! The start offset after `delete_before` has failed.

use std::sync::Arc;

use kseg_io_backends::{Call, Fault, Faulty, Loss, PowerLoss};
use kseg_store::{ErrorKind, TopicConfig};

use crate::topics::with_fixed_schedule;

#[test]
fn a_deletion_that_recovery_shows_survives_power_loss() {
    with_fixed_schedule(|| {
        let open = |disk: &Arc<PowerLoss>| crate::read::open(disk.clone(), TopicConfig::new());
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let (store, partition) = crate::read::open(faulty.clone(), TopicConfig::new());
        crate::read::append(&partition, 0..3, 1);
        partition.delete_before(1).unwrap();

        // The fault names its file, because a background task may sync the leader epochs at any time.
        faulty.inject(Fault::on(Call::Flush).under("/data/kseg-journal.0"));
        partition.delete_before(2).unwrap_err();
        store.close().unwrap_err();
        assert_eq!(open(&Arc::new(disk.after(Loss::Everything))).1.start_offset(), 1);

        let (_store, partition) = open(&disk);
        assert_eq!(partition.start_offset(), 2);
        assert_eq!(open(&Arc::new(disk.after(Loss::Everything))).1.start_offset(), 2);
    });
}

#[test]
fn a_deletion_that_runs_out_of_space_keeps_the_previous_one() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let (_store, partition) = crate::read::open(faulty.clone(), TopicConfig::new());
        crate::read::append(&partition, 0..3, 1);
        partition.delete_before(1).unwrap();
        faulty.set_space(Some(0));
        assert_eq!(partition.delete_before(2).unwrap_err().kind(), ErrorKind::DiskFull);
        let restarted = Arc::new(disk.after(Loss::Nothing));
        assert_eq!(crate::read::open(restarted, TopicConfig::new()).1.start_offset(), 1);
    });
}
