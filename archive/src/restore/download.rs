//! Downloading the objects of a restore. A file from an earlier attempt is continued, and checked as part of its object.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::TopicPartition;
use kseg_format::metadata_files::MetaProperties;
use kseg_io_backends::{Advice, IoError, Op, OpenHow, RawFile, write_all};

use super::plan::Plan;
use super::target::Target;
use crate::bucket::Bucket;
use crate::manifest::{self, Cause, Object, Segment, folder};
use crate::read::{read_block, read_blocks, resume_objects};
use crate::{Error, Gap, Progress, Result};

/// The size of a read from a file that an earlier attempt has left.
const STEP: usize = 1 << 20;

/// The size from which a file is synced as soon as it is complete. Smaller ones are synced together.
const SYNC_BYTES: u64 = 1 << 20;

/// The objects to download, by the path of their file.
type Files = BTreeMap<PathBuf, (String, Object)>;

/// A file that is being written.
struct Output {
    file: Arc<dyn RawFile>,
    position: u64,
}

impl Output {
    fn write(&mut self, bytes: Bytes) -> Result<(), IoError> {
        let range = self.position..self.position + bytes.len() as u64;
        write_all(&*self.file, self.position, bytes.into())?;
        self.position = range.end;
        if self.position < SYNC_BYTES {
            return Ok(());
        }
        self.file.submit(Op::Advise { range, how: Advice::WriteBack }).wait().result.map(drop)
    }

    fn sync(self) -> Result<(), IoError> {
        self.file.submit(Op::Flush { metadata: true }).wait().result.map(drop)
    }
}

