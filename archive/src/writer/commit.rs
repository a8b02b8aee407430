//! The newest manifest, and its replacement with a conditional put.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kseg_log::runtime::{Clock, SystemClock};

use super::ledger::Ledger;
use super::leftovers::Leftovers;
use crate::bucket::{Bucket, SHORT_PATIENCE};
use crate::manifest::{
    ArchiveManifest, Listed, Stored, UploadId, copy_name, manifest_name, receipt_name, receipt_sequence,
};
use crate::sync::rng;
use crate::{Error, Result};

/// Whether an upload stores more objects after a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    Final,
}

/// A writer's view of the newest manifest. Once another writer has replaced it, all calls fail.
pub(crate) struct Head {
    pub(super) bucket: Bucket,
    current: Option<Stored>,
    /// The objects of the history, once they are known.
    ledger: Option<Ledger>,
    /// Whether the archive may hold objects that this writer does not know.
    pub(super) may_have_leftovers: bool,
    /// The objects that no manifest needs, and why they could not be removed.
    garbage: Leftovers,
    pub(crate) removal_error: Option<Error>,
    /// What the first attempt of a removal has found to be unused.
    listed: Option<Leftovers>,
    pub(super) warnings: Vec<String>,
    /// The id of this writer, or `None` for a command that removes data and leaves the writer in place.
    token: Option<u32>,
    /// The sequence number and the writer of the first manifest that was read.
    inherited: Option<(u64, u32)>,
    has_committed: bool,
}

impl Head {
    pub(super) fn for_uploads(bucket: Bucket) -> Head {
        Head { token: Some(rng().u32(..)), ..Head::for_removal(bucket) }
    }

    pub(crate) fn for_removal(bucket: Bucket) -> Head {
        let (ledger, garbage, removal_error, warnings, token, inherited) = Default::default();
        Head {
            bucket,
            current: None,
            ledger,
            may_have_leftovers: true,
            garbage,
            removal_error,
            listed: None,
            warnings,
            token,
            inherited,
            has_committed: false,
        }
    }

    /// Starts an attempt of a removal from `current` and its ledger. It uses the listings of the earlier attempts.
    pub(crate) fn start_from(&mut self, current: Stored, ledger: Ledger) {
        (self.current, self.ledger, self.may_have_leftovers) =
            (Some(current), Some(ledger), self.listed.is_none());
    }

    pub(super) fn manifest(&self) -> Option<&Arc<ArchiveManifest>> {
        self.current.as_ref().map(|current| &current.manifest)
    }

    pub(super) fn next_sequence(&self) -> u64 {
        self.current.as_ref().map_or(1, |current| current.newest + 1)
    }

    pub(super) fn new_upload(&self) -> UploadId {
        UploadId(self.next_sequence(), rng().u32(..))
    }

    fn overtaken(&self) -> Error {
        match self.token {
            Some(_) => (self.bucket.location)
                .refused("another writer has changed the archive; stop one of the two and restart the other"),
            None => self.replaced(),
        }
    }

    fn replaced(&self) -> Error {
        Error::request(self.bucket.url(), "the manifest was replaced meanwhile; try again")
    }

    /// Returns whether `current` exists with its copy, and a listing shows no newer manifest.
    fn is_newest(&self, current: &Stored) -> Result<bool> {
        let ArchiveManifest { sequence, writer, .. } = *current.manifest;
        let mut listed = Listed::read(&self.bucket, sequence)?;
        if listed.newest().max(sequence) != current.newest {
            return Ok(false);
        }

        let mut sizes = listed.0.remove(&sequence).unwrap_or_default();
        let names = [manifest_name(sequence), copy_name(sequence, writer)];
        self.bucket.complete_listing(&mut sizes, names.iter().map(String::as_str))?;
        Ok(names.iter().all(|name| sizes.get(name) == Some(&(current.bytes.len() as u64))))
    }

    /// Returns whether `stored` has its copy. The copy is removed before any later manifest is.
    fn has_copy(&self, stored: &Stored) -> Result<bool> {
        Ok(self.bucket.size(&copy_name(stored.manifest.sequence, stored.manifest.writer))?.is_some())
    }

    /// Works like [`Stored::search`], but waits for the listings before it accepts that a manifest is absent.
    fn search(&self) -> Result<Result<Stored, (u64, Option<Error>)>> {
        let known = self.current.as_ref().map_or(0, |current| current.newest);
        if let Ok(found) = Stored::search(&self.bucket)?
            && found.newest > known
            && found.problems.is_empty()
            && (self.current.is_some() || self.has_copy(&found)?)
        {
            return Ok(Ok(found));
        }

        self.bucket.synchronize_listings()?;
        Stored::search(&self.bucket)
    }

