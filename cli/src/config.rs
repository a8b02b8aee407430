//! Command-line options that supply topic configuration.

use std::path::{Path, PathBuf};

use clap::Args;
use kseg_io_backends::StdBackend;
use kseg_log::LogConfig;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::cluster::ClusterMetadata;

use crate::error::{Error, Result};
use crate::node::{contains, is_same};
use crate::node_dirs::{self, NodeDirs};
use crate::ui;

#[derive(Debug, Args)]
pub(crate) struct SourceArgs {
    /// Directory with the broker's KRaft metadata log (metadata.log.dir), if --server-properties does not lead to it
    #[arg(long, value_name = "DIR", global = true)]
    metadata_dir: Option<PathBuf>,
    /// The broker's server.properties, for the settings that a topic does not override
    #[arg(long, value_name = "FILE", global = true)]
    server_properties: Option<PathBuf>,
}

impl SourceArgs {
    /// Returns the [sources](Self::sources) for the data directory `dir`, or fails if one does not fit it.
    ///
    /// The exit code is 1 and not that of a usage error, because scripts depend on it.
    pub(crate) fn checked(&self, settings: &[String], dir: &Path) -> Result<ConfigSources> {
        // A pipe can be read only once.
        let is_pipe = |path: &Path| path.metadata().is_ok_and(|file| !file.is_file() && !file.is_dir());
        let properties = self.server_properties.as_deref().filter(|path| !is_pipe(path));
        let mut sources = properties
            .and_then(|path| ConfigOption::ServerProperties.mistake(path, dir))
            .or_else(|| ConfigOption::MetadataDir.mistake(self.metadata_dir.as_deref()?, dir))
            .map_or_else(|| self.sources(settings), |mistake| Err(Error::Source(mistake)))?;
        if sources.metadata_dir.is_none() {
            sources.metadata_dir = self.node_dirs(dir).map(|dirs| dirs.metadata_dir);
            // An unusable log that the user did not name only leaves the configuration unknown.
            let is_unusable = || ConfigResolver::read(&StdBackend::new(), dir, &sources).is_err();
            if sources.metadata_dir.as_ref().is_some_and(|own| is_same(own, dir) || is_unusable()) {
                sources.metadata_dir = None;
            }
        }
        Ok(sources)
    }

    /// Returns the directories in `--server-properties`, unless `dir` is not one of them and so may be a copy.
    fn node_dirs(&self, dir: &Path) -> Option<NodeDirs> {
        node_dirs::of(self.server_properties.as_ref()?).ok().filter(|dirs| contains(&dirs.all(), dir))
    }

    /// Returns the other entries of `log.dirs` of the node that has `dir`.
    pub(crate) fn other_dirs(&self, dir: &Path) -> Vec<PathBuf> {
        self.node_dirs(dir)
            .into_iter()
            .flat_map(|dirs| dirs.log_dirs)
            .filter(|other| !is_same(other, dir))
            .collect()
    }

    /// Returns the configuration sources, with the validated `--set` values as overrides.
    pub(crate) fn sources(&self, settings: &[String]) -> Result<ConfigSources> {
        let pairs = key_values("--set", settings)?;
        LogConfig::from_pairs(pairs.iter().copied())
            .map_err(|error| Error::Usage(format!("--set: {error}")))?;
        let mut sources = ConfigSources::default();
        sources.metadata_dir = self.metadata_dir.clone();
        sources.server_properties = self.server_properties.clone();
        sources.overrides.extend(pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())));
        Ok(sources)
    }
}

/// An option that names a configuration source.
#[derive(Clone, Copy)]
pub(crate) enum ConfigOption {
    MetadataDir,
    ServerProperties,
}

impl ConfigOption {
    /// Describes why `path` is the wrong value for the data directory `dir`. A damaged metadata log is not a mistake.
    pub(crate) fn mistake(self, path: &Path, dir: &Path) -> Option<String> {
        let mut one = ConfigSources::default();
        let (option, value) = match self {
            ConfigOption::MetadataDir => ("--metadata-dir", &mut one.metadata_dir),
            ConfigOption::ServerProperties => ("--server-properties", &mut one.server_properties),
        };
        *value = Some(path.to_owned());
        let cause = match (path.metadata(), self) {
            (Err(error), _) => error.to_string(),
            (Ok(file), ConfigOption::MetadataDir) if !file.is_dir() => "not a directory".to_owned(),
            _ => match ConfigResolver::read(&StdBackend::new(), dir, &one).err()? {
                kseg_log::Error::Io(error) if error.path() == path => error.io_error().to_string(),
                kseg_log::Error::Metadata { path: at, cause }
                    if at == path && !self.names_damaged_log(path) =>
                {
                    cause
                }
                _ => return None,
            },
        };
        Some(format!("{option} {}: {cause}", ui::path(path)))
    }

    /// Returns whether `path` leads to a metadata log that cannot be replayed.
    fn names_damaged_log(self, path: &Path) -> bool {
        matches!(self, ConfigOption::MetadataDir)
            && matches!(
                ClusterMetadata::read(&StdBackend::new(), path),
                Err(kseg_log::Error::Metadata { .. })
            )
    }
}

/// Returns the configuration of `dir` if its metadata log is readable and shows a newer Kafka.
pub(crate) fn newer_node(dir: &Path, sources: &ConfigSources) -> Option<ConfigResolver> {
    ConfigResolver::read(&StdBackend::new(), dir, sources).ok().filter(ConfigResolver::is_newer_node)
}

/// The sources that a command already has, for advice about unknown topic configuration.
#[derive(Clone, Copy)]
pub(crate) struct KnownSources {
    pub(crate) is_zookeeper: bool,
    pub(crate) metadata_log: bool,
    pub(crate) server_properties: bool,
    pub(crate) overrides: bool,
}

impl KnownSources {
    /// Returns advice that names only the options that can help. `has_set` says whether the command has `--set`.
    pub(crate) fn hint(self, has_set: bool) -> String {
        let (and_set, or_set) = match (has_set, self.overrides) {
            (false, _) => ("", ""),
            (true, false) => (" and pass them with --set", ", or use --set"),
            (true, true) => (" and add the missing ones", ", or add the missing settings"),
        };
        if self.is_zookeeper {
            return format!(
                "this broker keeps topic settings in ZooKeeper, so look them up with kafka-configs.sh{and_set}"
            );
        }
        let hint = match (self.metadata_log, self.server_properties) {
            (false, false) => "pass --metadata-dir and --server-properties",
            (false, true) => "also pass --metadata-dir with the broker's metadata.log.dir",
            (true, false) => "also pass --server-properties",
            (true, true) => {
                "check that the metadata log is readable and lists these topics with the same ids"
            }
        };
        format!("{hint}{or_set}")
    }
}

/// Splits the `KEY=VALUE` arguments of `option`.
pub(crate) fn key_values<'a>(option: &str, given: &'a [String]) -> Result<Vec<(&'a str, &'a str)>> {
    let split = |setting: &'a String| {
        let refused = || Error::Usage(format!("{option} {setting}: missing '='; use KEY=VALUE"));
        setting.split_once('=').ok_or_else(refused)
    };
    given.iter().map(split).collect()
}
