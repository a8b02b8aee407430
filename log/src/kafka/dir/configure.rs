//! Saving configuration changes and applying them to the open logs of a directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use kseg_format::TopicPartition;
use tracing::warn;

use super::{DirInner, LogDir};
use crate::embedded::hooks;
use crate::error::Result;
use crate::files::config::saved::{CONFIG_FILE, SavedConfig};
use crate::files::config::set_entry;
use crate::kafka::config::{ConfigResolver, LogConfig, ResolvedConfig, pairs};
use crate::kafka::partition::Log;

impl LogDir {
    /// The name of the file that stores directory defaults and the configuration of single partitions.
    pub const CONFIG_FILE: &str = CONFIG_FILE;

    /// Returns a snapshot of the directory's configuration, with the origin of each value.
    #[doc(hidden)]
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
        let mut config = self.config.lock();
        let (defaults, had_folder_settings) =
            (config.saved.defaults.clone(), config.saved.has_folder_settings);

        let result = change(&mut config).and_then(|value| {
            let ConfigResolver { topics, change_log, undo, .. } = &mut *config;
            for (name, _) in undo.iter() {
                change_log.admit_topic(&self.path, topics, name)?;
            }

            let has_new_defaults =
                config.saved.defaults != defaults || config.saved.has_folder_settings != had_folder_settings;
            let has_new_entries = !config.undo_saved.is_empty();
            if !has_new_defaults && !has_new_entries {
                self.write_topics(&mut config)?;
            } else if has_new_defaults || !self.log_entries(&mut config)? {
                let mut before = config.saved.clone();
                (before.defaults, before.has_folder_settings) = (defaults.clone(), had_folder_settings);
                config.undo_saved.clone().apply_to(&mut before);
                self.rewrite_saved(&mut config, before)?;
            }
            Ok(value)
        });