    /// Returns whether the manifest `sequence`, which this writer has just created, is the newest one.
    ///
    /// Its name was also free if another writer has used it and removed it again.
    fn is_unrivalled(&self, sequence: u64) -> Result<bool> {
        self.bucket.await_listing(|| {
            let newest = Listed::read(&self.bucket, sequence)?.newest();
            if newest >= sequence {
                return Ok(Some(newest == sequence));
            }

            // The listing lags. Such a writer would have removed the copy of this writer's previous manifest.
            match &self.current {
                Some(previous) if self.has_committed && self.has_copy(previous)? => Ok(Some(true)),
                _ => Ok(None),
            }
        })
    }

    /// Returns whether another process has replaced the manifest `sequence`.
    pub(crate) fn is_behind(&self, sequence: u64) -> Result<bool> {
        Ok(!self.has_committed && Listed::read(&self.bucket, sequence)?.newest() > sequence)
    }

    /// Reads the newest manifest, unless it is the current one, which is put back if it is lost. Returns whether the
    /// archive has changed.
    pub(super) fn refresh(&mut self) -> Result<bool> {
        match &self.current {
            Some(known) if self.is_newest(known)? => Ok(false),
            _ => self.reload(),
        }
    }

    /// Works like [`refresh`](Self::refresh) when the current manifest is not known to be the newest one.
    fn reload(&mut self) -> Result<bool> {
        let known = self.current.clone();
        let refused = |reason| Err(self.bucket.location.refused(reason));
        match (self.search()?, known) {
            (Ok(found), None) => {
                self.inherited = Some((found.manifest.sequence, found.manifest.writer));
                self.warnings.extend(found.warning());
                self.adopt(found)
            }
            (Ok(found), Some(known)) if found.bytes == known.bytes && found.newest == known.newest => {
                self.warnings.extend(found.warning().filter(|_| !found.is_outdated()));
                self.repair(&found).and_then(|()| self.ensure_copy()).map(|()| false)
            }
            (Ok(found), Some(known)) => {
                let (new, old) = (&*found.manifest, &*known.manifest);
                // The reply to a commit can be lost.
                let is_ours = Some(new.writer) == self.token;
                let is_removal = (new.writer, new.uploaded) == (old.writer, old.uploaded);
                let is_inherited = self.inherited.is_some_and(|(last, writer)| {
                    new.sequence <= last
                        && (new.writer == writer
                            || old.history.points.iter().any(|one| one.sequence == new.sequence))
                });
                // A prefix can be emptied and used again.
                if new.archive != old.archive
                    && (new.archive.min(old.archive) != 0 || new.origin.id != old.origin.id)
                {
                    refused("the prefix now holds another archive; use another prefix")
                } else if new.sequence > old.sequence && (is_ours || is_removal) {
                    self.adopt(found).and_then(|_| self.ensure_copy()).map(|()| true)
                } else if found.newest <= known.newest && (is_ours || is_removal || is_inherited) {
                    self.put_back(&known)
                } else {
                    Err(self.overtaken())
                }
            }
            (Err((_, Some(problem))), None) => Err(problem),
            (Err((newest, _)), known) => {
                let listing = self.bucket.list_data()?;
                // A probe has the sequence number 0.
                let follows_manifest = |name: &String| {
                    UploadId::of_path(name).is_some_and(|id| id.0 > 0) || receipt_sequence(name).is_some()
                };
                match known {
                    None if !listing.keys().any(follows_manifest) => Ok(false),
                    // The objects show that the prefix was not emptied on purpose.
                    Some(known)
                        if newest <= known.newest
                            && known.manifest.objects().keys().any(|name| listing.contains_key(name)) =>
                    {
                        self.put_back(&known)
                    }
                    _ => refused("the manifest is missing; put it back, or use another prefix"),
                }
            }
        }
    }

    fn adopt(&mut self, found: Stored) -> Result<bool> {
        self.repair(&found)?;
        (self.current, self.ledger, self.may_have_leftovers) = (Some(found), None, true);
        Ok(true)
    }

    /// Replaces the manifest's object if only its copy was readable.
    fn repair(&self, found: &Stored) -> Result<()> {
        match found.problems.is_empty() || found.is_outdated() {
            true => Ok(()),
            false => self.bucket.put(&manifest_name(found.newest), found.bytes.clone()),
        }
    }

    fn put_back(&mut self, known: &Stored) -> Result<bool> {
        let name = manifest_name(known.manifest.sequence);
        self.bucket.put(&name, known.bytes.clone())?;
        self.warnings.push(format!(
            "{}: the manifest was lost, and has been put back",
            self.bucket.location.url_of(&name)
        ));
        self.ledger = None;
        self.put_copy(known).map(|()| true)
    }

