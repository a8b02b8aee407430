//! An object store in memory that can disturb any request.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use futures::executor::block_on;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use kseg_archive::Archive;
use kseg_archive::object_store::memory::InMemory;
use kseg_archive::object_store::multipart::{MultipartStore, PartId};
use kseg_archive::object_store::path::Path;
use kseg_archive::object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use kseg_io_backends::internal::env;
use tokio::sync::RwLock;

use crate::link::Link;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The request fails without an effect.
    Fail,
    /// The request has its effect, and fails.
    LostReply,
    /// The request times out, and arrives just before the next manifest.
    LateBeforeCommit,
    /// The request times out, and arrives on [`Client::deliver`].
    Late,
    /// The request and all later ones fail.
    Kill,
}

pub(crate) const FAULTS: [Fault; 5] =
    [Fault::Fail, Fault::LostReply, Fault::LateBeforeCommit, Fault::Late, Fault::Kill];

/// Code that runs before the request that follows `skip` others, among those that start with `prefix`.
pub(crate) struct Action {
    prefix: &'static str,
    skip: usize,
    run: Box<dyn FnOnce() + Send>,
}

impl Action {
    fn is_due_at(&mut self, request: &str) -> bool {
        if !request.starts_with(self.prefix) {
            return false;
        }
        let is_due = self.skip == 0;
        self.skip = self.skip.saturating_sub(1);
        is_due
    }
}

#[derive(Default)]
pub(crate) struct State {
    /// The method and the object of each request.
    pub(crate) requests: Vec<String>,
    /// The index of a request, and its fault.
    pub(crate) fault: Option<(usize, Fault)>,
    pub(crate) action: Option<Action>,
    pub(crate) ignores_conditions: bool,
    /// The number of conditional puts that are still to get S3's status 409.
    pub(crate) conflicts: usize,
    pub(crate) denies_deletion: bool,
    /// The indexes of requests that fail.
    pub(crate) outage: Range<usize>,
    pub(crate) link: Link,
    /// Other objects that the next listings show, last first.
    pub(crate) stale_listings: Vec<Arc<InMemory>>,
    late: Option<BoxFuture<'static, ()>>,
}

/// What the server knows in addition to its objects.
#[derive(Default)]
struct Registry {
    /// The parts of the open multipart uploads, by id.
    uploads: BTreeMap<String, BTreeMap<usize, PutPayload>>,
    started_uploads: usize,
    stored_at: BTreeMap<Path, env::Instant>,
}

/// One process's connection to `objects`.
#[derive(Clone, Default)]
pub(crate) struct Client {
    pub(crate) objects: Arc<InMemory>,
    /// Requests hang while this is locked for writing.
    pub(crate) gate: Arc<RwLock<()>>,
    state: Arc<Mutex<State>>,
    registry: Arc<Mutex<Registry>>,
}

impl Client {
    /// Returns an undisturbed connection to the same objects.
    pub(crate) fn other(&self) -> Client {
        Client { objects: self.objects.clone(), registry: self.registry.clone(), ..Client::default() }
    }

    /// Returns an undisturbed connection to a copy of the objects.
    pub(crate) fn fork(&self) -> Client {
        Client { objects: Arc::new(self.objects.fork()), ..Client::default() }
    }

    /// Returns a handle that keeps no history.
    pub(crate) fn archive(&self) -> Archive {
        self.default_archive().grace_period(Duration::ZERO)
    }

    pub(crate) fn default_archive(&self) -> Archive {
        Archive::with_object_store("memory", Arc::new(self.clone())).unwrap().upload_interval(Duration::MAX)
    }

    /// Returns a handle without a history that can repeat the parts of an upload.
    pub(crate) fn multipart_archive(&self, part_bytes: usize) -> Archive {
        let archive = Archive::with_multipart_store("memory", Arc::new(self.clone())).unwrap();
        archive.upload_interval(Duration::MAX).grace_period(Duration::ZERO).part_bytes(part_bytes)
    }

    /// Returns the number of multipart uploads that were neither completed nor aborted.
    pub(crate) fn open_uploads(&self) -> usize {
        self.registry.lock().unwrap().uploads.len()
    }

