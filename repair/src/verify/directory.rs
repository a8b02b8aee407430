//! The data directory around the partitions that are verified.

use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::RECOVERY_POINTS;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::inspect::{DirSnapshot, gap};
use kseg_log::internal::own_files::MANIFEST;

use super::manifest::or_report;
use super::report::Report;
use crate::sync::env::OnceLock;

pub(super) struct Directory<'a> {
    backend: &'a dyn Backend,
    pub(super) snapshot: DirSnapshot,
    /// The caller's topic configuration.
    given_config: Option<&'a ConfigResolver>,
    /// Otherwise the directory's own configuration, once a gap has needed it.
    own_config: OnceLock<Option<ConfigResolver>>,
}

impl<'a> Directory<'a> {
    pub(super) fn new(
        backend: &'a dyn Backend,
        snapshot: DirSnapshot,
        config: Option<&'a ConfigResolver>,
    ) -> Self {
        Directory { backend, snapshot, given_config: config, own_config: OnceLock::new() }
    }

    /// Loads the snapshot of `root`, and reports a manifest that is unreadable or from a later release.
    pub(super) fn load(
        backend: &'a dyn Backend,
        root: &Path,
        config: Option<&'a ConfigResolver>,
        report: &mut Report,
    ) -> Self {
        let loaded = DirSnapshot::load(backend, root).and_then(|snapshot| snapshot.infer_if_store(backend));
        let snapshot = or_report(loaded.map(Some), &root.join(MANIFEST), report);
        Directory::new(
            backend,
            snapshot.unwrap_or_else(|| DirSnapshot::without_claims(backend, root)),
            config,
        )
    }

    pub(super) fn refreshed(&self) -> Self {
        let snapshot = self.snapshot.refreshed(self.backend).unwrap_or_else(|_| self.snapshot.clone());
        Directory::new(self.backend, snapshot, self.given_config)
    }

    /// Returns whether the configuration shows that a partition is not compacted.
    pub(super) fn is_uncompacted(&self, partition: &TopicPartition) -> bool {
        gap::is_uncompacted(
            self.config(),
            partition,
            self.snapshot.stored.manifest.is_store || self.get(RECOVERY_POINTS, partition).is_some(),
        )
    }

    /// Replaces the errors that the formats of a newer Kafka explain.
    pub(super) fn mark_newer(&self, report: &mut Report) {
        super::newer::mark_newer(self.backend, report, &|| {
            self.config().is_some_and(ConfigResolver::is_newer_node)
        });
    }

    /// Returns the configuration, or `None` if it is unreadable.
    pub(super) fn config(&self) -> Option<&ConfigResolver> {
        let read =
            || ConfigResolver::read(self.backend, self.snapshot.root(), &ConfigSources::default()).ok();
        self.given_config.or_else(|| self.own_config.get_or_init(read).as_ref())
    }

    /// Returns a partition's entry in a checkpoint.
    pub(super) fn get(&self, name: &str, partition: &TopicPartition) -> Option<i64> {
        self.snapshot.checkpointed(name, partition).map(Offset::get)
    }

    /// Returns the line of that entry.
    pub(super) fn line(&self, name: &str, partition: &TopicPartition) -> Option<u64> {
        let prefix = format!("{} {} ", partition.topic, partition.partition);
        let mut lines = self.snapshot.checkpoint_bytes(name).ok()?.split(|byte| *byte == b'\n');
        Some(lines.position(|line| line.starts_with(prefix.as_bytes()))? as u64 + 1)
    }
}
