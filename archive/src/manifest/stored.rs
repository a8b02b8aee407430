//! Finding, reading and encoding manifests.
//!
//! The newest manifest is stored twice. Either object shows that the other one is lost, and replaces it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::receipt::newest_receipt;
use super::{ArchiveManifest, MANIFESTS};
use crate::blocks::crc32c;
use crate::bucket::{Bucket, SHORT_PATIENCE};
use crate::{Error, Result};

const VERSION: u32 = 2;
const SIZE_MAX: u64 = 1 << 30;
/// The limit for the sequence number in a name.
pub(super) const SEQUENCE_END: u64 = 1 << 62;
/// The number of times that a reader starts again because a writer has replaced the manifest.
pub(crate) const RELOADS_MAX: usize = 100;
/// The number of pauses for a listing that shows only deleted manifests.
const LISTING_WAITS: u32 = 15;

#[derive(Serialize, Deserialize)]
struct Envelope<'a> {
    version: u32,
    /// The checksum of the text of `contents`.
    crc32c: u32,
    #[serde(borrow)]
    contents: &'a RawValue,
}

pub(crate) fn manifest_name(sequence: u64) -> String {
    format!("{MANIFESTS}/{sequence:020}.json")
}

/// Returns the name of the second copy. It includes the writer, so that a listing shows whose manifest it is.
pub(crate) fn copy_name(sequence: u64, writer: u32) -> String {
    format!("{MANIFESTS}/{sequence:020}.{writer:08x}.copy")
}

/// The names and sizes of the stored manifests and copies, by sequence number.
#[derive(Default)]
pub(crate) struct Listed(pub(crate) BTreeMap<u64, BTreeMap<String, u64>>);

impl Listed {
    /// Lists the manifests from the sequence number `first` on.
    pub(crate) fn read(bucket: &Bucket, first: u64) -> Result<Listed> {
        let parse = |name: &str| {
            let (number, rest) = name.strip_prefix(MANIFESTS)?.strip_prefix('/')?.split_once('.')?;
            let sequence = number.parse().ok().filter(|number| (first..SEQUENCE_END).contains(number))?;
            let writer = rest.strip_suffix(".copy").and_then(|hex| u32::from_str_radix(hex, 16).ok());
            let expected =
                writer.map_or_else(|| manifest_name(sequence), |writer| copy_name(sequence, writer));
            (expected == name).then_some(sequence)
        };
        let mut listed = Listed::default();
        for (name, size) in
            bucket.list_after(MANIFESTS, (first > 0).then(|| format!("{MANIFESTS}/{first:020}")))?
        {
            if let Some(sequence) = parse(&name) {
                listed.0.entry(sequence).or_default().insert(name, size);
            }
        }
        Ok(listed)
    }

    /// Lists all manifests. Adds a newer one that has a receipt, and those that directly follow a listing that lags.
    fn read_all(bucket: &Bucket) -> Result<Listed> {
        let mut listed = Listed::read(bucket, 0)?;

        // Without any manifest, no earlier state can pass for the newest one.
        if !listed.0.is_empty()
            && let Some(committed) = newest_receipt(bucket)?
            && committed > listed.newest()
        {
            listed.0.insert(committed, BTreeMap::new());
        }

        // Only the newest manifest has a copy.
        while listed.0.last_key_value().is_some_and(|(_, names)| names.len() < 2) {
            let next = listed.newest() + 1;
            let Some(size) = bucket.size(&manifest_name(next))? else { break };
            listed.0.insert(next, BTreeMap::from([(manifest_name(next), size)]));
        }
        Ok(listed)
    }

    /// Returns the highest sequence number, or 0.
    pub(crate) fn newest(&self) -> u64 {
        self.0.keys().next_back().copied().unwrap_or(0)
    }
}

/// A manifest with its stored bytes.
#[derive(Clone)]
pub(crate) struct Stored {
    pub(crate) manifest: Arc<ArchiveManifest>,
    pub(crate) bytes: Bytes,
    /// The highest sequence number in the listings. It is above the manifest's if newer ones are lost or damaged.
    pub(crate) newest: u64,
    /// The errors for the objects that were tried first.
    pub(crate) problems: Vec<Error>,
}

