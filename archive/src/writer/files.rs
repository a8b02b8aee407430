//! Uploading the files that are not segments: default settings, a broker's identity and its metadata snapshots.

use std::io::ErrorKind;
use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_io_backends::{OpenHow, RawFile};
use kseg_log::directory::CLUSTER_METADATA_TOPIC;
use kseg_log::internal::inspect::memory_file;
use kseg_store::internal::{CONFIG_FILE, Cut, Source, read_config_file};

use super::isolation::readable_cut;
use super::transfers::NewObject;
use super::{Stop, Upload};
use crate::blocks::crc32c;
use crate::manifest::{ArchiveManifest, File, Object, ROOT_FILES, is_quorum_file};

/// The size of a read. A larger file is a snapshot, which never changes.
const STEP: u64 = 1 << 20;

/// The relative paths of a broker's metadata snapshots and its quorum state.
pub(super) struct QuorumFiles(Vec<String>);

impl QuorumFiles {
    /// Takes a cut of `source`, and lists the files that belong to it.
    pub(super) fn with_cut(source: &mut dyn Source, attempt: u32) -> Result<(Cut, QuorumFiles), Stop> {
        // A snapshot that is taken after the cut would be ahead of its metadata log.
        let earlier = QuorumFiles::list(source)?;
        let cut = readable_cut(source, attempt)?;

        let partition = TopicPartition::new(CLUSTER_METADATA_TOPIC, 0);
        let start = cut.partitions.get(&partition).map_or(0, |span| span.start.get());
        let first_usable = format!("{partition}/{start:020}");
        if start == 0 || earlier.0.iter().any(|path| is_snapshot(path) && *path > first_usable) {
            return Ok((cut, earlier));
        }

        // A new snapshot has replaced the start of the log in the meantime.
        Ok((cut, QuorumFiles::list(source)?))
    }

    fn list(source: &dyn Source) -> Result<QuorumFiles, Stop> {
        let quorum = format!("{CLUSTER_METADATA_TOPIC}-0");
        let entries = match source.backend().names().list(&source.path().join(&quorum)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed?,
        };

        let names =
            entries.iter().filter_map(|entry| entry.name.to_str()).filter(|name| is_quorum_file(name));
        Ok(QuorumFiles(names.map(|name| format!("{quorum}/{name}")).collect()))
    }
}

fn is_snapshot(path: &str) -> bool {
    path.starts_with(CLUSTER_METADATA_TOPIC) && path.ends_with(".checkpoint")
}

impl Upload<'_> {
    pub(super) fn update_files(
        &mut self,
        source: &dyn Source,
        QuorumFiles(mut paths): QuorumFiles,
        draft: &mut ArchiveManifest,
    ) -> Result<(), Stop> {
        // Only the newest snapshot is needed, and only a newer one replaces it.
        let newest = paths.iter().chain(draft.files.keys()).filter(|path| is_snapshot(path)).max().cloned();
        let is_needed = |path: &String| !is_snapshot(path) || Some(path) == newest.as_ref();
        paths.retain(is_needed);
        for path in paths.into_iter().chain(ROOT_FILES.map(String::from)) {
            let Some(file) = open_current(source, &path)? else { continue };
            let size = file.len()?;
            let mut start = vec![0; size.min(STEP) as usize];
            file.read_at(&mut start, 0)?;
            let is_same = |old: &File| {
                !self.writer.damaged.contains(&old.name(&path))
                    && old.object.size == size
                    && (size > STEP || old.object.crc32c == crc32c(&start))
            };
            if size > 0 && !draft.files.get(&path).is_some_and(is_same) {
                let mut new = File { upload: self.writer.head.new_upload(), object: Object::default() };
                new.object = self.upload_file(new.name(&path), &*file)?;
                draft.files.insert(path, new);
            }
        }
        draft.files.retain(|path, _| is_needed(path));
        Ok(())
    }

    pub(super) fn upload_file(&mut self, name: String, file: &dyn RawFile) -> Result<Object, Stop> {
        let (mut object, len) = (NewObject::new(name), file.len()?);
        for position in (0..len).step_by(STEP as usize) {
            let mut bytes = vec![0; (len - position).min(STEP) as usize];
            let read = file.read_at(&mut bytes, position).map_err(crate::Error::local)?;
            bytes.truncate(read);
            self.transfers.write(&mut object, bytes.into())?;
        }
        Ok(self.transfers.close(object)?)
    }
}

/// Opens the file at the relative `path`, if it exists. The configuration includes the changes that are only logged.
fn open_current(source: &dyn Source, path: &str) -> Result<Option<Arc<dyn RawFile>>, Stop> {
    if path == CONFIG_FILE {
        let bytes = read_config_file(source.backend(), source.path()).map_err(|error| match error {
            kseg_log::Error::Io(error) => Stop::from(error),
            error => crate::Error::local(error).into(),
        })?;
        return Ok(bytes.map(|bytes| memory_file(&bytes)).transpose()?);
    }

    match source.backend().open(&source.path().join(path), OpenHow::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound && !is_snapshot(path) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}
