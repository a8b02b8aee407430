//! Checking every object against the manifest.

use std::collections::{BTreeMap, BTreeSet};

use crate::bucket::PATIENCE;
use crate::manifest::{ArchiveManifest, RELOADS_MAX, Stored, folder};
use crate::read::read_objects;
use crate::report::{Findings, time_text};
use crate::writer::Ledger;
use crate::{Archive, Error, Gap, Progress, Result};

/// The result of [`Archive::verify`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The number of objects that were checked.
    pub objects: usize,
    /// Their total size.
    pub bytes: u64,
    /// An [`Error::Missing`] or [`Error::Damaged`] for each object that is not intact, and an [`Error::Damaged`] for each
    /// gap. The archive is healthy if there are none.
    pub problems: Vec<Error>,
    /// The offsets that the source had lost when they were to be uploaded.
    pub gaps: Vec<Gap>,
    /// Descriptions of gaps that may not be losses, of restore points that lack an object, and of objects without a manifest.
    pub warnings: Vec<String>,
}

impl Archive {
    /// Downloads every object of the newest state, and compares its size and checksum. Of the objects that only the history
    /// needs, checks the size. A writer may be active.
    ///
    /// # Errors
    /// Fails if requests fail for five minutes, no manifest is usable, or the first upload has not finished. Other damage is
    /// in the report.
    pub fn verify(&self, mut progress: impl FnMut(Progress)) -> Result<VerifyReport> {
        let (mut stored, mut intact) = (Stored::finished(&self.bucket)?, BTreeSet::new());
        let (mut bucket, mut state, mut reloads) = (self.bucket.clone(), Progress::default(), 0);
        bucket.set_patience(PATIENCE);
        loop {
            let all = stored.manifest.objects();
            let bytes = all.values().fold(0, |sum, object| object.size.saturating_add(sum));
            let mut report = VerifyReport { objects: all.len(), bytes, ..VerifyReport::default() };
            let objects: Vec<_> = all.into_iter().filter(|(name, _)| !intact.contains(name)).collect();
            state.total_bytes = state.bytes + objects.iter().map(|(_, object)| object.size).sum::<u64>();
            let mut missing = Vec::new();
            read_objects(&bucket, &objects, |index, part| {
                let name = &objects[index].0;
                match part {
                    Ok((bytes, is_last)) => {
                        intact.extend(is_last.then(|| name.clone()));
                        state.bytes += bytes.len() as u64;
                        progress(state);
                    }
                    Err(problem) if problem.lost_object().is_some() => {
                        missing.extend(matches!(problem, Error::Missing { .. }).then_some(name));
                        report.problems.push(stored.manifest.explain(name, problem));
                    }
                    Err(error) => return Err(error),
                }
                Ok(())
            })?;
            // A writer may have replaced the missing objects.
            if !missing.is_empty() && reloads < RELOADS_MAX {
                let latest = bucket.retry(|| Stored::finished(&bucket))?;
                let needed = latest.manifest.objects();
                if missing.iter().any(|&name| !needed.contains_key(name)) {
                    (stored, reloads) = (latest, reloads + 1);
                    continue;
                }
            }
            let Findings { gaps, warnings } = Findings::of(&stored.manifest);
            let to_problem =
                |gap: &Gap| bucket.location.damaged(&folder(&gap.topic_id, gap.partition.cast_signed()), gap);
            report.problems.extend(gaps.iter().map(to_problem).chain(stored.problems.iter().cloned()));
            (report.gaps, report.warnings) = (gaps, warnings);
            report.warnings.extend(stored.warning());
            let mut listing = bucket.retry(|| self.bucket.list_data())?;
            report
                .warnings
                .extend(stored.manifest.warn_of_later_upload(&listing).filter(|_| !stored.is_outdated()));
            report.warnings.extend(bucket.retry(|| self.check_history(&stored.manifest, &mut listing))?);
            return Ok(report);
        }
    }

    /// Returns a warning for each restore point that lacks an object which the newest state does not need.
    fn check_history(
        &self,
        manifest: &ArchiveManifest,
        listing: &mut BTreeMap<String, u64>,
    ) -> Result<Vec<String>> {
        if manifest.history.points.is_empty() {
            return Ok(Vec::new());
        }
        let (ledger, mut lost) = Ledger::read(&self.bucket, manifest)?;
        // A writer may have given up points or topics meanwhile.
        let history = &Stored::require(&self.bucket)?.manifest.history;
        let kept = history.points.iter().flat_map(|point| ledger.objects_of(history, point));
        self.bucket.complete_listing(listing, BTreeSet::from_iter(kept.map(|(name, _)| name)))?;
        let problems = history.points.iter().filter_map(|point| {
            let mut objects = ledger.objects_of(history, point);
            let absent = || {
                objects.find_map(|(name, size)| self.bucket.location.check_listed(listing, name, size).err())
            };
            let problem = lost.remove(&point.sequence).or_else(absent)?;
            Some(format!("the restore point {} is incomplete: {problem}", time_text(point.from_ms)))
        });
        Ok(problems.collect())
    }
}