    /// Stores the receipt of a manifest, and then its copy. A writer that finds the copy therefore need not check the receipt.
    fn put_copy(&self, stored: &Stored) -> Result<()> {
        let ArchiveManifest { sequence, writer, unfinished, .. } = *stored.manifest;
        if !unfinished {
            self.bucket.put(&receipt_name(sequence), Bytes::new())?;
        }
        self.bucket.put(&copy_name(sequence, writer), stored.bytes.clone())
    }

    /// Stores the copy of the current manifest if it is missing, as after a crash.
    pub(super) fn ensure_copy(&self) -> Result<()> {
        let has_copy = |current: &&Stored| {
            self.token.is_some() && current.manifest.archive != 0 && !current.is_outdated()
        };
        match self.current.as_ref().filter(has_copy) {
            Some(current) if !self.is_newest(current)? => self.put_copy(current),
            _ => Ok(()),
        }
    }

    /// Checks that the server refuses to create the current manifest again.
    pub(super) fn check_conditional(&self) -> Result<()> {
        let Some(current) = &self.current else { return Ok(()) };
        if !self.bucket.create(&manifest_name(current.manifest.sequence), &current.bytes)? {
            return Ok(());
        }
        self.bucket.synchronize_listings()?;
        if Listed::read(&self.bucket, current.newest)?.newest() > current.newest {
            return Err(self.overtaken());
        }
        Err(self.bucket.location.refused(
            "the server ignores conditional puts (If-None-Match), so it cannot keep out a second writer",
        ))
    }

    /// Makes `manifest` the newest one. The previous one is removed with the next garbage, unless it is a restore point.
    pub(super) fn commit(&mut self, mut manifest: ArchiveManifest) -> Result<()> {
        let sequence = self.next_sequence();
        if self.current.is_some() && self.refresh()? && self.next_sequence() != sequence {
            return Err(self.replaced());
        }
        manifest.sequence = sequence;
        if let Some(token) = self.token {
            (manifest.writer, manifest.uploaded) = (token, sequence);
        }
        if manifest.archive == 0 {
            manifest.archive = self
                .manifest()
                .map(|current| current.archive)
                .filter(|&id| id != 0)
                .unwrap_or(rng().u32(1..));
        }
        if let Some(previous) = self.current.as_ref().filter(|previous| previous.is_outdated()) {
            let first = manifest.history.unlisted.map_or(previous.manifest.sequence + 1, |[first, _]| first);
            manifest.history.unlisted = Some([first, previous.newest]);
        }
        let new = Stored::encode(manifest)?;
        // After a lost reply, the repeated request finds the object.
        if !self.bucket.create(&manifest_name(sequence), &new.bytes)? {
            match Stored::read(&self.bucket, sequence) {
                Ok(found) if found.bytes == new.bytes => {}
                // An earlier attempt can arrive late.
                Ok(found) if self.current.is_none() => return Err(self.late(&found)),
                Err(error) if error.lost_object().is_none() => return Err(error),
                _ if self.current.is_none() || self.token.is_none() => return Err(self.overtaken()),
                _ => return Err(self.reload().map(|_| self.replaced())?),
            }
        }
        if !self.is_unrivalled(sequence)? {
            // If a writer has continued from this manifest, more objects are unused now.
            self.listed = None;
            return Err(self.overtaken());
        }
        self.has_committed = true;
        if let Some(Stored { manifest: old, newest, .. }) = self.current.replace(new.clone()) {
            let is_point = new.manifest.history.points.iter().any(|point| point.sequence == old.sequence);
            self.garbage.manifests.extend((!is_point).then(|| manifest_name(old.sequence)));
            self.garbage.manifests.insert(copy_name(old.sequence, old.writer));
            if !old.unfinished {
                self.garbage.manifests.insert(receipt_name(newest));
            }
        }
        self.put_copy(&new)
    }

    fn late(&self, found: &Stored) -> Error {
        if Some(found.manifest.writer) == self.token { self.replaced() } else { self.overtaken() }
    }

    /// Commits `draft` if it is new, and removes the objects that neither it nor its history needs. `stored` names those
    /// that were uploaded since the last call. Returns the number of removed objects.
    pub(crate) fn publish(
        &mut self,
        draft: ArchiveManifest,
        stored: impl Iterator<Item = String>,
    ) -> Result<usize> {
        self.replace(draft, stored, Phase::Final)
    }

    /// Works like [`publish`](Self::publish) during an upload, whose other objects stay.
    pub(super) fn publish_progress(&mut self, draft: ArchiveManifest) -> Result<()> {
        self.replace(draft, std::iter::empty(), Phase::Running).map(drop)
    }