    /// Aborts all multipart uploads, as a lifecycle rule does.
    pub(crate) fn lose_uploads(&self) {
        self.registry.lock().unwrap().uploads.clear();
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Disturbs the request after the next `skip` ones.
    pub(crate) fn inject(&self, skip: usize, fault: Fault) {
        let mut state = self.state();
        state.fault = Some((state.requests.len() + skip, fault));
    }

    /// Runs `action` before the request after the next `skip` ones.
    pub(crate) fn interleave(&self, skip: usize, action: impl FnOnce() + Send + 'static) {
        self.interleave_among("", skip, action);
    }

    /// Counts only the requests that start with `prefix`, because concurrent requests arrive in any order.
    pub(crate) fn interleave_among(
        &self,
        prefix: &'static str,
        skip: usize,
        action: impl FnOnce() + Send + 'static,
    ) {
        self.state().action = Some(Action { prefix, skip, run: Box::new(action) });
    }

    pub(crate) fn deliver(&self) {
        let late = self.state().late.take();
        late.into_iter().for_each(block_on);
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        block_on(self.objects.list(None).map_ok(|object| object.location.into()).try_collect()).unwrap()
    }

    /// Returns the total size of the objects.
    pub(crate) fn bytes(&self) -> u64 {
        block_on(self.objects.list(None).try_fold(0, async |sum, object| Ok(sum + object.size))).unwrap()
    }

    /// Returns the number of requests that start with `prefix`.
    pub(crate) fn count(&self, prefix: &str) -> usize {
        self.state().requests.iter().filter(|request| request.starts_with(prefix)).count()
    }

    /// Returns the name of the newest manifest.
    pub(crate) fn manifest(&self) -> Option<String> {
        self.names().into_iter().rfind(|name| name.starts_with("manifests/") && name.ends_with(".json"))
    }

    /// Deletes the newest manifest and its copy.
    pub(crate) fn lose_newest_manifest(&self) {
        let manifest = self.manifest().unwrap();
        for name in
            self.names().into_iter().filter(|name| name.starts_with(manifest.trim_end_matches("json")))
        {
            block_on(self.objects.delete(&name.into())).unwrap();
        }
    }

    async fn store(self, path: Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let result = self.objects.put_opts(&path, payload, options).await?;
        self.registry.lock().unwrap().stored_at.insert(path, env::Instant::now());
        Ok(result)
    }

    async fn request<T: Send + 'static>(
        self,
        name: String,
        effect: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        self.transfer(name, 0, effect).await
    }

    /// Runs a request that sends `bytes`.
    async fn transfer<T: Send + 'static>(
        self,
        name: String,
        bytes: usize,
        effect: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let stall = self.state().link.stall(&name);
        let delay = if stall.is_some() { Duration::ZERO } else { self.state().link.reserve(bytes) };
        let failure = stall.or_else(|| self.state().link.break_within(delay));
        if let Some(time) = failure {
            env::sleep(time);
            return Err(Error::Generic { store: "test", source: "the connection has failed".into() });
        }
        if !delay.is_zero() {
            env::sleep(delay);
        }
        if env::is_simulated() {
            // Each request has its own thread, so this reorders concurrent requests.
            env::sleep(Duration::from_micros(env::random() % 2000));
        }
        drop(self.gate.read().await);