impl Stored {
    /// Encodes `manifest`. Fails if a reader would not accept it.
    pub(crate) fn encode(mut manifest: ArchiveManifest) -> Result<Stored> {
        let invalid = |cause: String| Error::local(format!("cannot archive the directory: {cause}"));
        manifest.version = VERSION;
        manifest.encode_left_out();
        let contents = serde_json::value::to_raw_value(&manifest).map_err(Error::local)?;
        let envelope =
            Envelope { version: VERSION, crc32c: crc32c(contents.get().as_bytes()), contents: &contents };
        let (bytes, newest) =
            (Bytes::from(serde_json::to_vec(&envelope).map_err(Error::local)?), manifest.sequence);
        if bytes.len() as u64 > SIZE_MAX {
            return Err(invalid(format!("its manifest would exceed {SIZE_MAX} bytes; use larger segments")));
        }
        drop((manifest, contents));
        let parsed = parse(&bytes, newest)
            .map_err(|(Unreadable::Damaged(cause) | Unreadable::Newer(cause))| invalid(cause))?;
        Ok(Stored { manifest: Arc::new(parsed), bytes, newest, problems: Vec::new() })
    }

    /// Reads the manifest `sequence`, which must exist.
    pub(crate) fn read(bucket: &Bucket, sequence: u64) -> Result<Stored> {
        Stored::read_from(bucket, &manifest_name(sequence), sequence)?
            .map_err(|cause| bucket.location.damaged(&manifest_name(sequence), cause))
    }

    /// Returns the inner error for a manifest of a later version, which no older one can stand in for.
    fn read_from(bucket: &Bucket, name: &str, sequence: u64) -> Result<Result<Stored, String>> {
        let bytes = bucket.get(name, SIZE_MAX)?;
        match parse(&bytes, sequence) {
            Ok(manifest) => {
                Ok(Ok(Stored { manifest: Arc::new(manifest), bytes, newest: sequence, problems: Vec::new() }))
            }
            Err(Unreadable::Newer(cause)) => Ok(Err(cause)),
            Err(Unreadable::Damaged(cause)) => Err(bucket.location.damaged(name, cause)),
        }
    }

    /// Reads the newest manifest that is intact. Also returns the highest sequence number if none is.
    pub(crate) fn search(bucket: &Bucket) -> Result<Result<Stored, (u64, Option<Error>)>> {
        let mut listed = Listed::read_all(bucket)?;
        let mut reloads = 0;
        let mut waits = 0;
        loop {
            let (newest, mut problems, mut found) = (listed.newest(), Vec::new(), None);
            let candidates = listed.0.into_iter().rev().flat_map(|(sequence, mut names)| {
                names.remove(&manifest_name(sequence));
                [manifest_name(sequence)]
                    .into_iter()
                    .chain(names.into_keys())
                    .map(move |name| (sequence, name))
            });
            for (sequence, name) in candidates {
                match Stored::read_from(bucket, &name, sequence) {
                    Ok(read) => {
                        found = Some(read.map_err(|cause| bucket.location.damaged(&name, cause))?);
                        break;
                    }
                    Err(error) if error.lost_object().is_some() => problems.push(error),
                    Err(error) => return Err(error),
                }
            }
            // A writer may have replaced the manifest, and a listing that is not atomic can then miss both.
            if (found.is_none() || !problems.is_empty()) && reloads < RELOADS_MAX {
                listed = Listed::read_all(bucket)?;
                if listed.newest() != newest {
                    reloads += 1;
                    continue;
                }

                // The listing also lags behind deletions if none of its manifests exists.
                let is_missing = |problem: &Error| matches!(problem, Error::Missing { .. });
                if found.is_none() && newest > 0 && problems.iter().all(is_missing) && waits < LISTING_WAITS {
                    waits += 1;
                    bucket.sleep(SHORT_PATIENCE / LISTING_WAITS / bucket.wait_divisor);
                    continue;
                }
            }
            return Ok(match found {
                Some(stored) => Ok(Stored { newest, problems, ..stored }),
                None => Err((newest, problems.into_iter().next())),
            });
        }
    }