    fn replace(
        &mut self,
        mut draft: ArchiveManifest,
        stored: impl Iterator<Item = String>,
        phase: Phase,
    ) -> Result<usize> {
        let previous = self.current.clone().ok_or_else(|| self.overtaken())?;
        let (old, live, now_ms) = (&*previous.manifest, draft.referenced(), SystemClock.now_ms());
        // After a failure, the ledger is read again.
        let mut ledger = match self.ledger.take() {
            Some(ledger) => ledger,
            None => self.read_ledger(old, &mut draft)?,
        };
        (draft.sequence, draft.writer, draft.uploaded, draft.archive) =
            (old.sequence, old.writer, old.uploaded, old.archive);
        // A record of progress can list a new topic, but all records of its state are those of the last full upload.
        let is_new_state = phase == Phase::Final && !draft.has_same_state(old);
        draft.written_ms = if is_new_state { now_ms } else { old.written_ms };
        let mut unused = Leftovers::default();
        unused.objects.extend(ledger.advance(&previous, &mut draft, &live, is_new_state, now_ms));
        let is_needed = |name: &str| live.contains(name) || ledger.contains(name);
        unused.objects.extend(old.referenced().into_iter().chain(stored).filter(|name| !is_needed(name)));
        let points: BTreeSet<_> = draft.history.points.iter().map(|point| point.sequence).collect();
        let dropped = old.history.points.iter().filter(|point| !points.contains(&point.sequence));
        unused.manifests.extend(dropped.map(|point| manifest_name(point.sequence)));
        if phase == Phase::Final && self.may_have_leftovers && self.removal_error.is_none() {
            // Listed before the commit, which proves that no other writer was still to use them.
            let unreadable = previous.is_outdated().then_some([old.sequence + 1, previous.newest]);
            let is_unlisted = |sequence| {
                [unreadable, draft.history.unlisted]
                    .iter()
                    .flatten()
                    .any(|&[first, last]| (first..=last).contains(&sequence))
            };
            let is_ours = |upload: UploadId| upload.0 <= self.next_sequence() && !is_unlisted(upload.0);
            unused.find(&self.bucket, previous.newest, is_ours, is_needed)?;
            self.listed = self.token.is_none().then(|| unused.clone());
        } else if let Some(mut listed) = self.listed.clone() {
            listed.manifests.clear();
            listed.objects.retain(|name| !is_needed(name));
            unused.append(listed);
        }
        if draft != *old || old.archive == 0 || previous.is_outdated() || unused.needs_commit() {
            self.commit(draft)?;
        }
        self.ledger = Some(ledger);
        self.may_have_leftovers &= phase == Phase::Running || self.removal_error.is_some();
        self.garbage.append(unused);
        Ok(self.collect_garbage())
    }

    fn read_ledger(&mut self, current: &ArchiveManifest, draft: &mut ArchiveManifest) -> Result<Ledger> {
        let (ledger, lost) = Ledger::read(&self.bucket, current)?;
        draft.history.points.retain(|point| !lost.contains_key(&point.sequence));
        self.warnings.extend(lost.values().map(|error| format!("{error}; its restore point is gone")));
        Ok(ledger)
    }

    /// Removes the manifests that are neither the newest one nor a restore point. A failure also shows that the credentials
    /// may not delete, before an upload replaces any object.
    pub(crate) fn remove_old_manifests(&mut self) -> Result<()> {
        let is_due = self.may_have_leftovers && self.removal_error.is_none();
        let Some(current) = self.manifest().filter(|_| is_due).cloned() else { return Ok(()) };
        let points: BTreeSet<_> =
            current.history.points.iter().map(|point| manifest_name(point.sequence)).collect();
        let older =
            Listed::read(&self.bucket, 0)?.0.into_iter().filter(|(sequence, _)| *sequence < current.sequence);
        self.garbage
            .manifests
            .extend(older.flat_map(|(_, names)| names.into_keys()).filter(|name| !points.contains(name)));
        self.collect_garbage();
        Ok(())
    }

    /// Returns the number of removed objects. A failure does not stop uploads, and the next call tries again.
    fn collect_garbage(&mut self) -> usize {
        let patience = if self.removal_error.is_none() { SHORT_PATIENCE } else { Duration::ZERO };
        let removed = self.garbage.remove(&self.bucket.with_patience(patience));
        self.removal_error = removed.as_ref().err().cloned();
        removed.unwrap_or(0)
    }

    /// Returns the number of objects that should have been removed.
    pub(super) fn garbage_count(&self) -> usize {
        self.garbage.manifests.len() + self.garbage.objects.len()
    }
}