        let (fault, action, late) = {
            let mut state = self.state();
            let index = state.requests.len();
            let is_due = name.starts_with("put manifests/")
                && matches!(state.fault, Some((_, Fault::LateBeforeCommit)));
            let recurring = state.link.judge(&name, bytes);
            let action = state.action.take_if(|action| action.is_due_at(&name));
            state.requests.push(name);
            let fault =
                state.fault.filter(|&(at, fault)| at == index || (at < index && fault == Fault::Kill));
            let fault = fault.or(state.outage.contains(&index).then_some((index, Fault::Fail)));
            let fault = fault.or(recurring?.map(|fault| (index, fault)));
            (fault, action, state.late.take_if(|_| is_due))
        };
        if let Some(action) = action {
            tokio::task::spawn_blocking(action.run).await.unwrap();
        }
        if let Some(late) = late {
            late.await;
        }
        match fault.map(|fault| fault.1) {
            None => return effect.await,
            Some(Fault::Fail | Fault::Kill) => {}
            Some(Fault::LostReply) => drop(effect.await),
            Some(Fault::Late | Fault::LateBeforeCommit) => self.state().late = Some(effect.map(drop).boxed()),
        }
        Err(Error::Generic { store: "test", source: "injected fault".into() })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[async_trait]
impl ObjectStore for Client {
    async fn put_opts(&self, path: &Path, payload: PutPayload, mut options: PutOptions) -> Result<PutResult> {
        if options.mode == PutMode::Create && self.state().conflicts > 0 {
            self.state().conflicts -= 1;
            return Err(Error::AlreadyExists { path: path.to_string(), source: "409".into() });
        }
        if self.state().ignores_conditions {
            options.mode = PutMode::Overwrite;
        }
        let (name, bytes) = (format!("put {path}"), payload.content_length());
        self.clone().transfer(name, bytes, self.clone().store(path.clone(), payload, options)).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let upload =
            Multipart { client: self.clone(), path: path.clone(), started: 0, parts: Arc::default() };
        self.clone().request(format!("start {path}"), async { Ok(Box::new(upload) as _) }).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let (objects, name, path) = (self.objects.clone(), format!("get {path}"), path.clone());
        self.clone().request(name, async move { objects.get_opts(&path, options).await }).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let client = self.clone();
        let delete = move |path: Path| {
            let (objects, name) = (client.objects.clone(), format!("delete {path}"));
            let is_denied = client.state().denies_deletion;
            client.clone().request(name, async move {
                if is_denied {
                    return Err(Error::PermissionDenied { path: path.into(), source: "403".into() });
                }
                objects.delete(&path).await.map(|()| path)
            })
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let objects = self.state().stale_listings.pop().unwrap_or_else(|| self.objects.clone());
        let prefix = prefix.cloned().unwrap_or_default();
        let name = format!("list {prefix}");
        let (lag, registry) = (self.state().link.listing_lag, self.registry.clone());
        let is_listed = move |object: &ObjectMeta| {
            let stored_at = registry.lock().unwrap().stored_at.get(&object.location).copied();
            std::future::ready(stored_at.is_none_or(|time| time.elapsed() >= lag))
        };
        self.clone()
            .request(name, async move { Ok(objects.list(Some(&prefix)).try_filter(is_listed)) })
            .try_flatten_stream()
            .boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!("an archive lists recursively")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("an archive copies nothing")
    }
}

fn no_such_upload(id: &str) -> Error {
    Error::NotFound { path: id.to_owned(), source: "NoSuchUpload".into() }
}

#[async_trait]
impl MultipartStore for Client {
    async fn create_multipart(&self, path: &Path) -> Result<String> {
        let registry = self.registry.clone();
        let start = async move {
            let mut registry = registry.lock().unwrap();
            registry.started_uploads += 1;
            let id = registry.started_uploads.to_string();
            registry.uploads.insert(id.clone(), BTreeMap::new());
            Ok(id)
        };
        self.clone().request(format!("start {path}"), start).await
    }

    async fn put_part(&self, path: &Path, id: &String, index: usize, payload: PutPayload) -> Result<PartId> {
        let (registry, id, bytes) = (self.registry.clone(), id.clone(), payload.content_length());
        let store = async move {
            let mut registry = registry.lock().unwrap();
            registry.uploads.get_mut(&id).ok_or_else(|| no_such_upload(&id))?.insert(index, payload);
            Ok(PartId { content_id: index.to_string() })
        };
        self.clone().transfer(format!("part {path}"), bytes, store).await
    }

    async fn complete_multipart(&self, path: &Path, id: &String, parts: Vec<PartId>) -> Result<PutResult> {
        let (client, target, id) = (self.clone(), path.clone(), id.clone());
        let complete = async move {
            let stored =
                client.registry.lock().unwrap().uploads.remove(&id).ok_or_else(|| no_such_upload(&id))?;
            let payload =
                parts.iter().flat_map(|part| &stored[&part.content_id.parse().unwrap()]).cloned().collect();
            client.store(target, payload, PutOptions::default()).await
        };
        self.clone().request(format!("complete {path}"), complete).await
    }

    async fn abort_multipart(&self, path: &Path, id: &String) -> Result<()> {
        let (registry, id) = (self.registry.clone(), id.clone());
        let abort = async move {
            registry.lock().unwrap().uploads.remove(&id).map(drop).ok_or_else(|| no_such_upload(&id))
        };
        self.clone().request(format!("abort {path}"), abort).await
    }
}

/// An upload that completes with the parts that have arrived, even if some are missing.
#[derive(Debug)]
struct Multipart {
    client: Client,
    path: Path,
    started: usize,
    parts: Arc<Mutex<BTreeMap<usize, PutPayload>>>,
}

#[async_trait]
impl MultipartUpload for Multipart {
    fn put_part(&mut self, payload: PutPayload) -> UploadPart {
        self.started += 1;
        let (parts, index) = (self.parts.clone(), self.started);
        let store = async move {
            parts.lock().unwrap().insert(index, payload);
            Ok(())
        };
        self.client.clone().request(format!("part {}", self.path), store).boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let payload: PutPayload = self.parts.lock().unwrap().values().flatten().cloned().collect();
        let (objects, path) = (self.client.objects.clone(), self.path.clone());
        self.client
            .clone()
            .request(format!("complete {path}"), async move { objects.put(&path, payload).await })
            .await
    }

    async fn abort(&mut self) -> Result<()> {
        Ok(())
    }
}
