//! Command-line options that supply topic configuration.

use std::path::PathBuf;

use clap::Args;
use kseg_log::{ConfigSources, LogConfig};

use crate::error::{Error, Result};

/// Advice for a message about unknown configuration.
pub(crate) const UNKNOWN_HINT: &str = "pass --metadata-dir and --server-properties";
/// The same advice for a broker that has no metadata log.
pub(crate) const ZOOKEEPER_HINT: &str =
    "this broker keeps topic settings in ZooKeeper, so pass them with --set";

#[derive(Debug, Args)]
pub(crate) struct SourceArgs {
    /// Directory with the broker's KRaft metadata log (metadata.log.dir), if it is not the data directory
    #[arg(long, value_name = "DIR", global = true)]
    metadata_dir: Option<PathBuf>,
    /// The broker's server.properties, for the settings that a topic does not override
    #[arg(long, value_name = "FILE", global = true)]
    server_properties: Option<PathBuf>,
}

impl SourceArgs {
    /// Returns advice about unknown configuration that names only the options not given yet.
    pub(crate) fn unknown_hint(&self) -> &'static str {
        match (&self.metadata_dir, &self.server_properties) {
            (None, None) => UNKNOWN_HINT,
            (None, Some(_)) => "also pass --metadata-dir with the broker's metadata.log.dir",
            (Some(_), None) => "also pass --server-properties",
            (Some(_), Some(_)) => {
                "check that the metadata log belongs to this cluster and lists these topics"
            }
        }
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

/// Splits the `KEY=VALUE` arguments of `option`.
pub(crate) fn key_values<'a>(option: &str, given: &'a [String]) -> Result<Vec<(&'a str, &'a str)>> {
    let split = |setting: &'a String| {
        let refused = || Error::Usage(format!("{option} {setting}: missing '='; use KEY=VALUE"));
        setting.split_once('=').ok_or_else(refused)
    };
    given.iter().map(split).collect()
}
