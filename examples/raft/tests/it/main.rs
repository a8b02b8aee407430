//! The log store under openraft's storage suite, and in a cluster.

mod cluster;
mod lost_files;
mod machine;
mod suite;

use std::io::Cursor;
use std::sync::Arc;

use kseg_io_backends::{Loss, PowerLoss};
use kseg_raft_example::{LogStore, open_dir};

openraft::declare_raft_types!(pub Types: D = String, R = ());

type Result<T = ()> = std::result::Result<T, openraft::StorageError<u64>>;

async fn open(disk: &Arc<PowerLoss>) -> LogStore<Types> {
    LogStore::open(open_dir("/data".as_ref(), disk.clone()).unwrap(), "raft").await.unwrap()
}

/// Returns `disk` as it may be after a power loss.
fn after_power_loss(disk: &PowerLoss, random: &mut fastrand::Rng) -> Arc<PowerLoss> {
    let losses = [Loss::Everything, Loss::Nothing, Loss::Names, Loss::Bytes, Loss::Random(random.u64(..))];
    Arc::new(disk.after(losses[random.usize(..losses.len())]))
}