impl Target {
    /// Downloads the files of `plan`. A partial plan loses the blocks that turn out to be damaged.
    pub(super) fn download(
        &mut self,
        bucket: &Bucket,
        plan: &mut Plan,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<()> {
        let others = plan.manifest.files.iter().filter(|(path, _)| *path != MetaProperties::FILE_NAME);
        let mut files: Files =
            others.map(|(path, file)| (self.staging.join(path), (file.name(path), file.object))).collect();
        for (key, topic, index, log) in plan.manifest.partitions() {
            let partition = TopicPartition::new(&*topic.name, index);
            let local = &log.segments[plan.offloaded.get(&partition).copied().unwrap_or(0)..];
            for segment in local.iter().filter(|segment| segment.log.size > 0) {
                files.insert(
                    self.path_of(&partition, segment),
                    (segment.name(&folder(key, index), "log"), segment.log),
                );
            }
        }
        self.downloaded.retain(|path, object| files.get(path).is_some_and(|wanted| wanted.0 == *object));
        self.clear(&self.dir, &files.keys().collect()).map_err(Error::local)?;
        self.backend.names().create_dir_all(&self.staging).map_err(Error::local)?;
        files.retain(|path, _| !self.downloaded.contains_key(path));
        let mut damaged = BTreeMap::new();
        while !files.is_empty() {
            files = self.fetch(bucket, files, progress, |name, error| match error {
                Error::Damaged { .. } if plan.partial && name.ends_with(".log") => {
                    damaged.insert(name.to_owned(), error);
                    Ok(())
                }
                error => Err(error),
            })?;
        }
        self.salvage_all(bucket, plan, &damaged)
    }

    fn path_of(&self, partition: &TopicPartition, segment: &Segment) -> PathBuf {
        self.staging.join(partition.to_string()).join(segment.file_name())
    }

    /// Returns the size and the checksum of the file `path`, which is removed unless it can be the start of `object`.
    fn existing(&self, path: &Path, object: Object) -> Result<Object, IoError> {
        let (names, mut found) = (self.backend.names(), Object::default());
        if names.stat(path)?.is_some() {
            let (file, mut buffer) = (self.backend.open(path, OpenHow::Read)?, vec![0; STEP]);
            while let read @ 1.. = file.read_at(&mut buffer, found.size)? {
                found.add(&buffer[..read]);
            }
            if found.size >= object.size && found != object {
                return names.remove(path).map(|_| Object::default());
            }
        }
        Ok(found)
    }

    fn output(&self, path: &Path, position: u64) -> Result<Output, IoError> {
        path.parent().map_or(Ok(()), |folder| self.backend.names().create_dir_all(folder))?;
        let how = if position == 0 { OpenHow::Create } else { OpenHow::Write };
        Ok(Output { file: self.backend.open(path, how)?, position })
    }

    /// Completes `files`, and passes the errors to `failed`. Returns those whose earlier start was wrong and is now removed.
    fn fetch(
        &mut self,
        bucket: &Bucket,
        files: Files,
        progress: &mut dyn FnMut(Progress),
        mut failed: impl FnMut(&str, Error) -> Result<()>,
    ) -> Result<Files> {
        let mut wanted = Vec::new();
        for (path, (name, object)) in files {
            let known = self.existing(&path, object).map_err(Error::local)?;
            if known == object && known.size > 0 {
                self.downloaded.insert(path, name);
            } else {
                wanted.push((path, ((name, object), known)));
            }
        }
        // A writer replaces the newest objects soonest.
        wanted.sort_by_key(|(_, ((_, object), _))| object.size);
        let (paths, (objects, known)): (Vec<_>, (Vec<_>, Vec<_>)) = wanted.into_iter().unzip();
        let missing = objects.iter().zip(&known).map(|((_, object), known)| object.size - known.size);
        self.progress.total_bytes = missing.fold(self.progress.bytes, u64::saturating_add);
        let (mut open, mut again) = (None, Files::new());
        resume_objects(bucket, &objects, &known, |index, part| {
            let (path, name) = (&paths[index], &objects[index].0);
            let (bytes, is_last) = match part {
                Ok(part) => part,
                Err(error @ Error::Damaged { .. }) => {
                    open = None;
                    self.backend.names().remove(path).map_err(Error::local)?;
                    if known[index].size == 0 {
                        return failed(name, error);
                    }
                    again.insert(path.clone(), objects[index].clone());
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            let mut output =
                open.take().map_or_else(|| self.output(path, known[index].size), Ok).map_err(Error::local)?;
            self.progress.bytes += bytes.len() as u64;
            output.write(bytes).map_err(Error::local)?;
            if is_last {
                if output.position >= SYNC_BYTES {
                    // The later sync through another handle could miss an error of this writeback.
                    output.sync().map_err(Error::local)?;
                }
                self.downloaded.insert(path.clone(), name.clone());
            } else {
                open = Some(output);
            }
            progress(self.progress);
            Ok(())
        })?;
        Ok(again)
    }

    /// Replaces the `damaged` segments of `plan` with their intact blocks, and adds the gaps.
    fn salvage_all(
        &mut self,
        bucket: &Bucket,
        plan: &mut Plan,
        damaged: &BTreeMap<String, Error>,
    ) -> Result<()> {
        for (key, topic) in plan.manifest.topics.iter_mut().filter(|_| !damaged.is_empty()) {
            for (&index, log) in &mut topic.logs {
                let (partition, folder, end) =
                    (TopicPartition::new(&*topic.name, index), folder(key, index), log.end());
                for segment in std::mem::take(&mut log.segments) {
                    let Some(error) = damaged.get(&segment.name(&folder, "log")) else {
                        log.segments.push(segment);
                        continue;
                    };
                    if segment.end == end {
                        // The block with the cut counts as lost.
                        plan.cuts.remove(&partition);
                    }
                    log.segments.extend(self.salvage(bucket, (&partition, &folder), &segment)?);
                    for lost in log.uncovered(segment.base.max(log.start)..segment.end) {
                        log.gaps.push(manifest::Gap::new(lost.clone(), Cause::Damaged));
                        plan.findings.gaps.push(Gap::new(
                            (key, &topic.name, index),
                            lost,
                            format!("are lost: {error}"),
                        ));
                    }
                }
                log.gaps.sort_by_key(|gap| gap.base);
                log.delete_before(log.start);
            }
        }
        Ok(())
    }

    /// Writes each run of intact blocks of `segment` to a file of its own, and returns those segments.
    fn salvage(
        &mut self,
        bucket: &Bucket,
        (partition, folder): (&TopicPartition, &str),
        segment: &Segment,
    ) -> Result<Vec<Segment>> {
        let unless_lost = |error: Error| if error.lost_object().is_some() { Ok(()) } else { Err(error) };
        let blocks = bucket.retry(|| read_blocks(bucket, folder, segment));
        let blocks = blocks.or_else(|error| unless_lost(error).map(|()| Vec::new()))?;
        let (mut parts, mut open, mut base) = (Vec::<Segment>::new(), None::<Output>, segment.base);
        for block in blocks.into_iter().take_while(|block| block.end <= segment.end) {
            let offsets = std::mem::replace(&mut base, block.end)..block.end;
            let bytes = match bucket.retry(|| read_block(bucket, &segment.name(folder, "log"), block)) {
                Ok(bytes) if offsets.start >= segment.base && !offsets.is_empty() => bytes,
                other => {
                    other.map(drop).or_else(unless_lost)?;
                    open.take().map_or(Ok(()), Output::sync).map_err(Error::local)?;
                    continue;
                }
            };
            let output = match &mut open {
                Some(output) => output,
                closed => {
                    let part = Segment { base: offsets.start, bounds: None, ..segment.clone() };
                    let output = self.output(&self.path_of(partition, &part), 0).map_err(Error::local)?;
                    parts.push(part);
                    closed.insert(output)
                }
            };
            self.progress.bytes += bytes.len() as u64;
            output.write(bytes).map_err(Error::local)?;
            parts
                .last_mut()
                .into_iter()
                .for_each(|part| (part.end, part.log.size) = (offsets.end, output.position));
        }
        open.map_or(Ok(()), Output::sync).map_err(Error::local)?;
        Ok(parts)
    }
}
