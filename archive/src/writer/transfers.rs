//! Concurrent puts with bounded memory.

mod repetition;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use object_store::PutPayload;

pub(super) use self::repetition::Attempts;
use self::repetition::{Kind, Request};
use super::multipart::Multipart;
use crate::bucket::Bucket;
use crate::manifest::{Object, PROBE, UploadId, folder_of};
use crate::sync::{Instant, rng};
use crate::url::Location;
use crate::{Error, Result};

const PENDING_REQUESTS_MAX: usize = 32;

/// A function that starts a request, each time that it is called.
pub(super) type Sender = Box<dyn Fn(Arc<Location>) -> BoxFuture<'static, Result<()>> + Send>;

pub(super) struct Transfers {
    bucket: Bucket,
    /// The unconfirmed requests, oldest first.
    pending: Vec<Request>,
    /// The names of all objects that were started, and of their multipart ids.
    pub(super) names: Vec<String>,
    /// The multipart uploads that were started.
    multiparts: Vec<Arc<Multipart>>,
    /// The partitions that take no more requests, by folder.
    pub(super) failed: BTreeMap<String, Error>,
    /// The objects of those partitions that were not stored.
    pub(super) unstored: BTreeSet<String>,
    /// The folders that failed in the previous upload, each with whether it has accepted a probe since.
    suspects: BTreeMap<String, bool>,
    /// The folder whose failure has ended the upload.
    pub(super) doubted: Option<String>,
    /// The folders that were restarted, because the server had lost a multipart upload.
    restarted: BTreeSet<String>,
    /// The duration of the last probe.
    probe_time: Duration,
    /// The time at which a request last started or succeeded.
    last_activity: Instant,
    /// Whether a partition has been given the full time to recover. The later ones get only a few attempts.
    has_waited: bool,
    has_probed_suspects: bool,
}

/// An object that is being written.
pub(super) struct NewObject {
    name: String,
    checksum: Object,
    buffered: Vec<Bytes>,
    buffered_bytes: usize,
    multipart: Option<Arc<Multipart>>,
}

impl NewObject {
    pub(super) fn new(name: String) -> NewObject {
        NewObject {
            name,
            checksum: Object::default(),
            buffered: Vec::new(),
            buffered_bytes: 0,
            multipart: None,
        }
    }

    fn take_payload(&mut self) -> PutPayload {
        self.buffered_bytes = 0;
        self.buffered.drain(..).collect()
    }
}

fn put(name: &str, payload: PutPayload) -> Sender {
    let name = name.to_owned();
    Box::new(move |at| {
        let (name, payload) = (name.clone(), payload.clone());
        async move { at.uploads.measure(payload.content_length() as u64, at.put(&name, payload)).await }
            .boxed()
    })
}

impl Transfers {
    pub(super) fn new(bucket: Bucket, suspects: &BTreeSet<String>) -> Transfers {
        Transfers {
            bucket,
            pending: Vec::new(),
            names: Vec::new(),
            multiparts: Vec::new(),
            failed: BTreeMap::new(),
            unstored: BTreeSet::new(),
            suspects: suspects.iter().map(|folder| (folder.clone(), false)).collect(),
            doubted: None,
            restarted: BTreeSet::new(),
            probe_time: Duration::ZERO,
            last_activity: Instant::now(),
            has_waited: false,
            has_probed_suspects: false,
        }
    }

    /// Returns the names of the objects that have an unconfirmed request.
    pub(super) fn pending_names(&self) -> impl Iterator<Item = &str> {
        self.pending.iter().map(|request| request.name.as_str())
    }

    /// Returns whether the next request for `object` can start at once, after `bytes` more are written.
    pub(super) fn has_room_for(&self, object: &NewObject, bytes: usize) -> bool {
        self.has_room(&object.name, (object.buffered_bytes + bytes).min(self.bucket.part_bytes))
    }

    pub(super) fn write(&mut self, object: &mut NewObject, mut bytes: Bytes) -> Result<()> {
        let part_bytes = self.bucket.part_bytes;
        object.checksum.add(&bytes);
        while !bytes.is_empty() {
            if object.buffered_bytes == part_bytes {
                self.put_part(object)?;
            }
            let piece = bytes.split_to(bytes.len().min(part_bytes - object.buffered_bytes));
            object.buffered_bytes += piece.len();
            object.buffered.push(piece);
        }
        Ok(())
    }

    /// Starts the last requests for `object`. It is stored once none is pending, unless its partition has failed.
    pub(super) fn close(&mut self, mut object: NewObject) -> Result<Object> {
        let name = object.name.clone();
        match object.multipart.clone() {
            Some(multipart) => {
                self.put_part(&mut object)?;
                let kind = if multipart.is_named() { Kind::Slow } else { Kind::Unrepeatable };
                self.pending.push(Request::new(name, 0, multipart.complete(object.checksum.size), kind));
            }
            None => {
                let size = object.buffered_bytes;
                self.make_room(&name, size)?;
                let send = put(&name, object.take_payload());
                self.start_now(Request::new(name, size, send, Kind::Repeatable));
            }
        }

        self.names.push(object.name);
        Ok(object.checksum)
    }

