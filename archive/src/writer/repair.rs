//! Finding missing and damaged objects, and uploading them again from the directory.

use std::collections::BTreeMap;
use std::ops::Range;

use futures::{StreamExt, TryStreamExt};

use super::partition::{Local, Match};
use super::{Stop, Upload, Writer};
use crate::manifest::{FILES, Partition, TOPICS};
use crate::{Error, Result};

/// The number of concurrent requests for the sizes of objects.
const REQUESTS: usize = 16;

impl Writer {
    /// Notes the objects that a listing lacks or shows with another size. Runs once, and again after a failed check.
    pub(super) fn audit(&mut self) -> Result<()> {
        let Some(manifest) = self.manifest().filter(|_| !self.is_audited) else { return Ok(()) };
        let mut expected = manifest.objects();
        for (folder, segments) in &self.staged {
            expected.extend(segments.iter().flat_map(|segment| segment.objects(folder)));
        }
        let mut sizes = BTreeMap::new();
        for folder in [TOPICS, FILES].into_iter().filter(|_| !expected.is_empty()) {
            sizes.extend(self.head.bucket.list_sizes(folder)?);
        }
        expected.retain(|name, object| sizes.get(name) != Some(&object.size));
        for (folder, segments) in &mut self.staged {
            segments.retain(|segment| !segment.objects(folder).any(|(name, _)| expected.contains_key(&name)));
        }
        self.damaged.extend(expected.into_keys());
        self.is_audited = true;
        Ok(())
    }

    /// Fails unless the objects with the given `offsets` exist with their sizes. The next upload then replaces them.
    pub(crate) fn check_stored(
        &mut self,
        folder: &str,
        partition: &Partition,
        offsets: Range<i64>,
    ) -> Result<()> {
        let segments =
            partition.segments.iter().filter(|one| one.end > offsets.start && one.base < offsets.end);
        let objects: Vec<_> = segments.flat_map(|segment| segment.objects(folder)).collect();
        let checked = self.head.bucket.call(|at| {
            futures::stream::iter(objects).map(Ok).try_for_each_concurrent(REQUESTS, move |(name, object)| {
                let at = at.clone();
                async move { at.check_size(&name, object.size, at.size(&name).await?) }
            })
        });
        self.is_audited &= !matches!(checked, Err(Error::Missing { .. } | Error::Damaged { .. }));
        checked
    }
}

impl Upload<'_> {
    /// Replaces the segments that have a damaged object, if the directory still has their batches.
    pub(super) fn repair(&mut self, local: &Local<'_>, archived: &mut Partition) -> Result<(), Stop> {
        for segment in &mut archived.segments {
            let is_damaged = |name: &String| self.writer.damaged.contains(name);
            let Some(name) = segment.objects(&local.folder).map(|(name, _)| name).find(is_damaged) else {
                continue;
            };
            let index = local.segments.iter().rposition(|file| file.0.get() <= segment.base);
            let last = segment.bounds.map(|[_, last]| local.find(last)).transpose()?;
            match index.filter(|&index| segment.end <= local.end_of(index) && last == Some(Match::Same)) {
                Some(index) => *segment = self.upload_segment(local, index, segment.base..segment.end)?,
                None => self.report.warnings.push(format!(
                    "{}: the object is missing or damaged, and {} no longer has offsets {} to {}",
                    self.writer.head.bucket.location.url_of(&name),
                    local.partition,
                    segment.base,
                    segment.end - 1
                )),
            }
        }
        Ok(())
    }
}