        let undo = std::mem::take(&mut config.undo);
        let undo_saved = std::mem::take(&mut config.undo_saved);
        if result.is_err() {
            for (name, topic) in undo.into_iter().rev() {
                config.replace_topic(&name, topic);
            }
            undo_saved.apply_to(&mut config.saved);
            (config.saved.defaults, config.saved.has_folder_settings) = (defaults, had_folder_settings);
        }
        result
    }

    /// Logs the current change in one line. Returns `false` if the files must be rewritten instead.
    fn log_entries(&self, config: &mut ConfigResolver) -> Result<bool> {
        let backend = &*self.options.backend;
        let ConfigResolver { topics, change_log, undo, saved, undo_saved, has_shared_values, .. } = config;
        // The manifest does not cover such lines, and the repair of a store would discard them.
        if hooks::is_store(self)
            || *has_shared_values
            || undo.len() > 1
            || !change_log.takes_entries_of(saved)
        {
            return Ok(false);
        }

        let change = undo_saved.differences_in(saved);
        change_log.admit_saved(&self.path, saved, change.clone())?;

        let name = undo.first().map(|(name, _)| name.as_str());
        match change_log.append_saved(backend, &self.path, topics, saved, name, change) {
            Err(_) if change_log.in_doubt => return Ok(false),
            appended => self.track_health(appended)?,
        }

        // The change is durable, and the next one tries the merge again.
        if change_log.is_long() {
            let merged = self.track_health(change_log.rewrite_if_space(backend, &self.path, topics, saved));
            self.background_errors.note("merge-topic-changes", merged);
        }
        Ok(true)
    }

    /// Saves the current change by replacing `kseg-config.json`, which has the values `on_disk`.
    fn rewrite_saved(&self, config: &mut ConfigResolver, mut on_disk: SavedConfig) -> Result<()> {
        let backend = &*self.options.backend;
        config.change_log.forget_saved_room();
        if config.change_log.has_saved_entries() {
            // The logged entries would override the new file.
            let mut topics = config.topics.clone();
            for (name, topic) in config.undo.iter().rev() {
                set_entry(&mut topics.0, name.clone(), topic.clone());
            }
            self.track_health(config.change_log.rewrite(backend, &self.path, &topics, &on_disk))?;
        }

        // A crash between the writes must not expose a value that nobody asked for. A broker's topic is therefore
        // marked before it is listed, and partitions start to follow a topic only after it has its new values.
        if !config.undo.is_empty() || config.change_log.in_doubt {
            let before = on_disk.clone();
            on_disk.copy_topics_from(&config.saved);
            if on_disk != before {
                self.track_health(on_disk.write(backend, &self.path))?;
                config.has_shared_values = false;
            }
            self.write_topics(config)?;
        }

        if config.saved != on_disk {
            self.track_health(config.saved.write(backend, &self.path))?;
            config.has_shared_values = false;
        }
        Ok(())
    }

    /// Saves the topics that the current change has touched.
    fn write_topics(&self, config: &mut ConfigResolver) -> Result<()> {
        if config.undo.is_empty() && !config.change_log.in_doubt {
            return Ok(());
        }

        let names: Vec<_> = config.undo.iter().map(|(name, _)| name.clone()).collect();
        let is_journalled = match config.undo[..] {
            [(_, None)] => hooks::journal_topic(self, config, &names[0])?,
            _ => false,
        };
        if !is_journalled {
            for name in &names {
                self.track_health(hooks::before_changing_topic(self, config, name))?;
            }
            self.write_entries(config, &names)?;
        }

        hooks::after_changing_topics(self, config, &names);
        Ok(())
    }

    /// Durably writes the topics, of which only those in `names` have changed.
    pub(super) fn write_entries(&self, config: &mut ConfigResolver, names: &[String]) -> Result<()> {
        hooks::before_listing_topics(self, config)?;

        let backend = &*self.options.backend;
        let ConfigResolver { topics, change_log, saved, .. } = config;
        self.track_health(match names {
            [name] => change_log.save(backend, &self.path, topics, saved, name),
            _ => change_log.rewrite(backend, &self.path, topics, saved),
        })
    }

    /// Moves the logged changes, if any, to `kseg-topics.json` and `kseg-config.json`.
    pub(super) fn merge_topic_changes(&self) -> Result<()> {
        let mut config = self.config.lock();
        hooks::before_listing_topics(self, &config)?;
        let ConfigResolver { topics, change_log, saved, .. } = &mut *config;
        if change_log.needs_merge() {
            change_log.rewrite_if_space(&*self.options.backend, &self.path, topics, saved)?;
        }

        hooks::after_changing_topics(self, &config, &[]);
        Ok(())
    }

    /// Writes `kseg-topics.json` even without topics, so that a copy of the closed directory replaces any later ones.
    pub(super) fn ensure_topics_file(&self) -> Result<()> {
        let mut config = self.config.lock();
        let ConfigResolver { topics, change_log, saved, .. } = &mut *config;
        if !self.is_only_copy() || change_log.has_topics_file() || !topics.0.is_empty() {
            return Ok(());
        }
        change_log.rewrite_if_space(&*self.options.backend, &self.path, topics, saved)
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
        if defaults.explicit_settings().is_empty() {
            return Ok(());
        }
        let mut changed: Vec<(TopicPartition, Arc<LogConfig>, Arc<Log>)> = Vec::new();
        {
            let mut resolver = self.config.lock();
            let previous = resolver.clone();
            resolver.add_defaults(defaults)?;
            for (partition, log) in self.open_logs() {
                let before = log.config();
                let own = changed_by_caller(&before, previous.partition(&partition).effective());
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

/// Returns the settings in `current` that a caller has changed or set since the log was given `resolved`.
fn changed_by_caller(current: &LogConfig, resolved: &LogConfig) -> BTreeMap<String, String> {
    let given = resolved.settings();
    let mut own = current.settings();
    own.retain(|key, value| given.get(key) != Some(value) || (current.is_set(key) && !resolved.is_set(key)));
    own
}
