//! Creating a topic from finished partition folders.

use std::path::PathBuf;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::IoError;

use super::LogDir;
use super::move_folder::move_entry;
use crate::embedded::hooks;
use crate::error::Result;
use crate::files::config::topics_file::Topic;
use crate::files::start_file::StartFile;

impl LogDir {
    /// See [`StoreDir::import_topic`](crate::embedded::store_api::StoreDir::import_topic).
    pub(crate) fn import<'a>(
        &self,
        name: &str,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
        logs: &[(PathBuf, Offset, Option<Offset>)],
        begin: impl FnOnce(Uuid) -> Result<(), IoError>,
    ) -> Result<Topic> {
        let dir = &self.inner;
        let _call = dir.serve()?;
        let topic = Topic::new(name, logs.len().try_into().unwrap_or(i32::MAX), config)?;
        let existing = self.partitions()?.into_iter().map(|partition| partition.topic).collect();

        begin(topic.id)?;
        dir.note_topic(name, &topic, &existing)?;
        // After a crash, an open would create the missing folders of a topic that only the journal has.
        hooks::list_journalled_topics(dir)?;

        let backend = &*dir.options.backend;
        for (index, (folder, start, compacted)) in (0..).zip(logs) {
            let partition = TopicPartition::new(name, index);
            dir.make_folder_at(folder, Some(topic.id))?;
            if *start > Offset::ZERO {
                StartFile::create(backend, folder, *start)?;
            }

            dir.with_partition_lock(&partition, || {
                dir.drop_stale_offsets(&partition)?;
                dir.save_partition_config(&partition, None)?;
                move_entry(backend, folder, &dir.folder(&partition))?;
                folder.parent().map_or(Ok(()), |parent| backend.names().sync_dir(parent))?;
                dir.set_cleaner_offset(&partition, *compacted)
            })?;
        }
        backend.names().sync_dir(&dir.path)?;
        Ok(topic)
    }
}
