//! Configuration errors.

use std::fmt;

use crate::error::debug_as_message;

/// An invalid configuration, with the key, the value and a hint for correcting it.
///
/// Source: Kafka `ConfigException` and `InvalidConfigurationException`.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// There is no such key. Remove it, or correct its spelling.
    #[error("unknown configuration key {key} (given as {key}={value}): {allowed}")]
    UnknownKey {
        /// The key as given.
        key: String,
        /// Its value as given.
        value: String,
        /// A hint, such as similar keys or a note that Kafka removed the key.
        allowed: String,
    },
    /// The value is not of the key's type, or outside its range.
    #[error("{key}={value} is invalid: expected {allowed}")]
    InvalidValue {
        /// The key.
        key: String,
        /// The value as given.
        value: String,
        /// A description of the valid values.
        allowed: String,
    },
    /// Two individually valid values conflict with each other.
    #[error("{key}={value} is invalid: {allowed}")]
    Conflict {
        /// The rejected key.
        key: String,
        /// The value of the rejected key.
        value: String,
        /// The relation that must hold, with the other key and its value.
        allowed: String,
    },
}

debug_as_message!(ConfigError);

impl ConfigError {
    pub(crate) fn invalid(key: &str, value: impl fmt::Display, allowed: impl fmt::Display) -> ConfigError {
        ConfigError::InvalidValue {
            key: key.to_owned(),
            value: value.to_string(),
            allowed: allowed.to_string(),
        }
    }

    /// Returns the rejected key.
    pub fn key(&self) -> &str {
        match self {
            ConfigError::UnknownKey { key, .. }
            | ConfigError::InvalidValue { key, .. }
            | ConfigError::Conflict { key, .. } => key,
        }
    }

    /// Returns the name of the equivalent Kafka exception.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            ConfigError::UnknownKey { .. } | ConfigError::Conflict { .. } => "InvalidConfigurationException",
            ConfigError::InvalidValue { .. } => "ConfigException",
        }
    }

    /// Replaces the key in the error with the synonym that the caller used.
    pub(crate) fn renamed(mut self, name: &str) -> ConfigError {
        match &mut self {
            ConfigError::UnknownKey { key, .. }
            | ConfigError::InvalidValue { key, .. }
            | ConfigError::Conflict { key, .. } => *key = name.to_owned(),
        }
        self
    }
}
