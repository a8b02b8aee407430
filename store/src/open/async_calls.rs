//! The async forms of the calls that open, change, maintain and close a store.

use std::path::Path;
use std::sync::Arc;

use crate::handles::store::check_not_reserved;
use crate::tasks::worker::{Lane, Worker};
use crate::{Result, Store, StoreBuilder, Topic, TopicConfig};

impl StoreBuilder {
    /// Opens a store like [`open`](Self::open) without blocking the thread.
    ///
    /// If the future is dropped, the store is still opened and then closed. It is locked until then.
    ///
    /// # Errors
    /// The same as [`open`](Self::open).
    pub async fn open_async(self, path: impl AsRef<Path>) -> Result<Store> {
        let path = path.as_ref().to_owned();
        Worker::default().call(move || self.open(path)).await
    }
}

impl Store {
    /// Opens a store like [`open`](Self::open) without blocking the thread. See [`StoreBuilder::open_async`].
    ///
    /// # Errors
    /// The same as [`open`](Self::open).
    pub async fn open_async(path: impl AsRef<Path>) -> Result<Store> {
        Store::builder().open_async(path).await
    }

    /// Works like [`topic`](Self::topic) without blocking the thread. An existing topic is returned at once.
    ///
    /// If the future is dropped, the topic may still be created.
    ///
    /// # Errors
    /// The same as [`topic`](Self::topic).
    pub async fn topic_async(&self, name: &str) -> Result<Topic> {
        check_not_reserved(name)?;
        self.shared.catalog.worker.after_cancelled(Lane::Topics, name).await;
        let topic = self.shared.catalog.get(name).filter(|topic| topic.is_whole());
        match topic.filter(|topic| topic.logs().take(1).any(|log| log.is_open())) {
            Some(state) => Ok(Topic { state, store: self.shared.clone() }),
            None => self.topic_with_async(name, TopicConfig::new()).await,
        }
    }

    /// Works like [`topic_with`](Self::topic_with) without blocking the thread. Changes to topics run one at a time.
    ///
    /// If the future is dropped, the change may still be made.
    ///
    /// # Errors
    /// The same as [`topic_with`](Self::topic_with).
    pub async fn topic_with_async(&self, name: &str, config: TopicConfig) -> Result<Topic> {
        check_not_reserved(name)?;
        let (catalog, name) = (self.shared.catalog.clone(), name.to_owned());
        let subject = name.clone();
        let configure = move || {
            let topic = catalog.configure(&name, &config)?;
            // `Topic::partition` then does not block the caller's thread. It reports a partition that has failed.
            drop(catalog.open_partitions(&topic));
            Ok::<_, crate::Error>(topic)
        };
        let state = self.shared.catalog.worker.change(Lane::Topics, subject, configure).await?;
        Ok(Topic { state, store: self.shared.clone() })
    }

    /// Works like [`delete_topic`](Self::delete_topic) without blocking the thread.
    ///
    /// If the future is dropped, the topic may still be deleted.
    ///
    /// # Errors
    /// The same as [`delete_topic`](Self::delete_topic).
    pub async fn delete_topic_async(&self, name: &str) -> Result<()> {
        check_not_reserved(name)?;
        let store = self.clone();
        let subject = name.to_owned();
        let name = name.to_owned();

        // The removal of the files starts in its own lane, even if this future is dropped.
        let delete = move || {
            let catalog = Arc::clone(&store.shared.catalog);
            let (removing, deleted) = catalog.delete(&name);
            let lane = Lane::of(&name);
            catalog.worker.start(lane, move || store.finish_topic_deletion(removing, deleted))
        };
        self.shared.catalog.worker.change(Lane::Topics, subject, delete).await.await
    }

    /// Works like [`run_maintenance`](Self::run_maintenance) without blocking the thread or other async calls.
    ///
    /// If the future is dropped, the run continues and keeps the store open.
    ///
    /// # Errors
    /// The same as [`run_maintenance`](Self::run_maintenance).
    pub async fn run_maintenance_async(&self) -> Result<()> {
        let store = self.clone();
        self.shared.catalog.worker.call_in(Lane::Maintenance, move || store.run_maintenance()).await
    }

    /// Works like [`close`](Self::close) without blocking the thread. Dropping the last handle of an open store blocks.
    ///
    /// If the future is dropped after it was polled, the store is still closed.
    ///
    /// # Errors
    /// The same as [`close`](Self::close).
    pub async fn close_async(&self) -> Result<()> {
        let store = self.clone();
        self.shared.catalog.worker.call_in(Lane::Close, move || store.close()).await
    }
}
