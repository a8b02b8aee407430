//! Recording that a writer which does not maintain the manifest has opened a log.

use std::path::Path;

use bytes::Bytes;
use kseg_io_backends::{Backend, OpenHow, write_all};

use super::{Visitor, codec};
use crate::error::Result;
use crate::file_limits;
use crate::own_files::MANIFEST;

/// Durably adds `visitor` to the progress frame of the manifest in `root`.
///
/// The logs of several partitions can do this at once, because they write the same bytes to the same place.
pub(crate) fn record_visit(backend: &dyn Backend, root: &Path, visitor: Visitor) -> Result<()> {
    let path = root.join(MANIFEST);
    let file = file_limits::MANIFEST.read(backend.names(), &path)?;
    let Some(mut decoded) = codec::decode(&file.unwrap_or_default()) else { return Ok(()) };

    decoded.manifest.visitor = decoded.manifest.visitor.max(Some(visitor));
    let frame = codec::progress_frame(decoded.sequence, &decoded.manifest);
    write_all(&*backend.open(&path, OpenHow::Write)?, decoded.len as u64, Bytes::from(frame).into())?;

    Ok(backend.names().sync_file(&path)?)
}
