//! Finding and removing what interrupted uploads and replaced manifests have left.
//!
//! An upload that gives up aborts its multipart uploads. If the process is killed or the server is unreachable, the next upload that
//! commits aborts them. A kill just after the start of one can leave it unrecorded and empty. An object whose put arrives after the
//! cleanup stays until the next writer starts. A failed deletion is reported, and the next upload repeats it.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use object_store::ObjectStoreExt;

use super::multipart::MULTIPART_SUFFIX;
use crate::bucket::Bucket;
use crate::manifest::{FILES, MANIFESTS, PROBE, RECEIPTS, TOPICS, UploadId, receipt_sequence};
use crate::{Error, Result};

#[derive(Clone, Default)]
pub(super) struct Leftovers {
    /// The manifests, with their copies and receipts.
    pub(super) manifests: BTreeSet<String>,
    pub(super) objects: BTreeSet<String>,
    /// The temporary files in a `file://` archive, which a listing does not show.
    temporary: Vec<PathBuf>,
}

impl Leftovers {
    /// Adds the objects of the selected uploads that are not needed, and the receipts before the manifest `newest`. Ignores
    /// other names.
    pub(super) fn find(
        &mut self,
        bucket: &Bucket,
        newest: u64,
        selects: impl Fn(UploadId) -> bool,
        is_needed: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let is_ours = |name: &str| UploadId::of_path(name).is_some_and(&selects);
        let is_unused = |name: &String| match receipt_sequence(name) {
            Some(sequence) => sequence < newest,
            None => is_ours(name) && !is_needed(name),
        };
        self.objects.extend(bucket.list_data()?.into_keys().filter(is_unused));

        if let Some(root) = &bucket.location.directory {
            let mut folders = Vec::from([TOPICS, FILES, MANIFESTS].map(String::from));
            while let Some(folder) = folders.pop() {
                for (name, is_dir) in entries(&root.join(&folder))? {
                    let path = format!("{folder}/{name}");
                    let is_temporary =
                        name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok());
                    if is_dir {
                        folders.push(path);
                    } else if is_temporary && (is_ours(&path) || folder == MANIFESTS || folder == RECEIPTS) {
                        self.temporary.push(root.join(path));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether another writer could still need one of these.
    pub(super) fn needs_commit(&self) -> bool {
        !self.objects.iter().all(|name| is_disposable(name))
            || !self.temporary.is_empty()
            || !self.manifests.is_empty()
    }

    pub(super) fn append(&mut self, mut other: Leftovers) {
        self.manifests.append(&mut other.manifests);
        self.objects.append(&mut other.objects);
        self.temporary.append(&mut other.temporary);
    }

    /// Returns the number of removed objects other than manifests, receipts, probes and multipart ids. After an error, the rest stays listed.
    pub(super) fn remove(&mut self, bucket: &Bucket) -> Result<usize> {
        // A manifest goes first, so that none lists a removed object.
        bucket.delete(&mut self.manifests)?;

        // The id of an upload stays until that is aborted.
        let (mut objects, mut aborted) = (self.objects.clone(), Ok(()));
        for note in self.objects.iter().filter(|name| name.ends_with(MULTIPART_SUFFIX)) {
            if aborted.as_ref().is_err_and(Error::is_transient) {
                objects.remove(note);
            } else if let Err(error) = abort_multipart(bucket, note.clone()) {
                objects.remove(note);
                aborted = Err(error);
            }
        }

        let is_data = |name: &&String| !name.ends_with(MULTIPART_SUFFIX) && !is_disposable(name);
        let (count, root) = (objects.iter().filter(is_data).count(), bucket.location.directory.as_ref());
        for file in &self.temporary {
            std::fs::remove_file(file).or_else(|error| unless_missing(file, error))?;
        }
        let mut remaining = objects.clone();
        if let Err(error) = bucket.delete(&mut remaining).and(aborted) {
            self.objects.retain(|name| remaining.contains(name) || !objects.contains(name));
            return Err(error);
        }
        let Leftovers { objects, mut temporary, .. } = std::mem::take(self);
        temporary.extend(root.iter().flat_map(|root| objects.iter().map(|name| root.join(name))));
        for file in &temporary {
            // Stops at the first folder that is not empty.
            let mut folders =
                file.ancestors().skip(1).take_while(|folder| Some(*folder) != root.map(AsRef::as_ref));
            folders.all(|folder| std::fs::remove_dir(folder).is_ok());
        }
        Ok(count)
    }
}

/// Returns whether the leftover `name` is a probe or an old receipt, which no writer needs.
fn is_disposable(name: &str) -> bool {
    name.ends_with(PROBE) || receipt_sequence(name).is_some()
}

/// Aborts the multipart upload whose id is stored in the object `note`, unless it has ended.
fn abort_multipart(bucket: &Bucket, note: String) -> Result<()> {
    bucket.send(|at| async move {
        let (Some(store), Some(name)) = (&at.multipart, note.strip_suffix(MULTIPART_SUFFIX)) else {
            return Ok(());
        };
        if at.store.head(&at.path(name)).await.is_ok() {
            return Ok(());
        }
        let id = match at.get(&note, None, 4096).await {
            Err(Error::Missing { .. }) => return Ok(()),
            read => String::from_utf8_lossy(&read?.0).into_owned(),
        };
        match store.abort_multipart(&at.path(name), &id).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(at.write_error(name, &error)),
        }
    })
}

fn entries(folder: &Path) -> Result<Vec<(String, bool)>> {
    let read = || {
        let entries = std::fs::read_dir(folder)?;
        entries
            .map(|entry| {
                entry.and_then(|entry| {
                    Ok((entry.file_name().to_string_lossy().into_owned(), entry.file_type()?.is_dir()))
                })
            })
            .collect::<std::io::Result<_>>()
    };
    read().or_else(|error| unless_missing(folder, error))
}

fn unless_missing<T: Default>(path: &Path, error: std::io::Error) -> Result<T> {
    match error.kind() {
        ErrorKind::NotFound => Ok(T::default()),
        _ => Err(Error::request(path.display(), error)),
    }
}
