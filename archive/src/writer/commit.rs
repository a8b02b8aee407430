//! The newest manifest, and its replacement with a conditional put.

use std::collections::BTreeSet;
use std::sync::Arc;

use kseg_log::{Clock, SystemClock};

use super::leftovers::Leftovers;
use crate::bucket::Bucket;
use crate::manifest::{Manifest, TOPICS, UploadId, manifest_name};
use crate::{Error, Result};

/// A writer's view of the newest manifest. Once another writer has replaced it, all calls fail.
pub(super) struct Head {
    pub(super) bucket: Bucket,
    pub(super) current: Option<Arc<Manifest>>,
    /// Whether the archive may hold objects that this writer does not know.
    pub(super) may_have_leftovers: bool,
    token: u32,
}

impl Head {
    pub(super) fn new(bucket: Bucket) -> Head {
        Head { bucket, current: None, may_have_leftovers: true, token: fastrand::u32(..) }
    }

    pub(super) fn next_sequence(&self) -> u64 {
        self.current.as_ref().map_or(1, |current| current.sequence + 1)
    }

    pub(super) fn new_upload(&self) -> UploadId {
        UploadId(self.next_sequence(), fastrand::u32(..))
    }

    fn overtaken(&self) -> Error {
        self.bucket
            .location
            .refused("another writer has changed the archive; stop one of the two and restart the other")
    }

    /// Reads the newest manifest, unless it is the current one. Returns whether it differs.
    pub(super) fn refresh(&mut self) -> Result<bool> {
        let known = self.current.as_ref().map(|current| current.sequence);
        if known.is_some() && Manifest::list(&self.bucket)?.pop_last() == known {
            return Ok(false);
        }
        match (Manifest::latest(&self.bucket)?, known) {
            // The reply to a commit can be lost.
            (Some(latest), _)
                if known.is_none() || (latest.writer == self.token && Some(latest.sequence) >= known) =>
            {
                self.current = Some(Arc::new(latest));
                Ok(true)
            }
            (Some(_), _) => Err(self.overtaken()),
            (None, None)
                if !self.bucket.list(TOPICS)?.iter().any(|name| UploadId::of_path(name).is_some()) =>
            {
                Ok(false)
            }
            (None, _) => Err(self
                .bucket
                .location
                .refused("the manifest is missing; put it back, or use another prefix")),
        }
    }

    /// Checks that the server refuses to create the current manifest again.
    pub(super) fn check_conditional(&self) -> Result<()> {
        let Some(current) = &self.current else { return Ok(()) };
        if !self.bucket.create(&manifest_name(current.sequence), current.to_bytes()?)? {
            return Ok(());
        }
        if Manifest::list(&self.bucket)?.pop_last() != Some(current.sequence) {
            return Err(self.overtaken());
        }
        Err(self.bucket.location.refused(
            "the server ignores conditional puts (If-None-Match), so it cannot keep out a second writer",
        ))
    }

    /// Makes `manifest` the newest one. Returns the sequence numbers of the older ones.
    pub(super) fn commit(&mut self, mut manifest: Manifest) -> Result<BTreeSet<u64>> {
        let sequence = self.next_sequence();
        (manifest.sequence, manifest.writer, manifest.written_ms) =
            (sequence, self.token, SystemClock.now_ms());
        let (name, bytes) = (manifest_name(sequence), manifest.to_bytes()?);
        // After a lost reply, the client's own retry finds the object.
        if !self.bucket.create(&name, bytes)? {
            match Manifest::latest(&self.bucket)? {
                Some(latest) if latest == manifest => {}
                Some(latest) if latest.writer == self.token => {
                    let cause = "an earlier attempt has arrived late".to_owned();
                    return Err(Error::Request { object: self.bucket.location.url_of(&name), cause });
                }
                _ => return Err(self.overtaken()),
            }
        }
        // The name is also free if another writer has used it and removed it again.
        let mut stored = Manifest::list(&self.bucket)?;
        if stored.pop_last() != Some(sequence) {
            return Err(self.overtaken());
        }
        self.current = Some(Arc::new(manifest));
        Ok(stored)
    }

    /// Commits `manifest` if it is new, and removes the objects that it does not need. `stored` names those that were
    /// uploaded since the last call. Returns the number of removed objects.
    pub(super) fn publish(
        &mut self,
        mut manifest: Manifest,
        stored: impl Iterator<Item = String>,
    ) -> Result<usize> {
        let (previous, needed) = (self.current.clone().unwrap_or_default(), manifest.referenced());
        // Listed before the commit, which proves that no other writer was still to use them.
        let mut leftovers = match self.may_have_leftovers {
            true => Leftovers::find(&self.bucket, self.next_sequence(), &needed)?,
            false => Leftovers::default(),
        };
        leftovers
            .objects
            .extend(previous.referenced().into_iter().chain(stored).filter(|name| !needed.contains(name)));
        (manifest.sequence, manifest.writer, manifest.written_ms) =
            (previous.sequence, previous.writer, previous.written_ms);
        let mut removed = 0;
        if manifest != *previous || !leftovers.is_empty() {
            let older = self.commit(manifest)?;
            // An old manifest goes first, so that no manifest lists a removed object.
            self.bucket.delete(older.into_iter().map(manifest_name).collect())?;
            removed = leftovers.remove(&self.bucket)?;
        }
        self.may_have_leftovers = false;
        Ok(removed)
    }
}
