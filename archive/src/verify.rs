//! Checking every object against the manifest.

use std::collections::BTreeSet;

use crate::manifest::{Manifest, RELOADS_MAX};
use crate::read::read_objects;
use crate::{Archive, Error, Progress, Result};

/// The result of [`Archive::verify`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The number of objects that were checked.
    pub objects: usize,
    /// Their total size.
    pub bytes: u64,
    /// An [`Error::Missing`] or [`Error::Damaged`] for each object that is not intact.
    pub problems: Vec<Error>,
}

impl Archive {
    /// Downloads every object of the newest manifest, and compares its size and checksum. A writer may be active.
    ///
    /// # Errors
    /// Fails if a request fails or the manifest is unusable. Damage to other objects is in the report.
    pub fn verify(&self, mut progress: impl FnMut(Progress)) -> Result<VerifyReport> {
        let (mut manifest, mut intact) = (Manifest::require(&self.bucket)?, BTreeSet::new());
        let mut state = Progress::default();
        let mut reloads = 0;
        loop {
            let all = manifest.objects();
            let mut report = VerifyReport {
                objects: all.len(),
                bytes: all.values().map(|object| object.size).sum(),
                problems: Vec::new(),
            };
            let objects: Vec<_> = all.into_iter().filter(|(name, _)| !intact.contains(name)).collect();
            state.total_bytes = state.bytes + objects.iter().map(|(_, object)| object.size).sum::<u64>();
            let mut missing = Vec::new();
            read_objects(&self.bucket, &objects, |index, part| {
                match part {
                    Ok((bytes, is_last)) => {
                        intact.extend(is_last.then(|| objects[index].0.clone()));
                        state.bytes += bytes.len() as u64;
                        progress(state);
                    }
                    Err(problem @ (Error::Missing { .. } | Error::Damaged { .. })) => {
                        missing.extend(matches!(problem, Error::Missing { .. }).then_some(&objects[index].0));
                        report.problems.push(problem);
                    }
                    Err(error) => return Err(error),
                }
                Ok(())
            })?;
            // A writer may have replaced the missing objects.
            if !missing.is_empty() && reloads < RELOADS_MAX {
                manifest = Manifest::require(&self.bucket)?;
                let needed = manifest.objects();
                if missing.iter().any(|&name| !needed.contains_key(name)) {
                    reloads += 1;
                    continue;
                }
            }
            return Ok(report);
        }
    }
}
