//! Listings, which may lag behind the objects. Only a request for an object shows that it is missing.
//!
//! A starting writer waits for the listings to catch up, which takes about six more requests for the first upload or without the
//! manifest's copy. A reader waits up to 15 seconds if a listing shows only deleted manifests.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path;

use super::Bucket;
use super::patience::{PATIENCE, RETRY_PAUSE};
use crate::manifest::{FILES, TOPICS, probe_name};
use crate::sync::Instant;
use crate::{Error, Result};

/// The number of concurrent requests for the sizes of objects.
pub(crate) const SIZE_REQUESTS: usize = 16;

impl Bucket {
    /// Returns the names and sizes of the objects below `folder`. May leave out the names up to `start`.
    pub(crate) fn list_after(&self, folder: &str, start: Option<String>) -> Result<BTreeMap<String, u64>> {
        let folder = folder.to_owned();
        self.send(|at| async move {
            let (prefix, skip) = (at.path(&folder), at.prefix.parts().count());
            let objects = match start {
                Some(start) => at.store.list_with_offset(Some(&prefix), &at.path(&start)),
                None => at.store.list(Some(&prefix)),
            };
            objects
                .map_err(|error| at.write_error(&folder, &error))
                .map_ok(|object| (Path::from_iter(object.location.parts().skip(skip)).into(), object.size))
                .try_collect()
                .await
        })
    }

    /// Returns the names and sizes of the objects other than manifests.
    pub(crate) fn list_data(&self) -> Result<BTreeMap<String, u64>> {
        let mut objects = self.list_after(TOPICS, None)?;
        objects.append(&mut self.list_after(FILES, None)?);
        Ok(objects)
    }

    /// Returns the size of an object, or `None` if it does not exist.
    pub(crate) fn size(&self, name: &str) -> Result<Option<u64>> {
        let name = name.to_owned();
        self.send(|at| async move { at.find(&name).await })
    }

    /// Adds the `expected` objects that exist although `listing` lacks them. Takes one request for each that it lacks.
    pub(crate) fn complete_listing<'n>(
        &self,
        listing: &mut BTreeMap<String, u64>,
        expected: impl IntoIterator<Item = &'n str>,
    ) -> Result<()> {
        let lacked = expected.into_iter().filter(|name| !listing.contains_key(*name));
        let lacked = Vec::from_iter(lacked.map(str::to_owned));

        // A failure repeats only one group.
        for group in lacked.chunks(SIZE_REQUESTS) {
            let names = group.to_vec();
            let sizes = self.send(|at| async move {
                futures::future::try_join_all(names.iter().map(|name| at.find(name))).await
            })?;
            listing.extend(group.iter().zip(sizes).filter_map(|(name, size)| Some((name.clone(), size?))));
        }
        Ok(())
    }

    /// Calls `read` until it finds a new object in a listing. That listing also has the objects that were stored earlier.
    pub(crate) fn await_listing<T>(&self, mut read: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        let started = Instant::now();
        let mut pause = RETRY_PAUSE.0;
        loop {
            if let Some(found) = read()? {
                return Ok(found);
            }

            let patience =
                if self.is_writer { self.current_patience() } else { PATIENCE / self.wait_divisor };
            if started.elapsed() >= patience {
                let cause = "the server's listings still lack an object that it has stored; try again";
                return Err(Error::request(self.url(), cause));
            }
            self.pause(&mut pause);
        }
    }

    /// Waits until listings show the objects that were stored before this call.
    pub(crate) fn synchronize_listings(&self) -> Result<()> {
        let name = probe_name();
        let (folder, _) = name.rsplit_once('/').unwrap_or_default();

        let listed = self.await_listing(|| {
            // The cleanup of another process can remove the probe.
            if self.size(&name)?.is_none() {
                self.put(&name, Bytes::from_static(b"\n"))?;
            }
            Ok(self.list_after(folder, None)?.contains_key(&name).then_some(()))
        });

        // A probe that stays is removed with the leftovers.
        let _ = self.with_patience(std::time::Duration::ZERO).delete(&mut [name].into());
        listed
    }
}
