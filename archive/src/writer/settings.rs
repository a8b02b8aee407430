//! The settings and checkpoints of the source directory, each read when it is first needed.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use kseg_format::{Offset, TopicPartition};
use kseg_log::LogConfig;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_store::internal::Source;

use super::Mode;
use crate::{Error, Result};

pub(super) struct Settings<'s> {
    source: &'s dyn Source,
    is_running: bool,
    resolver: OnceCell<Result<ConfigResolver>>,
    checkpoints: RefCell<BTreeMap<&'static str, BTreeMap<TopicPartition, Offset>>>,
}

impl<'s> Settings<'s> {
    pub(super) fn new(source: &'s dyn Source, mode: Mode) -> Self {
        let is_running = mode == Mode::Attached || source.is_locked();
        Settings { source, is_running, resolver: OnceCell::new(), checkpoints: RefCell::default() }
    }

    /// Returns whether a store or a broker has the directory open.
    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    pub(super) fn config(&self, partition: &TopicPartition) -> Result<LogConfig> {
        let read =
            || ConfigResolver::read(self.source.backend(), self.source.path(), &ConfigSources::default());
        let resolver = self.resolver.get_or_init(|| read().map_err(Error::local));
        Ok(resolver.as_ref().map_err(Error::clone)?.partition(partition).effective().clone())
    }

    /// Returns the entry of `partition` in the checkpoint file `name`.
    pub(super) fn checkpoint(
        &self,
        name: &'static str,
        partition: &TopicPartition,
    ) -> Result<Option<Offset>> {
        let read =
            || OffsetCheckpoint::new(self.source.path().join(name)).read(self.source.backend().names());
        Ok(match self.checkpoints.borrow_mut().entry(name) {
            Entry::Occupied(known) => known.get().get(partition).copied(),
            Entry::Vacant(unread) => unread.insert(read().map_err(Error::local)?).get(partition).copied(),
        })
    }
}
