//! Imitates the files of a container's image. Other crates share this file through a symbolic link.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Kind};

/// Wraps `disk` like a lower layer of overlayfs: renaming a folder fails with `EXDEV`, and files are reported to be copied.
///
/// A `-delete` folder can be renamed, because that happens only to a copy that the same call has made.
pub(crate) fn as_image(disk: Arc<dyn Backend>) -> Arc<dyn Backend> {
    let below = Arc::clone(&disk);
    let is_lower_folder = move |path: &Path| {
        let is_folder = matches!(below.names().stat(path), Ok(Some(stat)) if stat.kind == Kind::Dir);
        is_folder && !path.to_string_lossy().ends_with("-delete")
    };

    let image = Faulty::with_rule(disk, move |call, path, _| {
        (call == Call::Rename && is_lower_folder(path)).then(|| Fault::on_any().error(Fault::EXDEV))
    });
    image.report_copies_on_change();
    Arc::new(image)
}
