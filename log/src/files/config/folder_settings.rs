//! `kseg-settings.json`: the settings of a log that was opened without a data directory.
//!
//! ```json
//! { "version": 1, "config": { "cleanup.policy": "compact" }, "crc32c": 1234567890 }
//! ```
//!
//! The file is in the log's folder, and has only the keys that a caller has set. It is replaced atomically and durably. Kafka
//! ignores it.
//!
//! A `LogDir` or the tool that opens the parent applies these settings, and the topic's own settings take precedence. On a full disk, a
//! log opens with its new settings and saves them at its close. If they change retention or compaction, it first removes the old file.

use std::path::Path;

use kseg_io_backends::Backend;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::file_limits;
use crate::kafka::config::LogConfig;
use crate::kafka::config::resolved::{COMPACTION_KEYS, POLICY, RETENTION_KEYS, Settings, pairs};
use crate::own_files::SETTINGS;

const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    version: u32,
    config: Settings,
    crc32c: u32,
}

/// The settings of an open log, and those that its file has.
#[derive(Debug)]
pub(crate) struct FolderSettings {
    current: Settings,
    /// Differs from `current` until the next [`save`](Self::save) that finds space.
    saved: Settings,
    has_file: bool,
}

impl FolderSettings {
    /// Reads the settings in `folder`, and adds the keys that `config` sets.
    pub(crate) fn load(backend: &dyn Backend, folder: &Path, config: &LogConfig) -> Result<Self> {
        let saved = read_file(backend, folder)?;
        let has_file = saved.is_some();
        let saved = saved.unwrap_or_default();

        let mut current = saved.clone();
        current.extend(config.explicit_settings());
        Ok(FolderSettings { current, saved, has_file })
    }

    pub(crate) fn current(&self) -> &Settings {
        &self.current
    }

    /// Replaces the settings with the keys that `config` sets, and saves them. After an error, the old ones stay in force.
    pub(crate) fn replace(&mut self, backend: &dyn Backend, folder: &Path, config: &LogConfig) -> Result<()> {
        let previous = std::mem::replace(&mut self.current, config.explicit_settings());
        self.save(backend, folder).inspect_err(|_| self.current = previous)
    }

    /// Writes the settings if the file has others.
    ///
    /// A full disk is not an error, because a lower retention may be the way to free space.
    pub(crate) fn save(&mut self, backend: &dyn Backend, folder: &Path) -> Result<()> {
        if self.current == self.saved { Ok(()) } else { self.store(backend, folder) }
    }

    /// Writes the file even without settings, so that a copy of the closed log replaces any later ones.
    pub(crate) fn ensure_file(&mut self, backend: &dyn Backend, folder: &Path) -> Result<()> {
        if self.has_file { Ok(()) } else { self.store(backend, folder) }
    }

    fn store(&mut self, backend: &dyn Backend, folder: &Path) -> Result<()> {
        match write(backend, folder, &self.current) {
            Ok(()) => {
                self.saved.clone_from(&self.current);
                self.has_file = true;
            }
            Err(error) if error.is_disk_full() => {
                tracing::warn!(dir = %folder.display(), "the settings are not saved yet: {error}");
                self.remove_outdated_cleanup(backend, folder)?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes the file if the next open would otherwise remove records by settings that the caller has replaced.
    fn remove_outdated_cleanup(&mut self, backend: &dyn Backend, folder: &Path) -> Result<()> {
        let mut keys = RETENTION_KEYS.into_iter().chain(COMPACTION_KEYS).chain([POLICY]);
        if self.saved.is_empty() || keys.all(|key| self.saved.get(key) == self.current.get(key)) {
            return Ok(());
        }

        backend.names().remove(&folder.join(SETTINGS))?;
        backend.names().sync_dir(folder)?;
        self.saved.clear();
        self.has_file = false;
        Ok(())
    }
}

/// Returns the settings in `folder`, which are empty if it has no such file.
///
/// # Errors
/// [`Error::Metadata`] if the file is damaged, and [`Error::Io`].
pub fn read(backend: &dyn Backend, folder: &Path) -> Result<Settings> {
    Ok(read_file(backend, folder)?.unwrap_or_default())
}

fn read_file(backend: &dyn Backend, folder: &Path) -> Result<Option<Settings>> {
    let path = folder.join(SETTINGS);
    let Some(bytes) = file_limits::SETTINGS.read(backend.names(), &path)? else { return Ok(None) };

    parse(&bytes).map(Some).map_err(|cause| {
        let cause = format!("{cause}; restore the file, or remove it and open the log with its settings");
        Error::Metadata { path, cause }
    })
}

fn parse(bytes: &[u8]) -> Result<Settings, String> {
    let file: File = serde_json::from_slice(bytes).map_err(|error| format!("invalid JSON: {error}"))?;
    if file.version != VERSION {
        return Err(format!("unsupported version {}: expected {VERSION}", file.version));
    }
    if file.crc32c != checksum(&file.config) {
        return Err("the checksum does not match the settings".to_owned());
    }

    LogConfig::from_pairs(pairs(&file.config)).map_err(|error| error.to_string())?;
    Ok(file.config)
}

fn write(backend: &dyn Backend, folder: &Path, settings: &Settings) -> Result<()> {
    let file = File { version: VERSION, config: settings.clone(), crc32c: checksum(settings) };
    let mut text = serde_json::to_vec_pretty(&file).expect("strings and numbers are valid JSON");
    text.push(b'\n');

    Ok(file_limits::SETTINGS.replace(backend.names(), &folder.join(SETTINGS), &text)?)
}

/// Returns the CRC-32C of one line `key=value` for each setting, in the order of the keys.
fn checksum(settings: &Settings) -> u32 {
    let lines: String = pairs(settings).map(|(key, value)| format!("{key}={value}\n")).collect();
    crc32c::crc32c(lines.as_bytes())
}
