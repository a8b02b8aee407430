//! Concurrent puts with bounded memory.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use object_store::multipart::{MultipartStore, PartId};
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload};
use tokio::sync::oneshot;

use crate::bucket::{Bucket, Pending};
use crate::manifest::Object;
use crate::{Error, Result};

/// The end of the name of an object that holds the id of a multipart upload. No manifest lists it.
pub(super) const MULTIPART_SUFFIX: &str = ".multipart";
/// The size of a part. S3 requires 5 MiB, and some servers require equal parts.
const PART_BYTES: usize = 8 << 20;
const PENDING_REQUESTS_MAX: usize = 32;

pub(super) struct Transfers {
    bucket: Bucket,
    /// The running requests with their sizes, oldest first.
    pending: VecDeque<(Pending<()>, usize)>,
    /// The names of all objects that were started, and of their multipart ids.
    pub(super) names: Vec<String>,
}

/// An object that is being written.
pub(super) struct NewObject {
    name: String,
    checksum: Object,
    buffered: Vec<Bytes>,
    buffered_bytes: usize,
    multipart: Option<Multipart>,
}

struct Multipart {
    upload: Started,
    /// Each yields when its part is stored.
    parts: Vec<oneshot::Receiver<Option<PartId>>>,
}

enum Started {
    /// An upload whose id is stored in the archive, so that a later process can abort it.
    Named(Arc<dyn MultipartStore>, String),
    Anonymous(Box<dyn MultipartUpload>),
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

impl Transfers {
    pub(super) fn new(bucket: Bucket) -> Transfers {
        Transfers { bucket, pending: VecDeque::new(), names: Vec::new() }
    }

    /// Waits until another request of `bytes` may start.
    fn make_room(&mut self, bytes: usize) -> Result<()> {
        let limit = self.bucket.location.uploads.bytes(PART_BYTES as u64) as usize;
        while (self.pending.len() >= PENDING_REQUESTS_MAX
            || self.pending.iter().map(|request| request.1).sum::<usize>() + bytes > limit)
            && let Some((oldest, _)) = self.pending.pop_front()
        {
            self.bucket.wait(oldest)?;
        }
        Ok(())
    }

    /// Waits for all requests.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.pending.drain(..).try_for_each(|(request, _)| self.bucket.wait(request))
    }

    pub(super) fn write(&mut self, object: &mut NewObject, mut bytes: Bytes) -> Result<()> {
        object.checksum.add(&bytes);
        while !bytes.is_empty() {
            if object.buffered_bytes == PART_BYTES {
                self.put_part(object)?;
            }
            let piece = bytes.split_to(bytes.len().min(PART_BYTES - object.buffered_bytes));
            object.buffered_bytes += piece.len();
            object.buffered.push(piece);
        }
        Ok(())
    }

    /// Starts the last requests for `object`. It is stored once [`finish`](Self::finish) has succeeded.
    pub(super) fn close(&mut self, mut object: NewObject) -> Result<Object> {
        if object.multipart.is_some() {
            self.put_part(&mut object)?;
        }
        let (size, payload, name) = (object.buffered_bytes, object.take_payload(), object.name);
        self.make_room(size)?;
        self.names.push(name.clone());
        if let Some(Multipart { upload: Started::Named(..), .. }) = object.multipart {
            self.names.push(format!("{name}{MULTIPART_SUFFIX}"));
        }
        let multipart = object.multipart;
        let request = self.bucket.spawn(|at| async move {
            let Some(Multipart { upload, parts }) = multipart else {
                return at.uploads.measure(size as u64, at.put(&name, payload)).await;
            };
            let Ok(parts) = futures::future::try_join_all(parts).await else {
                return Err(Error::request(at.url_of(&name), "a part was not stored"));
            };
            let completed = match upload {
                Started::Named(store, id) => {
                    store
                        .complete_multipart(&at.path(&name), &id, parts.into_iter().flatten().collect())
                        .await
                }
                Started::Anonymous(mut upload) => upload.complete().await,
            };
            completed.map(drop).map_err(|error| at.write_error(&name, &error))
        });
        self.pending.push_back((request, size));
        Ok(object.checksum)
    }

    /// Gives up an object. Its parts are removed with the other leftovers.
    pub(super) fn abandon(&mut self, object: NewObject) {
        if let Some(Multipart { upload: Started::Named(..), .. }) = object.multipart {
            self.names.push(object.name + MULTIPART_SUFFIX);
        }
    }

    fn put_part(&mut self, object: &mut NewObject) -> Result<()> {
        let (size, payload, name) = (object.buffered_bytes, object.take_payload(), object.name.clone());
        let multipart = match &mut object.multipart {
            Some(multipart) => multipart,
            unstarted => unstarted.insert(Multipart { upload: self.start(name.clone())?, parts: Vec::new() }),
        };
        self.make_room(size)?;
        let (index, path) = (multipart.parts.len(), self.bucket.location.path(&name));
        let put: BoxFuture<'static, _> = match &mut multipart.upload {
            Started::Named(store, id) => {
                let (store, id) = (store.clone(), id.clone());
                async move { store.put_part(&path, &id, index, payload).await.map(Some) }.boxed()
            }
            Started::Anonymous(upload) => upload.put_part(payload).map_ok(|()| None).boxed(),
        };
        let (sender, receiver) = oneshot::channel();
        multipart.parts.push(receiver);
        let request = self.bucket.spawn(|at| async move {
            // The receiver is gone if the object was abandoned.
            let stored = at.uploads.measure(size as u64, put).await;
            let _ = sender.send(stored.map_err(|error| at.write_error(&name, &error))?);
            Ok(())
        });
        self.pending.push_back((request, size));
        Ok(())
    }

    fn start(&self, name: String) -> Result<Started> {
        self.bucket.call(|at| async move {
            let (path, failed) = (at.path(&name), |error| at.write_error(&name, &error));
            let Some(store) = at.multipart.clone() else {
                return at.store.put_multipart(&path).await.map(Started::Anonymous).map_err(failed);
            };
            let id = store.create_multipart(&path).await.map_err(failed)?;
            at.put(&format!("{name}{MULTIPART_SUFFIX}"), id.clone().into()).await?;
            Ok(Started::Named(store, id))
        })
    }
}
