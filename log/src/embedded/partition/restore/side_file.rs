//! The files that hold journalled batches outside their log.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::Offset;
use kseg_io_backends::{Backend, Op, OpenHow, RawFile, write_all};

use crate::error::Result;
use crate::file_limits::PENDING_SIZE_MAX;
use crate::files::chunk::{Chunk, ChunkKind};
use crate::own_files::{PENDING, parent_of};

/// A file that is written sequentially, and gets its name only when it is complete and synced.
#[derive(Debug)]
pub(crate) struct SideFile {
    file: Arc<dyn RawFile>,
    path: PathBuf,
    len: u64,
}

impl SideFile {
    pub(crate) fn create(backend: &dyn Backend, path: &Path) -> Result<SideFile> {
        backend.names().remove(&Self::temporary(path))?;
        let file = backend.open(&Self::temporary(path), OpenHow::CreateNew)?;
        Ok(SideFile { file, path: path.to_owned(), len: 0 })
    }

    fn temporary(path: &Path) -> PathBuf {
        let mut name = path.as_os_str().to_owned();
        name.push(".tmp");
        name.into()
    }

    pub(crate) fn write(&mut self, bytes: Bytes) -> Result<()> {
        let len = bytes.len() as u64;
        write_all(&*self.file, self.len, bytes.into())?;
        self.len += len;
        Ok(())
    }

    pub(crate) fn finish(self, backend: &dyn Backend) -> Result<()> {
        self.file.submit(Op::Flush { metadata: true }).wait().result?;
        let (names, temporary) = (backend.names(), Self::temporary(&self.path));

        // An earlier replay may have written other batches, and then removed only one of the journal's files.
        match names.stat(&self.path)? {
            Some(_) if self.path.ends_with(PENDING) => {
                let earlier = names.read(&self.path, PENDING_SIZE_MAX)?.unwrap_or_default();
                let new = names.read(&temporary, PENDING_SIZE_MAX)?.unwrap_or_default();
                names.remove(&temporary)?;
                names.replace(&self.path, &merge([&earlier, &new]))?;
            }
            // The name of a `.cut` file identifies its first batch.
            Some(earlier) if earlier.len >= self.len => _ = names.remove(&temporary)?,
            _ => names.rename(&temporary, &self.path)?,
        }
        Ok(names.sync_dir(parent_of(&self.path))?)
    }
}

/// Returns the distinct chunks of two pending files in offset order, then the later deletion and any malformed bytes.
fn merge(mut files: [&[u8]; 2]) -> Vec<u8> {
    let mut chunks = Vec::new();
    for file in &mut files {
        chunks.extend(std::iter::from_fn(|| Chunk::take(file)));
    }
    let deletions = chunks.extract_if(.., |chunk| chunk.kind == ChunkKind::Deletion);
    let deletion = deletions.max_by_key(|chunk| chunk.offsets.end);
    chunks.sort_by_key(|chunk| (chunk.batches.is_empty(), chunk.offsets.start, Reverse(chunk.offsets.end)));

    let mut merged = Vec::new();
    let mut end = Offset::ZERO;
    for Chunk { topic_id, partition, offsets, batches, kind } in chunks {
        if offsets.end > end {
            end = offsets.end;
            merged.extend(Chunk::header((topic_id, partition), &offsets, batches.len(), kind));
            merged.extend_from_slice(&batches);
        }
    }

    if let Some(chunk) = deletion {
        merged.extend(Chunk::deletion((chunk.topic_id, chunk.partition), chunk.offsets.end));
    }
    merged.extend(files.concat());
    merged
}
