//! Finding and removing what interrupted uploads and replaced manifests have left.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use object_store::ObjectStoreExt;

use super::transfers::MULTIPART_SUFFIX;
use crate::bucket::Bucket;
use crate::manifest::{FILES, MANIFESTS, Manifest, TOPICS, UploadId};
use crate::{Error, Result};

#[derive(Default)]
pub(super) struct Leftovers {
    pub(super) objects: BTreeSet<String>,
    /// The temporary files in a `file://` archive, which a listing does not show.
    temporary: Vec<PathBuf>,
    has_old_manifests: bool,
}

impl Leftovers {
    /// Lists the objects that are not `needed` and were uploaded for a manifest up to `sequence`. Ignores other names.
    pub(super) fn find(bucket: &Bucket, sequence: u64, needed: &BTreeSet<String>) -> Result<Leftovers> {
        let mut found =
            Leftovers { has_old_manifests: Manifest::list(bucket)?.len() > 1, ..Leftovers::default() };
        let is_ours = |name: &str| UploadId::of_path(name).is_some_and(|upload| upload.0 <= sequence);
        for folder in [TOPICS, FILES] {
            found.objects.extend(
                bucket.list(folder)?.into_iter().filter(|name| is_ours(name) && !needed.contains(name)),
            );
        }
        if let Some(root) = &bucket.location.directory {
            let mut folders = Vec::from([TOPICS, FILES, MANIFESTS].map(String::from));
            while let Some(folder) = folders.pop() {
                for (name, is_dir) in entries(&root.join(&folder))? {
                    let path = format!("{folder}/{name}");
                    let is_temporary =
                        name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok());
                    if is_dir {
                        folders.push(path);
                    } else if is_temporary && (is_ours(&path) || folder == MANIFESTS) {
                        found.temporary.push(root.join(path));
                    }
                }
            }
        }
        Ok(found)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.temporary.is_empty() && !self.has_old_manifests
    }

    /// Returns the number of removed objects.
    pub(super) fn remove(mut self, bucket: &Bucket) -> Result<usize> {
        for note in self.objects.iter().filter(|name| name.ends_with(MULTIPART_SUFFIX)) {
            abort_multipart(bucket, note.clone())?;
        }
        let (count, root) = (self.objects.len(), bucket.location.directory.as_ref());
        for file in &self.temporary {
            std::fs::remove_file(file).or_else(|error| unless_missing(file, error))?;
        }
        self.temporary.extend(root.iter().flat_map(|root| self.objects.iter().map(|name| root.join(name))));
        bucket.delete(self.objects.into_iter().collect())?;
        for file in &self.temporary {
            // Stops at the first folder that is not empty.
            let mut folders =
                file.ancestors().skip(1).take_while(|folder| Some(*folder) != root.map(AsRef::as_ref));
            folders.all(|folder| std::fs::remove_dir(folder).is_ok());
        }
        Ok(count)
    }
}

/// Aborts the multipart upload whose id is stored in the object `note`, unless it has ended.
fn abort_multipart(bucket: &Bucket, note: String) -> Result<()> {
    bucket.call(|at| async move {
        let (Some(store), Some(name)) = (&at.multipart, note.strip_suffix(MULTIPART_SUFFIX)) else {
            return Ok(());
        };
        let id = match at.get(&note, None, 4096).await {
            Err(Error::Missing { .. }) => return Ok(()),
            read => String::from_utf8_lossy(&read?.0).into_owned(),
        };
        // Some servers answer the abort of a finished upload with another error than "not found".
        match store.abort_multipart(&at.path(name), &id).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(_) if at.store.head(&at.path(name)).await.is_ok() => Ok(()),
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
        _ => Err(Error::Request { object: path.display().to_string(), cause: error.to_string() }),
    }
}