    /// Aborts the multipart uploads that were not completed. One that this misses is aborted with the leftovers.
    pub(super) fn abort_unfinished(&mut self) {
        self.pending.clear();
        self.multiparts.retain(|multipart| multipart.is_open());
        for multipart in std::mem::take(&mut self.multiparts) {
            if !self.bucket.clean_up(|at| multipart.abort(at)) {
                return;
            }
        }
    }

    fn put_part(&mut self, object: &mut NewObject) -> Result<()> {
        let (name, size) = (object.name.clone(), object.buffered_bytes);
        self.make_room(&name, size)?;
        let multipart = match &mut object.multipart {
            Some(multipart) => multipart,
            unstarted => unstarted.insert(self.start(&name)?),
        }
        .clone();

        let send = multipart.put_part(object.take_payload());
        let kind = if multipart.is_named() { Kind::Repeatable } else { Kind::Unrepeatable };
        self.start_now(Request::new(name, size, send, kind));
        Ok(())
    }

    fn start(&mut self, name: &str) -> Result<Arc<Multipart>> {
        let multipart = Arc::new(Multipart::new(name));
        self.multiparts.retain(|multipart| multipart.is_open());
        self.multiparts.push(multipart.clone());

        self.start_now(Request::new(name.to_owned(), 0, multipart.start(), Kind::Slow));
        while self.pending_names().any(|pending| pending == name) {
            self.wait()?;
        }
        self.check(name)?;
        self.names.extend(multipart.note());
        Ok(multipart)
    }

    /// Fails if the partition of the object `name` has failed.
    fn check(&self, name: &str) -> Result<()> {
        folder_of(name).and_then(|folder| self.failed.get(folder)).cloned().map_or(Ok(()), Err)
    }

    fn window_bytes(&self) -> usize {
        self.bucket.location.uploads.bytes(self.bucket.part_bytes as u64) as usize
    }

    fn has_room(&self, name: &str, bytes: usize) -> bool {
        let is_failing = |one: &Request| one.attempts.has_failed() && folder_of(&one.name) == folder_of(name);
        self.pending.len() < PENDING_REQUESTS_MAX
            && self.pending.iter().map(|request| request.size).sum::<usize>() + bytes <= self.window_bytes()
            && !self.pending.iter().any(is_failing)
    }

    /// Waits until another request of `bytes` for the object `name` may start.
    fn make_room(&mut self, name: &str, bytes: usize) -> Result<()> {
        // A partition that still fails would waste the link in every upload.
        if let Some(folder) = folder_of(name).filter(|folder| self.suspects.contains_key(*folder)) {
            self.probe_suspects();
            while !self.suspects[folder] && !self.failed.contains_key(folder) {
                self.wait()?;
            }
        }

        while !self.has_room(name, bytes) {
            self.wait()?;
        }
        self.check(name)
    }

    /// Puts a probe into the folder of each suspect, once for each upload.
    fn probe_suspects(&mut self) {
        if std::mem::replace(&mut self.has_probed_suspects, true) {
            return;
        }
        for folder in self.suspects.keys().filter(|folder| !self.failed.contains_key(*folder)) {
            let probe = format!("{folder}/{}/{PROBE}", UploadId(0, rng().u32(..)));
            self.pending.push(Request::new(probe.clone(), 0, put(&probe, "\n".into()), Kind::Repeatable));
            self.names.push(probe);
        }
    }

    /// Lets the partition in `folder` take requests again if it has failed because the server lost a multipart upload.
    /// Returns whether it did, which happens at most once.
    pub(super) fn restart_if_lost(&mut self, folder: &str) -> bool {
        let is_lost = self.multiparts.iter().any(|one| one.is_lost() && folder_of(&one.name) == Some(folder));
        if !is_lost || !self.failed.contains_key(folder) || !self.restarted.insert(folder.to_owned()) {
            return false;
        }
        self.failed.remove(folder);
        true
    }

    /// Returns whether `error` is the one with which the partition in `folder` has failed.
    pub(super) fn is_failure_of(&self, folder: &str, error: &Error) -> bool {
        match (self.failed.get(folder), error) {
            (Some(Error::Request { object: failed, .. }), Error::Request { object, .. }) => failed == object,
            _ => false,
        }
    }

    /// Ends the requests of the partition in `folder`.
    pub(super) fn fail(&mut self, folder: &str, error: Error) {
        let is_inside = |request: &Request| folder_of(&request.name) == Some(folder);
        let dropped = self.pending.iter().filter(|request| is_inside(request));
        self.unstored.extend(dropped.map(|request| request.name.clone()));

        self.pending.retain(|request| !is_inside(request));
        self.failed.entry(folder.to_owned()).or_insert(error);
    }
}