    /// Reads the newest intact manifest of an archive that must exist.
    pub(crate) fn require(bucket: &Bucket) -> Result<Stored> {
        Stored::search(bucket)?.map_err(|(_, problem)| {
            let absent = || format!("{}: no archive found: there is no object in {MANIFESTS}/", bucket.url());
            problem.unwrap_or_else(|| Error::invalid(absent()))
        })
    }

    /// Works like [`require`](Self::require), but fails until the first upload has finished.
    pub(crate) fn finished(bucket: &Bucket) -> Result<Stored> {
        let stored = Stored::require(bucket)?;
        if stored.manifest.unfinished {
            return Err(stored.problems.first().cloned().unwrap_or_else(|| Stored::unfinished(bucket)));
        }
        Ok(stored)
    }

    pub(crate) fn unfinished(bucket: &Bucket) -> Error {
        Error::invalid(format!(
            "{}: the first upload has not finished, so the archive has no records yet",
            bucket.url()
        ))
    }

    /// Returns whether the newest state is unreadable, so that this is an earlier one.
    pub(crate) fn is_outdated(&self) -> bool {
        self.manifest.sequence < self.newest
    }

    /// Fails if the newest state is unreadable.
    pub(crate) fn check_current(&self) -> Result<()> {
        match self.problems.first() {
            Some(problem) if self.is_outdated() => Err(problem.clone().with_effect(
                "the latest upload has no usable manifest; upload again, or restore the previous state with --partial",
            )),
            _ => Ok(()),
        }
    }

    /// Returns a description of the fallback, if there was one.
    pub(crate) fn warning(&self) -> Option<String> {
        let instead = match self.is_outdated() {
            true => format!(
                "using the earlier manifest {}, which lacks the latest uploads",
                self.manifest.sequence
            ),
            false => "using its copy".to_owned(),
        };
        Some(format!("{}; {instead}", self.problems.first()?))
    }
}

enum Unreadable {
    Damaged(String),
    Newer(String),
}

fn parse(bytes: &[u8], sequence: u64) -> Result<ArchiveManifest, Unreadable> {
    let Envelope { version, crc32c: expected, contents } = serde_json::from_slice(bytes)
        .map_err(|error| Unreadable::Damaged(format!("invalid JSON: {error}")))?;
    let parsed = match crc32c(contents.get().as_bytes()) == expected {
        true => serde_json::from_str::<ArchiveManifest>(contents.get()).map_err(|error| error.to_string()),
        false => Err("the checksum does not match".to_owned()),
    };
    if version > VERSION && !parsed.as_ref().is_ok_and(|manifest| manifest.version == VERSION) {
        return Err(Unreadable::Newer(format!("version {version} is not supported; upgrade kseg")));
    }
    let check = |mut manifest: ArchiveManifest| {
        if version != manifest.version.max(1) {
            return Err(format!("expected the version {}, found {version}", manifest.version.max(1)));
        }
        if manifest.sequence != sequence {
            return Err(format!("expected the sequence number {sequence}, found {}", manifest.sequence));
        }
        manifest.validate()?;
        manifest.decode_left_out();
        if manifest.version < VERSION {
            manifest.upgrade();
        }
        Ok(manifest)
    };
    parsed.and_then(check).map_err(Unreadable::Damaged)
}

impl ArchiveManifest {
    /// Derives the fields that version 1 lacks. Its archives have no grace period.
    fn upgrade(&mut self) {
        self.uploaded = self.sequence;
        let is_first = self.sequence == 1 || !self.staged.is_empty();
        self.unfinished = is_first && self.topics.is_empty() && self.files.is_empty();
        for topic in self.topics.values_mut() {
            let is_compacted =
                topic.entry.config.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"));
            topic.logs.values_mut().for_each(|log| log.find_gaps(is_compacted));
        }
    }
}
