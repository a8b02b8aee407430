//! Saving configuration changes and applying them to the open logs of a directory.

use std::sync::Arc;

use kseg_format::TopicPartition;
use tracing::warn;

use super::{DirInner, LogDir};
use crate::error::Result;
use crate::kafka::config::{CONFIG_FILE, ConfigResolver, LogConfig, ResolvedConfig, pairs};
use crate::kafka::partition::Log;
use crate::store::hooks;

impl LogDir {
    /// The name of the file that stores directory defaults and the configuration of single partitions.
    pub const CONFIG_FILE: &str = CONFIG_FILE;

    /// Returns a snapshot of the directory's configuration, with the origin of each value.
    pub fn resolver(&self) -> ConfigResolver {
        self.inner.config.lock().clone()
    }

    /// Returns the warnings raised since the directory was opened: unknown configuration, settings without effect, and
    /// compacted topics without a cleaner. Each is also logged once through `tracing`.
    pub fn warnings(&self) -> Vec<String> {
        self.inner.warnings.lock().iter().cloned().collect()
    }

    /// Discards the configurations passed to [`get_or_create`](Self::get_or_create) and the directory defaults saved by
    /// earlier runs. Every log then follows its topic, which may shorten its retention.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io), [`Error::Offline`](crate::Error::Offline).
    pub fn clear_saved_config(&self) -> Result<()> {
        self.inner.save_config(ConfigResolver::clear_saved)?;
        self.inner.reconfigure(&self.inner.open_logs())
    }
}

impl DirInner {
    pub(crate) fn warn(&self, message: String) {
        if self.warnings.lock().insert(message.clone()) {
            warn!(dir = %self.path.display(), "{message}");
        }
    }

    /// Changes the topics or the saved configuration durably. If `change` or a write fails, the old values stay in force.
    pub(super) fn try_save_config<T>(
        &self,
        change: impl FnOnce(&mut ConfigResolver) -> Result<T>,
    ) -> Result<T> {
        let _call = self.serve()?;
        let backend = &*self.options.backend;
        let mut config = self.config.lock();
        let saved = config.saved.clone();
        let result = change(&mut config).and_then(|value| {
            // A crash between the writes must not expose a value that nobody asked for. A broker's topic is therefore
            // marked before it is listed, and partitions start to follow a topic only after it has its new values.
            let mut on_disk = saved.clone();
            if !config.undo.is_empty() || config.change_log.in_doubt {
                on_disk.copy_topics_from(&config.saved);
                if on_disk != saved {
                    self.track_health(on_disk.write(backend, &self.path))?;
                }
                let names: Vec<_> = config.undo.iter().map(|(name, _)| name.clone()).collect();
                for name in &names {
                    self.track_health(hooks::before_changing_topic(self, &mut config, name))?;
                }

                let ConfigResolver { topics, change_log, undo, .. } = &mut *config;
                self.track_health(match &undo[..] {
                    [(name, _)] if self.embedded => change_log.save(backend, &self.path, topics, name),
                    _ => change_log.rewrite(backend, &self.path, topics),
                })?;

                hooks::after_changing_topics(self, &config, &names);
                self.background_errors
                    .note("manifest", self.track_health(hooks::seal_manifest(self, &mut config)));
            }
            if config.saved != on_disk {
                self.track_health(config.saved.write(backend, &self.path))?;
            }
            Ok(value)
        });
        let undo = std::mem::take(&mut config.undo);
        if result.is_err() {
            undo.into_iter().rev().for_each(|(name, topic)| drop(config.topics.set(name, topic)));
            config.saved = saved;
        }
        result
    }

    /// Moves the logged changes of topics, if any, to `kseg-topics.json`.
    pub(super) fn merge_topic_changes(&self) -> Result<()> {
        let mut config = self.config.lock();
        let ConfigResolver { topics, change_log, .. } = &mut *config;
        change_log.merge(&*self.options.backend, &self.path, topics)?;

        hooks::after_changing_topics(self, &config, &[]);
        Ok(())
    }

    pub(crate) fn save_config(&self, change: impl FnOnce(&mut ConfigResolver)) -> Result<()> {
        self.try_save_config(|config| {
            change(config);
            Ok(())
        })
    }

    /// Saves the configuration of a partition, or removes it if `config` is `None`.
    pub(super) fn save_partition_config(
        &self,
        partition: &TopicPartition,
        config: Option<&LogConfig>,
    ) -> Result<()> {
        if self.config.lock().is_saved(partition, config) {
            return Ok(());
        }
        self.save_config(|resolver| resolver.save_partition(partition, config))
    }

    /// Returns the configuration for a partition's log and raises its warnings.
    fn resolve(&self, resolver: &ConfigResolver, partition: &TopicPartition) -> ResolvedConfig {
        let resolved = resolver.partition(partition);
        for warning in resolved.warnings() {
            self.warn(format!("topic {}: {warning}", partition.topic));
        }
        resolved
    }

    /// Gives a partition's log its configuration.
    pub(super) fn configure(
        &self,
        resolver: &ConfigResolver,
        partition: &TopicPartition,
        log: &Log,
    ) -> Result<()> {
        let resolved = self.resolve(resolver, partition);
        log.limit_record_size(resolved.record_size_max);
        log.update_config(resolved.effective().clone())
    }

    /// Applies the current configuration to `logs`.
    pub(super) fn reconfigure(&self, logs: &[(TopicPartition, Arc<Log>)]) -> Result<()> {
        logs.iter().try_for_each(|(partition, log)| self.reconfigure_log(partition, log))
    }

    pub(super) fn reconfigure_log(&self, partition: &TopicPartition, log: &Log) -> Result<()> {
        let before = log.config();
        {
            // The lock orders concurrent changes, so the log ends up with the latest.
            let resolver = self.config.lock();
            self.configure(&resolver, partition, log)?;
        }
        self.notify_cleaner(partition, &before, &log.config())
    }

    fn notify_cleaner(&self, partition: &TopicPartition, old: &LogConfig, new: &LogConfig) -> Result<()> {
        let ended = old.cleanup_policy.compact && !new.cleanup_policy.compact;
        self.compaction().map_or(Ok(()), |cleaner| cleaner.configured(partition, ended))
    }

    /// Applies and saves directory defaults. Values set with [`Log::update_config`] are kept.
    pub(super) fn add_defaults(&self, defaults: &LogConfig) -> Result<()> {
        if *defaults == LogConfig::default() {
            return Ok(());
        }
        let mut changed: Vec<(TopicPartition, Arc<LogConfig>, Arc<Log>)> = Vec::new();
        {
            let mut resolver = self.config.lock();
            let previous = resolver.clone();
            resolver.add_defaults(defaults)?;
            for (partition, log) in self.open_logs() {
                let before = log.config();
                let resolved = previous.partition(&partition).effective().settings();
                let mut own = before.settings();
                own.retain(|key, value| resolved.get(key) != Some(value));
                let config = self.resolve(&resolver, &partition).effective().clone();
                log.update_config(config.with_pairs(pairs(&own))?)?;
                changed.push((partition, before, log));
            }
        }
        for (partition, before, log) in changed {
            self.notify_cleaner(&partition, &before, &log.config())?;
        }
        self.save_config(ConfigResolver::save_defaults)
    }
}
