//! Copies one state of a directory over another. Other crates share this file through a symbolic link.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Kind, Loss, PowerLoss};

/// Returns a new disk with the files of `below`, on which `cp -a` has copied `dir` from `top`.
pub(crate) fn copied_over(top: &PowerLoss, below: &PowerLoss, dir: &Path) -> Arc<PowerLoss> {
    let mixed = below.after(Loss::Nothing);

    env::sleep(Duration::from_millis(1));
    copy(top, &mixed, dir);
    Arc::new(mixed)
}

fn copy(from: &dyn Backend, to: &dyn Backend, path: &Path) {
    let stat = from.names().stat(path).unwrap().expect("nothing changes the source");

    if stat.kind == Kind::Dir {
        to.names().create_dir_all(path).unwrap();
        for entry in from.names().list(path).unwrap() {
            copy(from, to, &path.join(entry.name));
        }
        to.names().sync_dir(path).unwrap();
    } else {
        let contents = from.names().read(path, u64::MAX).unwrap().expect("the file exists");
        to.names().write(path, &contents, true).unwrap();
    }
    to.names().set_modified(path, stat.modified).unwrap();
}
